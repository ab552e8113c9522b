"""Options of an evaluation with lm-evaluation-harness."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.inference.generation.sampling import SamplingConfig


@dataclass(frozen=True, kw_only=True)
class HarnessConfig:
    """The lm-eval tasks to run, and overrides of their own settings.

    Raises:
        ConfigError: there is no task, or a number is out of range.
    """

    tasks: tuple[str, ...]
    """Names of tasks, groups or tags, with or without the prefix ``lm-eval:``."""
    limit: int = 0
    """Evaluate only the first N items of each task. 0 evaluates all items."""
    shots: Mapping[str, int] = field(default_factory=dict)
    """Number of few-shot examples by task, group or tag. ``*`` matches all other tasks that take examples."""
    as_chat: bool = False
    """Apply the model's chat template. Few-shot examples then become earlier turns of the chat."""
    max_new_tokens: int = 0
    """Maximum number of tokens in a generated answer, including reasoning. 0 uses the task's limit."""
    num_samples: int = 0
    """Number of answers to sample for each generative item. Their scores are averaged. 0 means one."""
    temperature: float | None = None
    """Sampling temperature, with 0 for greedy decoding. None uses the task's setting."""
    top_p: float | None = None
    """Cumulative probability for nucleus (top-p) sampling. None uses the task's setting."""
    lengths: tuple[int, ...] = ()
    """Context lengths in tokens, for tasks that generate their items (RULER). Empty uses the task's."""
    include: tuple[str, ...] = ()
    """Additional task files, or folders of them as for lm-eval's ``--include_path``.

    The jobs read these paths too.
    """
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Permission and limits for running generated code."""

    def __post_init__(self) -> None:
        if not self.tasks:
            raise ConfigError(
                "no lm-eval task was specified", where="tasks", expected="task names, such as ifeval"
            )
        SamplingConfig(
            temperature=self.temperature or 0.0, top_p=1.0 if self.top_p is None else self.top_p
        ).check()
        check_range(self, "limit", "max_new_tokens", "num_samples", "lengths", "shots", at_least=0)
