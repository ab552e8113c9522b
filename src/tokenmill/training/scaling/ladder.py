"""The job that runs a scaling ladder: small training runs at several compute budgets, called rungs.

At each budget, one run has the sizes that ``planning.scaling_rules`` gives, and the other runs each raise or
lower one quantity. ``scaling.fit`` fits scaling laws to the results.

    inputs   tokens, heldout
    outputs  rungs/NNNNN.json   one shard's training runs, with their held-out losses
"""

import math
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, Self

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.shards import open_shards
from tokenmill.training.planning.scaling_rules import Factors, TrainingBudget, flops_of, training_for
from tokenmill.training.trainer_config import TrainerConfig

_VARIATION_FACTORS = {"learning_rate": 2.0, "batch_size": 2.0, "width": 1.4}
"""Factor by which each quantity is raised and lowered."""
MIN_BUDGETS = 3


@dataclass(frozen=True, kw_only=True)
class LadderConfig:
    """The compute budgets of a scaling ladder, and the quantities to vary at each budget."""

    flops: tuple[float, ...] = (2.5e11, 5e11, 1e12, 2e12)
    """Compute budget of each rung, in FLOPs. A CPU core does about 4e10 a second, an H100 1e14 or more."""
    vary: tuple[Literal["learning_rate", "batch_size", "width"], ...] = (
        "learning_rate",
        "batch_size",
        "width",
    )
    """Quantities that are also tried higher and lower. Each adds two training runs to every rung."""
    heldout_tokens: int = 100_000
    """Number of held-out tokens on which each loss is measured."""
    seed: int = 0
    """Seed of all training runs."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train on."""

    def __post_init__(self) -> None:
        has_enough_distinct = len(set(self.flops)) >= max(MIN_BUDGETS, len(self.flops))
        if not has_enough_distinct or not all(budget > 0 for budget in self.flops):
            raise ConfigError(
                "the scaling ladder has too few rungs (budgets) for a fit",
                where="flops",
                expected=f"at least {MIN_BUDGETS} positive budgets, all different",
                got=str(list(self.flops)),
                fix='--set "jobs.JOB.config.flops=[2.5e11, 5e11, 1e12, 2e12]"',
            )

    def count_items(self) -> int:
        """Return the number of training runs, which the job's shards divide among them."""
        return len(self.trainings())

    def trainings(self) -> list[tuple[float, str, Factors]]:
        """Return the budget, varied quantity and factors of every training run, largest budget first."""
        variants = [("", Factors())]  # the middle run, with nothing varied
        variants += [
            (name, Factors(**{name: _VARIATION_FACTORS[name] ** power}))
            for name in self.vary
            for power in (-1, 1)
        ]
        return [
            (flops, varied, factors)
            for flops in sorted(self.flops, reverse=True)
            for varied, factors in variants
        ]

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return a ladder of the fewest and smallest rungs."""
        flops = tuple(1e9 * 2**rung for rung in range(MIN_BUDGETS))
        return replace(self, flops=flops, heldout_tokens=min(self.heldout_tokens, 1000), device="cpu")


@role("experiment")
@ports(lambda _: Ports(needs=("tokens", "heldout"), gives=("rungs",), packages=("torch",)))
def run(config: LadderConfig, task: Task) -> None:
    """Run one shard's share of a scaling ladder's training runs.

    Use ``mode: count``, ideally with one shard per training run.

    Raises:
        InputError: there are too few tokens, or none are held out.
        TaskStopped: a stop was requested; the next attempt starts the shard over.
    """
    from tokenmill.training.trial import run_trial  # torch takes seconds to import

    shards, heldout = (
        open_shards([piece.url for piece in task.inputs(name)]) for name in ("tokens", "heldout")
    )
    for name, input_shards in (("tokens", shards), ("heldout", heldout)):
        if sum(shard.num_tokens for shard in input_shards) < 2:
            raise InputError("an input has no tokens", where=name, fix=f"--set inputs.{name}=SHARDS")
    text_tokens = sum(shard.num_tokens for shard in shards)
    rows = list[dict[str, Any]]()
    for flops, varied, factors in config.trainings()[task.shard.index :: task.num_shards]:
        budget = TrainingBudget(flops=flops, text_tokens=text_tokens, vocab_size=shards[0].vocab_size)
        training = training_for(budget, factors)
        training = replace(
            training,
            seed=config.seed,
            device=config.device,
            num_threads=task.job.resources.cpus,
            microbatch_size=int(training.batch_size) if task.job.resources.gpus else training.microbatch_size,
            last_heldout_sequences=max(1, config.heldout_tokens // training.seq_len),
        )
        trial = run_trial(training, task, f"{flops:.2g} FLOPs")
        row = {"flops": flops, "used_flops": flops_of(training), "varied": varied, "factors": asdict(factors)}
        row |= {"text_tokens": text_tokens, "vocab_size": budget.vocab_size, **sizes_of(training)}
        rows.append(row | {"loss": trial.loss if math.isfinite(trial.loss) else None})
        task.log.info("%s, %.0f s", rows[-1], trial.seconds)
    with task.output(f"rungs/{task.shard_name}.json") as file:
        file.write(storage.dump_json(rows))


def sizes_of(training: TrainerConfig) -> dict[str, float]:
    """Return a run's values of the quantities that a ladder varies. The batch size is in tokens."""
    assert training.model is not None
    return {
        "learning_rate": training.schedule.peak_learning_rate,
        "batch_size": training.consumed_tokens(1),
        "width": training.model.hidden_size,
    }
