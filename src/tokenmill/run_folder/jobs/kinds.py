"""The *kind* of a job: its role, what each output port holds, and the job that it runs together with.

A *role* says what a job's entry function does, such as "sft" or "tokenizer". The driver takes the kind from
the entry's declarations (see ``ports``) and records it with the job, outside its identity. So a command that
reads a run need not import any entry, which may be slow, missing, or another user's code.

>>> kind = JobKind(role="sft", is_built_in=True)
>>> kind.stage, kind.is_training, kind.find_content("adapter")
('alignment', True, 'weights')
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.migrations.kinds import guess_kind
from tokenmill.run_folder.jobs.workload import Division

PortContent = Literal["documents", "tokens", "examples", "text", "weights", "tokenizer", "numbers", "unknown"]
"""The type of data in an output port.

``text`` is any other file that may quote its input, such as a model's answers. ``numbers`` are files without
text, such as hashes and scores.
"""
RoleStage = Literal["", "data", "tokens", "training", "alignment", "evaluation", "inference", "check"]


@dataclass(frozen=True)
class RoleFacts:
    """The step of building a model that a job role belongs to, and the type of data in its outputs."""

    stage: RoleStage
    content: PortContent
    """The default content of a built-in entry's ports, for ports that are not listed in ``ports``."""
    ports: Mapping[str, PortContent] = field(default_factory=dict)


_MODEL: Mapping[str, PortContent] = {
    "checkpoint": "weights",
    "checkpoints": "weights",
    "adapter": "weights",
    "reward_model": "weights",
    "tokenizer": "tokenizer",
    "metrics": "numbers",
}
_SCORES: Mapping[str, PortContent] = {"details": "text", "results": "numbers"}
TUNING_ROLES = ("sft", "dpo", "reward_model", "reinforcement")
"""The roles of the jobs that fine-tune a model."""
ROLE_FACTS: Mapping[str, RoleFacts] = {
    "": RoleFacts("", "unknown"),
    "script": RoleFacts("", "unknown"),
    "fetch": RoleFacts("data", "numbers"),
    "pipeline": RoleFacts("data", "documents"),
    "documents": RoleFacts("data", "documents"),
    "concatenation": RoleFacts("data", "documents"),
    "scoring": RoleFacts("data", "documents"),
    "decontamination": RoleFacts("data", "documents"),
    "benchmark_index": RoleFacts("data", "numbers"),
    "robots_records": RoleFacts("data", "numbers"),
    "minhash": RoleFacts("data", "numbers"),
    "dedup_buckets": RoleFacts("data", "numbers"),
    "dedup_tables": RoleFacts("data", "numbers", {"suffixes": "text"}),
    "dedup_filter": RoleFacts("data", "documents"),
    "tables": RoleFacts("data", "numbers"),
    "inspection": RoleFacts("data", "text", dict.fromkeys(("tallies", "values", "summary"), "numbers")),
    "data_model": RoleFacts("data", "weights"),
    "scorer": RoleFacts("data", "weights"),
    "encoder_import": RoleFacts("data", "weights"),
    "dataset": RoleFacts("data", "documents"),
    "dataset_survey": RoleFacts("data", "numbers"),
    "publication": RoleFacts("data", "numbers", {"card": "text"}),
    "tokenizer": RoleFacts("data", "tokenizer", {"tokenizer": "tokenizer"}),
    "tokenizer_import": RoleFacts("data", "tokenizer", {"tokenizer": "tokenizer"}),
    "tokens": RoleFacts("data", "tokens"),
    "text_index": RoleFacts("data", "tokens"),
    "tokens_order": RoleFacts("tokens", "numbers"),
    "tokens_merge": RoleFacts("tokens", "tokens"),
    "tokens_import": RoleFacts("tokens", "tokens"),
    "tokens_export": RoleFacts("tokens", "tokens"),
    "size": RoleFacts("training", "numbers"),
    "experiment": RoleFacts("training", "numbers"),
    "pretraining": RoleFacts("training", "weights", {**_MODEL, **_SCORES}),
    "import": RoleFacts("training", "weights", _MODEL),
    "new_tokens": RoleFacts("training", "weights", _MODEL),
    "conversion": RoleFacts("training", "weights", _MODEL),
    "average": RoleFacts("training", "weights", {"tokenizer": "tokenizer"}),
    "export": RoleFacts("training", "weights"),
    "task_rows": RoleFacts("alignment", "text"),
    "examples": RoleFacts("alignment", "examples", {"examples": "examples", "tokenizer": "tokenizer"}),
    "reference": RoleFacts("alignment", "examples", {"examples": "examples"}),
    "pairs": RoleFacts("alignment", "examples"),
    "sft": RoleFacts("alignment", "weights", _MODEL),
    "dpo": RoleFacts("alignment", "weights", _MODEL),
    "reward_model": RoleFacts("alignment", "weights", _MODEL),
    "reinforcement": RoleFacts("alignment", "weights", _MODEL),
    "sampler": RoleFacts("alignment", "numbers"),
    "comparison": RoleFacts("alignment", "text"),
    "evaluation": RoleFacts("evaluation", "text", _SCORES),
    "evaluation_part": RoleFacts("evaluation", "text", _SCORES),
    "score_merge": RoleFacts("evaluation", "text", _SCORES),
    "checkpoint_evaluation": RoleFacts("evaluation", "text", _SCORES),  # only in stored runs
    "following": RoleFacts("evaluation", "numbers"),
    "analysis": RoleFacts("evaluation", "numbers"),
    "leaderboard": RoleFacts("evaluation", "numbers"),
    "generation": RoleFacts("inference", "text"),
    "batch_generation": RoleFacts("inference", "documents", {"results": "text"}),
    "sample_selection": RoleFacts("inference", "documents"),
    "draft_heads": RoleFacts("inference", "weights"),
    "server": RoleFacts("inference", "numbers"),
    "check": RoleFacts("check", "numbers"),
}
"""The facts of all roles. Custom entries may use only the roles in ``ports.ROLES``."""
RESIZABLE_ROLES = ("pretraining", "sft")
"""The roles of the gangs that can have a different number of ranks in each attempt."""


