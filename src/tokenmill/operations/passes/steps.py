"""A step of a pass: a function from items to results, which is also the entry of a job.

>>> @pass_step("lengths", seconds_per_gb=1)
... def run_lengths(part: StepPart) -> Iterator[int]:
...     return (len(word) * part.shared for word in part.items)
>>> list(StepRunner().run(run_lengths, 2, [StepItem("a", 0), StepItem("abc", 0)]))
[2, 6]

Items and results are JSON values. They may name documents that must vanish, so neither is in a job's config,
outputs or log. They are in the pass's ``work/DIGEST/``, in files of zstd frames that end with their borders:

    items                  the items of each shard, last shard first; then the shared value
    NNNNN/SHARD.ATTEMPT    what the attempt has stored; then its results. The commit record names the attempt
    failed                 a result is an error, so the next command runs the step as another job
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

__all__: list[str] = []

_ITEM_SECONDS = 0.002
"""The time to open a file on a shared file system, which counts where there are many small ones."""
_MIN_SHARDS = 32
"""So that the number of tasks can be chosen, and changed, without other shards."""
_SPAN = struct.Struct("<QQ")
_INLINE = "data:"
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
"""Another attempt would not help, and their messages may quote a document. So the command raises them."""


@dataclass(frozen=True, kw_only=True)
class StepConfig:
    """The place of a step's items; the command writes it."""

    folder: str = ""
    """The folder ``work`` of the pass."""
    digest: str = ""
    """Of the code, the items and the state of their files."""
    reads: tuple[str, ...] = ()
    """The runs and folders of those files, which a container must mount."""


Step = Callable[[StepConfig, Task], None]


class StepItem(NamedTuple):
    """The smallest part of a step's work."""

    value: Any
    num_bytes: int
    """Those to which the step's workload refers."""
    urls: Sequence[str] = ()
    """The files that it reads. If one changes, an interrupted step begins anew."""


class _FrameWriter:
    """Writes a file of frames."""

    def __init__(self, file: storage.OutputFile) -> None:
        self._file = file

    def add(self, data: bytes) -> tuple[int, int]:
        """Append a frame; return its first byte and its length."""
        import zstandard

        start = self._file.tell()
        return start, self._file.write(zstandard.ZstdCompressor(level=1, write_checksum=True).compress(data))

    def finish(self, values: Iterable[Any]) -> None:
        """Append the values that ``_read_value`` finds."""
        spans = [self.add(json.dumps(value).encode()) for value in values]
        self._file.write(b"".join(_SPAN.pack(*span) for span in spans))


def _read_frame(url: str, start: int, count: int) -> bytes:
    import zstandard

    try:
        return zstandard.decompress(storage.read_range(url, start, count).data)
    except (zstandard.ZstdError, OverflowError, ValueError, MemoryError) as error:
        fix = "type the command again, which begins anew"
        raise errors.FormatError("a file of a pass is damaged", where=url, got=str(error), fix=fix) from error


def _read_value(url: str, from_end: int) -> Any:
    span = storage.read_range(url, -_SPAN.size * (from_end + 1), _SPAN.size).data[: _SPAN.size]
    return json.loads(_read_frame(url, *_SPAN.unpack(span.ljust(_SPAN.size, b"\0"))))


def _store_inline(data: bytes) -> str:
    return _INLINE + base64.b64encode(data).decode()


@dataclass(frozen=True, kw_only=True)
class StepPart:
    """Consecutive items of a step, as its function gets them."""

    shared: Any
    items: Sequence[Any]
    store: Callable[[bytes], str] = _store_inline
    """Keeps bytes for a later step, and returns the reference that ``load`` takes there."""
    folder: str = ""

    def load(self, reference: str) -> bytes:
        """Return the bytes that an earlier step has stored."""
        if reference.startswith(_INLINE):
            return base64.b64decode(reference.removeprefix(_INLINE))
        path, start, count = reference.split(":")
        return _read_frame(storage.join(self.folder, path), int(start), int(count))


