"""Define a *step*: a function from items, such as files, to results that can also run as a sharded job.

A *pass* is one execution of a command that reads the files of a run, such as `tokenmill verify`. The command
decorates each stage of its work with ``pass_step``, and gives it to a ``StepRunner``:

>>> @pass_step("lengths", seconds_per_gb=1)
... def run_lengths(part: StepPart) -> Iterator[int]:
...     return (len(word) * part.shared for word in part.items)
>>> list(StepRunner().run(run_lengths, 2, [StepItem("a", 0), StepItem("abc", 0)]))
[2, 6]

Items and results are JSON values. They may name documents that must be removed, so they never appear in a
job's config, outputs or log. They are stored in the pass's ``work/DIGEST/`` instead. Each file there is a
sequence of zstd frames, followed by a table with the offset and length of each JSON frame.

    items                  the items of each shard, last shard first, and then the shared value
    NNNNN/SHARD.ATTEMPT    an attempt's stored bytes, then its results; the commit record names the attempt
    failed                 marks that a result is an error, so the next command runs the step as a new job
"""

import base64
import functools
import json
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from tokenmill import errors, storage
from tokenmill.config.values import plain
from tokenmill.run_folder.files.layout import PER_GROUP, group_name
from tokenmill.run_folder.jobs.job import Job, Resources, Sharding, Task
from tokenmill.run_folder.jobs.ports import declare_kind, entry_name, role
from tokenmill.run_folder.jobs.sizes import leave_open
from tokenmill.run_folder.jobs.workload import Workload, workload, workload_of
from tokenmill.run_folder.ledger import JobFolder

_ITEM_SECONDS = 0.002
"""Time to open a file on a shared file system. It matters when there are many small files."""
_MIN_SHARDS = 32
"""Minimum number of shards of a step with enough items.

It lets the number of tasks change without resharding.
"""
_TABLE_ENTRY = struct.Struct("<QQ")
"""One entry of the table at the end of a file: the offset and the length of a frame."""
_INLINE_PREFIX = "data:"
"""Prefix of a reference that holds its bytes itself, in Base64, instead of pointing into a file."""
_FINAL_ERRORS = {
    cls.__name__: cls
    for cls in (
        errors.ConfigError,
        errors.FormatError,
        errors.InputError,
        errors.InputChangedError,
        errors.MissingExtraError,
        errors.VersionError,
    )
}
"""Errors that a task stores as its result, so that the command raises them.

A retry would not help with them, and their messages may quote a document, which must stay out of the log.
"""


@dataclass(frozen=True, kw_only=True)
class StepConfig:
    """The config of a job that runs one step of a command such as `tokenmill verify`.

    It says where the step's items are stored. The command fills it in.
    """

    folder: str = ""
    """URL of the pass's ``work`` folder."""
    digest: str = ""
    """A hash of the step's code, its items and the state of their files. It names the step's subfolder."""
    reads: tuple[str, ...] = ()
    """The runs and folders whose files the step reads. A container must mount them."""


Step = Callable[[StepConfig, Task], None]


class StepItem(NamedTuple):
    """One unit of a step's work, such as a file."""

    value: Any
    num_bytes: int
    """Size of the item in bytes, from which its time and memory are estimated."""
    urls: Sequence[str] = ()
    """The files that are read for this item. If one changes, an interrupted step starts again."""


class _FrameWriter:
    """Writes a file of zstd frames that can be read one by one."""

    def __init__(self, file: storage.OutputFile) -> None:
        self._file = file

    def add(self, data: bytes) -> tuple[int, int]:
        """Append ``data`` as a compressed frame, and return the frame's offset and length."""
        import zstandard

        start = self._file.tell()
        return start, self._file.write(zstandard.ZstdCompressor(level=1, write_checksum=True).compress(data))

    def finish(self, values: Iterable[Any]) -> None:
        """Append JSON values as frames, then the table through which ``_read_value`` finds them."""
        table = [self.add(json.dumps(value).encode()) for value in values]
        self._file.write(b"".join(_TABLE_ENTRY.pack(*entry) for entry in table))


