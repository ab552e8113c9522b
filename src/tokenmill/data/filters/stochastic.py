"""The block ``stochastic``, which keeps documents with a probability that grows with their score.

GPT-3 kept a document when ``pareto(9) > 1 - score`` (Brown et al. 2020, arXiv 2005.14165, appendix A), so
that some low-scoring documents are kept too. Here the random draw is a hash of the document's id, so the
result does not depend on order or sharding.
"""

import math
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.sample import draw
from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class StochasticConfig:
    """Settings of the stochastic filter."""

    kind: Literal["stochastic"] = "stochastic"
    """Block type."""
    score_key: str
    """Metadata key of the score. Dots select nested keys, as in ``classifier.good``."""
    rule: Literal["pareto", "smooth"] = "pareto"
    """The formula for the probability of keeping a document.

    ``pareto`` is (2 - score) ** -alpha, and ``smooth`` is 1 / (1 + exp((threshold - score) / width)).
    """
    alpha: float = 9.0
    """Steepness of the rule ``pareto``. Larger values keep fewer documents."""
    threshold: float = 0.5
    """Score at which ``smooth`` keeps half of the documents."""
    width: float = 0.05
    """Softness of ``smooth`` in score units: 98 % are kept at four widths above the threshold."""
    seed: int = 0
    """Random seed."""


class Stochastic(Filter, takes_batches=True):
    """Samples documents by their scores."""

    def __init__(self, config: StochasticConfig) -> None:
        super().__init__(config.kind)
        for name in ("alpha", "width"):
            if not getattr(config, name) > 0:
                raise ConfigError(
                    f"{name} must be positive", where=config.kind, got=str(getattr(config, name))
                )
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Keep the document with the probability of its score. A document without a score is dropped."""
        score: Any = document.metadata
        for key in self._config.score_key.split("."):
            score = score.get(key) if isinstance(score, dict) else None
        if isinstance(score, bool) or not isinstance(score, int | float) or math.isnan(score):
            return "no_score"
        chance = draw(document.id, f"stochastic/{self._config.seed}")
        return None if chance < self.probability(score) else "not_drawn"

    def probability(self, score: float) -> float:
        """Return the probability of keeping a document with this score."""
        config = self._config
        if config.rule == "pareto":
            return 1.0 if score >= 1 else float((2.0 - score) ** -config.alpha)
        # Clamp the exponent, so that ``exp`` cannot overflow.
        distance = max(min((config.threshold - score) / config.width, 700.0), -700.0)
        return 1.0 / (1.0 + math.exp(distance))
