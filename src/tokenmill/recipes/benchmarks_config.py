"""The options of a recipe's section ``benchmarks``, from which ``recipes.benchmarks`` builds jobs.

``tokenmill evaluate`` fills in the same options from its flags.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config.values import added, check_range
from tokenmill.errors import ConfigError
from tokenmill.evaluation.clean.records import CleanScoresSection
from tokenmill.evaluation.grading.sandbox import IsolationChoice

COMMAND = "tokenmill evaluate"
"""The source name of the recipe that ``tokenmill evaluate`` builds.

Errors in that recipe suggest flags instead of ``--set``.
"""
FOLLOWING_ENTRY = "tokenmill.evaluation.following.run"
"""The entry of the job that lists the checkpoints which ``evaluate --follow`` has taken."""
RANKING_JOB = "leaderboard"
CLEAN_SCORES_JOB = "clean-scores"
TRAINING_DATA_JOB = "list-training-data"


@dataclass(frozen=True, kw_only=True)
class BenchmarkedModel:
    """A model to score: a checkpoint with its tokenizer, an endpoint, or stored answers.

    ``checkpoint`` and ``tokenizer`` each name a recipe input or a job's output (``job.port``).
    """

    checkpoint: str = ""
    tokenizer: str = ""
    endpoint: Mapping[str, Any] | None = added(None)
    """A served model to score instead of a checkpoint, with the keys of an evaluation's ``endpoint``.

    By default, its ``api`` is chosen to suit the tasks.
    """
    answers: str = added("")
    """The column of the tasks' rows that holds stored answers, which are scored instead of a model."""

    def __post_init__(self) -> None:
        sources = [bool(self.checkpoint), self.endpoint is not None, bool(self.answers)]
        if sum(sources) != 1 or bool(self.checkpoint) != bool(self.tokenizer):
            raise ConfigError(
                "a model needs either checkpoint and tokenizer, or an endpoint, or stored answers"
            )


@dataclass(frozen=True, kw_only=True)
class BenchmarksConfig:
    """The section ``benchmarks`` of a recipe."""

    models: Mapping[str, BenchmarkedModel]
    """The models to score, by their names in the result table."""
    suite: str = ""
    """Name of a suite; ``tokenmill evaluate tasks`` lists them."""
    tasks: tuple[str, ...] = ()
    """Additional benchmarks: built-in names, lm-evaluation-harness tasks, files of rows, or YAML files.

    A YAML file defines a task in tokenmill's format or in that of lm-evaluation-harness.
    """
    judge: str = added("")
    """The checker that grades the answers to files of conversations. Empty: exact match and word overlap.

    It may also be a reward function, ``MODULE.FUNCTION`` or ``FILE.py:FUNCTION``, which then also grades the
    defined tasks that have ``judge: reward``.
    """
    choose_labels: bool = added(False)
    """Answer the rows of a file with the most likely of that file's labels, instead of a generated text."""
    columns: Mapping[str, str] | None = added(None)
    """Maps standard column names to the names in your files of conversations: ``{prompt: task.text}``.

    The columns that the models were fine-tuned on are added, if the files have them.
    """
    encoding: str = added("")
    """Encoding of files of conversations that are not UTF-8, such as ``cp1252``."""
    sheet: str = added("")
    """The sheet to read from a workbook of conversations. Empty: the only visible sheet that has values."""
    max_refused_share: float | None = added(None)
    """The share of prompts that an endpoint may refuse, by default 0.01. They count as empty answers."""
    skip: tuple[str, ...] = ()
    """Benchmarks of the suite to leave out."""
    limit: int = 0
    """Evaluate only the first N items of each benchmark; 0: all."""
    shots: int | None = None
    """The number of few-shot examples for all benchmarks. None: the suite's or the benchmark's default."""
    chat: bool | None = None
    """Whether to apply the chat template. None: apply it if the suite is for chat models."""
    chat_template_kwargs: Mapping[str, Any] | None = None
    """Variables of the chat template, such as ``{enable_thinking: false}``."""
    trained_prompt: bool | None = added(None)
    """Whether chats get the system prompt and template options that the model was fine-tuned with.

    True adds them to all chats that lack them, and false adds them to no chat. None adds them to your own
    rows, while published benchmarks keep their prompts.
    """
    system: str | None = added(None)
    """The system prompt for your own rows that have none. None: each model's prompt from fine-tuning."""
    max_new_tokens: int = 0
    """The maximum tokens in an answer, including reasoning. 0: the suite's or the task's limit."""
    samples: int = 0
    """The number of sampled answers per problem. 0: the suite's default."""
    temperature: float | None = None
    """Sampling temperature; None: the suite's, or 0.6 for several samples."""
    allow_code: bool = False
    """Run generated programs, in the sandbox."""
    isolation: IsolationChoice = added("confined")  # noqa: RUF009 - a string
    """The sandbox's isolation. The default fails on nodes where files or the network stay accessible."""
    lengths: tuple[int, ...] = ()
    """Context lengths of RULER in tokens; empty: the suite's."""
    context: int = 0
    """The context length of all models in tokens. 0: the length that each model was trained with."""
    truncate: bool = False
    """Accept a context that is too short for your rows or a benchmark; their prompts are left-truncated."""
    include: tuple[str, ...] = ()
    """Folders with further task files of lm-evaluation-harness."""
    shards: int = 0
    """The number of shards per model. 0: up to 8, and fewer if there are few items."""
    curves: Mapping[str, tuple[str, ...]] | None = added(None)
    """For each training run, its checkpoints among ``models``. Their scores are plotted against steps."""
    clean_scores: CleanScoresSection | None = added(None)  # noqa: RUF009 - None
    """The training data to search for the items. ``tokenmill evaluate --clean-scores`` fills it in."""
    engine: Mapping[str, Any] = field(default_factory=dict)
    """Options of the inference engine, such as ``dtype``."""
    resources: Mapping[str, Any] = field(default_factory=dict)
    """Resources of the jobs that run a model."""

    def __post_init__(self) -> None:
        check_range(self, "limit", "shots", "max_new_tokens", "samples", "context", "shards", at_least=0)
        check_range(self, "max_refused_share", at_least=0, at_most=1)


def job_name(text: str) -> str:
    """Make a text safe for use in the name of a job or a folder, and keep its last 46 characters.

    >>> job_name("Qwen3-0.6B step 5")
    'Qwen3-0_6B_step_5'
    """
    return re.sub(r"[^A-Za-z0-9_-]+", "_", text)[-46:]