def _read_frame(url: str, start: int, count: int) -> bytes:
    import zstandard

    try:
        return zstandard.decompress(storage.read_range(url, start, count).data)
    except (zstandard.ZstdError, OverflowError, ValueError, MemoryError) as error:
        fix = "run the command again; it starts from the beginning"
        raise errors.FormatError(
            "an intermediate file of this command is damaged", where=url, got=str(error), fix=fix
        ) from error


def _read_value(url: str, from_end: int) -> Any:
    """Read one JSON value from a file of frames. ``from_end`` is 0 for the last value."""
    entry_bytes = _TABLE_ENTRY.size
    entry = storage.read_range(url, -entry_bytes * (from_end + 1), entry_bytes).data[:entry_bytes]
    # The entry of a truncated file is padded, so that it can be unpacked and `_read_frame` sees the damage.
    start, count = _TABLE_ENTRY.unpack(entry.ljust(entry_bytes, b"\0"))
    return json.loads(_read_frame(url, start, count))


def _store_inline(data: bytes) -> str:
    return _INLINE_PREFIX + base64.b64encode(data).decode()


@dataclass(frozen=True, kw_only=True)
class StepPart:
    """The argument of a step's function: some consecutive items, and the value that all items share."""

    shared: Any
    items: Sequence[Any]
    store: Callable[[bytes], str] = _store_inline
    """Stores bytes for a later step, and returns a reference that the later step passes to ``load``."""
    folder: str = ""

    def load(self, reference: str) -> bytes:
        """Return the bytes that an earlier step has stored."""
        if reference.startswith(_INLINE_PREFIX):
            return base64.b64decode(reference.removeprefix(_INLINE_PREFIX))
        path, start, count = reference.split(":")
        return _read_frame(storage.join(self.folder, path), int(start), int(count))


_Work = Callable[[StepPart], Iterable[Any]]


def pass_step(
    name: str, *, seconds_per_gb: float, memory_per_byte: float = 0.0, stored_share: float = 0.0
) -> Callable[[_Work], Step]:
    """Return a decorator that turns a function into a step, which can be the entry of a job.

    The function takes a ``StepPart`` and yields the results of its items.

    Args:
        name: the name of the step's job.
        seconds_per_gb: CPU seconds per 10^9 bytes of items.
        memory_per_byte: bytes of memory per byte of the largest item.
        stored_share: bytes that the step stores for later steps, per byte of items.
    """
    declared = Workload(
        seconds_per_gb=seconds_per_gb,
        max_shard_bytes=10**13,  # practically no limit, so that time alone decides the size of a shard
        memory_per_byte=memory_per_byte,
        outputs={"stored": stored_share},
    )

    def make_entry(work: _Work) -> Step:
        def entry(config: StepConfig, task: Task) -> None:
            _run_shard(work, config, task)

        # The entry takes the function's name, so that a job can import it under that name.
        for key in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(entry, key, getattr(work, key))
        entry.__dict__.update(job_name=name, work=work)
        return role("check")(workload(lambda _: declared)(entry))

    return make_entry


def _name_results(config: StepConfig, shard: int, attempt: str) -> str:
    return f"{config.digest}/{group_name(shard // PER_GROUP)}/{shard:05d}.{attempt}"


