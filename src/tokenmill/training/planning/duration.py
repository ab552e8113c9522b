"""Estimate the wall time of a pretraining job, for ``tokenmill plan``.

The best available basis is used. If a *sizing job* chooses the model and the steps to fill a budget of
minutes, the time follows from its measured speed or from that budget. Otherwise it follows from the
hardware's description, or else from a typical speed.
"""

from dataclasses import replace

from tokenmill import storage
from tokenmill.executors.planning.estimate import Duration, EstimateRequest, InputOrigin
from tokenmill.training.planning.size_choice import MEASURED_SPEED, max_threads, typical_flops, uses_gpu_here
from tokenmill.training.planning.sizing import INPUT, expected_at
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.planning.spec import TrainingSpec


def estimate_duration(
    spec: TrainingSpec, request: EstimateRequest, num_tokens: int, predicted_seconds: float | None
) -> Duration | None:
    """Return the estimated time to train on ``num_tokens``, or None if no speed is known.

    ``predicted_seconds`` is the time that the hardware's description gives, if it has speeds.
    """
    flops = num_tokens * spec.model.flops_per_token(spec.batches.seq_len, is_causal=True)
    num_threads = spec.num_threads
    origin = request.origins.get(INPUT)
    sizing = _find_timed_sizing(origin) if origin else None
    # A sizing job's speed applies only if it measures on the devices that training uses.
    if origin and sizing and not _list_corrections(origin, sizing, request):
        if speed := _read_measured_speed(origin, spec):
            return Duration(seconds=num_tokens / speed, basis="measured", num_threads=num_threads)
        if not origin.files():  # the sizing job has not run yet
            return _scale_budget(origin, sizing, flops, has_gpus=request.gpus > 0)
    if predicted_seconds is not None:
        return Duration(seconds=predicted_seconds, basis="hardware", num_threads=num_threads)
    flops_per_second = request.num_tasks * typical_flops(
        request.hardware, spec.dtype, num_threads, is_gpu=request.gpus > 0
    )
    return Duration(seconds=flops / flops_per_second, num_threads=num_threads) if flops_per_second else None


def describe_unused_budget(request: EstimateRequest, device: str) -> tuple[str, ...]:
    """Return a warning if a sizing job will measure speed on other devices than the training job's GPUs."""
    origin = request.origins.get(INPUT)
    if device == "cpu" or not origin or origin.files():
        return ()
    sizing = _find_timed_sizing(origin)
    if not sizing:
        return ()
    fix = " ".join(f"--set {override}" for override in _list_corrections(origin, sizing, request))
    problem = (
        f"training will not take the planned {sizing.minutes:g} min, since the job {origin.job} measures "
        "the speed on different devices than training uses"
    )
    return (f"{problem}: {fix}",) if fix else ()


def _find_timed_sizing(origin: InputOrigin) -> SizingConfig | None:
    """Return the config of the sizing job behind an input if its budget is in minutes, or else None."""
    sizing = origin.build_options() if origin.role.name == "size" else None
    return sizing if isinstance(sizing, SizingConfig) and sizing.dial == "minutes" else None


def _list_corrections(origin: InputOrigin, sizing: SizingConfig, request: EstimateRequest) -> list[str]:
    """Return the ``--set`` overrides that would make a sizing job measure on the training job's GPUs."""
    if not request.gpus or sizing.device == "cpu":
        return []
    overrides = [] if origin.gpus or uses_gpu_here(sizing) else [f"jobs.{origin.job}.resources.gpus=1"]
    if sizing.num_ranks != request.num_tasks:
        overrides.append(f"{origin.option_key('num_ranks')}={request.num_tasks}")
    return overrides


def _read_measured_speed(origin: InputOrigin, spec: TrainingSpec) -> float:
    """Return the tokens per second that a finished sizing job has measured for this model, or 0."""
    url = next(iter(origin.files().values()), "")
    choice = storage.read_json(url).get("chosen", {}) if url else {}
    is_same_model = choice.get("parameters") == spec.model.num_parameters
    return float(choice.get(MEASURED_SPEED, 0)) if is_same_model else 0.0


def _scale_budget(origin: InputOrigin, sizing: SizingConfig, flops: float, *, has_gpus: bool) -> Duration:
    """Return the time of a sizing job's budget, scaled if the user overrides its steps or its model."""
    expected = expected_at(origin, sizing, has_gpus=has_gpus)
    chosen = expected.config
    assert chosen.model is not None
    per_token = chosen.model.flops_per_token(chosen.seq_len, is_causal=True)
    share = flops / (chosen.consumed_tokens(chosen.num_steps) * per_token)
    duration = Duration(seconds=share * expected.seconds, num_threads=max_threads(sizing))
    return replace(duration, basis="budget") if round(share, 2) == 1 else duration