_Work = Callable[[StepPart], Iterable[Any]]


def pass_step(
    name: str, *, seconds_per_gb: float, memory_per_byte: float = 0.0, stored_share: float = 0.0
) -> Callable[[_Work], Step]:
    """Return a decorator that makes an entry of a function which yields the results of some items.

    Args:
        name: of its job.
        seconds_per_gb: CPU seconds for 10^9 bytes of items.
        memory_per_byte: memory for a byte of the largest item.
        stored_share: the bytes that it stores for later steps, for a byte of items.
    """
    declared = Workload(
        seconds_per_gb=seconds_per_gb,
        max_shard_bytes=10**13,  # the time alone decides
        memory_per_byte=memory_per_byte,
        outputs={"stored": stored_share},
    )

    def make_entry(work: _Work) -> Step:
        def entry(config: StepConfig, task: Task) -> None:
            _run_shard(work, config, task)

        for key in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(entry, key, getattr(work, key))
        entry.__dict__.update(job_name=name, work=work)
        return role("check")(workload(lambda _: declared)(entry))

    return make_entry


def _name_results(config: StepConfig, shard: int, attempt: str) -> str:
    return f"{config.digest}/{group_name(shard // PER_GROUP)}/{shard:05d}.{attempt}"


def _run_shard(work: _Work, config: StepConfig, task: Task) -> None:
    items_url = storage.join(config.folder, config.digest, "items")
    shared = _read_value(items_url, 0)
    items = _read_value(items_url, task.shard.index + 1)
    path = _name_results(config, task.shard.index, task.attempt)
    with storage.create(storage.join(config.folder, path)) as file:
        frames = _FrameWriter(file)

        def store(data: bytes) -> str:
            return "{}:{}:{}".format(path, *frames.add(data))

        part = StepPart(shared=shared, items=items, store=store, folder=config.folder)
        try:
            value: dict[str, Any] = {"results": list(work(part))}
        except errors.TokenmillError as error:
            is_outage = isinstance(cause := error.__cause__, OSError) and bool(cause.errno)
            is_lasting = isinstance(cause, FileNotFoundError | PermissionError)
            if type(error).__name__ not in _FINAL_ERRORS or (is_outage and not is_lasting):
                raise
            fields = {key: getattr(error, key) for key in ("what", "where", "expected", "got", "fix")}
            value = {"error": type(error).__name__, "fields": fields}
        frames.finish([value])
    storage.sync_names(file.url.rpartition("/")[0])
    task.counters.add("pass/items", len(items))


def write_items(config: StepConfig, load: "StepLoad", shared: Any, items: Sequence[StepItem]) -> None:
    """Store the items of a job that has not begun, in shards of about equal time."""
    shards: list[list[Any]] = [[] for _ in range(load.num_shards)]
    shard_seconds = load.seconds / len(shards)
    before = 0.0
    number = -1
    for place, item in enumerate(items):
        wanted = max(int(before / shard_seconds), len(shards) - (len(items) - place))
        number = min(max(number, wanted), number + 1, len(shards) - 1)  # so that none is empty
        shards[number].append(item.value)
        before += load.workload.seconds(item.num_bytes) + _ITEM_SECONDS
    folder = storage.join(config.folder, config.digest)
    storage.remove(storage.join(folder, "items"))
    with storage.create(storage.join(folder, "items")) as file:
        _FrameWriter(file).finish([*reversed(shards), shared])
    storage.sync_names(folder)


def skip_failed(config: StepConfig) -> StepConfig:
    """Return the config of a step's next job if this one has stored an error, which may be corrected now."""
    while storage.exists(storage.join(config.folder, config.digest, "failed")):
        config = replace(config, digest=f"{int(config.digest, 16) + 1:016x}")
    return config