def _run_shard(work: _Work, config: StepConfig, task: Task) -> None:
    """Run a step's function on the items of one shard, and store its results or its final error."""
    items_url = storage.join(config.folder, config.digest, "items")
    shared = _read_value(items_url, 0)
    items = _read_value(items_url, task.shard.index + 1)
    path = _name_results(config, task.shard.index, task.attempt)
    with storage.create(storage.join(config.folder, path)) as file:
        frames = _FrameWriter(file)

        def store(data: bytes) -> str:
            start, count = frames.add(data)
            return f"{path}:{start}:{count}"

        part = StepPart(shared=shared, items=items, store=store, folder=config.folder)
        try:
            value: dict[str, Any] = {"results": list(work(part))}
        except errors.TokenmillError as error:
            if not _is_final_error(error):
                raise
            fields = {key: getattr(error, key) for key in ("what", "where", "expected", "got", "fix")}
            value = {"error": type(error).__name__, "fields": fields}
        frames.finish([value])
    storage.sync_names(file.url.rpartition("/")[0])
    task.counters.add("pass/items", len(items))


def _is_final_error(error: errors.TokenmillError) -> bool:
    """Return whether an error becomes the result of a shard, instead of causing a retry.

    A storage outage is retried even if it was wrapped in one of ``_FINAL_ERRORS``.
    """
    cause = error.__cause__
    is_os_error = isinstance(cause, OSError) and bool(cause.errno)
    is_outage = is_os_error and not isinstance(cause, FileNotFoundError | PermissionError)
    return type(error).__name__ in _FINAL_ERRORS and not is_outage


def write_items(config: StepConfig, load: "StepLoad", shared: Any, items: Sequence[StepItem]) -> None:
    """Split a step's items into shards of about equal time, and store them before its job starts."""
    shards: list[list[Any]] = [[] for _ in range(load.num_shards)]
    shard_seconds = load.seconds / len(shards)
    seconds_before = 0.0
    shard_index = -1
    for item_index, item in enumerate(items):
        # Choose the shard by the time of the earlier items. But leave an item for each later shard, and
        # advance by at most one shard, so that no shard is empty.
        index_by_time = int(seconds_before / shard_seconds)
        min_index = len(shards) - (len(items) - item_index)
        max_index = min(shard_index + 1, len(shards) - 1)
        shard_index = min(max(shard_index, index_by_time, min_index), max_index)
        shards[shard_index].append(item.value)
        seconds_before += load.workload.seconds(item.num_bytes) + _ITEM_SECONDS
    folder = storage.join(config.folder, config.digest)
    storage.remove(storage.join(folder, "items"))
    with storage.create(storage.join(folder, "items")) as file:
        _FrameWriter(file).finish([*reversed(shards), shared])
    storage.sync_names(folder)


def skip_failed(config: StepConfig) -> StepConfig:
    """Return a step's config with a digest whose job has not stored an error.

    The cause of such an error may have been fixed since, so the step must run again as a new job.
    """
    while storage.exists(storage.join(config.folder, config.digest, "failed")):
        config = replace(config, digest=f"{int(config.digest, 16) + 1:016x}")
    return config


def read_results(config: StepConfig, job: JobFolder) -> Iterator[Any]:
    """Yield the results of a step's complete job, in the order of its items.

    An error that the step's function has stored as its result is raised here.
    """
    for commit in job.commits():
        path = _name_results(config, commit["shard"], commit["attempt"])
        value = _read_value(storage.join(config.folder, path), 0)
        if "error" in value:
            storage.write_atomic(storage.join(config.folder, config.digest, "failed"), b"")
            raise _FINAL_ERRORS[value["error"]](**value["fields"])
        yield from value["results"]


class _ListedWorkload(Workload):
    """The workload of a step's job, whose shards have no input files since the items name the files."""

    def read_bytes(self, num_bytes: float) -> float:
        return self.max_shard_bytes


