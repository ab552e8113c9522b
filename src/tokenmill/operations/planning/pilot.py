"""A pilot runs a recipe on a small, even sample of its input, and measures each job's time and output."""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.forecast import Forecast
from tokenmill.operations.funnel import blocks_of
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.files.layout import is_reference
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import measured_input

__all__ = ["Measurement", "measure", "pilot_recipe"]

_DEFAULT_SHARE = 0.05
_MIN_SECONDS = 20.0
_MAX_SECONDS = 900.0
"""The default sample is sized so that its CPU time, according to the workloads, is within these bounds."""
_MAX_BYTES = 1e9
_MAX_TASKS = 4
_BUCKETS = 4
_MAX_SHARDS = 64
"""Limit for a job that reads another job. Its shards are whole files, so that their sizes differ too."""
_MIN_POINTS = 4
"""Shards that are needed to fit a line with an intercept."""
_STUDENT_T = (12.7, 4.3, 3.2, 2.8, 2.6, 2.4, 2.4, 2.3, 2.3, 2.2)
"""Student's t for 95 %, by degrees of freedom from 1."""


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """Input, time and output of one job of a pilot."""

    input_bytes: float
    """Stored bytes of the job's measured input."""
    num_shards: int
    start_seconds: float
    """Time by which the first shard of a task is slower than the others."""
    shard_seconds: float
    """CPU time that a shard takes regardless of its size."""
    seconds_per_byte: float
    """CPU time that each byte of a shard adds."""
    wait_seconds: float
    """Time that a shard waits for servers and disks: its wall time less its CPU time."""
    is_warm: bool
    """Whether any task ran a second shard; if not, ``seconds_per_byte`` includes the start of a task."""
    time_error: float
    """Half of the 95 % interval of ``seconds_per_byte``, as a share of it."""
    yield_error: float
    """Half of the 95 % interval of the bytes written per byte read, as a share of that ratio."""
    outputs: Mapping[str, float]
    """Port -> bytes of output."""
    stored: Mapping[str, float]
    """Port -> bytes that take disk space; an input file that is passed on takes none."""
    num_files: int
    """Files that the job stored."""
    documents: float
    """Documents that the job kept; 0 if it does not count any."""
    tokens: float
    file_bytes: Mapping[str, float] = field(default_factory=dict)
    """Port -> bytes that a shard stores whatever its size: headers, and the start of a compression."""
    clusters: float = 0.0
    """Clusters of duplicates that the job found."""
    num_windows: int = 0
    """Separate runs of bytes in the sample of an input of the recipe; 0 if the job reads another job."""


def pilot_recipe(recipe: Recipe, run_url: str, share: float, is_left_out: Callable[[Job], bool]) -> Recipe:
    """Build the pilot's recipe: the jobs that the sample passes through, and the jobs that these need.

    Args:
        recipe: the whole recipe.
        run_url: folder of the whole run, which need not exist.
        share: size of the sample, as a share of the bytes of every input that a job cuts into shards;
            0 chooses it from the workloads.
        is_left_out: whether a job, such as a training, is left out with all that follows it.

    Raises:
        ConfigError: no job cuts an input of the recipe into shards.
    """
    nodes = lay_out(recipe, run_url)
    forecast = Forecast(nodes)
    usable: dict[str, Job] = {}
    for job in recipe.in_order():
        if not is_left_out(job) and usable.keys() >= set(recipe.parents(job)):
            usable[job.name] = job
    roots = {name: source for name, job in usable.items() if recipe.inputs.get(source := _cut_input(job))}
    if not roots:
        raise ConfigError(
            "no job cuts an input of the recipe into shards, so there is nothing to sample",
            where=f"recipe {recipe.name}, --pilot",
            fix="leave out --pilot: `tokenmill plan` predicts trainings by itself",
        )
    sizes = {name: forecast.size(name) for name in usable}
    totals = {source: sizes[name].input_bytes for name, source in roots.items()}
    share = share or _default_share(sum(size.seconds for size in sizes.values()), sum(totals.values()))
    jobs = []
    for job in _connected_jobs(recipe, usable, set(roots)):
        sample = {key: share for key, source in job.inputs.items() if source in totals}
        jobs.append(_with_sample(job, sample, share * sizes[job.name].input_bytes, is_root=job.name in roots))
    return replace(recipe, jobs=tuple(jobs))


