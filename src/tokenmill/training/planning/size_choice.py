"""Turn a budget of minutes, GPU-hours or FLOPs into a model and its training options.

This module does the work of the sizing job (``sizing.run``). A budget of FLOPs goes straight to
``scaling_rules``. A budget of time is first converted to FLOPs, with a speed that is measured on this machine
for minutes, and predicted from the hardware's description for GPU-hours.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.base import system
from tokenmill.base.environment import count_free_cores
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.models.presets import preset
from tokenmill.run_folder.jobs.hardware import Hardware
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.shards import open_shards
from tokenmill.training.planning.fitting import MAX_SHARE, usable_bytes
from tokenmill.training.planning.layout_search import propose
from tokenmill.training.planning.scaling_rules import (
    MIN_STEPS,
    Factors,
    TrainingBudget,
    flops_of,
    size_values,
    training_for,
    with_tokens,
)
from tokenmill.training.planning.sizing_config import SizingConfig
from tokenmill.training.planning.spec import build_spec
from tokenmill.training.trainer_config import TrainerConfig

MEASURED_SPEED = "tokens a second, as measured here"
"""The key of the measured speed among the facts in ``size.json``."""
_RULES_VERSION = 2
_CORE_FLOPS = 4e10
"""First guess of the FLOP/s of a CPU core."""
_GPU_FLOPS = 5e13
"""First guess of the FLOP/s of an unknown GPU."""
_GPU_SHARE = 0.4
"""First guess of the share of a known GPU's peak FLOP/s that training reaches."""
_TRAINING_SHARE = 0.95
"""The share of the time that is spent on steps. Evaluation and checkpoints take the remainder."""
_BIGRAM_COST = 1.2
"""Time of a FLOP of the bigram initialisation, relative to a FLOP of a step."""
_MEASURED_SHARE = 0.03
"""Share of the budget's time that the second measurement of the speed may take."""
_MAX_MEASURED_SECONDS = 10.0
_GPU_MICROBATCH_VALUES = 16_384 * 512 * 8
"""Tokens × width × layers of a microbatch that fits a GPU of 16 GB."""
_MANY_EPOCHS = 4
"""The number of epochs above which an unused budget is blamed on too little text."""
_ENOUGH_TOKENS = 10**15
"""The size assumed for a text that does not exist yet, so large that it never limits training."""


@dataclass(frozen=True, kw_only=True)
class _Choice:
    """A candidate trainer config with its measured or predicted speed."""

    config: TrainerConfig
    speed: float = 0.0
    """The tokens per second of all ranks together, or 0 if unknown."""

    @property
    def flops_per_second(self) -> float:
        assert self.config.model is not None
        return self.speed * self.config.model.flops_per_token(self.config.seq_len, is_causal=True)


@dataclass(frozen=True, kw_only=True)
class ExpectedTraining:
    """A forecast of what the sizing job will choose, made before the job runs."""

    config: TrainerConfig
    tokens_per_second: float
    seconds: float
    """The duration of training, including evaluations and checkpoints."""


def expected_training(config: SizingConfig, vocab_size: int) -> ExpectedTraining:
    """Predict what ``choose`` will pick, assuming the expected amount of text and a typical machine.

    Raises:
        ConfigError: no such preset or hardware, or no layout fits the GPUs.
    """
    budget = _budget(config, config.expected_tokens or _ENOUGH_TOKENS, vocab_size)
    typical_flops_per_second = guess_flops(replace(config, flops=0.0)) / _seconds(config)

    def typical(training: TrainerConfig) -> _Choice:
        assert training.model is not None
        per_token = training.model.flops_per_token(training.seq_len, is_causal=True)
        return _Choice(config=training, speed=typical_flops_per_second / per_token)

    if config.flops:
        choice = typical(training_for(budget, _factors(config)))
    elif config.gpu_hours:
        choice = _choose_for_gpu_hours(config, budget)
    else:
        choice = _choose_in_two_rounds(config, budget, typical, lambda training, _: typical(training))
    seconds = flops_of(choice.config) / choice.flops_per_second / _TRAINING_SHARE
    return ExpectedTraining(config=choice.config, tokens_per_second=choice.speed, seconds=seconds)


def _budget(config: SizingConfig, num_tokens: int, vocab_size: int) -> TrainingBudget:
    return TrainingBudget(
        flops=guess_flops(config),
        text_tokens=num_tokens,
        vocab_size=vocab_size,
        num_ranks=config.num_ranks,
        max_epochs=config.max_epochs,
        tokens_per_parameter=config.tokens_per_parameter,
        model=preset(config.preset, vocab_size) if config.preset else None,
        seq_len=config.seq_len,
    )


