"""Estimate an alignment job for ``tokenmill plan``: its chosen options, memory by phase, and speed.

Alignment jobs register ``estimate_alignment`` as their estimator. It also predicts the disk space of
checkpoints, and reports a job that does not fit into memory.
"""

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tokenmill.alignment.configs import ModelOptions, TuningConfig
from tokenmill.alignment.planning.duration import estimate_duration, find_preparer
from tokenmill.alignment.planning.fit import Fit, choose, fit_long_rows, gib, refusal, setup_of
from tokenmill.alignment.planning.memory import (
    Setup,
    check_bytes,
    host_bytes,
    import_bytes,
    layout_of,
    num_learning,
)
from tokenmill.alignment.planning.origins import importer_of, lengths_at, max_tokens_at, sizes_at
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    EstimateTable,
    JobEstimate,
    problem_text,
)
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.planning.checkpoint_disk import (
    CheckpointPlan,
    checkpoint_bytes,
    weight_bytes,
    with_checkpoints,
)
from tokenmill.training.planning.fitting import usable_bytes
from tokenmill.training.planning.spec import MEASURED
from tokenmill.training.planning.speed import speed_of


def estimate_alignment(config: ModelOptions, request: EstimateRequest) -> JobEstimate:
    """Estimate an alignment job's memory, duration and disk space.

    The estimate has no tables if the job's models or the length of its rows are not known yet.
    """
    preparer = find_preparer(request.origins.get("examples"))
    if preparer is None or not preparer.options.get("source_weights"):
        return _estimate_job(config, request, ())
    from tokenmill.alignment.planning.epochs import estimate_weighted  # deferred: most rows have no weights

    return estimate_weighted(config, preparer, functools.partial(_estimate_job, config, request))


def _estimate_job(
    config: ModelOptions, request: EstimateRequest, sources: Sequence[tuple[float, list[str]]]
) -> JobEstimate:
    try:
        names = {held.input for held in config.work(request.origins.keys()).models}
        configs = {name: sizes_at(request.origins.get(name)) for name in sorted(names)}
        max_tokens, length_option = max_tokens_at(request.origins.get("examples"))
    except TokenmillError as error:  # the job that reads the input reports it in full
        return JobEstimate.unknown(problem_text(error))
    sizes = {name: model for name, model in configs.items() if model is not None}
    if len(sizes) < len(configs) or not max_tokens:
        return JobEstimate.unknown("the model or the examples are not known yet")
    hardware = request.hardware
    is_gpu = request.gpus > 0 and config.device != "cpu"
    world_size = request.num_tasks if request.is_gang else 1
    requested = setup_of(config, sizes, max_tokens=max_tokens, world_size=world_size, is_gpu=is_gpu)
    requested = replace(
        requested, has_bfloat16=not hardware.peak_flops or bool(hardware.peak_flops.get("bfloat16"))
    )
    if hardware.name == MEASURED:
        from tokenmill.training.planning.calibration import measure_hardware  # it imports torch

        hardware = measure_hardware(hardware, requested.dtype, config.num_threads, is_gpu=is_gpu)
    request = replace(request, hardware=hardware)
    estimate = _estimate_setup(requested, request, length_option)
    estimate = replace(
        estimate, duration=estimate_duration(config, requested, request, sources), hardware=hardware.name
    )
    if not (isinstance(config, TuningConfig) and estimate.tables):
        return estimate
    return _add_checkpoints(estimate, config, requested)


def _add_checkpoints(estimate: JobEstimate, config: TuningConfig, setup: Setup) -> JobEstimate:
    """Add the disk space and the file counts of checkpoints, kept models and the result to an estimate."""
    num_moments = entry_of(setup.optimizer).max_moments
    plan = CheckpointPlan(
        num_bytes=checkpoint_bytes(num_learning(setup), setup.dtype, num_moments=num_moments),
        num_recent=config.keep_checkpoints,
        num_permanent=int(config.schedule == "wsd"),
        num_ranks=setup.world_size,
        every_steps=config.checkpoint_every_steps,
        every_seconds=config.checkpoint_every_seconds,
    )
    duration = estimate.duration
    num_steps = duration.num_steps if duration else config.num_steps
    num_saves = plan.count_saves(num_steps, duration.seconds if duration else 0.0)
    # A short job ends before it has saved as many checkpoints as it keeps.
    expected_bytes = min(plan.peak_bytes, num_saves * plan.num_bytes) if duration else None
    num_kept = len(config.list_kept_steps(num_steps))
    estimate = with_checkpoints(
        estimate, plan, expected_bytes=expected_bytes, num_saves=num_saves, num_models=num_kept + 1
    )
    num_parameters = setup.sizes["checkpoint"].num_parameters
    model_bytes = weight_bytes(num_parameters, setup.dtype)
    if config.lora is None:
        stored_bytes = model_bytes + num_kept * weight_bytes(num_parameters, "float32")
    else:  # the result and the output `adapter` each have the adapters, and so does every kept step
        stored_bytes = (num_kept + 2) * weight_bytes(num_learning(setup), "float32")
    return replace(estimate, model_bytes=model_bytes, disk_bytes=stored_bytes + estimate.disk_bytes)


