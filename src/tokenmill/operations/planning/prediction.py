"""Scale the measurements of a pilot to the whole run: time, bytes, files, documents and tokens.

A *pilot* is a trial run on a sample of the input, and `tokenmill plan --pilot` prints these predictions. A
predicted quantity is a ``Range`` with a low, an expected and a high value. Jobs are predicted in the order of
the graph, and the growth of a job's output becomes the scale of its children's input. Deduplication needs a
correction, because a sample contains a smaller share of duplicates than the whole input (see
``_dedup_factor``).
"""

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from tokenmill import storage
from tokenmill.executors.demands import JobSize
from tokenmill.executors.launch import Executor
from tokenmill.executors.planning.forecast import Forecast, num_tasks_of
from tokenmill.operations.planning.critical_path import longest_chain_seconds
from tokenmill.operations.planning.pilot import Measurement
from tokenmill.run_folder.graph import Node
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.sizes import (
    estimate_folder_scratch,
    expected_shards,
    measured_input,
    with_other_inputs,
)
from tokenmill.run_folder.jobs.workload import Workload
from tokenmill.run_folder.quota.intermediates import releases, with_release
from tokenmill.run_folder.reporting import units

_MIN_YIELD_ERROR = 0.1
"""Minimum relative error of the bytes written. A sample does not show that small files compress worse."""
_MIN_TIME_ERROR = 0.2
"""Minimum relative error of a time. A sample does not show that nodes differ, and slow down when full."""
_WORKLOAD_ERROR = 3.0
"""Factor by which a declared workload may be wrong."""
_MAX_DEDUP_ERROR = 2.0
"""A warning is shown if unseen duplicates could make a prediction too high by more than this factor."""


class Range(NamedTuple):
    """A predicted value with its lower and upper bound."""

    low: float
    expected: float
    high: float

    def times(self, other: "Range | float") -> "Range":
        """Multiply by a number, or by another range: low with low, and high with high."""
        factors = other if isinstance(other, Range) else (other,) * 3
        return Range(*(bound * factor for bound, factor in zip(self, factors, strict=True)))


_ONE = Range(1.0, 1.0, 1.0)
"""The factor 1 without uncertainty. ``_ONE.times(x)`` turns a number into a range."""


def _total(ranges: Sequence[Range]) -> Range:
    """Add ranges bound by bound. Their errors come from the same sample, so they do not cancel out."""
    return Range(*(sum(bounds[index] for bounds in ranges) for index in range(3)))


def _range_around_one(error: float) -> Range:
    """Return the range around 1 for a relative error."""
    return Range(1 / (1 + error), 1.0, 1 + error)


@dataclass(frozen=True, kw_only=True)
class JobPrediction:
    """Prediction for one job of the whole run."""

    size: JobSize
    tasks: int
    core_hours: Range
    wall_seconds: Range
    """Time from the job's start to its end, if all its tasks run at once."""
    stored: Mapping[str, Range]
    """Disk space of each of the job's outputs in bytes, by the output's name."""
    files: Range
    documents: Range
    tokens: Range
    growth: Range
    """Ratio of the job's output to its output in the pilot, for outputs that grow with the input."""
    scratch_bytes: float = 0.0
    """Size of the temporary files in the job's folder, which are deleted when it is complete."""
    dedup_error: float = 1.0
    """Factor by which the expected output may be too high, because the sample lacks duplicates."""

    @property
    def stored_bytes(self) -> Range:
        """The bytes that the job stores in all its outputs together."""
        return _total(list(self.stored.values()))

    @property
    def figures(self) -> dict[str, Range]:
        """The predicted range of each quantity, by the quantity's name."""
        return {
            "core_hours": self.core_hours,
            "wall_seconds": self.wall_seconds,
            "bytes": self.stored_bytes,
            "files": self.files,
            "documents": self.documents,
            "tokens": self.tokens,
        }


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """Prediction for the whole run."""

    jobs: Mapping[str, JobPrediction]
    left_out: Sequence[str]
    """Jobs that the pilot did not run."""
    core_hours: Range
    wall_seconds: Range
    """Time of the longest chain of jobs, without waits in the queue."""
    stored_bytes: Range
    peak_bytes: Range
    """Maximum bytes stored at one time, if ``--release`` deletes intermediate outputs."""
    files: Range


