"""The job entries that run one rank of a datatrove executor, and that merge the ranks' statistics.

``script_run`` creates the jobs, and stores a *record* for each executor in the run folder: a pickle with the
executor, its working folder and its import path. The workers load that record, and run the rank with
datatrove's own code.
"""

import bz2
import contextlib
import functools
import gc
import gzip
import importlib.metadata
import io
import json
import lzma
import pickle
import sys
import traceback
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.base.internals import read_internal
from tokenmill.data.datatrove_blocks import preload_splitter, speed_up
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.storage.names import PICKLES
from tokenmill.storage.sharing import make_private_file

FORMAT = 1


@dataclass(frozen=True, kw_only=True)
class RanksConfig:
    """Config of a job that runs the ranks of one datatrove executor."""

    executor: str
    """A digest of the pipeline, its ranks and its logging folder, which names the executor's pickle file."""
    pickled: str = ""
    """The name of the executor, for use in messages."""
    repetition: int = 0
    """A counter that is increased when finished ranks must run again.

    This happens, for example, after the user has deleted their completion files.
    """
    code_names: tuple[str, ...] = ()
    """One dotted name in each of the user's modules that the pipeline needs."""


def locate_pickle(run_url: str, digest: str) -> str:
    """Return the URL of the pickle file in which a run stores a datatrove executor."""
    return storage.join(run_url, PICKLES, f"datatrove-{digest}.pickle")


def list_ranks(executor: Any) -> range:
    """Return the ranks that an executor runs. A local executor may leave some to other machines."""
    first = getattr(executor, "local_rank_offset", 0)
    return range(first, first + getattr(executor, "local_tasks", executor.world_size))


@functools.cache
def speed_up_package_checks() -> None:
    """Speed up datatrove's check for installed packages, by looking each one up by name first.

    Datatrove parses the metadata of all installed packages for each requirement of a block that is created or
    unpickled. If the lookup by name fails, its own check still decides.
    """
    importlib.import_module("datatrove.pipeline.base")
    module_globals = getattr(sys.modules.get("datatrove.utils._import_utils"), "__dict__", {})
    datatrove_check = module_globals.get("_is_distribution_available")
    if datatrove_check is None:  # not every release has this check
        return

    @functools.cache
    def is_available(name: str) -> bool:
        distributions = importlib.metadata.distributions(name=name)
        return any(str(distribution.name).lower() == name for distribution in distributions) or bool(
            datatrove_check(name)
        )

    module_globals["_is_distribution_available"] = is_available


def _read_record(run_url: str, digest: str) -> dict[str, Any]:
    """Load an executor's pickle file, in which the executor itself is still pickled."""
    url = locate_pickle(run_url, digest)
    record: dict[str, Any] = pickle.loads(storage.read_bytes(url))  # noqa: S301 - a run trusts its folder
    if record["format"] != FORMAT:
        raise FormatError(
            "the stored executor has an unknown format",
            where=url,
            expected=str(FORMAT),
            got=str(record["format"]),
        )
    return record


def _preload(config: Mapping[str, Any], run_url: str) -> None:
    """Load spaCy if the pipeline needs it, without unpickling the executor, which holds the user's code."""
    if _read_record(run_url, config["executor"])["faster_steps"]:
        preload_splitter()


@contextlib.contextmanager
def _open_record(config: RanksConfig, task: Task) -> Iterator[dict[str, Any]]:
    """Yield the contents of an executor's pickle file, with the script's environment restored.

    The script's import folders are appended to ``sys.path``, and its working folder is in effect during the
    block.
    """
    record = _read_record(task.run_url, config.executor)
    # Append the script's folders, so that the run's frozen copies of modules take precedence.
    sys.path.extend(folder for folder in record["import_folders"] if folder not in sys.path)
    with contextlib.chdir(record["working_dir"]):
        yield record


