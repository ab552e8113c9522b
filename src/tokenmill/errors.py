"""The exception hierarchy.

    TokenmillError
    ├── ConfigError        a recipe, a site or an override is wrong
    ├── MissingExtraError  an optional package is not installed
    ├── InputError         input is missing, empty or unreadable
    │   ├── ContextLengthError a prompt does not fit into the model's context
    │   └── InputChangedError  a file is not the one that the run was planned on
    ├── FormatError        a file does not conform to its format
    ├── StorageError       a file could not be written or read
    │   └── NetworkError   a server stayed busy or silent; a retry may succeed
    ├── IdentityError      a folder belongs to another job, run or driver
    ├── VersionError       a worker or a file is of another version
    ├── SubmissionError    the scheduler refused a submission
    │   └── QueueFullError too many jobs are queued; a retry may succeed
    ├── EndpointError      a served model did not answer
    ├── JobError           a job ended without all its shards
    │   └── MapError       items of a map have no result
    ├── ItemError          one item of a map has no result
    ├── GpuMemoryError     a GPU ran out of memory, and the next attempt will take less
    ├── NodeError          this node is faulty; another one may do the same work
    ├── GangError          ranks of one gang do not agree
    │   ├── WorldError     they are not the ranks that the job asks for
    │   ├── HangError      they show no progress
    │   └── StartError     they were stopped before all had started
    └── TrainingError      training cannot continue
        └── DivergenceError    its loss is not finite, or keeps spiking

A message says what happened, where, what was expected against what was found, and what to do next.
"""

from typing import Any, Literal, NamedTuple

from tokenmill.base.installer import extra_hint

__all__ = [
    "ConfigError",
    "ContextLengthError",
    "DivergenceError",
    "EndpointError",
    "FormatError",
    "GangError",
    "HangError",
    "IdentityError",
    "InputChangedError",
    "InputError",
    "JobError",
    "MissingExtraError",
    "NetworkError",
    "NodeError",
    "QueueFullError",
    "StartError",
    "StorageError",
    "SubmissionError",
    "TokenmillError",
    "TrainingError",
    "VersionError",
    "WorldError",
]

ErrorTag = Literal[
    "", "may_pass", "no_answer", "no_such_revision", "offline", "out_of_range", "unknown_flag", "unknown_key"
]
"""Cases that a caller handles apart from other errors of their class. No code reads a message for this."""


FOR_ONE_JOB = "; for this job alone: "
"""Separates a flag at the start of a fix from its equivalent with ``--set``."""


class FixScope(NamedTuple):
    """The place in a recipe of the options that a fix names.

    Inner code does not know its place, and writes ``jobs.JOB.config.KEY`` or ``blocks.N.KEY``. Each caller
    states the part that it knows; the other placeholders stay for the callers further out.

    >>> FixScope(job="tune", section="trainer").render("--set jobs.JOB.config.seed=1")
    '--set jobs.tune.config.trainer.seed=1'
    """

    job: str = ""
    section: str = ""
    """Key of the job's config that holds the config of the inner code."""
    block: int | None = None
    """Position of the block in its pipeline."""
    arguments: str = ""
    """Outside a recipe: the section whose options are keyword arguments of a Python function."""

    def render(self, text: str) -> str:
        """Return a fix, or a message that contains one, with the known parts in its keys."""
        if self.arguments:
            text = text.rpartition(FOR_ONE_JOB)[2]  # a function takes no flags
            text = text.replace(f"--set jobs.JOB.config.{self.arguments}.", "pass ")
        if self.block is not None:
            text = text.replace("blocks.N.", f"blocks.{self.block}.")
        if self.section:
            text = text.replace("jobs.JOB.config.", f"jobs.JOB.config.{self.section}.")
        if self.job:
            text = text.replace("jobs.JOB.", f"jobs.{self.job}.")
        return text


