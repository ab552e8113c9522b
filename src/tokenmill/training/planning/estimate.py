"""Build the estimate of a pretraining job that ``tokenmill plan`` prints.

It has tables on the model, the memory of a rank, the speed, the communication, and the parallel layouts that
would fit, and the same numbers as JSON values. The job's ``estimator`` calls ``estimate_training``. In this
module ``asked`` is the layout that the user's config asks for.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

from tokenmill.base.installer import extra_hint
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    EstimateTable,
    InputOrigin,
    JobEstimate,
    problem_text,
)
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.reporting.units import counted
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.planning import sizing
from tokenmill.training.planning.checkpoint_disk import (
    CheckpointPlan,
    checkpoint_bytes,
    weight_bytes,
    with_checkpoints,
)
from tokenmill.training.planning.duration import estimate_duration
from tokenmill.training.planning.epochs import with_epochs
from tokenmill.training.planning.fitting import MAX_SHARE, fitted, usable_bytes
from tokenmill.training.planning.layout_search import (
    LayoutChange,
    LayoutEstimate,
    estimate_layout,
    layout_error,
    propose,
    remedies,
)
from tokenmill.training.planning.memory import StageMemory, TrainingLayout, worst
from tokenmill.training.planning.refusal import layout_refusal
from tokenmill.training.planning.scaling_rules import size_values
from tokenmill.training.planning.spec import MEASURED, TrainingConfig, TrainingSpec, resolve_spec
from tokenmill.training.planning.speed import link_bandwidth, speed_of, strides
from tokenmill.training.trainer_config import TrainerConfig

_MEMORY_ROW_TITLES = {
    "parameters": "parameters",
    "gradients": "gradients, float32",
    "optimizer": "optimizer",
    "activations": "activations at the peak",
    "loss": "output layer and loss",
    "recomputed": "recomputed in a block",
    "working": "temporary gradients",
    "messages": "communication buffers",
    "units": "gathered parameters and gradients",
}
_WITHOUT_FP8 = re.compile(r"\b([AV]\d+G?|T4|AMD)\b")
"""Pattern for the names of GPUs without FP8. The job asks its real GPU, and so catches any others."""


def estimate_training(
    config: TrainingConfig, request: EstimateRequest, *, key: str = "config", assumed: tuple[str, ...] = ()
) -> JobEstimate:
    """Estimate the memory, speed, duration and checkpoints of a pretraining job.

    ``key`` is the path of ``config`` in the job. ``assumed`` are notes on assumptions, which the estimate
    shows.
    """
    # Apply the choices of a sizing job, if there is one.
    sizing_notes: tuple[str, ...] = ()
    chosen_values: dict[str, Any] = {}
    first_step = 0
    if isinstance(config, TrainerConfig):
        planned = sizing.planned(config, request.origins, request.num_tasks, has_gpus=request.gpus > 0)
        if planned is None:
            return JobEstimate.unknown("another job chooses the model")
        sized_config, sizing_notes = planned
        first_step = _first_step(config, request.origins.get("checkpoint"))
        if sized_config != config:
            chosen_values = {"chosen": size_values(sized_config)}
        if sized_config.device == "cpu":  # the trainer then leaves the job's GPUs idle
            request = replace(request, gpus=0)
        config = sized_config

    # Estimate memory and speed, and from those the duration.
    spec = resolve_spec(config, request)
    spec = replace(
        spec, notes=(*spec.notes, *sizing_notes, *assumed), first_step=min(first_step, spec.num_steps)
    )
    estimate = estimate_spec(spec, request)
    estimate = replace(estimate, values={**estimate.values, **chosen_values})
    if run := estimate.values.get("run"):  # absent if the layout is invalid
        estimate = replace(estimate, duration=estimate_duration(spec, request, run["tokens"], run["seconds"]))
        estimate = _with_time_of_budget(estimate, request.num_tasks)

    if isinstance(config, TrainerConfig):
        estimate = _add_checkpoints(estimate, config, spec, request.num_tasks)
        estimate = with_epochs(estimate, config, request.origins)
        if config.fp8 and request.gpus and _WITHOUT_FP8.search(request.hardware.device_name):
            refusal = _fp8_error(request, key)
            return replace(estimate, problem=problem_text(refusal), error=refusal, is_certain=True)

    # `is_certain` is set if the layout is invalid. The error then gets a fix for this job's options.
    error = layout_refusal(spec, request.num_tasks, key=key) if estimate.is_certain else None
    if error:
        return replace(estimate, problem=problem_text(error), error=error)
    return estimate


def _fp8_error(request: EstimateRequest, key: str) -> ConfigError:
    return ConfigError(
        "this GPU does not support FP8 matmuls",
        where=f"jobs.{request.job}.{key}.fp8",
        expected="an NVIDIA GPU of compute capability 8.9 or more",
        got=request.hardware.device_name,
        fix=f"--set jobs.{request.job}.{key}.fp8=false",
    )


def _with_time_of_budget(estimate: JobEstimate, num_ranks: int) -> JobEstimate:
    """Replace the run's total time and GPU-hours if a time budget or a measured speed decides them."""
    run = estimate.values["run"]
    if estimate.duration is None or run["seconds"] in (None, estimate.duration.seconds):
        return estimate
    seconds = estimate.duration.seconds
    hours = seconds * num_ranks / 3600
    new_cells = dict.fromkeys(("GPU-hours", "rank-hours"), _number(hours))  # by the label of their row
    new_cells["time of the run"] = f"{_seconds(seconds)}; the budget and a measured speed decide the steps"

    def update_row(row: tuple[str, ...]) -> tuple[str, ...]:
        label = row[0]
        return (label, new_cells[label]) if label in new_cells else row

    tables = tuple(replace(table, rows=tuple(map(update_row, table.rows))) for table in estimate.tables)
    totals = {**run, "seconds": seconds, "rank_hours": hours}
    return replace(estimate, tables=tables, values={**estimate.values, "run": totals})


