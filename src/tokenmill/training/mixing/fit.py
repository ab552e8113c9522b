"""The job of the recipe ``mixture`` that fits mixing laws to the small runs and proposes weights.

A *mixing law* predicts the loss on one target from the mixture weights (see ``regression``). The proposal
minimises the mean predicted loss over all targets.

inputs   design, runs           the swarm's design, and the losses of its runs
outputs  weights/weights.json   the proposal, in the form of a training job's input ``weights``
         fit/fit.json           the laws, their errors on held-out runs, warnings, and the runs
         design/design.json     further runs, which check the proposal against natural and equal shares
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.mixing.design import DEFAULT_UNIT, min_runs, named_weights
from tokenmill.training.mixing.regression import (
    Floats,
    capped,
    cross_validate,
    fit_mixing_law,
    propose_weights,
)

_Values = Mapping[str, Any]
_MIN_R2 = 0.5
"""A mixing law whose R² on held-out runs is below this value gets a warning."""
_NUM_CANDIDATES = 3
"""The number of mixtures in the check: the fitted, the natural and the equal shares."""


@dataclass(frozen=True, kw_only=True)
class MixtureFitConfig:
    """Options for proposing mixture weights, and for the runs that check the proposal."""

    kl_weight: float = 0.05
    """Strength of the pull towards the natural shares, which are proportional to the sources' sizes.

    It is the loss, in the targets' unit, that one nat of KL divergence from those shares must gain.
    """
    num_seeds: int = 3
    """Number of runs, each with another seed, for each mixture in the check."""

    def __post_init__(self) -> None:
        check_range(self, "kl_weight", at_least=0, finite=True)
        check_range(self, "num_seeds", at_least=2)

    def count_runs(self) -> int:
        """Return the number of runs that check the proposal."""
        return _NUM_CANDIDATES * self.num_seeds


@role("experiment")
@ports(lambda _: Ports(needs=("design", "runs"), gives=("weights", "fit", "design")))
def run(config: MixtureFitConfig, task: Task) -> None:
    """Fit each target's loss as a function of the mixture weights, and propose the best weights.

    The proposal minimises the mean predicted loss, with a pull towards shares that are proportional to the
    sources' sizes. No source gets a weight that would exceed ``max_epochs``. The job runs as one shard
    (``mode: whole``). If no fit has a positive R² on held-out runs, it proposes the proportional shares.

    Raises:
        InputError: too few runs have a result.
    """
    design = storage.read_json(task.inputs("design")[0].url)
    sources = list(design["sources"])
    targets = design["targets"]
    runs = _finished_runs(task, design)

    # Fit one law per target, and measure how well it predicts runs that it has not seen.
    weights = np.array([[result["weights"][name] for name in sources] for result in runs])
    losses = {name: np.array([result["losses"][name] for result in runs]) for name in targets}
    laws = {name: fit_mixing_law(weights, losses[name]) for name in targets}
    predicted = {name: cross_validate(weights, losses[name]) for name in targets}

    errors = {name: _errors(losses[name], predicted[name]) for name in targets}

    # Propose weights, and two baselines to compare them with. Laws that predict no better than the mean loss
    # give no reason to leave the natural shares.
    sizes = np.array([design["sources"][name] for name in sources], float)
    caps = np.array([design["caps"][name] for name in sources], float)
    if any(error["r2"] > 0 for error in errors.values()):
        proposal = propose_weights(list(laws.values()), sizes / sizes.sum(), caps, config.kl_weight)
    else:
        proposal = capped(sizes, caps)
    candidates = {
        "fitted": proposal,
        "natural": sizes / sizes.sum(),
        "equal": capped(np.ones(len(sources)), caps),
    }
    mixtures = {label: named_weights(sources, shares) for label, shares in candidates.items()}

    warnings = list(_warnings(design, len(runs), errors))
    _report_weights(task, design, mixtures)
    _report_fit(task, losses, predicted, errors, warnings, design.get("unit", DEFAULT_UNIT))

    # Write the three outputs.
    fit = {
        "laws": {
            name: {"floor": law.floor, "slopes": dict(zip(sources, law.slopes.tolist(), strict=True))}
            for name, law in laws.items()
        },
        "predicted": {
            label: np.mean([law.at(shares) for law in laws.values()]).item()
            for label, shares in candidates.items()
        },
    }
    outputs = {
        "weights": {"weights": mixtures["fitted"], "max_epochs": design["max_epochs"]},
        "fit": fit | {"errors": errors, "warnings": warnings, "runs": runs},
        "design": design | {"runs": _list_verification_runs(mixtures, runs[0]["seed"], config.num_seeds)},
    }
    for port, values in outputs.items():
        with task.output(f"{port}/{port}.json") as file:
            file.write(storage.dump_json(values, indent=1))


def _finished_runs(task: Task, design: _Values) -> list[_Values]:
    """Return the runs that did not diverge, in the design's order regardless of how they were sharded."""
    results_by_name = {
        result["name"]: result for piece in task.inputs("runs") for result in storage.read_json(piece.url)
    }
    runs = [
        results_by_name[planned["name"]]
        for planned in design["runs"]
        if results_by_name[planned["name"]]["losses"]
    ]
    if len(runs) < (num_needed := min_runs(len(design["sources"]))):
        raise InputError(
            "too few runs have a result to fit the mixture weights",
            where="runs",
            expected=f"at least {num_needed}",
            got=f"{len(runs)}; the other runs diverged",
            fix="see the logs of the swarm's job",
        )
    return runs


