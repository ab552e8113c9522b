"""The exception hierarchy.

    TokenmillError
    ├── ConfigError        a recipe, a site or an override is wrong
    ├── MissingExtraError  an optional package is not installed
    ├── InputError         input is missing, empty or unreadable
    │   ├── ContextLengthError a prompt does not fit into the model's context
    │   └── InputChangedError  an input file has changed since the run was planned
    ├── FormatError        a file does not conform to its format
    ├── StorageError       a file could not be written or read
    │   └── NetworkError   a server stayed busy or silent; a retry may succeed
    ├── IdentityError      a folder belongs to another job, run or driver
    ├── VersionError       a worker or a file is of another version
    ├── SubmissionError    the scheduler refused a submission
    │   └── QueueFullError too many jobs are queued; a retry may succeed
    ├── EndpointError      a served model did not answer
    ├── JobError           a job ended without completing all its shards
    │   └── MapError       some items of ``tokenmill.map`` have no result
    ├── ItemError          one item of ``tokenmill.map`` has no result
    ├── GpuMemoryError     a GPU ran out of memory, and the next attempt will use less
    ├── NodeError          this node is faulty; the work may succeed on another node
    ├── GangError          the ranks of a gang (the processes of one distributed job) do not agree
    │   ├── WorldError     the ranks that started are not those that the job asks for
    │   ├── HangError      the ranks make no progress
    │   └── StartError     the ranks were stopped before all had started
    └── TrainingError      training cannot continue
        └── DivergenceError    the loss is not finite, or keeps spiking

A message says what happened, where, what was expected, what was found, and what to do next (the *fix*).
"""

from typing import Any, Literal, NamedTuple

from tokenmill.base.installer import extra_hint

ErrorTag = Literal[
    "",
    "cluster_limit",
    "deadlock",
    "local_gpus",
    "may_pass",
    "no_answer",
    "no_such_revision",
    "offline",
    "out_of_range",
    "shortage",
    "unknown_flag",
    "unknown_key",
]
"""Tags for the errors that a caller handles differently from others of the same class.

Code that catches an error checks the tag, and does not parse the message.
"""


FOR_ONE_JOB = "; for this job alone: "
"""Separator in a fix, between a command-line flag and the equivalent ``--set`` for a single job."""
ONE_ENCODING_ADVICE = (
    "The one encoding that you name applies to every file that is not UTF-8, also to web pages that declare "
    "none, and garbles files in another encoding. If the files have several encodings, convert them to "
    "UTF-8, or put the files of each encoding into a folder of their own, and read each folder in its own run"
)
"""The last line of a fix that recommends ``--encoding``."""


class FixScope(NamedTuple):
    """The location in a recipe of the options that an error's fix mentions.

    The code that raises an error does not know where in the recipe it is configured, so it writes
    placeholders: ``jobs.JOB.config.KEY`` or ``blocks.N.KEY``. Each caller fills in the part that it knows,
    and leaves the other placeholders for its own callers.

    >>> FixScope(job="tune", section="trainer").render("--set jobs.JOB.config.seed=1")
    '--set jobs.tune.config.trainer.seed=1'
    """

    job: str = ""
    section: str = ""
    """The key in the job's config under which the failing code is configured."""
    block: int | None = None
    """Position of the block in its pipeline."""
    arguments: str = ""
    """For calls from Python: the config section whose options are the function's keyword arguments."""

    def render(self, text: str) -> str:
        """Fill in the known placeholders in a fix, or in a message that contains a fix."""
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
        self.what = what
        self.where = where
        self.expected = expected
        self.got = got
        self.fix = fix
        super().__init__(self._format())

    def _format(self) -> str:
        parts = [("where", self.where), ("expected", self.expected), ("got", self.got), ("fix", self.fix)]
        return "\n".join([self.what, *(f"  {key}: {value}" for key, value in parts if value)])

    def relocate(self, where: str) -> None:
        """Replace ``where``, for a caller that knows the name that the user gave to the location."""
        self.where = where
        self.args = (self._format(),)

    def scope_fix(self, scope: FixScope) -> None:
        """Fill in the placeholders of the fix, for a caller that knows the location in the recipe."""
        self.fill(self.fix, scope.render(self.fix))

    def fill(self, old: str, new: str) -> None:
        """Replace ``old`` with ``new`` in the fix, for a caller that has better advice."""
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
        """Build the error for a missing package, given the extra that installs it and what needs it."""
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
    """An input file has changed since the run was planned."""


class FormatError(TokenmillError):
    """A file does not conform to its format."""


class StorageError(TokenmillError):
    """A file could not be written or read."""


class NetworkError(StorageError):
    """A server stayed busy or silent despite retries. The file may be intact and readable later."""

    last_problem = ""
    """Description of the last failure, if the request was tried several times."""


class IdentityError(TokenmillError):
    """A folder belongs to another job, run or driver."""


class VersionError(TokenmillError):
    """A worker or a file is of another version."""


class SubmissionError(TokenmillError):
    """The scheduler refused a submission."""


class QueueFullError(SubmissionError):
    """The scheduler accepts no more jobs from this user or account for now."""


class EndpointError(TokenmillError):
    """A served model did not answer despite retries. It may answer later."""


class JobError(TokenmillError):
    """A job ended without completing all its shards."""


class ItemError(TokenmillError):
    """One item of ``tokenmill.map`` has no result. ``what`` gives the reason in one line."""

    index = -1
    """Zero-based position of the item in the map's input."""
    has_run = True
    """False if the item has not failed, but the run ended before it was done."""

    @property
    def traceback(self) -> str:
        """The traceback as text, or the last output if the item crashed or was a command."""
        return self.got


class MapError(JobError):
    """Some items of ``tokenmill.map`` have no result."""

    results: list[Any]
    """For every item, its result or its ``ItemError``."""
    failures: list[ItemError]


class GpuMemoryError(TokenmillError):
    """A GPU ran out of memory, and the job has recorded how its next attempt will use less."""


class NodeError(TokenmillError):
    """This node has a faulty GPU, network or view of the run folder. Another node may work."""


class GangError(TokenmillError):
    """The ranks of a gang (the processes of one distributed job) do not agree."""


class WorldError(GangError):
    """The ranks that started are not those that the job asks for, so a plain retry cannot help."""


class HangError(GangError):
    """The ranks of a distributed job make no progress."""


class StartError(GangError):
    """The ranks of a distributed job were stopped before all had started."""


class TrainingError(TokenmillError):
    """Training cannot continue."""


class DivergenceError(TrainingError):
    """A training run has diverged.

    In a sweep, divergence counts as the result of that member and does not fail the run.
    """