def _estimate_setup(requested: Setup, request: EstimateRequest, length_option: str) -> JobEstimate:
    """Resolve the ``auto`` options for the available memory, and report if the job does not fit."""
    hardware = request.hardware
    if requested.is_gpu and not hardware.memory_bytes:
        return JobEstimate.unknown(f"the hardware {hardware.name} has no memory_bytes")
    limit = request.memory_bytes - hardware.reserved_bytes
    if requested.is_gpu:
        limit = usable_bytes(hardware.memory_bytes, hardware.reserved_bytes)
    try:
        fit = choose(requested, limit)
        if not (requested.is_gpu or fit.fits):
            lengths = lengths_at(find_preparer(request.origins.get("examples")))
            if lengths and lengths.has_long_rows:
                fit = fit_long_rows(requested, limit, lengths.kind)
    except ConfigError as error:
        return JobEstimate(tables=(), values={}, problem=problem_text(error), is_certain=True, error=error)
    estimate = _estimate(fit, request)
    if fit.fits:
        return estimate
    if not requested.is_gpu:
        problem = (
            f"may need {gib(fit.peak.total)} GiB on a rank with rows of the maximum length, but has "
            f"{gib(max(0, limit))} GiB beside the {gib(hardware.reserved_bytes)} GiB of its process: "
            "raise --mem (resources.memory_bytes)"
        )
        if requested.work.num_learnt and fit.setup.parallel.recompute_kind != "full":
            problem += ", or add --gradient-checkpointing"
        return replace(estimate, problem=problem)
    refused = refusal(requested, fit, is_gang=request.is_gang, length_option=length_option)
    refused.fill(refused.fix, f"{refused.fix}; if the GPUs are not {hardware.name}: --hardware NAME")
    return replace(estimate, problem=problem_text(refused), is_certain=True, error=refused)


def _estimate(fit: Fit, request: EstimateRequest) -> JobEstimate:
    """Build the tables and values that describe a fitted job."""
    setup = fit.setup
    seconds = _update_seconds(fit, request)
    host_bytes_by_job = _host_bytes(setup, request) if setup.is_gpu else {}
    is_checked = setup.is_gpu and setup.is_checked
    rows = [
        *((f"parameters of the {held.label}", _parameters(setup, held.input)) for held in setup.work.models),
        ("maximum tokens of prompt and answer", f"{setup.text_tokens:,}"),
        ("device, dtype", f"{'cuda' if setup.is_gpu else 'cpu'}, {setup.dtype}"),
        *((key, str(value)) for key, value in fit.options().items()),
    ]
    if not setup.is_gpu:  # a job on a machine with less memory may choose smaller microbatches
        rows.append(("assumed memory per rank, GiB", gib(request.memory_bytes)))
    if setup.work.sampled:
        rows.append(("tokens of the KV cache", f"{setup.cache_tokens:,}"))
    if host_bytes_by_job:
        rows.append(("host memory per rank, GiB", gib(host_bytes_by_job[request.job])))
    if is_checked:
        rows.append(("first-step check, on the host, GiB", gib(check_bytes(setup))))
    if seconds:
        rows.append((f"seconds per update on {request.hardware.name}, at most", f"{seconds:.3g}"))
    values: dict[str, Any] = {
        "config": fit.options(),
        "dtype": setup.dtype,
        "cache_tokens": setup.cache_tokens,
        "fits": fit.fits,
        "total_bytes": fit.peak.total,
        "limit_bytes": max(0, fit.limit_bytes),
        "host_bytes": host_bytes_by_job.get(request.job),
        "memory": {phase: {"pp_rank": peak.pp_rank, **peak.parts} for phase, peak in fit.peaks.items()},
        "update_seconds": seconds,
    }
    options = EstimateTable(title="options, set or chosen", columns=("what", "value"), rows=tuple(rows))
    return JobEstimate(
        tables=(options, _memory_table(fit)), values=values, summary=str(fit), host_bytes=host_bytes_by_job
    )


def _parameters(setup: Setup, name: str) -> str:
    return f"{setup.sizes[name].num_parameters / 1e6:,.1f} M"


def _memory_table(fit: Fit) -> EstimateTable:
    peaks = list(fit.peaks.values())
    names = dict.fromkeys(name for peak in peaks for name in peak.parts)
    rows = [
        (name, *(gib(peak.parts[name]) if name in peak.parts else "" for peak in peaks)) for name in names
    ]
    rows.append(("total", *(gib(peak.total) for peak in peaks)))
    rows.append(("available", *(gib(max(0, fit.limit_bytes)) for _ in peaks)))
    title = "memory of the fullest rank if all rows have the maximum length, GiB"
    return EstimateTable(title=title, columns=("part", *fit.peaks), rows=tuple(rows))


def _update_seconds(fit: Fit, request: EstimateRequest) -> float | None:
    """Estimate the seconds of one training step of the policy, as if all its weights were trained.

    Returns None if the job does not train.
    """
    setup = fit.setup
    if not setup.work.num_learnt:
        return None
    layout = layout_of(setup, setup.sizes["checkpoint"], setup.work.num_learnt)
    # Attention does not cross texts, so count the microbatch as several shorter sequences.
    size = max(1, layout.seq_len // setup.text_tokens)
    texts = replace(
        layout, seq_len=layout.seq_len // size, microbatch_size=size, batch_size=layout.batch_size * size
    )
    return speed_of(texts, request.hardware).step_seconds


def _host_bytes(setup: Setup, request: EstimateRequest) -> dict[str, int]:
    """Return the host memory that this job needs, and that the jobs importing its models need, by job."""
    by_job = {request.job: host_bytes(setup)}
    for name, sizes in setup.sizes.items():
        importer = importer_of(request.origins[name])
        if not importer:
            continue
        shard_bytes = importer.option("shard_bytes", 0)
        if shard_bytes:
            by_job[importer.job] = import_bytes(sizes, shard_bytes)
    return by_job
