"""The job that fits scaling laws to the results of a ladder, and predicts the best run for a budget.

A ladder (``scaling.ladder``) is a set of small training runs, and a rung is one of its compute budgets. The
rules are the default sizes for a budget, from ``planning.scaling_rules``.

    inputs   rungs
    outputs  fit/fit.json     the rungs, the laws and the prediction
             size/size.json   the run for the budget, for the ``size`` input of a training job
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.planning.scaling_rules import Factors, TrainingBudget, training_for
from tokenmill.training.planning.size_choice import write_size
from tokenmill.training.scaling.ladder import MIN_BUDGETS, sizes_of
from tokenmill.training.scaling.laws import Law, fit_loss, fit_power, lowest_point

_Row = Mapping[str, Any]
_LABELS = {
    "loss": "held-out loss",
    "learning_rate": "learning rate",
    "batch_size": "tokens a step",
    "width": "width",
}
_MAX_ERROR = 0.01
"""The largest relative distance of a rung's loss from the fit that gives no warning."""
_MAX_INTERVAL = 0.1
"""The largest relative width of the predicted loss's interval that gives no warning."""
_MAX_FACTOR = 2.0
"""The largest factor by which the predicted run may depart from the default scaling rules."""
_MAX_EPOCHS = 4


@dataclass(frozen=True, kw_only=True)
class LadderFitConfig:
    """The compute budget for which to predict the best training run."""

    flops: float = 0.0
    """Compute of the planned training run, in FLOPs. 0 means eight times the ladder's largest budget."""
    num_ranks: int = 1
    """Number of ranks of the planned training run."""

    def __post_init__(self) -> None:
        check_range(self, "flops", at_least=0, finite=True)
        check_range(self, "num_ranks", at_least=1)


@role("experiment")
@ports(lambda _: Ports(needs=("rungs",), gives=("fit", "size")))
def run(config: LadderFitConfig, task: Task) -> None:
    """Fit power laws of the loss, learning rate, batch size and width as functions of compute.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: too few rungs have a result.
    """
    rows = [row for piece in task.inputs("rungs") for row in storage.read_json(piece.url)]

    # Fit the loss, and each quantity that the ladder has varied.
    best = _best_by_rung(rows)
    flops = [rung["flops"] for rung in best]
    laws = {"loss": fit_loss(flops, [rung["loss"] for rung in best])}
    varied_names = [name for name in best[0] if name not in ("flops", "loss")]
    laws |= {name: fit_power(flops, [rung[name] for rung in best]) for name in varied_names}

    # Choose the training run for the target budget, and report it.
    budget = TrainingBudget(
        flops=config.flops or 8 * max(flops),
        text_tokens=rows[0]["text_tokens"],
        vocab_size=rows[0]["vocab_size"],
        num_ranks=config.num_ranks,
    )
    training = training_for(budget, _factors(budget, laws))
    epochs = training.consumed_tokens(training.num_steps) / budget.text_tokens
    warnings = list(_warnings(rows, laws["loss"], budget.flops, epochs))
    _report(task, best, laws, budget.flops)
    write_size(task, training, {"times that the text is read": round(epochs, 1)})
    task.warn(*warnings)
    results = {
        "flops": budget.flops,
        "predicted": {name: law.at(budget.flops) for name, law in laws.items()},
        "exponents": {name: law.exponents for name, law in laws.items()},
        "warnings": warnings,
    }
    with task.output("fit/fit.json") as file:
        file.write(storage.dump_json(results | {"best": best, "trainings": rows}, indent=1))


def _best_by_rung(rows: Sequence[_Row]) -> list[dict[str, float]]:
    """Return the lowest loss and the best value of each varied quantity, for each budget with a result."""
    # The middle run of a rung is the one that follows the rules, with nothing varied.
    middles = sorted((row for row in rows if not row["varied"] and row["loss"]), key=lambda row: row["flops"])
    if len(middles) < MIN_BUDGETS:
        raise InputError(
            "too few rungs of the scaling ladder have a result",
            where="rungs",
            expected=f"at least {MIN_BUDGETS} budgets",
            got=f"{len(middles)}; the training runs of the other budgets diverged",
            fix="see the logs of the ladder's job",
        )
    best_by_rung = []
    for middle in middles:
        rung_rows = [row for row in rows if row["flops"] == middle["flops"]]
        best = {"flops": middle["flops"], "loss": middle["loss"]}
        for name in sorted({row["varied"] for row in rung_rows} - {""}):
            sweep = [row for row in rung_rows if row["varied"] in ("", name)]  # includes the middle run
            sweep_losses = [row["loss"] or math.inf for row in sweep]  # a diverged run has no loss
            best[name], loss = lowest_point([row[name] for row in sweep], sweep_losses)
            best["loss"] = min(best["loss"], loss)
        best_by_rung.append(best)
    return best_by_rung