def _add_checkpoints(
    estimate: JobEstimate, config: TrainerConfig, spec: TrainingSpec, num_ranks: int
) -> JobEstimate:
    keep_every = config.keep_checkpoints_every_steps
    num_periodic = spec.num_steps // keep_every - spec.first_step // keep_every if keep_every else 0
    num_moments = entry_of(spec.optimizer).max_moments
    plan = CheckpointPlan(
        num_bytes=checkpoint_bytes(spec.model.num_parameters, spec.dtype, num_moments=num_moments),
        # A rollback's target and the last checkpoint before a WSD decay are each kept in addition.
        num_recent=config.keep_checkpoints + (1 if config.guard.spike_factor else 0),
        num_permanent=num_periodic + (1 if config.schedule.shape == "wsd" else 0),
        num_ranks=num_ranks,
        every_steps=config.checkpoint_every_steps,
        every_seconds=config.checkpoint_every_seconds,
        step_seconds=estimate.values.get("asked", {}).get("step_seconds"),
    )
    seconds = estimate.duration.seconds if estimate.duration else 0.0
    num_saves = plan.count_saves(spec.num_steps - spec.first_step, seconds)
    num_models = (1 if config.keep_initial else 0) + (1 if config.ema_decay else 0)
    return with_checkpoints(estimate, plan, num_saves=num_saves, num_models=num_models)


def _first_step(config: TrainerConfig, start: InputOrigin | None) -> int:
    """Return the step of the checkpoint whose state a job continues, or 0 if none is known."""
    if config.start != "state" or start is None:
        return 0
    if url := next((url for name, url in start.files().items() if name.endswith(INDEX_NAME)), ""):
        return state_of(read_index(url)).step
    return 0 if sizing.INPUT in start.inputs else start.option("num_steps", 0)


