"""Recipes, jobs, and the ``Task`` that a job's entry function receives.

A *recipe* is a graph of jobs. Each job names an *entry*, the function that does its work, and has named
outputs called *ports*. An *array* job runs independent tasks over many shards, and a *gang* runs ranks that
start together.

A job is a frozen value. Its *identity* (entry, config, inputs, sharding) determines its output folder. Its
*placement* (tasks, time, memory, partition) does not. Every entry has the same signature::

    def run(config: Config, task: Task) -> None

where ``Config`` is a frozen dataclass. The worker calls it once per attempt at a shard. Outputs go through
``task.output``, and are not visible to other jobs until the worker has committed the attempt.
"""

import contextlib
import difflib
import hashlib
import io
import logging
import math
import re
import resource
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

from tokenmill import storage
from tokenmill.config.values import added, added_mapping, check_range
from tokenmill.errors import ConfigError, StorageError
from tokenmill.run_folder.files.events import Event, EventKind, plain_details, record_event
from tokenmill.run_folder.files.layout import output_subfolder, reference_to
from tokenmill.run_folder.files.paths import parse_job_path, split_job_url
from tokenmill.run_folder.jobs.budget import BudgetSplit
from tokenmill.run_folder.jobs.hardware import Hardware, SiteHardware
from tokenmill.run_folder.jobs.kinds import JobKind, read_kind
from tokenmill.run_folder.jobs.notice import EarlySignal, parse_notice
from tokenmill.run_folder.jobs.sweep import Sweep
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.record.fields import RunChoices
from tokenmill.run_folder.reporting.telemetry import Counters, ProgressMeter, Report
from tokenmill.run_folder.task.document_watch import DocumentWatch
from tokenmill.run_folder.task.pace import Pace
from tokenmill.run_folder.task.world import TaskWorld

_MAX_REPORTING_SHARDS = 32
"""The maximum number of a job's shards that write progress messages."""
Layout = Literal["array", "gang"]


def cpu_seconds() -> float:
    """Return the CPU seconds used by this process and by its child processes that have exited."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


@dataclass(frozen=True, kw_only=True)
class Sharding:
    """The division of a job's inputs into shards.

    It determines the output files, and so is part of the job's identity.
    """

    mode: Literal["pieces", "whole", "count"] = "pieces"
    """The way to divide the inputs.

    ``pieces`` cuts one input by bytes. ``whole`` makes one shard with all inputs. ``count`` makes a fixed
    number of shards that each get all inputs.
    """
    over: str = ""
    """Name of the input that mode pieces cuts. Default: the first input. Other inputs are passed whole."""
    target_bytes: int = 64_000_000
    """Target size of a shard in stored bytes, in mode pieces.

    With 0, the size is chosen from the input and the workload. That is also the default if the entry declares
    its workload.
    """
    count: int = 1
    """Number of shards in mode count. With 0, it is chosen from the input and the workload."""
    split_files: bool = True
    """Cut files larger than target_bytes at record boundaries (mode pieces)."""
    each: str = ""
    """Name of an input to process folder by folder, such as one with several checkpoints.

    All shards are repeated for each folder, and get only that folder's files.
    """
    sample: Mapping[str, float] = field(default_factory=dict, hash=False)
    """Share of each named input's bytes to read, in evenly spaced parts. ``plan --pilot`` sets it."""

    def __post_init__(self) -> None:
        check_range(self, "target_bytes", "count", at_least=0)
        check_range(self, "sample", above=0, at_most=1)
        if self.each and self.each == self.over:
            raise ConfigError(
                "the same input cannot be both split by size and processed folder by folder",
                where="sharding.each",
                expected="a different input than sharding.over",
                got=self.each,
                fix="remove sharding.over, or --set jobs.JOB.sharding.mode=whole",
            )


@dataclass(frozen=True, kw_only=True)
class GangPart:
    """A group of a gang's ranks with its own resources, as in a heterogeneous SLURM job."""

    ranks: int
    """Number of ranks."""
    cpus: int = 1
    """CPU cores per rank."""
    gpus: int = 0
    """GPUs per rank."""
    memory_bytes: int = 2_000_000_000
    """Memory per rank in bytes."""
    constraint: str = ""
    """SLURM node features that these ranks need. If empty, the site's constraint applies."""


