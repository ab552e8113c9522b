"""Build and measure a pilot: a run of a recipe on a small, evenly spaced sample of its input.

`tokenmill plan --pilot` runs the recipe from ``pilot_recipe``, and then calls ``measure``. For each job, a
line is fitted to the CPU time of its shards over their size. That separates the fixed cost of a shard from
the cost per byte. ``prediction`` scales these measurements to the whole input.
"""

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

_DEFAULT_SHARE = 0.05
_MIN_SECONDS = 20.0
_MAX_SECONDS = 900.0
"""The default sample is sized to take between ``_MIN_SECONDS`` and this much CPU time, by the workloads."""
_MAX_SAMPLE_BYTES = 1e9
_MAX_TASKS = 4
_DEFAULT_SHARD_COUNT = 4
"""Number of shards for a job that is sharded by count and has no count of its own."""
_MAX_SHARDS = 64
"""Maximum number of shards of a job that reads another job.

Its shards are whole files, so that they differ in size as the fitted line requires.
"""
_MIN_POINTS = 4
"""Minimum number of shards for fitting a line with an intercept."""
_STUDENT_T = (12.7, 4.3, 3.2, 2.8, 2.6, 2.4, 2.4, 2.3, 2.3, 2.2)
"""Two-sided 95 % quantiles of Student's t distribution, for 1 to 10 degrees of freedom."""


@dataclass(frozen=True, kw_only=True)
class Measurement:
    """The measured input size, time and output size of one job in a pilot."""

    input_bytes: float
    """Size in bytes, as stored, of the input that determines the job's amount of work."""
    num_shards: int
    start_seconds: float
    """Start-up time of a task: how much longer its first shard takes than its other shards."""
    shard_seconds: float
    """CPU time that a shard takes regardless of its size."""
    seconds_per_byte: float
    """CPU time that each byte of a shard adds."""
    wait_seconds: float
    """Time that a shard waits for servers and disks: its wall time minus its CPU time."""
    is_warm: bool
    """Whether any task had documents in a shard after its first one.

    If not, ``seconds_per_byte`` includes the start-up of a task.
    """
    time_error: float
    """Relative error of ``seconds_per_byte``: the half-width of its 95 % confidence interval."""
    yield_error: float
    """Relative error of the bytes written per byte read: the half-width of its 95 % confidence interval."""
    outputs: Mapping[str, float]
    """Size of each of the job's outputs in bytes, by the output's name."""
    stored: Mapping[str, float]
    """Disk space of each output in bytes. An input file that is passed on unchanged takes none."""
    num_files: int
    """Number of files that the job stored."""
    documents: float
    """Number of documents that the job kept, or 0 if it does not count documents."""
    tokens: float
    file_bytes: Mapping[str, float] = field(default_factory=dict)
    """Fixed bytes that each shard stores in each output, such as headers and compression overhead."""
    clusters: float = 0.0
    """Number of clusters of duplicates that the job found."""
    num_windows: int = 0
    """Number of contiguous byte ranges in the sample of a recipe input. 0 if the job reads another job."""


def pilot_recipe(recipe: Recipe, run_url: str, share: float, is_left_out: Callable[[Job], bool]) -> Recipe:
    """Build the recipe of a trial run on a sample: the jobs that the sample reaches, and their parents.

    Args:
        recipe: the whole recipe.
        run_url: folder of the whole run, which need not exist.
        share: size of the sample, as a share of the bytes of every input that a job cuts into shards. With 0,
            it is chosen from the jobs' workloads.
        is_left_out: says whether to leave out a job, such as a training job, and all jobs downstream.

    Raises:
        ConfigError: no job cuts an input of the recipe into shards.
    """
    nodes = lay_out(recipe, run_url)
    forecast = Forecast(nodes)

    # Keep the jobs that are not left out, and do not depend on a job that is.
    usable: dict[str, Job] = {}
    for job in recipe.in_order():
        if not is_left_out(job) and usable.keys() >= set(recipe.parents(job)):
            usable[job.name] = job

    # A *root* is a job that cuts an input of the recipe into shards. These inputs are sampled.
    cut_inputs = {name: _cut_input(job) for name, job in usable.items()}
    input_by_root = {name: source for name, source in cut_inputs.items() if recipe.inputs.get(source)}
    if not input_by_root:
        raise ConfigError(
            "no job splits an input of the recipe into shards, so there is nothing to sample",
            where=f"recipe {recipe.name}, --pilot",
            fix="omit --pilot: `tokenmill plan` estimates training jobs without it",
        )
    sizes = {name: forecast.size(name) for name in usable}
    bytes_by_input = {source: sizes[name].input_bytes for name, source in input_by_root.items()}
    share = share or _default_share(
        sum(size.seconds for size in sizes.values()), sum(bytes_by_input.values())
    )

    jobs = []
    for job in _connected_jobs(recipe, usable, set(input_by_root)):
        share_by_port = {port: share for port, source in job.inputs.items() if source in bytes_by_input}
        sample_bytes = share * sizes[job.name].input_bytes
        jobs.append(_with_sample(job, share_by_port, sample_bytes, is_root=job.name in input_by_root))
    return replace(recipe, jobs=tuple(jobs))