def estimate_spec(planned: TrainingSpec, request: EstimateRequest) -> JobEstimate:
    """Estimate the memory and speed of a training spec on the requested ranks and hardware."""
    hardware = request.hardware
    if hardware.name == MEASURED:
        from tokenmill.training.planning.calibration import measure_hardware  # imports torch

        hardware = measure_hardware(hardware, planned.dtype, planned.num_threads, is_gpu=request.gpus > 0)
    if request.gpus > 0 and hardware.memory_bytes:
        limit: float = usable_bytes(hardware.memory_bytes, hardware.reserved_bytes)
    else:
        limit = (hardware.memory_bytes or request.memory_bytes) - hardware.reserved_bytes
    return _Estimator(planned, hardware, request.num_tasks, limit, is_gpu=request.gpus > 0).build()


class _Estimator:
    """Builds the tables and JSON values of an estimate."""

    def __init__(
        self, spec: TrainingSpec, hardware: Hardware, world_size: int, limit: float, *, is_gpu: bool
    ) -> None:
        self._spec = spec
        self._hardware = hardware
        self._limit = limit
        self._is_limited_by_request = not (is_gpu or hardware.memory_bytes)
        # The user's own layout may use all available memory. Proposals leave the same margin as ``auto``.
        self._max_proposed_bytes = MAX_SHARE * limit if is_gpu else limit
        self._requested = spec.layout(world_size, is_gpu=is_gpu)
        if layout_error(self._requested) is None:
            self._requested = fitted(self._requested, limit)
        self._peak_flops = hardware.peak_flops.get(spec.dtype, 0.0)

    def build(self) -> JobEstimate:
        """Return the estimate, with its problem if the requested layout is invalid or does not fit."""
        # Estimate the requested layout, if it is valid for every batch size, and search for better ones.
        error = next(filter(None, map(layout_error, self._batch_stages())), None)
        asked = estimate_layout(self._requested, self._hardware) if error is None else None
        proposals = propose(self._requested, self._hardware, self._max_proposed_bytes)
        changes: list[LayoutChange] = []
        if asked is not None and asked.total_bytes > self._limit:
            changes = remedies(self._requested, self._hardware, self._max_proposed_bytes)

        # Build the tables, and the same numbers as JSON values.
        tables = [self._model_table()]
        values: dict[str, Any] = {"model": self._model_values(), "hardware": asdict(self._hardware)}
        if asked is not None:
            run = self._run_values(asked)
            tables += [self._memory_table(asked.stages), self._speed_table(asked, run)]
            tables += self._message_tables(asked)
            values |= {"asked": self._values(asked), "run": run}
        tables.append(self._layout_table(asked, proposals))
        values["proposed"] = [self._values(proposal) for proposal in proposals]
        values["changes"] = [{"change": change.text, **self._values(change.judged)} for change in changes]
        return JobEstimate(
            tables=tuple(tables),
            values=values,
            problem=problem_text(error) if error else self._memory_problem(asked, changes, proposals),
            is_certain=error is not None,
            model_bytes=weight_bytes(self._spec.model.num_parameters, self._spec.dtype),
            hardware=self._hardware.name,
        )

    def _batch_stages(self) -> list[TrainingLayout]:
        """Return the requested layout once for each batch size in the schedule."""
        return [replace(self._requested, batch_size=stage.batch_size) for stage in self._spec.batches.stages]

    def _memory_problem(
        self,
        asked: LayoutEstimate | None,
        changes: Sequence[LayoutChange],
        proposals: Sequence[LayoutEstimate],
    ) -> str:
        """Return the message for a layout that exceeds the memory limit, or "" if it fits."""
        if asked is None or asked.total_bytes <= self._limit:
            return ""
        available = _gib(max(0, self._limit))
        text = f"takes {_gib(asked.total_bytes)} GiB per rank, but only {available} GiB are available"
        if self._is_limited_by_request:
            text += f" beside the {_gib(self._hardware.reserved_bytes)} GiB of its process"
            text += ": raise --mem (resources.memory_bytes)"
            if self._limit <= 0:  # no layout can help
                return text
        if changes:
            options = (f"{change.text} ({_gib(change.judged.total_bytes)} GiB)" for change in changes[:3])
            return f"{text}; it fits with {', or '.join(options)}"
        if proposals:
            return f"{text}; no single change makes it fit, but the layouts above do"
        return f"{text}; no layout fits on this many ranks: use more ranks, or a smaller model"

    def _model_values(self) -> dict[str, Any]:
        model = self._spec.model
        seq_len = self._requested.seq_len
        return {
            "num_parameters": model.num_parameters,
            "num_active_parameters": model.num_active_parameters,
            "flops_per_token": model.flops_per_token(seq_len),
            "flops_per_token_causal": model.flops_per_token(seq_len, is_causal=True),
            "notes": list(self._spec.notes),
        }

    def _model_table(self) -> EstimateTable:
        values = self._model_values()
        model = self._spec.model
        layout = self._requested
        rows = [
            ("parameters", _count(values["num_parameters"])),
            ("active per token", _count(values["num_active_parameters"])),
            ("layers, width, vocabulary", f"{model.num_layers}, {model.hidden_size:,}, {model.vocab_size:,}"),
            ("sequence length, batch size", f"{layout.seq_len:,}, {layout.batch_size:,}"),
            ("FLOPs per token, whole attention", _count(values["flops_per_token"])),
            ("FLOPs per token, causal half", _count(values["flops_per_token_causal"])),
            *(("assumed", note) for note in self._spec.notes),
        ]
        return EstimateTable(title="model", columns=("what", "number"), rows=tuple(rows))

    def _memory_table(self, stages: Sequence[StageMemory]) -> EstimateTable:
        """Build the memory table, with a column per pipeline rank.

        Of a long pipeline only the first, the fullest and the last rank are shown.
        """
        shown = list(stages)
        if len(stages) > 6:
            shown = sorted({stages[0], worst(stages), stages[-1]}, key=lambda stage: stage.rank)
        names = [f"pp {stage.rank}" if len(stages) > 1 else "every rank" for stage in shown]
        rows = [
            (title, *(_gib(getattr(stage.memory, part)) for stage in shown))
            for part, title in _MEMORY_ROW_TITLES.items()
            if any(getattr(stage.memory, part) for stage in shown)
        ]
        rows.append(("total", *(_gib(stage.memory.total) for stage in shown)))
        rows.append(("available", *(_gib(max(0, self._limit)) for _ in shown)))
        rows.append(("layers", *(stage.layers for stage in shown)))
        rows.append(("microbatches in flight", *(f"{stage.peak_microbatches:g}" for stage in shown)))
        if self._requested.is_gpu and not self._requested.is_plain:
            on_host = (_gib(self._requested.check_bytes(stage.rank)) for stage in shown)
            rows.append(("first-step check, on the host", *on_host))
        return EstimateTable(title="memory of a rank, GiB", columns=("part", *names), rows=tuple(rows))

    def _run_values(self, asked: LayoutEstimate) -> dict[str, Any]:
        """Return the job's total steps, tokens and time, allowing for a batch size that grows."""
        spec = self._spec
        batches = self._spec.batches
        tokens = batches.consumed_tokens(spec.num_steps) - batches.consumed_tokens(spec.first_step)
        seconds: float | None = 0.0
        # The step at which each batch size starts, followed by the run's last step.
        boundaries = [batches.num_steps(stage.first_token) for stage in batches.stages] + [spec.num_steps]
        for index, layout in enumerate(self._batch_stages()):
            first_step = max(boundaries[index], spec.first_step)
            end_step = min(boundaries[index + 1], spec.num_steps)
            speed = speed_of(layout, self._hardware)
            if speed.step_seconds is None or seconds is None:
                seconds = None
            else:
                seconds += max(0, end_step - first_step) * speed.step_seconds
        hours = None if seconds is None else seconds * asked.division.world_size / 3600
        return {
            "num_steps": spec.num_steps - spec.first_step,
            "tokens": tokens,
            "seconds": seconds,
            "rank_hours": hours,
        }

    def _mfu(self, estimate: LayoutEstimate, *, is_causal: bool) -> float | None:
        speed = estimate.speed.tokens_per_second
        if speed is None or not self._peak_flops:
            return None
        layout = estimate.division
        flops = layout.model.flops_per_token(layout.seq_len, is_causal=is_causal)
        return speed / layout.world_size * flops / self._peak_flops

    def _speed_table(self, asked: LayoutEstimate, run: Mapping[str, Any]) -> EstimateTable:
        speed = asked.speed
        world_size = asked.division.world_size
        per_second = speed.tokens_per_second
        rows = [
            ("bubble, simulated", _percent(speed.bubble)),
            ("bubble of equal stages", _percent(speed.ideal_bubble)),
            ("microbatches of a rank in a step", str(asked.division.num_microbatches)),
            ("time of a step", _seconds(speed.step_seconds)),
            *((f"  {name}", _seconds(value)) for name, value in speed.parts.items()),
            ("tokens/s", _number(per_second)),
            ("tokens/s of a rank", _number(None if per_second is None else per_second / world_size)),
            ("MFU, whole attention", _percent(self._mfu(asked, is_causal=False))),
            ("MFU, causal half", _percent(self._mfu(asked, is_causal=True))),
            ("steps, tokens of the run", f"{run['num_steps']:,}, {_count(run['tokens'])}"),
            ("time of the run", _seconds(run["seconds"])),
            ("GPU-hours" if asked.division.is_gpu else "rank-hours", _number(run["rank_hours"])),
        ]
        if padding_share := asked.division.padding_share:
            rows.append(("padding among the microbatches", _percent(padding_share)))
        rows += [("note", note) for note in self._speed_notes(asked.division)]
        title = f"speed on {self._hardware.name}, estimated"
        return EstimateTable(title=title, columns=("what", "number"), rows=tuple(rows))

    def _speed_notes(self, layout: TrainingLayout) -> list[str]:
        """Return notes on what the GPU speed assumes, and on choices that are known to slow it down."""
        notes = []
        per_node = self._hardware.devices_per_node
        if layout.model.mamba or layout.model.delta_net:
            notes.append(f"assumes fla-core: {extra_hint('fla')}")
        for axis, (size, stride) in strides(layout).items():
            if axis in ("tp", "ep") and size > 1 and size * stride > per_node:
                notes.append(
                    f"{axis} {size} crosses nodes of {per_node} GPUs, which is slow; lower parallel.{axis}"
                )
        return notes if layout.is_gpu else []

    def _message_tables(self, asked: LayoutEstimate) -> list[EstimateTable]:
        """Return a list with the table on communication, or an empty list if no axis has several ranks."""
        rows = []
        for axis, (size, stride) in strides(asked.division).items():
            sent = asked.speed.sent_bytes.get(axis, 0.0)
            if size == 1:
                continue
            is_in_node = size * stride <= self._hardware.devices_per_node
            bandwidth = link_bandwidth(self._hardware, size, stride)
            name = "dp x cp" if axis == "dp" and asked.division.mesh.cp > 1 else axis.replace("_", " ")
            link = "node" if is_in_node else "network"
            rate = f"{bandwidth / 1e9:.4g}" if bandwidth else "unknown"
            rows.append((name, str(size), _gib(sent), link, rate))
        columns = ("axis", "ranks", "sent, GiB", "through", "GB/s")
        title = "communication of a rank in a step"
        return [EstimateTable(title=title, columns=columns, rows=tuple(rows))] if rows else []

    def _layout_table(
        self, asked: LayoutEstimate | None, proposals: Sequence[LayoutEstimate]
    ) -> EstimateTable:
        columns = (
            "",
            "dp",
            "tp",
            "pp",
            "cp",
            "ep",
            "schedule",
            "microbatch",
            "sharding",
            "recompute",
            "GiB",
            "bubble",
        )
        rows = [] if asked is None else [self._layout_row("asked", asked)]
        rows += [self._layout_row(str(number), proposal) for number, proposal in enumerate(proposals, 1)]
        title = f"layouts of {counted(self._requested.world_size, 'rank')} that fit, the fastest first"
        if not proposals:
            title = f"no layout of {counted(self._requested.world_size, 'rank')} fits"
            title += f" into {MAX_SHARE:.0%} of the available memory" if self._requested.is_gpu else ""
        return EstimateTable(title=title, columns=(*columns, "tokens/s of a rank", "MFU"), rows=tuple(rows))

    def _layout_row(self, label: str, estimate: LayoutEstimate) -> tuple[str, ...]:
        layout = estimate.division
        parallel = estimate.division.parallel
        mesh = estimate.division.mesh
        schedule = "-" if parallel.pp == 1 else str(parallel.pipeline)
        if parallel.chunks_per_rank > 1:
            schedule += f" x{parallel.chunks_per_rank}"
        speed = estimate.speed.tokens_per_second
        overflow_mark = "" if estimate.total_bytes <= self._limit else " too much"
        return (
            label,
            str(mesh.dp),
            f"{mesh.tp} sp" if mesh.tp > 1 and parallel.sequence_parallel else str(mesh.tp),
            *map(str, (mesh.pp, mesh.cp, mesh.ep)),
            schedule,
            str(layout.microbatch_size),
            layout.sharding + (f" in {parallel.shard_group_size}" if parallel.shard_group_size else ""),
            parallel.recompute_label,
            _gib(estimate.total_bytes) + overflow_mark,
            _percent(estimate.speed.bubble),
            _number(None if speed is None else speed / layout.world_size),
            _percent(self._mfu(estimate, is_causal=False)),
        )

    def _values(self, estimate: LayoutEstimate) -> dict[str, Any]:
        """Return the JSON values of a layout. Their ``config`` holds the options that select this layout."""
        layout = estimate.division
        speed = estimate.speed
        default = asdict(ParallelConfig())
        parallel = asdict(layout.parallel)
        changed = {name: value for name, value in parallel.items() if value != default[name]}
        return {
            "config": {"microbatch_size": layout.microbatch_size, "parallel": changed},
            "dp": layout.mesh.dp,
            "fits": estimate.total_bytes <= self._limit,
            "total_bytes": estimate.total_bytes,
            "limit_bytes": max(0, self._limit),
            "memory": [
                {
                    "pp_rank": stage.rank,
                    "layers": stage.layers,
                    "peak_microbatches": stage.peak_microbatches,
                    **asdict(stage.memory),
                }
                for stage in estimate.stages
            ],
            **asdict(speed),
            "mfu": self._mfu(estimate, is_causal=False),
            "mfu_causal": self._mfu(estimate, is_causal=True),
        }


def _gib(num_bytes: float) -> str:
    value = num_bytes / 2**30
    if value >= 100:
        return f"{value:,.1f}"
    return f"{value:.2f}" if value >= 1 else f"{value:.3f}"


def _count(number: float) -> str:
    """Format a number with a decimal prefix.

    >>> _count(8_030_261_248), _count(512)
    ('8.03 G', '512')
    """
    for factor, prefix in ((1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        if number >= factor:
            return f"{number / factor:.4g} {prefix}"
    return f"{number:.4g}"


def _number(value: float | None) -> str:
    if value is None:
        return "unknown"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _percent(value: float | None) -> str:
    return "unknown" if value is None else f"{value:.1%}"


def _seconds(value: float | None) -> str:
    if value is None:
        return "unknown"
    if value < 1:
        return f"{1000 * value:.3g} ms"
    if value < 600:
        return f"{value:.3g} s"
    return f"{value / 3600:.3g} h" if value < 172_800 else f"{value / 86_400:.3g} days"