@ports(lambda config: Ports(gives=("stats",), contents={"stats": "numbers"}, writes_outside=True))
@Preloads(("datatrove.executor",), load_stored=_preload)
def run(config: RanksConfig, task: Task) -> None:
    """Run one rank with datatrove's own code, which writes the rank's log, statistics and completion."""
    with _open_record(config, task) as record:
        speed_up_package_checks()
        # Blocks have state, so each rank unpickles a fresh executor.
        executor = pickle.loads(record["executor"])  # noqa: S301
        rank = list_ranks(executor)[task.shard.index]
        if executor.is_rank_completed(rank):
            task.counters.add("ranks_completed_earlier")
            return
        for index in record["faster_steps"]:
            verdict = speed_up(executor.pipeline[index])
            task.log.info("%s: %s", verdict.name, verdict.reason or "with tokenmill's word splitting")
        # Datatrove would call scontrol, which would list all nodes of a shared allocation.
        if variables := record["variables"]:
            executor.get_distributed_env = lambda *_: {**variables, "datatrove_node_ips": task.host}
        log_url = executor.logging_dir.resolve_paths(f"logs/task_{rank:05d}.log")
        if executor.logging_dir.is_local():
            make_private_file(log_url)
        task.log.info("datatrove's log: %s", log_url)
        with complete_open_files():
            stats = _run_rank(executor, rank)
        task.log.info("%s", stats.get_repr(f"rank {rank}"))
    # Store the statistics as a pickle too. Datatrove's JSON loses counts and units that the result of run()
    # must have.
    with task.output(f"stats/{rank:05d}.pickle") as file:
        file.write(pickle.dumps(stats))


def _run_rank(executor: Any, rank: int) -> Any:
    """Run one rank's pipeline and return its statistics. On failure, release its open files first."""
    run_for_rank = read_internal(executor, "datatrove.PipelineExecutor._run_for_rank", "datatrove scripts")
    try:
        return run_for_rank(rank, local_rank=1)  # only local rank 0 prints more than errors
    except BaseException as error:
        # The steps before the failed one are suspended generators with open files. Collect them now, or they
        # would later flush their buffers into the files that the retry has written.
        traceback.clear_frames(error.__traceback__)
        for frame, _ in traceback.walk_tb(error.__traceback__):
            # Before Python 3.13, only this access refreshes the copy of the locals that loguru has caused.
            _ = len(frame.f_locals)
        executor.pipeline = []
        gc.collect()
        raise


def read_stats(folder: Any, rank: int) -> Any:
    """Return the statistics that a rank has written to a logging folder."""
    from datatrove.utils.stats import PipelineStats

    with folder.open(f"stats/{rank:05d}.json", "rt") as file:
        return PipelineStats.from_json(json.load(file))


def save_stats(folder: Any, parts: Iterator[Any]) -> Any:
    """Add up the statistics of several ranks, write them to ``stats.json``, and return the sum."""
    from datatrove.utils.stats import PipelineStats

    total = sum(parts, start=PipelineStats())
    with folder.open("stats.json", "wt") as file:
        total.save_to_disk(file)
    return total


@ports(lambda config: Ports(gives=(), writes_outside=True))
@Preloads(("datatrove.executor",))
def merge_stats(config: RanksConfig, task: Task) -> None:
    """Merge the ranks' statistics into ``stats.json``, like the job that datatrove queues after an array."""
    with _open_record(config, task) as record:
        folder = pickle.loads(record["logging_dir"])  # noqa: S301 - this resolves a relative path
        files = set(folder.list_files("stats"))
        ranks = [rank for rank in record["ranks"] if f"stats/{rank:05d}.json" in files]
        try:
            save_stats(folder, (read_stats(folder, rank) for rank in ranks))
        except AssertionError as error:  # datatrove refuses to add the statistics of different blocks
            task.alert("code_changed", f"stats.json is not merged, since the pipeline has changed: {error}")


# The files that the steps of a rank leave open are completed, as the exit of datatrove's own process would.


@contextlib.contextmanager
def complete_open_files() -> Iterator[None]:
    """After a block that succeeds, flush all plain files, and close its compressed and remote ones.

    Those are valid only once they are closed. A plain file stays open, since a module may keep it for the
    next rank.
    """
    from fsspec.spec import AbstractBufferedFile  # deferred: datatrove brings it

    compressed = (gzip.GzipFile, bz2.BZ2File, lzma.LZMAFile)
    plain = (io.BufferedWriter, io.BufferedRandom)
    earlier = _find_files((*compressed, AbstractBufferedFile))
    yield
    # Each layer writes into the next one.
    files = _find_files((io.TextIOWrapper, *compressed, AbstractBufferedFile, *plain))
    for file in files:
        with contextlib.suppress(ValueError, BrokenPipeError):  # it is closed, or its reader has ended
            if isinstance(file, (io.TextIOWrapper, *plain)):
                file.flush()
            elif file not in earlier and file.writable():
                file.close()


def _find_files(classes: tuple[type, ...]) -> list[Any]:
    """Return this process's instances of some classes, in the order of the classes."""
    objects = gc.get_objects()
    types = set(map(type, objects))
    order = {cls: index for index, base in enumerate(classes) for cls in types if base in cls.__mro__}
    return sorted((item for item in objects if type(item) in order), key=lambda item: order[type(item)])