def _cut_input(job: Job) -> str:
    """Return the source of the input that a job cuts into shards, or an empty string if there is none."""
    is_cut = job.layout == "array" and job.sharding.mode == "pieces"
    return job.inputs.get(measured_input(job), "") if is_cut else ""


def _default_share(seconds: float, num_bytes: float) -> float:
    """Choose the share of the input to sample, given the CPU seconds and input bytes of the whole run."""
    share = min(_DEFAULT_SHARE, _MAX_SAMPLE_BYTES / max(1.0, num_bytes))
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
    """Return a job that is configured for the pilot. ``num_bytes`` is the size of its sampled input."""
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
        sharding = replace(sharding, count=_DEFAULT_SHARD_COUNT)
    resources = replace(job.resources, tasks=_MAX_TASKS if is_root else 1, max_shards=0)
    return replace(job, sharding=sharding, resources=resources)


def measure(pilot: Recipe, pilot_url: str) -> dict[str, Measurement]:
    """Measure every job of a complete pilot, and return the measurements by job name.

    Raises:
        InputError: the sample holds no record.
    """
    return {name: _measure(node) for name, node in lay_out(pilot, storage.absolute(pilot_url)).items()}


def _measure(node: Node) -> Measurement:
    """Derive the measurement of one complete job from its plan, commit records and attempts."""
    folder = node.folder
    job = node.job
    main_input = measured_input(job)
    commits = list(folder.commits())
    manifest = folder.manifest() or {}

    # Pair the commit record of each shard with the size of the shard's input.
    sizes = [
        float(sum(piece.end - piece.start for piece in shard.inputs.get(main_input, ())))
        for shard in folder.plan()
    ]
    if job.sharding.mode == "count":  # all shards get all files, and each does its part
        sizes = [size / len(sizes) for size in sizes]
    first_attempts = _first_attempts(folder.read_attempts())
    shards = list(zip(commits, sizes, strict=True))

    # Fit the CPU time to the size, using only the warm shards if there are any. A task's first shard includes
    # its start-up, and a shard without documents starts no extractor and loads no model.
    warm_shards = [
        (commit, size)
        for commit, size in shards
        if commit["counters"].get("read/documents") != 0 and commit["attempt"] not in first_attempts
    ]
    timed_shards = warm_shards or shards
    shard_seconds, seconds_per_byte, time_error = _fit_line(
        [(commit["cpu_seconds"], size) for commit, size in timed_shards]
    )
    wait_seconds = statistics.fmean(
        max(0.0, commit["seconds"] - commit["cpu_seconds"]) for commit, _ in timed_shards
    )
    # The start-up time is the part of each first shard's time that the fitted line does not explain.
    start_times = [
        commit["seconds"] - wait_seconds - shard_seconds - seconds_per_byte * size
        for commit, size in shards
        if commit["attempt"] in first_attempts
    ]

    written_and_read_bytes = [
        (sum(output["bytes"] for output in commit["outputs"]), size) for commit, size in shards
    ]
    outputs = manifest["outputs"]
    stored_outputs = [output for output in outputs if not is_reference(output["path"])]
    _check_sample(job, manifest, sum(sizes))
    _, yield_error = _fit_ratio(written_and_read_bytes)
    return Measurement(
        input_bytes=sum(sizes),
        num_shards=len(commits),
        start_seconds=max(0.0, statistics.fmean(start_times or [0.0])),
        shard_seconds=shard_seconds,
        seconds_per_byte=seconds_per_byte,
        wait_seconds=wait_seconds,
        is_warm=bool(warm_shards),
        time_error=time_error,
        yield_error=yield_error,
        outputs=_bytes_by_port(outputs),
        stored=_bytes_by_port(stored_outputs),
        num_files=len(stored_outputs),
        documents=_count_documents(job, manifest),
        tokens=_count_in_token_shards(manifest, "tokens"),
        file_bytes={port: _file_bytes(port, shards) for port in _bytes_by_port(stored_outputs)},
        clusters=manifest["counters"].get("clusters/clusters", 0),
        num_windows=sum(
            len(shard.inputs.get(main_input, ()))
            for shard in folder.plan()
            if main_input in job.sharding.sample
        ),
    )


