"""The dataclasses stored in ``run_record.json``.

The record lets a later release of tokenmill resume or repeat a run with the same jobs. ``stored`` reads and
writes it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

RECORD_FORMAT = 2
STORED_PREFIX = "stored:"
"""The prefix of ``stored:job:port``, an input by which a repeated run reads the original's result."""


@dataclass(frozen=True, kw_only=True)
class RunChoices:
    """Everything besides the command that determines a run's jobs. Jobs are given by folder name."""

    defaults_digest: str = ""
    """Identifies the recipes and defaults with which the run's last command gives the recorded jobs.

    It is empty if those are unknown. With any others, ``recipes.kept_jobs`` keeps the recorded jobs.
    """
    evaluation_digest: str = ""
    """Identifies the models and options of the last ``tokenmill evaluate``, which saves no command."""
    shipped_inputs: Mapping[str, str] = field(default_factory=dict)
    """The path of each built-in input in the installation that started the run, unless ``--set`` gave it."""
    without_robots: tuple[str, ...] = ()
    """The extraction jobs of a run that has never used the robots.txt records of its crawl."""
    trainings: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each pretraining job, the defaults that were written into its options when it started."""


@dataclass(frozen=True, kw_only=True)
class RunSoftware:
    """The software with which a driver began or continued a run. Empty values are unknown."""

    since: float = field(compare=False)
    """The Unix time from which the run has used this software."""
    release: str
    commit: str = ""
    executor: str = ""
    platform: str = ""
    packages: Mapping[str, str] = field(default_factory=dict)
    """The versions of Python and of all packages of the driver."""
    snapshot: str = ""
    """The name of the frozen copy of the code, if the executor makes one."""
    archive: str = ""
    """Name of the archive of ``modules`` in the run's folder ``sources``."""
    modules: Mapping[str, str] = field(default_factory=dict)
    """The digests of the user's modules and the small files that they name, by path below ``PYTHONPATH``."""
    not_stored: Mapping[str, str] = field(default_factory=dict)
    """The reason for each piece of the user's code that is missing from the archive, by name."""


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    """Content of ``run_record.json``."""

    format: int = RECORD_FORMAT
    choices: RunChoices | None = RunChoices()
    """The choices that determine the run's jobs.

    If the run was started by ``run_recipe`` or has no record, this is None until a command derives them from
    the recorded jobs.
    """
    software: tuple[RunSoftware, ...] = ()
    """The software of the run's drivers, starting with the first.

    A driver adds an entry if it has work to do and its software differs.
    """
    repeats: str = ""
    """The folder of the run that this run repeats, or an empty string."""