@dataclass(frozen=True, kw_only=True)
class JobKind:
    """A job's role and the content of its output ports, as recorded in the run folder."""

    role: str = ""
    """A key of ``ROLE_FACTS``; empty if the entry declares none."""
    is_built_in: bool = False
    """Whether the entry is tokenmill's own, so that its options and files are known."""
    config_at: str = ""
    """The config field that holds the role's options. If empty, they are at the top of the config."""
    partner_at: str = ""
    """The config field that names the job with which this job runs together."""
    contents: Mapping[str, PortContent] = field(default_factory=dict, hash=False)
    """The content of each declared output port."""
    division: Division | None = None
    """The rule for splitting a large input into shards in mode whole. With None, there is one shard."""
    writes_outside: bool = False
    """Whether the job writes outside the run folder (see ``Ports.writes_outside``)."""

    def __post_init__(self) -> None:
        recorded: object = self.division
        if isinstance(recorded, Mapping):
            known = {key: value for key, value in recorded.items() if key in Division.__annotations__}
            object.__setattr__(self, "division", Division(**known))

    @property
    def stage(self) -> RoleStage:
        """The step of building a model that the job belongs to."""
        return self._facts.stage

    @property
    def is_custom_code(self) -> bool:
        """Whether the job runs a user's code: as its entry, or through a built-in entry such as a script."""
        return not (self.is_built_in and self.stage)

    @property
    def is_exclusive(self) -> bool:
        """Whether a shard must have only one attempt at a time.

        This applies to custom code that writes outside the run. Built-in writers tolerate concurrent
        attempts.
        """
        return self.writes_outside and self.is_custom_code

    @property
    def is_tuning(self) -> bool:
        """Whether the job fine-tunes a model."""
        return self.role in TUNING_ROLES

    @property
    def is_training(self) -> bool:
        """Whether the job pretrains or fine-tunes a model."""
        return self.role == "pretraining" or self.is_tuning

    @property
    def makes_corpus(self) -> bool:
        """Whether the job makes documents, tokens or a tokenizer from documents."""
        return self.stage == "data" and self._facts.content in ("documents", "tokens", "tokenizer")

    @property
    def writes_scores(self) -> bool:
        """Whether the job's port ``results``, if any, holds benchmark results in tokenmill's format."""
        return self.is_built_in and (self.stage == "evaluation" or self.role == "pretraining")

    @property
    def options_key(self) -> str:
        """The dotted key of the role's options in a job, for ``--set`` suggestions in error messages."""
        return f"config.{self.config_at}" if self.config_at else "config"

    @property
    def _facts(self) -> RoleFacts:
        return ROLE_FACTS.get(self.role, ROLE_FACTS[""])  # a later release may have further roles

    def is_built_in_for(self, *roles: str) -> bool:
        """Return whether the entry is tokenmill's own for one of these roles."""
        return self.is_built_in and self.role in roles

    def find_content(self, port: str) -> PortContent:
        """Return the type of data that an output port holds."""
        if content := self.contents.get(port) or self._facts.ports.get(port):
            return content
        return self._facts.content if self.is_built_in else "unknown"

    def select_options(self, config: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the role's options from the job's config."""
        options = config.get(self.config_at)
        return options if isinstance(options, Mapping) else config


def read_kind(recorded: Mapping[str, Any] | None, entry: str, config: Mapping[str, Any]) -> JobKind:
    """Return a job's kind from its stored values, or guess it from the entry if none are stored."""
    if recorded:
        return JobKind(**{key: value for key, value in recorded.items() if key in JobKind.__annotations__})
    return JobKind(**guess_kind(entry, config))


def read_kinds(run: Mapping[str, Any]) -> dict[str, JobKind]:
    """Return the kind of each current job by its name, given the content of ``run.json``."""
    recorded = {row["name"]: row.get("kind") for row in run["jobs"]}
    return {
        job["name"]: read_kind(recorded.get(job["name"]), job["entry"], job.get("config", {}))
        for job in run["recipe"]["jobs"]
    }