@dataclass(frozen=True)
class StepLoad:
    """The amount of work in one step of a command such as `tokenmill verify`.

    The size of the step's job is derived from it.
    """

    step: Step
    num_items: int
    num_bytes: float
    largest_bytes: float = 0
    """Size of the largest item in bytes. 0 means that all items have the same size."""

    @classmethod
    def of(cls, step: Step, sizes: Iterable[float]) -> "StepLoad":
        """Return the load of a step whose items have the given sizes in bytes."""
        sizes = list(sizes)
        return cls(step, len(sizes), sum(sizes), max(sizes, default=0))

    @property
    def name(self) -> str:
        """The name of the step."""
        return str(self.step.__dict__["job_name"])

    @functools.cached_property
    def workload(self) -> Workload:
        """The declared cost of the step."""
        declared = workload_of(self.step, None)
        assert declared is not None
        return declared

    @property
    def seconds(self) -> float:
        """The expected time of the whole step on one core."""
        return self.workload.seconds(self.num_bytes) + self.num_items * _ITEM_SECONDS

    @property
    def stored_bytes(self) -> float:
        """The expected number of bytes that the step stores for later steps."""
        return self.workload.outputs["stored"] * self.num_bytes

    @property
    def _equivalent_bytes(self) -> float:
        """The number of bytes whose processing would take ``seconds``, which includes opening the files."""
        return self.seconds / self.workload.seconds_per_gb * 1e9

    @property
    def _num_useful_tasks(self) -> int:
        """The number of shards of the size that the workload calls for. More tasks are not worth starting."""
        return math.ceil(self._equivalent_bytes / self.workload.shard_bytes(self._equivalent_bytes))

    @property
    def num_shards(self) -> int:
        """The number of shards. It does not depend on the executor or the number of tasks."""
        return min(self.num_items, max(_MIN_SHARDS, self._num_useful_tasks))

    def build_job(self, config: StepConfig, num_tasks: int = 0) -> Job:
        """Build the step's job. If ``num_tasks`` is 0, the job gets as many tasks as are worth starting."""
        entry = entry_name(self.step)
        # If there are fewer useful tasks than shards, request only those. 0 leaves the number open.
        has_spare_shards = self._num_useful_tasks < self.num_shards
        job = Job(
            name=self.name,
            entry=entry,
            config=plain(config),
            sharding=Sharding(mode="count", count=self.num_shards),
            resources=Resources(tasks=num_tasks or (self._num_useful_tasks if has_spare_shards else 0)),
            declared_kind=declare_kind(entry, {}, None),
        )
        shard_workload = _ListedWorkload(
            seconds_per_gb=self.workload.seconds_per_gb,
            max_shard_bytes=math.ceil(self._equivalent_bytes / self.num_shards),
            memory_bytes=self.workload.memory(self.largest_bytes or self.num_bytes / self.num_items),
        )
        return leave_open(job, shard_workload, {"count"})


def plan_jobs(loads: Iterable[StepLoad], num_tasks: int = 0) -> tuple[Job, ...]:
    """Return a chain of jobs for some steps, to be shown in a plan. These jobs cannot be run."""
    jobs: list[Job] = []
    for load in loads:
        if load.num_items:
            job = load.build_job(StepConfig(), num_tasks)
            jobs.append(replace(job, after=tuple(previous.name for previous in jobs[-1:])))
    return tuple(jobs)


class StepRunner:
    """Runs the steps of a command such as `tokenmill verify` in this process.

    Its subclass in ``api.passes.runner`` runs large steps as jobs.
    """

    work_url = ""
    """URL of the folder in which the jobs of earlier steps have stored their bytes."""

    def is_job(self, load: StepLoad) -> bool:
        """Return whether a step of this size runs as a job."""
        return False

    def run(self, step: Step, shared: Any, items: Sequence[StepItem]) -> Iterator[Any]:
        """Run a step and yield its results in the order of its items. Errors of its function propagate."""
        if items:
            # Pass items and results through JSON, so that the values are the same as when the step runs as a
            # job.
            shared, values = json.loads(json.dumps([shared, [item.value for item in items]]))
            results = step.__dict__["work"](StepPart(shared=shared, items=values, folder=self.work_url))
            yield from (json.loads(json.dumps(result)) for result in results)