def predict(
    recipe: Recipe, nodes: Mapping[str, Node], measured: Mapping[str, Measurement], executor: Executor
) -> Prediction:
    """Predict the run of a recipe, laid out as ``nodes``, from the measurements of its pilot."""
    jobs = _predict_jobs(nodes, measured, executor)
    # A job that passes its input on refers to its parent's files, so these cannot be deleted.
    passing_jobs = {name for name, sample in measured.items() if sample.outputs.keys() - sample.stored.keys()}
    readers_by_output = releases(with_release(recipe).jobs)
    deleted_outputs = {
        output: readers
        for output, readers in readers_by_output.items()
        if not passing_jobs.intersection(readers)
    }
    return Prediction(
        jobs=jobs,
        left_out=[name for name in nodes if name not in jobs],
        core_hours=_total([job.core_hours for job in jobs.values()]),
        wall_seconds=_wall_seconds(nodes, jobs),
        stored_bytes=_total([job.stored_bytes for job in jobs.values()]),
        peak_bytes=_peak_bytes(jobs, deleted_outputs),
        files=_total([job.files for job in jobs.values()]),
    )


def _predict_jobs(
    nodes: Mapping[str, Node], measured: Mapping[str, Measurement], executor: Executor
) -> dict[str, JobPrediction]:
    """Predict each job that the pilot has measured, in the order of the graph."""
    forecast = Forecast(nodes)
    num_windows = min(
        (measurement.num_windows for measurement in measured.values() if measurement.num_windows),
        default=math.inf,
    )
    predictions: dict[str, JobPrediction] = {}
    for name, node in nodes.items():
        if name not in measured:
            continue
        job = node.job
        sample = measured[name]
        size = forecast.size(name)

        # A job's input grows like its parent's output. A job without a predicted parent is scaled by the size
        # of its input, and adds the sampling error of the bytes that it writes per byte read.
        parent, _, port = job.inputs.get(measured_input(job), "").partition(".")
        if parent in predictions:
            input_scale = predictions[parent].growth if _grows(nodes[parent].job, port) else _ONE
            sampling_factor = _ONE
        else:
            input_scale = _ONE.times(size.input_bytes / sample.input_bytes if sample.input_bytes else 1.0)
            is_whole_input_sampled = math.isclose(input_scale.expected, 1.0)
            yield_error = max(sample.yield_error, _MIN_YIELD_ERROR)
            sampling_factor = _ONE if is_whole_input_sampled else _range_around_one(yield_error)
        num_clusters = sum(measured[other].clusters for other in node.parents)
        dedup_factor = _dedup_factor(
            job.workload or Workload(), sample, input_scale.expected, num_clusters, num_windows
        )

        # Choose the shards and tasks for the expected size of the input.
        input_bytes = input_scale.expected * sample.input_bytes
        sized_job = with_other_inputs(job, size.bytes_by_input)
        num_shards = size.num_shards if size.is_exact else expected_shards(sized_job, input_bytes)
        size = replace(size, input_bytes=input_bytes, num_shards=num_shards)
        num_tasks = num_tasks_of(job, num_shards, executor)

        prediction = _predict_job(
            job, sample, size, input_scale, sampling_factor.times(dedup_factor), num_tasks
        )
        predictions[name] = replace(
            prediction,
            dedup_error=dedup_factor.expected / dedup_factor.low,
            scratch_bytes=estimate_folder_scratch(job, input_bytes),
        )
    return predictions


def _grows(job: Job, port: str) -> bool:
    """Return whether the output of a port grows with the job's input."""
    return job.workload is None or job.workload.outputs.get(port, 1.0) > 0


