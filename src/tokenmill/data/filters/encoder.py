"""The block ``encoder``, which scores and filters documents with a transformers sequence classifier.

FineWeb-Edu's classifier is an example: Penedo et al. 2024, "The FineWeb Datasets", arXiv 2406.17557, section
4. ``data.trained.train_scorer`` trains such a model from ratings.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np
import numpy.typing as npt

from tokenmill.config.values import check_range
from tokenmill.data.classifiers.encoder_loading import folder_of, load_encoder, urls_of
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.model_languages import LanguageCheck, languages_of_card
from tokenmill.data.text.plain import plain_of
from tokenmill.data.words.languages import check_code
from tokenmill.errors import ConfigError, InputError
from tokenmill.run_folder.jobs.job import Resources

# A window is a group of documents that are sorted by length together, and then batched.
_WINDOW_DOCUMENTS = 2048
_WINDOW_BYTES = 32_000_000
_MIN_TOKENS = 8


@dataclass(frozen=True, kw_only=True)
class EncoderConfig:
    """Options of an encoder classifier.

    Without ``min_score`` and ``max_score``, the block only stores the scores in the metadata.
    """

    kind: Literal["encoder"] = "encoder"
    """Block type."""
    model_path: str
    """A …ForSequenceClassification model: its folder, OWNER/NAME on the Hub, or ``input:NAME``."""
    label: str = ""
    """For a model with several labels, the label whose probability is the score.

    If empty, the probabilities of all labels are stored.
    """
    min_score: float | None = None
    """Drop documents with a lower score."""
    max_score: float | None = None
    """Drop documents with a higher score."""
    score_key: str = "score"
    """Metadata key of the score. A model with one output stores that output, without a sigmoid."""
    query: str = ""
    """For a cross-encoder, the first text of each pair. The document is the second text."""
    max_tokens: int = 512
    """Tokens read from the start of a document, at most the model's limit."""
    batch_tokens: int = 0
    """Tokens per batch, including padding. 0 means 1,024 on a CPU and 65,536 on a GPU."""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """The model's data type. ``auto`` is bfloat16 on a GPU that supports it, and float32 otherwise."""
    languages: tuple[str, ...] = ()
    """Languages that the model supports. If empty, they are read from its model card."""
    max_other_language_share: float = 0.5
    """Maximum share of a shard's documents whose ``language`` metadata is not a language of the model.

    Such documents are counted.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_tokens", at_least=_MIN_TOKENS)
        check_range(self, "batch_tokens", at_least=0)
        for code in self.languages:
            check_code(code, "languages")
        if not self.model_path:
            raise ConfigError(
                "the `encoder` block needs a model", where="model_path", fix="model_path: FOLDER"
            )
        if not self.score_key:
            raise ConfigError("score_key is empty", where="score_key", fix="score_key: score")
        if self.min_score is not None and self.max_score is not None and self.min_score > self.max_score:
            got = f"{self.min_score} > {self.max_score}"
            raise ConfigError(
                "min_score is above max_score, so no document would be kept",
                where="min_score, max_score",
                got=got,
            )


class EncoderClassifier(Block):
    """Scores documents in batches of similar length, and passes them on in their original order."""

    def __init__(self, config: EncoderConfig, resources: Resources | None = None) -> None:
        super().__init__(config.kind)
        self._config = config
        names = ("max_tokens", "batch_tokens", "query", "dtype")
        options = {name: getattr(config, name) for name in names}
        with folder_of(urls_of(config.model_path)) as folder:
            self._model = load_encoder(folder, resources or Resources(), where=config.model_path, **options)
            self.languages = config.languages or languages_of_card(folder / "README.md")
        option = "blocks.N.max_other_language_share"
        self.language_check = LanguageCheck(
            self.languages, config.max_other_language_share, self.tally, option
        )
        labels = self._model.labels
        has_limit = config.min_score is not None or config.max_score is not None
        needs_label = bool(config.label) or (has_limit and len(labels) > 1)
        if needs_label and config.label not in labels:
            problem = "the model has several labels, so a score threshold needs a label"
            raise ConfigError(
                "the model has no such label" if config.label else problem,
                where=config.model_path,
                expected=", ".join(labels),
                got=config.label or "none",
                fix=f"--set jobs.JOB.config.blocks.N.label={labels[-1]}",
            )

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Annotate every document, and drop those outside the thresholds."""
        while window := self._window(documents):
            scores = self._scores([plain_of(document).text for document in window])
            for document, row in zip(window, scores.tolist(), strict=True):
                if reason := self._judge(document, row):
                    self.drop(document, reason)
                else:
                    yield document

    def _window(self, documents: Iterator[Document]) -> list[Document]:
        """Take the next group of documents to score together. The list is empty at the end of the stream."""
        window: list[Document] = []
        num_bytes = 0
        for document in documents:
            self.language_check.check(document)
            window.append(document)
            num_bytes += document.num_bytes
            if len(window) == _WINDOW_DOCUMENTS or num_bytes >= _WINDOW_BYTES:
                break
        return window

    def _scores(self, texts: list[str]) -> npt.NDArray[np.float64]:
        """Return the scores as ``[texts, labels]``: raw outputs for a regression, else probabilities."""
        model = self._model
        num_truncated_before = self._model.num_truncated
        logits = model.logits(texts).astype(np.float64)
        self.tally.event("truncated", model.num_truncated - num_truncated_before)
        if not np.isfinite(logits).all():
            fix = "check its weights; on a GPU, --set jobs.JOB.config.blocks.N.dtype=float32"
            raise InputError("the model's scores are not finite", where=self._config.model_path, fix=fix)
        if model.is_regression:
            return logits
        # A sigmoid for independent labels, and otherwise a softmax, both computed in log space.
        log_normalizer = (
            np.logaddexp(0, logits) if model.is_multi_label else np.logaddexp.reduce(logits, 1)[:, None]
        )
        return np.asarray(np.exp(logits - log_normalizer), np.float64)

    def _judge(self, document: Document, row: list[float]) -> str:
        """Store a document's score in its metadata, and return the drop reason, or "" to keep it."""
        config = self._config
        scores = {label: round(value, 6) for label, value in zip(self._model.labels, row, strict=True)}
        if not config.label and len(scores) > 1:
            document.annotate({config.score_key: scores})
            return ""
        score = scores[config.label or self._model.labels[0]]
        document.annotate({config.score_key: score})
        if config.min_score is not None and score < config.min_score:
            return "low_score"
        return "high_score" if config.max_score is not None and score > config.max_score else ""