def _cut_input(job: Job) -> str:
    """Return the source of the input that a job cuts into shards; empty if it cuts none."""
    is_cut = job.layout == "array" and job.sharding.mode == "pieces"
    return job.inputs.get(measured_input(job), "") if is_cut else ""


def _default_share(seconds: float, num_bytes: float) -> float:
    share = min(_DEFAULT_SHARE, _MAX_BYTES / max(1.0, num_bytes))
    if seconds:
        share = max(_MIN_SECONDS / seconds, min(share, _MAX_SECONDS / seconds))
    return float(f"{min(1.0, share):.2g}")  # rounded, since it is shown and is part of job identities


def _connected_jobs(recipe: Recipe, usable: Mapping[str, Job], roots: set[str]) -> list[Job]:
    """Return the roots, their descendants, and the ancestors of all these."""
    chosen = set(roots)
    for name, job in usable.items():
        if chosen.intersection(recipe.parents(job)):
            chosen.add(name)
    for name, job in reversed(list(usable.items())):
        if name in chosen:
            chosen.update(recipe.parents(job))
    return [job for name, job in usable.items() if name in chosen]


def _with_sample(job: Job, sample: Mapping[str, float], num_bytes: float, *, is_root: bool) -> Job:
    """Set a job to read the sample, of which its measured input has ``num_bytes``."""
    job = replace(job, release=())  # no output is deleted, so that users can inspect them all
    sharding = replace(job.sharding, sample=sample)
    if job.layout == "gang":
        return replace(job, sharding=sharding)
    if sharding.mode == "pieces" and not is_root:
        num_shards = min(_MAX_SHARDS, job.workload.max_shards if job.workload else _MAX_SHARDS)
        sharding = replace(
            sharding, target_bytes=max(1, math.ceil(num_bytes / num_shards)), split_files=False
        )
    if sharding.mode == "count" and not sharding.count:
        sharding = replace(sharding, count=_BUCKETS)
    resources = replace(job.resources, tasks=_MAX_TASKS if is_root else 1, max_shards=0)
    return replace(job, sharding=sharding, resources=resources)


def measure(pilot: Recipe, pilot_url: str) -> dict[str, Measurement]:
    """Measure every job of a complete pilot; the result is keyed by the job's name.

    Raises:
        InputError: the sample holds no record.
    """
    return {name: _measure(node) for name, node in lay_out(pilot, storage.absolute(pilot_url)).items()}


def _measure(node: Node) -> Measurement:
    folder = node.folder
    job = node.job
    over = measured_input(job)
    commits = list(folder.commits())
    manifest = folder.manifest() or {}
    sizes = [
        float(sum(piece.end - piece.start for piece in shard.inputs.get(over, ()))) for shard in folder.plan()
    ]
    if job.sharding.mode == "count":  # all shards get all files, and each does its part
        sizes = [size / len(sizes) for size in sizes]
    firsts = _first_attempts(folder.read_attempts())
    rows = list(zip(commits, sizes, strict=True))
    # a shard without a document starts no extractor and loads no model
    busy = [row for row in rows if row[0]["counters"].get("read/documents") != 0]
    warm = [row for row in busy if row[0]["attempt"] not in firsts]
    timed = warm or rows
    fixed, rate, time_error = _fit_line([(commit["cpu_seconds"], size) for commit, size in timed])
    wait = statistics.fmean(max(0.0, commit["seconds"] - commit["cpu_seconds"]) for commit, _ in timed)
    extra = [
        commit["seconds"] - wait - fixed - rate * size for commit, size in rows if commit["attempt"] in firsts
    ]
    written = [(sum(output["bytes"] for output in commit["outputs"]), size) for commit, size in rows]
    outputs = manifest["outputs"]
    stored = [output for output in outputs if not is_reference(output["path"])]
    _check_sample(job, manifest, sum(sizes))
    return Measurement(
        input_bytes=sum(sizes),
        num_shards=len(commits),
        start_seconds=max(0.0, statistics.fmean(extra or [0.0])),
        shard_seconds=fixed,
        seconds_per_byte=rate,
        wait_seconds=wait,
        is_warm=bool(warm),
        time_error=time_error,
        yield_error=_fit_ratio(written)[1],
        outputs=_bytes_by_port(outputs),
        stored=_bytes_by_port(stored),
        num_files=len(stored),
        documents=_count_documents(job, manifest),
        tokens=_count_in_token_shards(manifest, "tokens"),
        file_bytes={port: _file_bytes(port, rows) for port in _bytes_by_port(stored)},
        clusters=manifest["counters"].get("clusters/clusters", 0),
        num_windows=sum(
            len(shard.inputs.get(over, ())) for shard in folder.plan() if over in job.sharding.sample
        ),
    )