@dataclass(frozen=True, kw_only=True)
class Resources:
    """Resources and retry limits of a job's tasks."""

    tasks: int = 0
    """Number of tasks of an array, or ranks of a gang. 0 means one per shard, up to the site's limit."""
    cpus: int = 1
    """CPU cores per task. If the recipe sets none, a GPU task requests up to four per GPU on SLURM."""
    memory_bytes: int = 2_000_000_000
    """Memory per task in bytes."""
    gpus: int = 0
    """GPUs per task."""
    time_seconds: int = 3600
    """Time limit of a submission in seconds."""
    max_shards: int = 0
    """Number of shards after which a task exits, to contain memory leaks. 0 means no limit."""
    max_attempts: int = 2
    """Number of attempts ending in an error after which a shard is quarantined (no longer retried)."""
    max_lost: int = 8
    """Number of lost attempts (preempted, killed, node failure) after which a shard is quarantined."""
    max_memory_bytes: int = 0
    """Limit to which a task's memory grows after out-of-memory failures. 0: four times ``memory_bytes``."""
    max_time_seconds: int = 0
    """Limit to which the time limit grows after timeouts. 0 means four times ``time_seconds``."""
    lease_seconds: float = 60.0
    """Seconds without a heartbeat after which other tasks take over a task's shards."""
    segments: int = 1
    """Number of chained submissions of a gang. The next one waits in the queue while one runs."""
    parts: tuple[GangPart, ...] = ()
    """Groups of consecutive ranks of a gang that need different resources. Empty if all ranks are alike."""
    hang_seconds: float = 0.0
    """Seconds without progress after which a gang's attempt is ended as hung. 0 means never.

    Progress is a training step, a call of ``Task.tell`` or a finished output. In an array job, this is the
    time that a block may take for one document, and 0 means three minutes.
    """
    tasks_per_node: int = 0
    """Ranks of a gang per SLURM node. With 0, it is derived from the nodes and ``node_groups``."""
    spare_nodes: int = 0
    """Extra nodes that a gang keeps idle, so that it can restart at once when a node fails or is slow."""
    node_groups: tuple[int, ...] = ()
    """Sizes of the groups of consecutive ranks that should share a node.

    By default, these are the tensor parallel and expert parallel groups of the job's config.
    """
    section: str = added("")
    """Name of the entry in the site's ``sections`` to use for this job. Default: the CPU or GPU settings."""
    gpu_check_seconds: float = added(30.0)
    """Timeout in seconds for each NVML call in a gang's GPU health check. 0 turns the NVML calls off."""
    threads: int = added(0)
    """CPU threads per rank of a job that runs a model, and whose ``num_threads`` is 1.

    With 0, a rank uses its share of the cores in a local run, and one thread on a cluster.
    """
    scratch_bytes: int = added(0)
    """Bytes of temporary files that a task needs in ``TMPDIR``. With 0, the workload gives the size."""
    signal: str = added("")
    """Signal to send before the time limit, and how many seconds before, such as USR1@120.

    The signal goes to a mapped function, a command or a script. Other jobs save their progress by themselves,
    and use only the seconds, in place of the site's ``signal_seconds``.
    """
    max_nodes: int = added(0)
    """Upper end of a range of nodes for pretraining or SFT on SLURM. 0 means a fixed number of nodes.

    ``tasks`` and ``tasks_per_node`` give the lower end. Each attempt uses as many nodes as it can get.
    """
    task_multiple: int = added(1)
    """With ``max_nodes``, the ranks are always a multiple of this. Default: what the parallelism needs."""

    def __post_init__(self) -> None:
        parse_notice(self.signal, "resources.signal")
        check_range(self, "tasks", "cpus", "gpus", "memory_bytes", "time_seconds", at_least=0)
        # A job that is loaded from a run folder has dicts and lists here, so convert them.
        parts = tuple(GangPart(**part) if isinstance(part, Mapping) else part for part in self.parts)
        object.__setattr__(self, "parts", parts)
        ranks = [part.ranks for part in parts]
        if parts and (sum(ranks) != self.tasks or min(ranks) < 1):
            raise ConfigError(
                "the ranks in resources.parts do not add up to resources.tasks",
                where="resources.parts",
                expected=f"ranks that are positive and add up to tasks, {self.tasks}",
                got=" + ".join(map(str, ranks)),
                fix=f"--set jobs.JOB.resources.tasks={sum(ranks)}; the job then starts from scratch, since "
                "the number of ranks is part of its identity",
            )
        check_range(self, "segments", at_least=1)
        check_range(self, "tasks_per_node", "spare_nodes", "threads", "scratch_bytes", at_least=0)
        check_range(self, "gpu_check_seconds", at_least=0, at_most=3600)
        check_range(self, "max_nodes", at_least=0)
        check_range(self, "node_groups", "task_multiple", at_least=1)
        object.__setattr__(self, "node_groups", tuple(self.node_groups))
        self._check_nodes()
        if self.max_nodes:
            self._check_node_range()

    def _check_nodes(self) -> None:
        """Raise ``ConfigError`` if ``tasks_per_node`` or ``spare_nodes`` does not fit the other resources."""
        for key in ("tasks_per_node", "spare_nodes"):
            number = getattr(self, key)
            where = f"resources.{key}"
            if number and self.parts:
                fix = f"--set jobs.JOB.{where}=0"
                message = "this option cannot be combined with resources.parts, since SLURM chooses the nodes"
                raise ConfigError(message, where=where, fix=fix)
        if self.tasks_per_node and max(1, self.tasks) % self.tasks_per_node:
            raise ConfigError(
                "the ranks do not fill whole nodes",
                where="resources.tasks_per_node",
                expected=f"a divisor of tasks, {max(1, self.tasks)}",
                got=str(self.tasks_per_node),
                fix="--set jobs.JOB.resources.tasks_per_node=0 lets tokenmill choose",
            )

    def _check_node_range(self) -> None:
        """Raise ``ConfigError`` unless the other resources give ``max_nodes`` a lower end."""
        where = "resources.max_nodes"
        fix = f"pass the range as --nodes MIN-MAX, or remove it with --set jobs.JOB.{where}=0"
        if not self.tasks_per_node:
            raise ConfigError("a range of nodes needs resources.tasks_per_node", where=where, fix=fix)
        if not self.node_counts:
            raise ConfigError(
                "the maximum number of nodes is less than the minimum",
                where=where,
                expected=f"at least tasks / tasks_per_node = {self.node_counts.start}",
                got=str(self.max_nodes),
                fix=fix,
            )

    @property
    def node_counts(self) -> range:
        """The numbers of nodes that a gang with ``max_nodes`` can run on. Empty for every other job.

        >>> list(Resources(tasks=32, tasks_per_node=8, max_nodes=9, task_multiple=16).node_counts)
        [4, 6, 8]
        """
        if not self.max_nodes:
            return range(0)
        step = math.lcm(self.task_multiple, self.tasks_per_node) // self.tasks_per_node
        return range(max(1, self.tasks) // self.tasks_per_node, self.max_nodes + 1, step)

    @property
    def rank_counts(self) -> Sequence[int]:
        """The numbers of ranks that a gang can run with, in rising order. Most gangs have just one."""
        return [num_nodes * self.tasks_per_node for num_nodes in self.node_counts] or [max(1, self.tasks)]

    @property
    def notice(self) -> EarlySignal:
        """The option ``signal``, parsed into a signal number and the seconds before the time limit."""
        return parse_notice(self.signal, "resources.signal")

    @property
    def mean_cpus(self) -> float:
        """CPU cores per task. If the ranks of a gang differ, this is their mean."""
        return sum(part.ranks * part.cpus for part in self.parts) / self.tasks if self.parts else self.cpus

    @property
    def mean_gpus(self) -> float:
        """GPUs per task. If the ranks of a gang differ, this is their mean."""
        return sum(part.ranks * part.gpus for part in self.parts) / self.tasks if self.parts else self.gpus

    def tasks_for(self, num_shards: int) -> int:
        """Return the number of array tasks to start for ``num_shards`` shards.

        >>> Resources(tasks=8).tasks_for(100), Resources(max_shards=30).tasks_for(100)
        (8, 4)
        """
        wanted = -(-num_shards // self.max_shards) if self.max_shards else num_shards  # rounded up
        return min(wanted, self.tasks) if self.tasks else wanted


@dataclass(frozen=True, kw_only=True)
class Tolerance:
    """Limits on how much of the input may be unreadable before a shard fails.

    It is not part of the job's identity, since no output depends on it. A job whose shards failed can
    therefore be resumed with another tolerance.
    """

    broken_share: float = 0.01
    """Share of a shard's records, and of its bytes, that may be unreadable.

    Documents on which a block fails count as unreadable.
    """
    lost_files: bool = False
    """Whether to continue if whole files are unreadable or truncated.

    For a folder of documents, it allows nearly all files to be unreadable.
    """

    def __post_init__(self) -> None:
        check_range(self, "broken_share", at_least=0, at_most=1)


@dataclass(frozen=True, kw_only=True)
class Job:
    """One job of a recipe: an entry function with its options, inputs and resources."""

    name: str
    """Name of the job, unique in the recipe. It may have letters, digits, ``_`` and ``-``."""
    entry: str
    """Dotted name of a function ``run(config, task)``."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """Values of the entry's config dataclass."""
    inputs: Mapping[str, str] = field(default_factory=dict)
    """Source of each input by name: ``job``, ``job.port``, or the name of a recipe input."""
    after: tuple[str, ...] = ()
    """Jobs that must be complete first though none of their output is read."""
    layout: Layout = "array"
    """``array`` runs independent tasks. ``gang`` runs ranks that start together and share one shard."""
    sharding: Sharding = Sharding()
    """Division of inputs into shards."""
    resources: Resources = Resources()
    """Resources and retry limits of the tasks."""
    tolerance: Tolerance = Tolerance()
    """Limits on how much unreadable input a shard tolerates."""
    release: tuple[str, ...] = ()
    """Output ports whose files are deleted once the jobs that read them are complete.

    ``--release`` adds all intermediate outputs.
    """
    keep: tuple[str, ...] = ()
    """Output ports whose files are never deleted to save space. Deleted ones are computed again."""
    allow_modules: tuple[str, ...] = ()
    """Python modules that checkpoints may import for their custom layers.

    Loading a recipe adds the modules that its other jobs allow, and those whose layers the recipe names.
    """
    stop_at_step: int = 0
    """Step after which a training job saves a checkpoint and stops. 0 means never.

    The learning rate schedule stays the same. The option is not part of the job's identity, and ``resume``
    continues past the step.
    """
    branched_from: str = ""
    """The checkpoint from which a training job with changed options continues. ``resume`` sets it.

    It has the form ``FOLDER@STEP``, where FOLDER names another folder of this job. It is part of the job's
    identity.
    """
    workload: Workload | None = None
    """Typical cost per byte of input. Default: the workload that the entry declares."""
    sized: tuple[str, ...] = ()
    """The resources that the recipe does not set, to be chosen at launch. Set when a recipe is loaded."""
    declared_kind: JobKind | None = field(default=None, compare=False)
    """The role and ports that the job's entry declares. Set when a recipe is loaded. Read it as ``kind``."""

    def __post_init__(self) -> None:
        for key in ("sized", "release", "keep", "allow_modules"):  # stored records have lists here
            object.__setattr__(self, key, tuple(getattr(self, key)))
        recorded: object = self.workload
        if isinstance(recorded, Mapping):
            object.__setattr__(self, "workload", Workload(**recorded))
        check_range(self, "stop_at_step", at_least=0)
        gang_options = {
            "parts": bool(self.resources.parts),
            "segments": self.resources.segments > 1,
            "spare_nodes": self.resources.spare_nodes > 0,
            "tasks_per_node": self.resources.tasks_per_node > 0,
        }
        for name, is_set in gang_options.items():
            if is_set and self.layout != "gang":
                raise ConfigError(
                    f"resources.{name} applies only to a job with layout=gang",
                    where=f"job {self.name}, resources",
                    fix=f"--set jobs.{self.name}.layout=gang",
                )

    @property
    def kind(self) -> JobKind:
        """The job's role and the content of its output ports."""
        return self.declared_kind or read_kind(None, self.entry, self.config)

    @property
    def partner(self) -> str:
        """The name of the job that this job runs together with, or an empty string if there is none.

        For example, the partner of a sampler is its trainer.
        """
        return str(self.config.get(self.kind.partner_at, ""))

    def recorded(self) -> dict[str, Any]:
        """Return the job as plain values for storing in a run folder.

        Rarely used fields are left out while they have their defaults.
        """
        rare_keys = ("allow_modules", "stop_at_step", "branched_from")
        values = {key: value for key, value in asdict(self).items() if value or key not in rare_keys}
        del values["declared_kind"]  # stored under a separate key
        rare_resources = ("section", "gpu_check_seconds", "threads", "scratch_bytes", "signal")
        for key in (*rare_resources, "max_nodes", "task_multiple"):
            if getattr(self.resources, key) == getattr(Resources, key):
                del values["resources"][key]
        for key in ("scratch_per_byte", "other_inputs", "num_items"):
            if self.workload and not values["workload"][key]:
                del values["workload"][key]
        return values


def list_blocks(config: object, kind: str) -> list[Mapping[str, Any]]:
    """Return the blocks of one kind in a job's config, which may have any shape."""
    blocks = config.get("blocks") if isinstance(config, Mapping) else None
    if not isinstance(blocks, list | tuple):
        return []
    return [block for block in blocks if isinstance(block, Mapping) and block.get("kind") == kind]


@dataclass(frozen=True, kw_only=True)
class Result:
    """Output port of a complete job of another run."""

    folder: str
    identity: str
    port: str


@dataclass(frozen=True, kw_only=True)
class InputContents:
    """The result of comparing a run's inputs with what the run has recorded about them.

    Inputs are identified by their ``graph.content_key``.
    """

    first: Mapping[str, str]
    """The digest of the content that each input had when the run first read it."""
    earlier: Mapping[str, str]
    """The digest that an input had before its last edit, to which ``--keep-old-inputs`` returns."""
    listings: Mapping[tuple[str, ...], Mapping[str, Sequence[storage.FileInfo]]] = field(default_factory=dict)
    """The files that the run must pin, by an input's paths and then by each path.

    An input without files here is listed when its first job is planned.
    """
    repaired: frozenset[str] = frozenset()
    """The URLs of the modified files whose finished shards must be processed again."""
    stamps: Mapping[str, str] = field(default_factory=dict)
    """The cached digests of large model files, so that the next command need not hash them again."""
    slurm_job: str = ""
    """The id and the restart count of the SLURM job in which the command runs, if any."""
    warnings: tuple[str, ...] = ()
    """A sentence for each edited input whose earlier work is kept."""


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A graph of jobs, together with its inputs.

    Invalid, duplicate or unknown names and dependency cycles raise ``ConfigError``.
    """

    name: str
    """Name of the recipe."""
    inputs: Mapping[str, tuple[str, ...]]
    """The paths, globs or URLs of each recipe input. An optional input that was not given has none."""
    jobs: tuple[Job, ...]
    """Jobs in any order."""
    secrets: Mapping[str, str] = field(default_factory=dict)
    """The file (mode 0600) with the value of each secret environment variable. Not part of any identity."""
    results: Mapping[str, Result] = field(default_factory=dict)
    """For each input of the form ``RUN:job.port``, the result that it named when the recipe was loaded."""
    budget: BudgetSplit | None = None
    """The planned time of each stage, if the recipe has a section ``budget``."""
    hardware: Hardware | None = None
    """The GPUs that the recipe was planned for. They are not part of any job's identity.

    With None, a run keeps the hardware that it has recorded.
    """
    site_hardware: Mapping[str, SiteHardware] | None = None
    """The GPUs that the site has for each job. They apply if ``hardware`` names none.

    With None, a run keeps those that it has recorded.
    """
    sweep: Sweep | None = None
    """The jobs that a sweep has copied. With None, a run keeps the sweep that it has recorded, if any."""
    tracking: Mapping[str, Any] | None = None
    """The ``TrackingConfig`` options that the user has set. With None, a run keeps its recorded ones."""
    webhooks: tuple[str, ...] = ()
    """The variables, files and digests of webhook URLs that tasks must redact. A run accumulates them."""
    choices: RunChoices | None = field(default=None, compare=False)
    """The choices that the driver records for the run. With None, the run keeps its recorded choices.

    They are set when the recipe is loaded for a run folder.
    """
    edits: Mapping[str, str] = added_mapping()
    """The digest of each input, or job's code, that was edited during the run. It enters job identities."""
    contents: InputContents | None = field(default=None, compare=False)
    """The digests from comparing the inputs with those of a run. With None, the run keeps its record."""

    def __post_init__(self) -> None:
        names = [job.name for job in self.jobs]
        for name in names:
            if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
                raise ConfigError(
                    "the job name is invalid",
                    where=f"recipe {self.name}",
                    expected="1 to 64 letters, digits, _ and -",
                    got=repr(name),
                )
            if names.count(name) > 1 or name in self.inputs:
                raise ConfigError(
                    "a name is used twice in the recipe",
                    where=f"recipe {self.name}, job {name}",
                    fix="give every job and every recipe input a unique name",
                )
        self.in_order()

    def parents(self, job: Job) -> tuple[str, ...]:
        """Return the names of the jobs that a job waits for, in order of first mention.

        Raises:
            ConfigError: an input or ``after`` names neither a job nor a recipe input.
        """
        names = [other.name for other in self.jobs]
        parents: dict[str, None] = {}
        for key, reference in job.inputs.items():
            source = reference.partition(".")[0]
            if source in names:
                parents[source] = None
            elif reference not in self.inputs:
                raise _unknown(f"job {job.name}, input {key}", reference, [*names, *self.inputs])
        for name in job.after:
            if name not in names:
                raise _unknown(f"job {job.name}, after", name, names)
            parents[name] = None
        return tuple(parents)

    def in_order(self) -> tuple[Job, ...]:
        """Return the jobs in topological order, with ties in the order of the recipe.

        Raises:
            ConfigError: jobs wait for each other in a cycle.
        """
        unfinished_parents = {job.name: set(self.parents(job)) for job in self.jobs}
        ordered: list[Job] = []
        while unfinished_parents:
            ready = [
                job
                for job in self.jobs
                if job.name in unfinished_parents and not unfinished_parents[job.name]
            ]
            if not ready:
                raise ConfigError(
                    "the jobs wait for each other in a cycle",
                    where=f"recipe {self.name}",
                    got="a cycle among " + ", ".join(sorted(unfinished_parents)),
                    fix="remove one of the inputs or `after` entries that link these jobs",
                )
            for job in ready:
                ordered.append(job)
                del unfinished_parents[job.name]
            for parents in unfinished_parents.values():
                parents.difference_update(job.name for job in ready)
        return tuple(ordered)


def _unknown(where: str, name: str, known: Sequence[str]) -> ConfigError:
    """Return the error for an unknown job or input name, with a close match as a suggestion."""
    close_matches = difflib.get_close_matches(name.partition(".")[0], known, n=1)
    hint = f"did you mean {close_matches[0]}?" if close_matches else "known: " + ", ".join(known)
    return ConfigError("unknown name", where=where, got=repr(name), fix=hint)


@dataclass(frozen=True, kw_only=True)
class Piece:
    """A part of an input file: the records that begin in a byte range. It may be the whole file."""

    url: str
    name: str
    """The file's logical name. It is unique within the input, and the same for all attempts and machines."""
    file_index: int
    """Index of the file in its input, in order of logical names."""
    start: int
    """Offset of the first byte of the range."""
    end: int
    """One past the last byte: the piece holds the records that begin in [start, end)."""
    num_bytes: int
    """Size of the whole file in bytes."""
    version: str = ""
    """The version that a recipe input's file had when the job was planned (see ``storage.open_input``)."""
    columns: str = ""
    """Extra columns that the recipe input adds to the file's rows, encoded by ``listing.file_columns``."""
    source_name: str = field(default="", compare=False)
    """The source of the file's documents, unless they record one. Empty for an output of the same run."""


@dataclass(frozen=True, kw_only=True)
class Shard:
    """A unit of a job's input, which is processed in one attempt and marked done by one commit record."""

    index: int
    """Number of the shard in its job, from 0."""
    inputs: Mapping[str, tuple[Piece, ...]]
    """The pieces of files that the shard reads, by input name."""


@dataclass(kw_only=True)
class Task:
    """The context of one attempt at one shard, which a job's entry function receives."""

    job: Job
    shard: Shard
    num_shards: int
    """Number of shards of the job."""
    attempt: str
    """Unique name of this attempt; ranks of a gang share it."""
    job_url: str
    """The job's folder."""
    rank: int = 0
    """Rank in the gang; 0 in an array."""
    world_size: int = 1
    """Ranks in the gang; 1 in an array."""
    local_rank: int = 0
    """Rank within the node."""
    host: str = field(default_factory=socket.gethostname, init=False)
    """Name of this node. On SLURM it is the scheduler's node name, which may differ from the host name."""
    counters: Counters = field(default_factory=Counters)
    """Counters that the entry updates. They are merged over all shards into the job's report."""
    report: Report = field(default_factory=Report)
    """Figures for the job's report."""
    log: logging.Logger = field(default_factory=lambda: logging.getLogger("tokenmill.task"))
    """A logger that writes to the attempt's log file."""
    stop_requested: Callable[[], bool] = lambda: False
    """Returns True once the task was asked to stop. Then save progress and raise ``TaskStopped``."""
    redact: Callable[[str], str] = str
    """Hides the secrets of the run in a text."""
    cpu_start: float = field(default_factory=cpu_seconds)
    """CPU time that the process and its ended children had used when the attempt began, in seconds."""
    helper_cpu_seconds: float = field(default=0.0, init=False)
    """CPU seconds of a helper process that outlives the attempt, which ``getrusage`` does not count yet."""
    helper_rss_bytes: int = field(default=0, init=False)
    """Peak memory of that helper process in bytes."""
    world: TaskWorld = field(default_factory=lambda: TaskWorld(rank=0, world_size=1))
    """The ranks of the gang, for collective operations. In an array job the world has one rank."""
    outputs: list[dict[str, Any]] = field(default_factory=list)
    """Finished outputs; filled by ``output`` and ``adopt``."""
    findings: dict[str, Any] = field(default_factory=dict)
    """Measurements to add to the attempt's record."""
    signs: int = 0
    """The number of progress events so far. Hang detection watches it (see ``Resources.hang_seconds``)."""
    pace: Pace = field(default_factory=Pace)
    """Durations of activities, for hang detection."""
    referable: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The file extensions of each input whose files ``refer`` accepts, by input name."""
    unread: frozenset[str] = frozenset()
    """The output ports that would be released (deleted) at once, since no job reads them."""
    hardware: Hardware | None = None
    """The GPUs that the run was planned for; None if they are unknown, or the job has none."""
    document_watch: DocumentWatch = field(default_factory=DocumentWatch, init=False, repr=False)
    """Tracks the document that is being processed, and the documents that were skipped."""
    opened_folder: object = field(default=None, init=False, repr=False)
    """The worker's cached ``JobFolder``, which ``ledger.open_job_folder`` returns."""
    _num_opened: Counter[str] = field(default_factory=Counter, init=False, repr=False)

    @property
    def shard_name(self) -> str:
        """The shard's index with five digits, for file names."""
        return f"{self.shard.index:05d}"

    @property
    def run_url(self) -> str:
        """The folder of the job's run, or an empty string if the job is not in a run."""
        return split_job_url(self.job_url).run_url

    @property
    def progress_url(self) -> str:
        """Folder that outlives attempts, for a gang's intermediate checkpoints."""
        return storage.join(self.job_url, "progress")

    def warn(self, *texts: str) -> None:
        """Write warnings to the log and to the report, from which they reach the terminal.

        A warning is for a right result on which the user may want to act. If the result would be wrong, raise
        an error.
        """
        for text in texts:
            self.log.warning("%s", text)
        self.report.warn(f"Warnings of {self.job.name}", *texts)

    def inputs(self, name: str) -> tuple[Piece, ...]:
        """Return the pieces of the input ``name`` in this shard, ordered by file and offset."""
        return self.shard.inputs.get(name, ())

    def output(self, name: str, *, is_write_only: bool = False) -> "TaskOutput":
        """Open an output file for writing. Use the result as a context manager.

        Args:
            name: logical name ``port/rest``, for example ``documents/00003.jsonl.zst``. Two shards must not
                write the same name.
            is_write_only: whether the entry will not read the file back. If the port is in ``unread``, the
                file is then not stored at all.
        """
        folder, _, file_name = name.rpartition("/")
        stem, dot, extension = file_name.partition(".")
        subfolder = output_subfolder(self.shard.index, self.num_shards, self._num_opened[folder])
        self._num_opened[folder] += 1
        # The attempt's name in the path keeps two attempts at a shard from overwriting each other's files.
        path = f"data/{folder}/{subfolder}{stem}.{self.attempt}{dot}{extension}"
        port = name.partition("/")[0]
        if is_write_only and port in self.unread:
            return _UnstoredOutput(self, name, path)
        return TaskOutput(self, name, path)

    def refer(self, piece: Piece, name: str, *, sha256: str = "") -> None:
        """Add an input file to the outputs by reference, without copying it.

        The output is the whole file of ``piece``, whose input must be in ``referable``. The file is read to
        compute its checksum, unless ``sha256`` is given.
        """
        path = reference_to(piece.url)
        sha256 = sha256 or storage.sha256_of(piece.url)
        self.outputs.append({"name": name, "path": path, "bytes": piece.num_bytes, "sha256": sha256})

    def adopt(self, url: str, name: str, *, sha256: str = "") -> None:
        """Add an existing, finished file in the job's folder to the outputs under a logical name.

        Args:
            url: the file. A file of another job of the run becomes a reference to that file.
            name: logical name ``port/rest``.
            sha256: the file's checksum. If it is empty, the file is read to compute it.
        """
        info = storage.list_files(url)[0]
        writer = parse_job_path(url)
        is_reference = (
            writer is not None and writer.run_url == self.run_url and writer.job_url != self.job_url
        )
        self.outputs.append(
            {
                "name": name,
                "path": reference_to(url) if is_reference else url.removeprefix(self.job_url).lstrip("/"),
                "bytes": info.num_bytes,
                "sha256": sha256 or storage.sha256_of(url),
            }
        )

    def tell(self, text: str, *, left_seconds: float | None = None, share: float | None = None) -> None:
        """Report a progress message, optionally with the seconds left and the share that is done.

        Only the message of rank 0 is shown.
        """
        self.signs += 1
        if self.rank == 0:
            value = {"shard": self.shard.index, "text": self.redact(text), "left_seconds": left_seconds}
            if share is not None:
                value |= {"share": share}
            # A failed progress message must not cost the work since the last save.
            with contextlib.suppress(StorageError):
                storage.write_atomic(storage.join(self.job_url, "now.json"), storage.dump_json(value))

    @property
    def is_reporting(self) -> bool:
        """Whether this shard reports its progress.

        All shards write to the same file, so in a large job only evenly spaced shards report.
        """
        stride = -(-self.num_shards // _MAX_REPORTING_SHARDS)  # rounded up
        return self.shard.index % stride == 0

    def progress_meter(self, done: float = 0) -> ProgressMeter:
        """Return a progress meter for work that starts now. ``done`` is the work of earlier attempts."""
        return ProgressMeter(self._report_of_shard, done)

    def report_phase(self, text: str) -> None:
        """Report what the shard is doing while it has no measurable progress, such as loading a model."""
        with contextlib.suppress(OSError):
            self._report_of_shard(text, None, None)

    def _report_of_shard(self, text: str, left_seconds: float | None, share: float | None) -> None:
        """Report progress with the shard's number, or only count it if this shard does not report."""
        if not self.is_reporting:
            self.signs += 1
            return
        prefix = f"shard {self.shard.index}: " if text and self.num_shards > 1 else ""
        self.tell(prefix + text, left_seconds=left_seconds, share=share)

    def alert(self, kind: EventKind, text: str, *, key: str = "", **details: Any) -> None:
        """Log a warning and record it as an event, which the run's notification targets receive.

        Args:
            kind: what happened.
            text: a sentence for the operator.
            key: alerts of one kind with the same key are sent once for the job, whichever rank raises them.
            details: plain values for programs, such as ``step``.
        """
        self.log.warning("%s", text)
        details = plain_details({"attempt": self.attempt, **details}, self.redact)
        event = Event(kind=kind, text=self.redact(text), job=self.job.name, key=key, details=details)
        record_event(self.run_url, event)

    @contextlib.contextmanager
    def doing(self, kind: str, name: str, size: float = 1.0) -> Iterator[None]:
        """Time an activity for hang detection. Finishing the activity counts as progress.

        Args:
            kind: groups activities of similar duration, which the hang watchdog compares (``pace.expect``).
            name: the activity's name in messages.
            size: the activity's size relative to a usual one of its kind. A larger one gets that much more
                time.
        """
        with self.pace.doing(kind, name, size):
            yield
        self.signs += 1

    @property
    def exchange_url(self) -> str:
        """Folder through which the ranks of this attempt exchange values."""
        return storage.join(self.job_url, "exchange", self.attempt)

    def publish(self, key: str, value: Mapping[str, Any]) -> bool:
        """Share a small value with the other ranks. Returns False if the key was already published."""
        return storage.publish_once(self._exchange_url(key), storage.dump_json(dict(value)))

    def published(self, key: str) -> dict[str, Any] | None:
        """Return the value that a rank of this attempt has published under a key, or None if none has."""
        url = self._exchange_url(key)
        return dict(storage.read_json(url)) if storage.exists(url) else None

    def _exchange_url(self, key: str) -> str:
        return storage.join(self.exchange_url, f"{key}.json")


class TaskStopped(Exception):  # noqa: N818 - not an error: progress is saved and the shard resumes later
    """Raised by an entry that has saved its progress because ``stop_requested`` was true."""


class TaskOutput(storage.OutputFile):
    """An output file of an attempt. Closing it adds it to the task's list of outputs."""

    def __init__(self, task: Task, name: str, path: str) -> None:
        super().__init__(storage.join(task.job_url, path))
        self._task = task
        self._name = name
        self._path = path

    def close(self) -> None:
        """Make the bytes durable and list the file as an output."""
        if self.closed:
            return
        super().close()
        self._task.signs += 1
        self._task.outputs.append(
            {"name": self._name, "path": self._path, "bytes": self.num_bytes, "sha256": self.sha256}
        )


class _UnstoredOutput(TaskOutput):
    """An output file whose bytes are discarded. Only its size and checksum are recorded."""

    def __init__(self, task: Task, name: str, path: str) -> None:
        # Skip the parent classes' constructors, which would create a file.
        io.RawIOBase.__init__(self)
        self.url = storage.join(task.job_url, path)
        self.num_bytes = 0
        self._digest = hashlib.sha256()
        self._task = task
        self._name = name
        self._path = path
        self._file = io.BytesIO()
        self._file.close()

    def write(self, data: Any) -> int:
        self._digest.update(data)
        size = memoryview(data).nbytes
        self.num_bytes += size
        return size

    def show(self, *, durable: bool = False) -> None:
        """Do nothing, since there is no file to flush."""

    def discard(self) -> None:
        io.RawIOBase.close(self)