def _list_verification_runs(
    mixtures: Mapping[str, _Values], swarm_seed: int, num_seeds: int
) -> list[_Values]:
    """Return the runs that check the proposal: every mixture with the same seeds, all new to the fit."""
    seeds = range(swarm_seed + 1, swarm_seed + 1 + num_seeds)
    return [
        {"name": key, "seed": seed, "weights": weights} for seed in seeds for key, weights in mixtures.items()
    ]


def _errors(losses: Floats, predicted: Floats) -> dict[str, float]:
    """Return the RMSE of the predicted losses, the standard deviation of the measured ones, and R²."""
    error = float(np.sqrt(np.mean((predicted - losses) ** 2)))
    spread = float(losses.std())
    return {"rmse": error, "spread": spread, "r2": 1 - (error / spread) ** 2 if spread > 1e-9 else 0.0}


def _warnings(design: _Values, num_runs: int, errors: Mapping[str, _Values]) -> Iterator[str]:
    if num_diverged := len(design["runs"]) - num_runs:
        yield f"{num_diverged} of {len(design['runs'])} runs diverged and are excluded from the fit"
    for name, error in errors.items():
        if error["r2"] < _MIN_R2:
            yield (
                f"the fit for {name} is poor, with R² of {error['r2']:.2f} on held-out runs; raise "
                f"jobs.design.config.flops, or --set jobs.design.config.num_runs={2 * len(design['runs'])}"
            )


def _report_weights(task: Task, design: _Values, mixtures: Mapping[str, _Values]) -> None:
    rows = []
    for name, size in design["sources"].items():
        epochs = mixtures["fitted"][name] * design["tokens"] / size
        is_capped = epochs > 0.99 * design["max_epochs"]
        note = "capped: add more text, or raise jobs.design.config.max_epochs" if is_capped else ""
        shares = (f"{mixture[name]:.1%}" for mixture in mixtures.values())
        rows.append([name, size, *shares, round(epochs, 2), note])
    columns = ["source", "tokens", *mixtures, "epochs", ""]
    task.report.table(f"Weights for {design['tokens']:,.0f} tokens", columns=columns, rows=rows)


def _report_fit(
    task: Task,
    losses: Mapping[str, Floats],
    predicted: Mapping[str, Floats],
    errors: Mapping[str, _Values],
    warnings: Sequence[str],
    unit: str,
) -> None:
    rows = [[name, *(round(value, 3) for value in error.values())] for name, error in errors.items()]
    columns = ["target", f"RMSE, {unit}", "standard deviation of the runs", "R²"]
    task.report.table("Error of the fit on held-out runs", columns=columns, rows=rows)
    # Plot each run's loss, averaged over the targets, with the runs sorted by their measured loss.
    losses_by_label = {"measured": losses, "predicted when held out": predicted}
    order = np.argsort(np.mean(list(losses.values()), axis=0))
    lines = {}
    for label, losses_by_target in losses_by_label.items():
        mean_losses = np.mean(list(losses_by_target.values()), axis=0)
        lines[label] = list(enumerate(mean_losses[order].tolist(), 1))
    task.report.series("Loss of the swarm", x_label="run, best first", y_label=unit, lines=lines)
    task.warn(*warnings)