def _predict_job(
    job: Job, sample: Measurement, size: JobSize, input_scale: Range, output_factor: Range, num_tasks: int
) -> JobPrediction:
    """Predict a job whose input is ``input_scale`` times as large as in the pilot.

    ``output_factor`` is an additional factor on the size of its output.
    """
    workload = job.workload or Workload()
    growth = input_scale.times(output_factor)

    # The work of all shards is the CPU time for their bytes, their waits, and a fixed time for each shard.
    bytes_per_shard = [scale * sample.input_bytes / size.num_shards for scale in input_scale]
    read_bytes = Range(*(size.num_shards * workload.read_bytes(num_bytes) for num_bytes in bytes_per_shard))
    seconds_per_byte, start_seconds = _estimate_speed(workload, sample)
    wait_seconds = size.num_shards * sample.wait_seconds
    # If the waiting is caused by bandwidth, it grows with the bytes rather than the shards. That gives the
    # upper bound.
    max_wait_seconds = wait_seconds
    if sample.is_warm:
        max_wait_seconds = max(wait_seconds, input_scale.high * sample.num_shards * sample.wait_seconds)
    work_seconds = _total(
        [
            read_bytes.times(seconds_per_byte),
            Range(wait_seconds, wait_seconds, max_wait_seconds),
            _ONE.times(size.num_shards * sample.shard_seconds),
        ]
    )

    # Each task of an array takes its own shards, whereas all tasks of a gang act as one worker.
    num_workers = num_tasks if job.layout == "array" else 1
    busiest_worker_share = math.ceil(size.num_shards / num_workers) / size.num_shards
    cores_per_worker = job.resources.mean_cpus * num_tasks / num_workers
    num_files = sample.num_files * size.num_shards / sample.num_shards
    return JobPrediction(
        size=replace(size, seconds=work_seconds.expected),
        tasks=num_tasks,
        core_hours=_total([work_seconds, _ONE.times(start_seconds * num_workers)]).times(
            cores_per_worker / 3600
        ),
        wall_seconds=_total([work_seconds.times(busiest_worker_share), _ONE.times(start_seconds)]),
        stored={port: _predict_stored(job, port, sample, growth, size.num_shards) for port in sample.stored},
        files=(_ONE if size.is_exact else input_scale.times(1 / input_scale.expected)).times(num_files),
        documents=growth.times(sample.documents),
        tokens=growth.times(sample.tokens),
        growth=growth,
    )


def _predict_stored(job: Job, port: str, sample: Measurement, growth: Range, num_shards: int) -> Range:
    """Predict the bytes of one output: its content, which grows, plus a fixed overhead for each shard."""
    if not _grows(job, port):
        return _ONE.times(sample.stored[port])
    overhead_bytes = sample.file_bytes.get(port, 0.0)
    content_bytes = sample.stored[port] - overhead_bytes * sample.num_shards
    return _total([growth.times(content_bytes), _ONE.times(overhead_bytes * num_shards)])


def _estimate_speed(workload: Workload, sample: Measurement) -> tuple[Range, float]:
    """Estimate the CPU seconds per byte, and the seconds that a task takes to start."""
    measured_rate = sample.seconds_per_byte
    if sample.is_warm:
        return _range_around_one(max(sample.time_error, _MIN_TIME_ERROR)).times(
            measured_rate
        ), sample.start_seconds
    # The time of a task's only shard is mostly start-up, so the measurement only caps the declared rate.
    declared_rate = workload.seconds_per_gb / 1e9 or measured_rate
    rate = Range(
        *(min(measured_rate, declared_rate * factor) for factor in (1 / _WORKLOAD_ERROR, 1, _WORKLOAD_ERROR))
    )
    return rate, (measured_rate - rate.expected) * sample.input_bytes / sample.num_shards


def _dedup_factor(
    workload: Workload, sample: Measurement, scale: float, clusters: float, num_windows: float = math.inf
) -> Range:
    """Return the share that deduplication keeps of the whole input, relative to the share in the sample.

    A sample lacks most duplicates, since it rarely holds both copies.

    The number of distinct documents grows as a power of all documents (Heaps' law). The exponent is the share
    of distinct documents that occur only once in the sample (Good 1953). The low end is at most what the
    workload typically keeps. It is also at most what remains if all documents have equally many copies, as in
    several dumps of the same sites.
    """
    if not workload.drops_duplicates or scale <= 1 or not sample.outputs or not workload.outputs:
        return _ONE
    main_port = max(workload.outputs, key=workload.outputs.__getitem__)
    kept_share = sample.outputs.get(main_port, 0.0) / max(1.0, sample.input_bytes)
    if not kept_share:
        return _ONE
    num_documents = max(1.0, sample.documents)
    expected = scale ** -min(1.0, clusters / num_documents)

    # Find the share of distinct documents that the sample holds more than once. Methods without clusters show
    # their repeats only by the bytes that they remove.
    repeated_share = clusters / num_documents if clusters else max(0.0, 1 / kept_share - 1)
    # Take the upper end of its confidence interval. Dumps in the same order share whole windows (contiguous
    # byte ranges) of the sample, so the windows count as the independent trials.
    resolution = 1 / num_windows + 3 / num_documents
    max_repeated_share = min(1.0, repeated_share + 2 * math.sqrt(repeated_share * resolution) + resolution)

    factor_by_workload = workload.outputs[main_port] / kept_share
    factor_if_equal_copies = _min_distinct(max_repeated_share, scale) / scale
    low = min(expected**2, factor_by_workload, factor_if_equal_copies)
    # At least the documents that were kept of the sample remain, which is the factor 1 / scale.
    return Range(min(expected, max(low, 1 / scale)), expected, 1.0)