def _factors(config: SizingConfig) -> Factors:
    return Factors(learning_rate=config.learning_rate_factor, batch_size=config.batch_size_factor)


def choose(config: SizingConfig, task: Task) -> None:
    """Choose the model and its training options, and write them to ``size/size.json``.

    Raises the errors listed at ``sizing.run``.
    """
    train_shards = open_shards([piece.url for piece in task.inputs("tokens")])
    heldout_shards = open_shards([piece.url for piece in task.inputs("heldout")])
    num_tokens = sum(shard.num_tokens for shard in train_shards)
    num_heldout = sum(shard.num_tokens for shard in heldout_shards)
    _check(config, task, num_tokens, num_heldout)
    if config.device == "auto" and config.dial == "minutes" and 0 < len(visible_gpus()) < config.num_ranks:
        # There are fewer GPUs here than ranks, and ranks never share one. If this job has asked for a GPU,
        # the training job will ask for its own too.
        config = replace(config, device="cuda" if task.job.resources.gpus else "cpu")

    budget = _budget(config, num_tokens, train_shards[0].vocab_size)
    if config.flops:
        choice = _Choice(config=training_for(budget, _factors(config)))
    else:
        choice = _choose_for_time(config, task, budget)

    # Write the choice with some facts about it, and warn if it does not match the budget.
    facts: dict[str, Any] = {"tokens of text to learn from": num_tokens, "tokens held out": num_heldout}
    epochs = choice.config.consumed_tokens(choice.config.num_steps) / num_tokens
    facts["times that the text is read"] = round(epochs, 1)
    budget_share = flops_of(choice.config) / budget.flops
    if choice.speed:
        seconds = flops_of(choice.config) / choice.flops_per_second
        facts["tokens a second, as predicted" if config.gpu_hours else MEASURED_SPEED] = round(choice.speed)
        facts["minutes that the training should take"] = round(seconds / 60, 1)
        budget_share = seconds / _seconds(config)
    write_size(task, choice.config, facts)
    if warning := _warning(config, task, choice.config, epochs, budget_share):
        task.warn(warning)


def write_size(task: Task, config: TrainerConfig, more: Mapping[str, Any]) -> None:
    """Write a trainer config as the job's output ``size``, and report its sizes with ``more`` facts."""
    assert config.model is not None
    facts = {
        "parameters": config.model.num_parameters,
        "layers": config.model.num_layers,
        "width": config.model.hidden_size,
        "vocabulary": config.model.vocab_size,
        "sequence length": config.seq_len,
        "tokens a step": config.consumed_tokens(1),
        "steps": config.num_steps,
        "learning rate": config.schedule.peak_learning_rate,
        **more,
    }
    for what, value in facts.items():
        task.log.info("%s: %s", what, f"{value:,}")
    task.report.table("Size of the model", columns=["what", "value"], rows=list(facts.items()))
    with task.output("size/size.json") as file:
        file.write(storage.dump_json(stored_size(config, facts)))