def _check_sample(job: Job, manifest: Mapping[str, Any], num_bytes: float) -> None:
    """Raise InputError if a job has found no document in its sample."""
    over = measured_input(job)
    if job.sharding.sample.get(over) and manifest["counters"].get("read/documents") == 0:
        raise InputError(
            "no record begins in the sample",
            where=f"pilot of job {job.name}, input {over}",
            got=f"{num_bytes:,.0f} bytes; records, or row groups, are larger than its parts",
            fix=f"--pilot-share {min(1.0, 10 * job.sharding.sample[over]):g}",
        )


def _file_bytes(port: str, rows: Sequence[tuple[Mapping[str, Any], float]]) -> float:
    """Estimate the bytes that a shard writes to a port regardless of its size."""
    return _fit_line([(_bytes_by_port(commit["outputs"]).get(port, 0), size) for commit, size in rows])[0]


def _first_attempts(attempts: Sequence[AttemptRecord]) -> set[str]:
    """Return the first attempt of each task, whose time includes the start of that task."""
    latest_first = sorted(attempts, key=lambda record: -record.started)
    return set({(record.launch, record.task): record.attempt for record in latest_first}.values())


def _fit_line(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Fit a line to pairs of a figure and a shard's bytes; return intercept, slope and its relative error.

    The line goes through the origin if the shards are too few or too similar in size to show an intercept,
    or if intercept or slope would not be positive.
    """
    figures, sizes = zip(*pairs, strict=True)
    if len(pairs) < _MIN_POINTS or max(sizes) <= 2 * min(sizes):
        return 0.0, *_fit_ratio(pairs)
    slope, intercept = statistics.linear_regression(sizes, figures)
    if slope <= 0 or intercept <= 0:
        return 0.0, *_fit_ratio(pairs)
    squares = sum((value - intercept - slope * size) ** 2 for value, size in pairs)
    error = math.sqrt(squares / (len(pairs) - 2) / (len(pairs) * statistics.pvariance(sizes)))
    return intercept, slope, error / slope * _student_t(len(pairs) - 2)


def _student_t(degrees: int) -> float:
    return _STUDENT_T[min(degrees, len(_STUDENT_T)) - 1]


def _fit_ratio(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the ratio of the pairs' sums, and half of its 95 % interval as a share of it.

    This is the ratio estimator of Cochran 1977, section 6.4.
    """
    top = sum(value for value, _ in pairs)
    bottom = sum(size for _, size in pairs)
    if not top or not bottom or len(pairs) < 2:
        return top / bottom if bottom else 0.0, 0.0
    squares = sum((value - top / bottom * size) ** 2 for value, size in pairs)
    error = math.sqrt(squares * len(pairs) / (len(pairs) - 1)) / top
    return top / bottom, error * _student_t(len(pairs) - 1)


def _bytes_by_port(outputs: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    sizes: Counter[str] = Counter()
    for output in outputs:
        sizes[output["name"].partition("/")[0]] += output["bytes"]
    return dict(sizes)


def _count_documents(job: Job, manifest: Mapping[str, Any]) -> float:
    blocks = blocks_of(manifest["counters"], job.config)
    return float(blocks[-1]["documents"]) if blocks else _count_in_token_shards(manifest, "documents")


def _count_in_token_shards(manifest: Mapping[str, Any], unit: str) -> float:
    """Count the tokens or the documents in the token shards that a job wrote."""
    ports = {
        output["name"].partition("/")[0]
        for output in manifest["outputs"]
        if output["name"].endswith(".tokens")
    }
    names = [f"merge/{unit}", *(f"{port}_{unit}" for port in ports)]
    return float(sum(manifest["counters"].get(name, 0) for name in names))