def _min_distinct(repeated: float, scale: float) -> float:
    """Return the minimum number of distinct documents in the input per distinct document in the sample.

    ``repeated`` is the share of the sample's distinct documents that occur in it more than once. This is the
    lower bound of Chao and Lin 2012 for sampling without replacement, with all repeats counted as pairs.

    >>> _min_distinct(0.0, 21.0), _min_distinct(1.0, 21.0)
    (21.0, 1.0)
    """
    singleton_share = 1 - repeated
    return 1 + singleton_share**2 / (2 * repeated + singleton_share / (scale - 1))


def _wall_seconds(nodes: Mapping[str, Node], jobs: Mapping[str, JobPrediction]) -> Range:
    """Return the duration of the longest chain of jobs, for the low, expected and high predictions."""

    def chain_seconds(index: int) -> float:
        return longest_chain_seconds(
            (name, nodes[name].parents, job.wall_seconds[index]) for name, job in jobs.items()
        )

    return Range(*map(chain_seconds, range(3)))


def _maximum(ranges: Sequence[Range]) -> Range:
    return Range(*(max((bounds[index] for bounds in ranges), default=0.0) for index in range(3)))


def _peak_bytes(jobs: Mapping[str, JobPrediction], readers: Mapping[tuple[str, str], Sequence[str]]) -> Range:
    """Return the peak disk usage of a run that deletes intermediate outputs once they have been read.

    Args:
        jobs: predictions in the order of the graph.
        readers: for each (job, output) that is deleted, the jobs that must read it first.
    """
    on_disk: dict[tuple[str, str], Range] = {}
    done_jobs: set[str] = set()
    peaks = []
    for name, job in jobs.items():
        # Add the job's outputs, except those that are deleted without waiting for any reader.
        on_disk |= {
            (name, port): size for port, size in job.stored.items() if readers.get((name, port), True)
        }
        peaks.append(_total([*on_disk.values(), _ONE.times(job.scratch_bytes)]))
        # Then delete the outputs whose readers are all done.
        done_jobs.add(name)
        on_disk = {
            output: size
            for output, size in on_disk.items()
            if output not in readers or not done_jobs.issuperset(readers[output])
        }
    return _maximum(peaks)


def duplicate_warnings(found: Prediction) -> list[str]:
    """Return a warning for each deduplication job whose output the sample cannot predict well.

    A few documents with many copies put as many duplicate pairs into a small sample as many documents with
    few copies. So no single estimate suits both cases.
    """
    return [
        f"the sample is too small to tell how much the job {name} keeps: the document and token counts from "
        f"there on may be up to {job.dedup_error:,.1f} times too high. They assume that most documents have "
        "no duplicate; if most do, as in several dumps of the same sites, plan with the low end, "
        f"{units.counted(round(job.documents.low), 'document')}. A larger --pilot-share narrows the range"
        for name, job in found.jobs.items()
        if job.dedup_error > _MAX_DEDUP_ERROR
    ]


def stat_file_system(run_url: str) -> os.statvfs_result | None:
    """Return ``statvfs`` for a run folder, which need not exist yet. Returns None for an object store."""
    if not storage.is_local(run_url):
        return None
    path = Path(storage.local_path(run_url))
    return os.statvfs(next(folder for folder in (path, *path.parents) if folder.exists()))


def disk_warnings(run_url: str, found: Prediction) -> list[str]:
    """Return warnings if the run's file system has too few free bytes or inodes. Quotas are not checked."""
    disk = stat_file_system(run_url)
    if disk is None:
        return []
    free = disk.f_bavail * disk.f_frsize
    needed = found.stored_bytes.high
    peak = found.peak_bytes.high
    lines = []
    if free < needed:
        fix = "run it with --release" if peak <= free else "choose another --run-dir, or less input"
        lines.append(
            f"too little disk: the run may need {units.size(needed)}, or {units.size(peak)} with --release, "
            f"and {run_url} has {units.size(free)} free; {fix}"
        )
    if disk.f_files and disk.f_favail < found.files.high:
        lines.append(
            f"too few inodes: the run may need {found.files.high:,.0f}, and {run_url} has {disk.f_favail:,} "
            "free; choose another --run-dir, or larger shards: --set jobs.JOB.sharding.target_bytes=BYTES"
        )
    return lines