class TokenmillError(Exception):
    """An error whose message a user can act on.

    Args:
        what: one sentence: what happened.
        where: job, shard, rank, path, or key.
        expected: what was expected.
        got: what was found.
        fix: what to do next.
        tag: the case, for code that catches the error.
        names_rank: the message names the ranks at fault, which need not include the one that raises it.
    """

    def __init__(
        self,
        what: str,
        *,
        where: str = "",
        expected: str = "",
        got: str = "",
        fix: str = "",
        tag: ErrorTag = "",
        names_rank: bool = False,
    ) -> None:
        self.tag = tag
        self.names_rank = names_rank
        self.what, self.where, self.expected, self.got, self.fix = what, where, expected, got, fix
        super().__init__(self._format())

    def _format(self) -> str:
        parts = [("where", self.where), ("expected", self.expected), ("got", self.got), ("fix", self.fix)]
        return "\n".join([self.what, *(f"  {key}: {value}" for key, value in parts if value)])

    def relocate(self, where: str) -> None:
        """Replace the place; called by outer code that knows the user's name for it."""
        self.where = where
        self.args = (self._format(),)

    def scope_fix(self, scope: FixScope) -> None:
        """Complete the keys in the fix; called by outer code that knows their place in the recipe."""
        self.fill(self.fix, scope.render(self.fix))

    def fill(self, old: str, new: str) -> None:
        """Replace words of the fix; called by outer code that has better advice."""
        fix = self.fix.replace(old, new)
        self.args = (str(self).removesuffix(self.fix) + fix,) if self.fix else self.args
        self.fix = fix

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep every field when the error crosses a process boundary."""
        return type(self), (self.what,), dict(self.__dict__, args=self.args)


class ConfigError(TokenmillError):
    """A recipe, a site or an override is wrong."""


class MissingExtraError(TokenmillError):
    """An optional package is not installed."""

    @classmethod
    def of(cls, package: str, extra: str, purpose: str) -> "MissingExtraError":
        """Name the package, what needs it, and the extra that installs it."""
        return cls(
            f"the package {package} is not installed",
            where=purpose,
            fix=extra_hint(extra),
        )


class InputError(TokenmillError):
    """Input is missing, empty or unreadable."""


class ContextLengthError(InputError):
    """A prompt does not fit into the model's context."""


class InputChangedError(InputError):
    """An input file is not the one that the run was planned on."""


class FormatError(TokenmillError):
    """A file does not conform to its format."""


class StorageError(TokenmillError):
    """A file could not be written or read."""


class NetworkError(StorageError):
    """A server stayed busy or silent despite retries; the file may be sound, and readable later."""

    last_problem = ""
    """The failure of the last try, if there were several."""


class IdentityError(TokenmillError):
    """A folder belongs to another job, run or driver."""


class VersionError(TokenmillError):
    """A worker or a file is of another version."""


class SubmissionError(TokenmillError):
    """The scheduler refused a submission."""


class QueueFullError(SubmissionError):
    """The scheduler takes no more jobs of this user or account for now."""


class EndpointError(TokenmillError):
    """A served model did not answer despite retries; it may later."""


class JobError(TokenmillError):
    """A job ended without all its shards."""


class ItemError(TokenmillError):
    """One item of a map has no result; ``what`` is the reason in one line."""

    index = -1
    """The place of the item among all, from 0."""
    has_run = True
    """False if the item has not failed, but the run ended before it was done."""

    @property
    def traceback(self) -> str:
        """The traceback as text; of a crash or a command, the last output."""
        return self.got


class MapError(JobError):
    """Items of a map have no result."""

    results: list[Any]
    """For every item, its result or its ``ItemError``."""
    failures: list[ItemError]


class GpuMemoryError(TokenmillError):
    """A GPU ran out of memory, and the job has recorded how its next attempt takes less."""


class NodeError(TokenmillError):
    """This node is faulty, in its GPU, its view of the run folder or its network; another one may work."""


class GangError(TokenmillError):
    """The ranks of one gang do not agree."""


class WorldError(GangError):
    """The ranks are not those that the job asks for; started the same way, they never will be."""


class HangError(GangError):
    """The ranks of a gang show no progress."""


class StartError(GangError):
    """The ranks of a gang were stopped before all had started."""


class TrainingError(TokenmillError):
    """Training cannot continue."""


class DivergenceError(TrainingError):
    """A training has diverged. In a sweep this is the result of a member, and does not fail the run."""