def stored_size(config: TrainerConfig, facts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of the file ``size.json``."""
    return {"config": size_values(config), "chosen": facts, "rules": _RULES_VERSION}


def guess_flops(config: SizingConfig) -> float:
    """Guess the FLOPs of a budget, to within a factor of two or three.

    Raises:
        ConfigError: the hardware is unknown.
    """
    if config.flops:
        return config.flops
    if config.gpu_hours:
        return config.gpu_hours * 3600 * _GPU_SHARE * _peak_flops(config)
    is_gpu = uses_gpu_here(config)
    return _seconds(config) * config.num_ranks * (_GPU_FLOPS if is_gpu else _CORE_FLOPS * max_threads(config))


def uses_gpu_here(config: SizingConfig) -> bool:
    """Return whether the speed would be measured on a GPU, if the job ran on this machine."""
    return config.device == "cuda" or (config.device == "auto" and len(visible_gpus()) >= config.num_ranks)


def typical_flops(hardware: Hardware, dtype: str, num_threads: int, *, is_gpu: bool) -> float:
    """Guess the FLOP/s of one rank, to within a factor of two or three.

    Returns 0 for a GPU whose peak is unknown.
    """
    share_of_peak = _GPU_SHARE * hardware.peak_flops.get(dtype, 0.0)
    if is_gpu or share_of_peak:
        return share_of_peak
    return _CORE_FLOPS * num_threads


def _hardware(config: SizingConfig) -> Hardware:
    from tokenmill.executors.references.named_files import (
        load_hardware,  # deferred: a rank may lack a YAML parser
    )

    return load_hardware(config.hardware)


def _peak_flops(config: SizingConfig) -> float:
    if peak := _hardware(config).peak_flops.get("bfloat16"):
        return peak
    raise ConfigError(
        "the speed of this hardware is unknown",
        where="hardware",
        expected="a description with peak_flops.bfloat16",
        got=config.hardware,
        fix="--set jobs.JOB.config.hardware=h100, or set the budget in minutes",
    )


def _seconds(config: SizingConfig) -> float:
    """Return the wall time of a budget of minutes or GPU-hours, in seconds."""
    return config.gpu_hours * 3600 / config.num_ranks if config.gpu_hours else config.minutes * 60


def max_threads(config: SizingConfig) -> int:
    """Return the maximum number of CPU threads that a rank may use."""
    # In a job on SLURM, OMP_NUM_THREADS is already the share of one rank.
    share = min(count_free_cores(), system.count_cores() // config.num_ranks)
    return config.num_threads or max(1, share)


def _check(config: SizingConfig, task: Task, num_tokens: int, num_heldout: int) -> None:
    """Raise InputError if there is too little text to train on, or none in the held-out input."""
    if num_tokens < config.min_tokens:
        raise InputError(
            "there is too little text to train a model on",
            where=f"tokens of job {task.job.name}",
            expected=f"at least {config.min_tokens:,} tokens, about {config.min_tokens * 3:,} characters",
            got=f"{num_tokens:,} tokens",
            fix="add more documents; `tokenmill report` shows how many were dropped, and why",
        )
    if task.inputs("heldout") and not num_heldout:
        raise InputError(
            "no text is held out, so the model could not be evaluated",
            where=f"heldout of job {task.job.name}",
            got="too few documents to hold out a share",
            fix="add more documents, or hold out more: --set jobs.tokens.config.heldout_share=0.3",
        )


def _warning(config: SizingConfig, task: Task, chosen: TrainerConfig, epochs: float, share: float) -> str:
    """Return a warning if the budget is too small, or too large for the text, or else "".

    ``share`` is the fraction of the budget that the chosen training run uses.
    """
    option = f"--set jobs.{task.job.name}.config.{config.dial}"
    value = getattr(config, config.dial)
    if chosen.num_steps == MIN_STEPS and share > 1:
        return (
            f"the budget is too small for any model: the minimum of {MIN_STEPS} steps takes {share:.2g} "
            f"times the budget, and teaches the model little; try {option}={value * share * 20:.2g}"
        )
    if epochs > _MANY_EPOCHS and share < 0.75:
        return (
            f"the text is too short for the budget: it is read {epochs:.0f} times in {share:.0%} of the "
            f"budget, and more epochs would teach nothing; add more text, or {option}={value * share:.2g}"
        )
    return ""


def _choose_for_time(config: SizingConfig, task: Task, budget: TrainingBudget) -> _Choice:
    """Choose the training run for a budget of minutes or GPU-hours."""
    if config.gpu_hours:
        return _choose_for_gpu_hours(config, budget)

    def measure_again(training: TrainerConfig, first: TrainerConfig) -> _Choice:
        """Measure the second choice with the threads, dtype and device that were fastest for the first."""
        training = replace(training, num_threads=first.num_threads, dtype=first.dtype, device=first.device)
        seconds = _MEASURED_SHARE * _seconds(config) * _TRAINING_SHARE
        return _measured(config, task, training, min(_MAX_MEASURED_SECONDS, seconds))

    return _choose_in_two_rounds(
        config, budget, lambda training: _fastest(config, task, training), measure_again
    )


def _choose_for_gpu_hours(config: SizingConfig, budget: TrainingBudget) -> _Choice:
    return _choose_in_two_rounds(
        config,
        budget,
        lambda training: _predict_speed(config, training),
        lambda new, _: _predict_speed(config, new),
    )


def _choose_in_two_rounds(
    config: SizingConfig,
    budget: TrainingBudget,
    timed: Callable[[TrainerConfig], _Choice],
    timed_again: Callable[[TrainerConfig, TrainerConfig], _Choice],
) -> _Choice:
    """Choose the training run for a time budget in two rounds.

    The speed depends on the model, and the model on the speed. So a first choice is timed with ``timed``, the
    budget's FLOPs are corrected, and the second choice is timed with ``timed_again``.
    """
    seconds = _seconds(config) * _TRAINING_SHARE
    first = timed(training_for(budget, _factors(config)))
    budget = replace(budget, flops=first.flops_per_second * seconds)
    choice = timed_again(training_for(budget, _factors(config)), first.config)
    # The steps get the time that the bigram initialisation leaves.
    bigram_flops = flops_of(choice.config) - flops_of(replace(choice.config, bigram_init_steps=0))
    seconds -= _BIGRAM_COST * bigram_flops / choice.flops_per_second
    return replace(
        choice, config=with_tokens(choice.config, choice.speed * seconds, budget, _factors(config))
    )


def _predict_speed(config: SizingConfig, training: TrainerConfig) -> _Choice:
    """Return the config with the fastest layout that fits the GPUs, and its predicted speed."""
    assert training.model is not None
    hardware = _hardware(config)
    spec = build_spec(replace(training, microbatch_size=1), training.model, is_gpu=True)
    asked = replace(spec.layout(config.num_ranks, is_gpu=True), is_budgeted=True)
    limit = usable_bytes(hardware.memory_bytes, hardware.reserved_bytes)
    proposals = propose(asked, hardware, MAX_SHARE * limit)
    if proposals:
        best = proposals[0]
        layout = best.division
        training = replace(
            training, parallel=layout.parallel, microbatch_size=layout.microbatch_size, num_workers=2
        )
        return _Choice(config=training, speed=best.speed.tokens_per_second or 0.0)
    raise ConfigError(
        "the model for this budget does not fit on so few GPUs in any parallel layout",
        where="num_ranks",
        expected=f"enough {hardware.name} for {asked.model.num_parameters / 1e9:.1f} billion parameters",
        got=f"{config.num_ranks}, which would train for {_seconds(config) / 86_400:.0f} days",
        fix=f"--set jobs.JOB.config.num_ranks={8 * config.num_ranks}, and as many tasks for the training job",
    )


def _fastest(config: SizingConfig, task: Task, training: TrainerConfig) -> _Choice:
    """Measure several thread counts and dtypes on this machine, and return the fastest config."""
    from tokenmill.parallel.devices import choose_dtype, cpu_has_bfloat16, log_device  # torch takes seconds
    from tokenmill.parallel.gpu_check import choose_task_device

    device = choose_task_device(config.device, task)
    limit = 1 if device.type == "cuda" else max_threads(config)
    # Try fewer threads too, since small matmuls cannot use many cores.
    thread_counts = {limit, max(1, limit // 2), max(1, limit // 4), min(limit, 4)}
    training = replace(training, device="cuda" if device.type == "cuda" else config.device)
    choices = [
        _measured(config, task, replace(training, num_threads=count)) for count in sorted(thread_counts)
    ]
    best = max(choices, key=lambda choice: choice.speed)
    if device.type == "cpu" and cpu_has_bfloat16():
        in_bfloat16 = _measured(config, task, replace(best.config, dtype="bfloat16"))
        best = max(best, in_bfloat16, key=lambda choice: choice.speed)
    log_device(task.log, device, choose_dtype(best.config.dtype, device))
    return best


def _measured(config: SizingConfig, task: Task, training: TrainerConfig, seconds: float = 0.5) -> _Choice:
    """Measure the speed of one rank's share of a step, with microbatches that suit the device."""
    model = training.model
    sequences_per_rank = training.batches.stages[-1].batch_size // config.num_ranks
    assert model is not None
    max_microbatch_size = training.microbatch_size * training.num_threads
    if training.device == "cuda":
        max_microbatch_size = max(
            1, _GPU_MICROBATCH_VALUES // (training.seq_len * model.hidden_size * model.num_layers)
        )
    training = replace(
        training,
        microbatch_size=max(
            size for size in range(1, max_microbatch_size + 1) if sequences_per_rank % size == 0
        ),
    )
    speed = config.num_ranks * _speed(replace(training, batch_size=sequences_per_rank), task, seconds)
    task.tell(f"{model.num_parameters / 1e6:.1f} million parameters: {speed:,.0f} tokens per second")
    return _Choice(config=training, speed=speed)


def _speed(training: TrainerConfig, task: Task, seconds: float) -> float:
    from tokenmill.training.trial import measure_speed  # torch takes seconds to import

    return measure_speed(training, task, seconds)
