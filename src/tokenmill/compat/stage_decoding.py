"""Text generation for callers that have only a ``Stage``. A new ``Engine`` is built for each call.

Deprecated: use ``tokenmill.inference.engine.Engine.generate``.
"""

from collections.abc import Sequence

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.offline import generate_texts
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.stage import Stage
from tokenmill.models.dtypes import dtype_name


class Decoding:
    """Generates samples for prompts with the model of a ``Stage``.

    ``prefix`` is ignored: the prompts hold all their tokens, and the prefix cache finds the shared ones.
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
        self._stage = stage
        self._prompts = prompts
        self._num_samples = num_samples
        self._limits = limits

    def run(self, sampling: SamplingConfig, batch_tokens: int) -> list[Generated]:
        """Generate, and return all samples of the first prompt, then those of the second, and so on."""
        stage = self._stage
        prompts = self._prompts
        limits = self._limits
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
        return [text for _, samples in sorted(texts, key=lambda pair: pair[0]) for text in samples]
