"""``Decoding``, the released name of generation with a bare stage; a front of ``offline``."""

from collections.abc import Sequence

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.offline import generate_texts
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.stage import Stage
from tokenmill.models.dtypes import dtype_name

__all__ = ["Decoding"]


class Decoding:
    """``generate_texts`` for a stage without an engine.

    ``prefix`` is not needed: the prompts hold all their tokens, and the prefix cache finds the shared ones.
    """

    def __init__(
        self,
        stage: Stage,
        prompts: Sequence[Prompt],
        num_samples: int,
        limits: StoppingCriteria,
        prefix: object = None,
    ) -> None:
        del prefix
        self._stage, self._prompts, self._num_samples, self._limits = stage, prompts, num_samples, limits

    def run(self, sampling: SamplingConfig, batch_tokens: int) -> list[Generated]:
        """All samples of the first prompt, then of the second, and so on."""
        stage, prompts, limits = self._stage, self._prompts, self._limits
        config = EngineConfig(
            device=str(stage.device),
            dtype=dtype_name(stage.dtype),
            batch_tokens=batch_tokens,
            seq_len=max(len(prompt.ids) for prompt in prompts) + limits.max_new_tokens,
        )
        texts = generate_texts(
            Engine(stage.model, config),
            prompts,
            limits=limits,
            sampling=sampling,
            num_samples=self._num_samples,
        )
        return [text for _, samples in sorted(texts, key=lambda each: each[0]) for text in samples]
