"""The config classes of the evaluation job. This module does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.config.user_functions import load_function
from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.core_items import check_core_model
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, NUM_SMOKE_NEW_TOKENS, lower_limit
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.tokens.chat.messages import template_options


@dataclass(frozen=True, kw_only=True)
class RewardJudgeConfig:
    """A reward function that scores the answers. It is called as in reinforcement learning."""

    function: str
    """Dotted name of the function.

    It takes ``prompts``, ``completions`` and the data's columns, and returns one number per completion.
    """
    folder: str = added("")
    """Folder that contains the function's module, if it is neither installed nor on ``PYTHONPATH``."""

    def __post_init__(self) -> None:
        load_function(self.function, self.folder)


@dataclass(frozen=True, kw_only=True)
class GenerativeConfig:
    """Options for tasks that are answered by generating text."""

    num_samples: int = 1
    """Number of answers to sample for each problem."""
    pass_at: tuple[int, ...] = (1,)
    """Values of k for pass@k, the probability that one of k samples is correct."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Sampling options."""
    as_chat: bool = added(False)
    """Apply the chat template to generative tasks. The job's ``as_chat`` also covers multiple choice."""
    max_new_tokens: int = added(0)
    """Maximum number of tokens in a reply, including its reasoning.

    0 uses each task's own limit, which is raised for chat models and for replies with reasoning.
    """
    chat_template_kwargs: Mapping[str, Any] | None = added(None)
    """Variables of the chat template, such as ``{enable_thinking: false}``."""
    trained_prompt: bool | Literal["own_rows"] = added(False)
    """Add the system prompt and template options that the model was fine-tuned with to chats without them.

    ``own_rows`` adds them only to your own data, so that published benchmarks keep their prompts.
    """
    system_prompt: str | None = added(None)
    """System message for those rows of your own data that have none.

    It replaces the system prompt that the model was fine-tuned with. An empty string means no system message.
    """
    sandbox: SandboxConfig = field(default_factory=SandboxConfig)
    """Permission and limits for running generated code."""
    reward: RewardJudgeConfig | None = added(None)  # noqa: RUF009 - None
    """The reward function for tasks and conversations whose judge is ``reward``."""
    max_refused_share: float | None = added(None)
    """Maximum share of the prompts that an endpoint may refuse. A refusal counts as an empty answer.

    If it is not set, the share is 0.01, and a server error that persists on one prompt ends the job.
    """

    def __post_init__(self) -> None:
        check_range(self, "max_refused_share", at_least=0, at_most=1)

    def check(self) -> None:
        """Validate the options.

        Raises:
            ConfigError: an option is invalid. For example, there are fewer samples than pass@k needs, or
                several samples with greedy decoding.
            ChatError: ``chat_template_kwargs`` has a reserved name.
        """
        template_options(self.chat_template_kwargs)
        if self.max_new_tokens < 0:
            raise ConfigError(
                "the number of new tokens cannot be negative",
                where="writing.max_new_tokens",
                expected="1 or more, or 0 for the default",
                got=str(self.max_new_tokens),
            )
        max_k = max((1, *self.pass_at))
        has_invalid_k = any(k < 1 for k in self.pass_at)
        if self.num_samples < max_k or has_invalid_k:
            raise ConfigError(
                "pass@k needs at least k samples of each problem",
                where="writing.num_samples",
                expected=f"at least {max_k}, and every pass_at 1 or more",
                got=str(self.num_samples),
            )
        if self.num_samples > 1 and not self.sampling.temperature:
            raise ConfigError(
                "with greedy decoding, all samples of a problem would be the same",
                where="writing.sampling.temperature",
                expected="more than 0 with several samples",
                got="0",
            )
        self.sampling.check()

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for short answers, and for as few of them as pass@k allows."""
        return replace(
            self,
            num_samples=min(self.num_samples, 2),
            pass_at=tuple(dict.fromkeys(min(k, 2) for k in self.pass_at)),
            max_new_tokens=lower_limit(self.max_new_tokens, NUM_SMOKE_NEW_TOKENS),
        )


@dataclass(frozen=True, kw_only=True)
class EvaluateConfig:
    """Config of the evaluation job, ``tokenmill.evaluation.runner.run``."""

    suite: str = ""
    """Name of a set of benchmarks with their prompt options (see ``tasks.suites``).

    Empty means ``high-signal``.
    """
    formats: Mapping[str, str] = field(default_factory=dict)
    """Maps file name patterns to the benchmark whose rows the files hold, or to ``items``.

    Files that are named after a benchmark need no pattern.
    """
    asks: Mapping[str, PromptingConfig] = field(default_factory=dict)
    """Prompt options that override the suite's, by benchmark name. ``*`` matches all other benchmarks."""
    max_items: int = 0
    """Evaluate only the first N items of each file. 0 evaluates all items."""
    max_heldout_documents: int = 0
    """Evaluate only the first N held-out documents. 0 evaluates all documents."""
    num_continuations: int = added(600)
    """Maximum number of items in the ``continuation`` task, where the model picks a passage's next words.

    The items are built from the input ``passages``, which holds held-out token shards.
    """
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Options of the inference engine."""
    writing: GenerativeConfig = field(default_factory=GenerativeConfig)
    """Options for tasks that are answered by generating text."""
    as_chat: bool = added(False)
    """Apply the model's chat template to all questions, including multiple choice, as user messages."""
    endpoint: EndpointConfig | None = None
    """A served model to evaluate instead of the input ``checkpoint``."""
    conversations: ConversationsConfig | None = added(None)  # noqa: RUF009 - None
    """Options for files of conversations among the items: judge, columns, encoding, sheet and tool calls."""
    truncate: bool = added(False)
    """Start the job even if more than 1 % of your own rows do not fit into the model's context."""

    def __post_init__(self) -> None:
        check_range(self, "num_continuations", at_least=4)
        if self.writing.trained_prompt is True and self.endpoint is not None:
            raise ConfigError(
                "trained_prompt cannot be used with an endpoint, because only the server knows that prompt",
                where="writing.trained_prompt",
                fix="remove this option, and pass it to the server: tokenmill serve MODEL --trained-prompt",
            )
        if self.suite == "core":
            check_core_model(as_chat=self.as_chat, has_endpoint=self.endpoint is not None)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for a few items of each benchmark, and for little held-out text."""
        # In a gang, the evaluation is part of a training job, which measures the held-out loss itself.
        max_documents = 0 if request.is_gang else lower_limit(self.max_heldout_documents, NUM_SMOKE_ITEMS)
        return replace(
            self,
            max_items=lower_limit(self.max_items, NUM_SMOKE_ITEMS),
            max_heldout_documents=max_documents,
            num_continuations=NUM_SMOKE_ITEMS,
        )


@dataclass(frozen=True, kw_only=True)
class DetailsMergeConfig:
    """Config of ``run_merge``, which merges the shards of an evaluation. It has no options."""