def read_results(config: StepConfig, job: JobFolder) -> Iterator[Any]:
    """Yield the results of a complete job in the order of its items; raises what its function has raised."""
    for commit in job.commits():
        path = _name_results(config, commit["shard"], commit["attempt"])
        value = _read_value(storage.join(config.folder, path), 0)
        if "error" in value:
            storage.write_atomic(storage.join(config.folder, config.digest, "failed"), b"")
            raise _FINAL_ERRORS[value["error"]](**value["fields"])
        yield from value["results"]


class _ListedWorkload(Workload):
    """The workload of a job whose shards have no input of their own, since items name their files."""

    def read_bytes(self, num_bytes: float) -> float:
        return self.max_shard_bytes


@dataclass(frozen=True)
class StepLoad:
    """The size of a step, from which its job follows."""

    step: Step
    num_items: int
    num_bytes: float
    largest_bytes: float = 0
    """Of one item; 0: all are of the same size."""

    @classmethod
    def of(cls, step: Step, sizes: Iterable[float]) -> "StepLoad":
        """Return the load of items of these sizes."""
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
        """The expected time on one core."""
        return self.workload.seconds(self.num_bytes) + self.num_items * _ITEM_SECONDS

    @property
    def stored_bytes(self) -> float:
        """The expected size of what it stores for later steps."""
        return self.workload.outputs["stored"] * self.num_bytes

    @property
    def _equivalent_bytes(self) -> float:
        return self.seconds / self.workload.seconds_per_gb * 1e9

    @property
    def _num_useful_tasks(self) -> int:
        return math.ceil(self._equivalent_bytes / self.workload.shard_bytes(self._equivalent_bytes))

    @property
    def num_shards(self) -> int:
        """The number of shards, which no placement changes."""
        return min(self.num_items, max(_MIN_SHARDS, self._num_useful_tasks))

    def build_job(self, config: StepConfig, num_tasks: int = 0) -> Job:
        """Return the job; without ``num_tasks``, it has as many as are worth starting."""
        entry = entry_name(self.step)
        is_narrow = self._num_useful_tasks < self.num_shards
        job = Job(
            name=self.name,
            entry=entry,
            config=plain(config),
            sharding=Sharding(mode="count", count=self.num_shards),
            resources=Resources(tasks=num_tasks or (self._num_useful_tasks if is_narrow else 0)),
            declared_kind=declare_kind(entry, {}, None),
        )
        listed = _ListedWorkload(
            seconds_per_gb=self.workload.seconds_per_gb,
            max_shard_bytes=math.ceil(self._equivalent_bytes / self.num_shards),
            memory_bytes=self.workload.memory(self.largest_bytes or self.num_bytes / self.num_items),
        )
        return leave_open(job, listed, {"count"})


def plan_jobs(loads: Iterable[StepLoad], num_tasks: int = 0) -> tuple[Job, ...]:
    """Return the jobs of some steps, each after the one before it, for a plan; they cannot be run."""
    jobs: list[Job] = []
    for load in loads:
        if load.num_items:
            job = load.build_job(StepConfig(), num_tasks)
            jobs.append(replace(job, after=tuple(each.name for each in jobs[-1:])))
    return tuple(jobs)


class StepRunner:
    """Runs steps in this process; ``api.passes.runner`` has the subclass that runs them as jobs."""

    work_url = ""
    """The folder with what the jobs of earlier steps have stored."""

    def is_job(self, load: StepLoad) -> bool:
        """Return whether a step of this size runs as a job."""
        return False

    def run(self, step: Step, shared: Any, items: Sequence[StepItem]) -> Iterator[Any]:
        """Yield the results of a step in the order of its items; raises what its function raises."""
        if items:
            # Both ways through JSON, so that a small run takes the same values as a large one.
            shared, values = json.loads(json.dumps([shared, [item.value for item in items]]))
            results = step.__dict__["work"](StepPart(shared=shared, items=values, folder=self.work_url))
            yield from (json.loads(json.dumps(result)) for result in results)