def _check_sample(job: Job, manifest: Mapping[str, Any], num_bytes: float) -> None:
    """Raise InputError if a job has found no document in its sample."""
    main_input = measured_input(job)
    if job.sharding.sample.get(main_input) and manifest["counters"].get("read/documents") == 0:
        raise InputError(
            "the pilot's sample is too small to contain the start of any record",
            where=f"pilot of job {job.name}, input {main_input}",
            got=f"{num_bytes:,.0f} bytes; records, or row groups, are larger than its parts",
            fix=f"--pilot-share {min(1.0, 10 * job.sharding.sample[main_input]):g}",
        )


def _file_bytes(port: str, rows: Sequence[tuple[Mapping[str, Any], float]]) -> float:
    """Estimate the bytes that a shard writes to a port regardless of its size."""
    points = [(_bytes_by_port(commit["outputs"]).get(port, 0), size) for commit, size in rows]
    intercept, _, _ = _fit_line(points)
    return intercept


def _first_attempts(attempts: Sequence[AttemptRecord]) -> set[str]:
    """Return the first attempt of each task, whose time includes the start of that task."""
    latest_first = sorted(attempts, key=lambda record: -record.started)
    # For each task, the earliest attempt comes last and so replaces the others.
    first_by_task = {(record.launch, record.task): record.attempt for record in latest_first}
    return set(first_by_task.values())


def _fit_line(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, float]:
    """Fit a line to (value, shard bytes) pairs. Return intercept, slope and the slope's relative error.

    The line goes through the origin if the shards are too few or too similar in size to show an intercept, or
    if the intercept or the slope would not be positive.
    """
    values, sizes = zip(*pairs, strict=True)
    if len(pairs) < _MIN_POINTS or max(sizes) <= 2 * min(sizes):
        return 0.0, *_fit_ratio(pairs)
    slope, intercept = statistics.linear_regression(sizes, values)
    if slope <= 0 or intercept <= 0:
        return 0.0, *_fit_ratio(pairs)
    residual_squares = sum((value - intercept - slope * size) ** 2 for value, size in pairs)
    slope_error = math.sqrt(residual_squares / (len(pairs) - 2) / (len(pairs) * statistics.pvariance(sizes)))
    return intercept, slope, slope_error / slope * _student_t(len(pairs) - 2)


def _student_t(degrees: int) -> float:
    return _STUDENT_T[min(degrees, len(_STUDENT_T)) - 1]


def _fit_ratio(pairs: Sequence[tuple[float, float]]) -> tuple[float, float]:
    """Return the ratio of the sums of (value, size) pairs, and its relative error at 95 % confidence.

    This is the ratio estimator of Cochran 1977, section 6.4.
    """
    total_value = sum(value for value, _ in pairs)
    total_size = sum(size for _, size in pairs)
    ratio = total_value / total_size if total_size else 0.0
    if not total_value or not total_size or len(pairs) < 2:
        return ratio, 0.0
    residual_squares = sum((value - ratio * size) ** 2 for value, size in pairs)
    relative_error = math.sqrt(residual_squares * len(pairs) / (len(pairs) - 1)) / total_value
    return ratio, relative_error * _student_t(len(pairs) - 1)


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