def _factors(budget: TrainingBudget, laws: Mapping[str, Law]) -> Factors:
    """Return the factors by which the fitted laws depart from the default scaling rules at a budget.

    A quantity keeps its default value if that is within the 95 % interval of its law.
    """
    factors = {}
    for name, default in sizes_of(training_for(budget)).items():
        if name not in laws:
            continue
        value, low, high = laws[name].at(budget.flops)
        if low <= default <= high:
            factors[name] = 1.0
        else:
            factors[name] = min(_MAX_FACTOR, max(1 / _MAX_FACTOR, value / default))
    return Factors(**factors)


def _warnings(rows: Sequence[_Row], law: Law, flops: float, epochs: float) -> Iterator[str]:
    """Yield warnings about a poor fit, a wide interval, a budget that is too small, or too little text."""
    value, low, high = law.at(flops)
    budgets = sorted({row["flops"] for row in rows})
    larger_budgets = ", ".join(f"{budget:.2g}" for budget in (*budgets[1:], 2 * budgets[-1], 4 * budgets[-1]))
    fix = f'use larger rungs, as in --set "jobs.ladder.config.flops=[{larger_budgets}]"'
    if law.max_error > _MAX_ERROR or law.scale[0] <= 0:
        reason = (
            f"a rung is {law.max_error:.1%} off the power law"
            if law.scale[0] > 0
            else "the loss does not fall"
        )
        yield f"the fit is poor: {reason}; {fix}"
    elif high - low > _MAX_INTERVAL * value:
        yield (
            f"the predicted loss is imprecise, {low:.2f} to {high:.2f}, because the ladder's budgets are too "
            f"small; {fix}"
        )
    if any(row["used_flops"] > 1.2 * row["flops"] for row in rows):
        yield f"the smallest rung is too small for any model; {fix}"
    if epochs > _MAX_EPOCHS:
        yield f"the text would be read {epochs:.0f} times, so the loss will be above the fit; add more text"


def _report(task: Task, best: Sequence[Mapping[str, float]], laws: Mapping[str, Law], flops: float) -> None:
    """Add a chart of each law, and a table of the predictions for ``flops``, to the job's report."""
    # The charts have 25 points on a logarithmic axis that covers the rungs and the target budget.
    x_min = math.log10(min(flops, best[0]["flops"]))
    x_max = math.log10(max(flops, best[-1]["flops"]))
    xs = [x_min + (x_max - x_min) * index / 24 for index in range(25)]
    rows = []
    for name, law in laws.items():
        labels = ("fit", "95 %, low", "95 %, high")  # in the order of the results of `Law.at`
        lines = {label: [(x, law.at(10**x)[index]) for x in xs] for index, label in enumerate(labels)}
        lines["best of each rung"] = [(math.log10(rung["flops"]), rung[name]) for rung in best]
        title = f"{_LABELS[name].capitalize()} over compute"
        task.report.series(title, x_label="log10 FLOPs", y_label=_LABELS[name], lines=lines)

        predicted, low, high = (_format_prediction(name, value) for value in law.at(flops))
        exponent = "{:.2f} ({:.2f} to {:.2f})".format(*law.exponents)
        rows.append([_LABELS[name], predicted, f"{low} to {high}", exponent])
    columns = ["quantity", "predicted", "95 % interval", "exponent"]
    task.report.table(f"Prediction for {flops:.2g} FLOPs", columns=columns, rows=rows)


def _format_prediction(name: str, value: float) -> str:
    """Format a loss with four significant digits, and any other quantity with two."""
    if name == "loss":
        return f"{value:.4g}"
    rounded = float(f"{value:.2g}")
    return f"{rounded:g}"
