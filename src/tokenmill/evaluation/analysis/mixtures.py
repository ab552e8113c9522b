"""A job that tests whether a fitted data mixture beats the natural and the equal mixture.

The input ``runs`` holds the losses of small training runs on the mixtures that ``training.mixing.fit``
proposes. The output is ``comparison/comparison.json``.

All mixtures are trained with the same seeds. The intervals are therefore Student's t intervals of the
differences within each seed.
"""

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.evaluation.uncertainty import t_critical_value
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.mixing.design import DEFAULT_UNIT

_FITTED = "fitted"


@dataclass(frozen=True, kw_only=True)
class MixtureComparisonConfig:
    """Config of the job that compares a fitted data mixture with other mixtures."""

    confidence: float = 0.95
    """Confidence level of the intervals."""

    def __post_init__(self) -> None:
        check_range(self, "confidence", above=0, below=1)


@role("analysis")
@ports(lambda _: Ports(needs=("runs",), gives=("comparison",)))
def run(config: MixtureComparisonConfig, task: Task) -> None:
    """Report whether the fitted data mixture reaches a lower loss than each of the other mixtures.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: a training run diverged.
    """
    losses: dict[str, dict[int, dict[str, float]]] = {_FITTED: {}}  # by mixture, seed and target
    runs = [trial for piece in task.inputs("runs") for trial in storage.read_json(piece.url)]
    for trial in runs:
        if not trial["losses"]:
            where = f"{trial['name']} mixture, seed {trial['seed']}"
            raise InputError(
                "a training run diverged",
                where=where,
                fix="try other seeds: --set jobs.design.config.seed=100",
            )
        losses.setdefault(trial["name"], {})[trial["seed"]] = trial["losses"]

    # Average each run's losses over the targets, and compare every other mixture with the fitted one.
    mean_losses = {  # by mixture and seed
        mixture: {seed: statistics.fmean(by_target.values()) for seed, by_target in by_seed.items()}
        for mixture, by_seed in losses.items()
    }
    gains = {
        mixture: _gain(by_seed, mean_losses[_FITTED], config)
        for mixture, by_seed in mean_losses.items()
        if mixture != _FITTED
    }
    with task.output("comparison/comparison.json") as file:
        loss_lists = {mixture: list(by_seed.values()) for mixture, by_seed in mean_losses.items()}
        file.write(storage.dump_json({"gains": gains, "losses": loss_lists}, indent=1))

    weights = {trial["name"]: trial["weights"] for trial in runs}  # by mixture and source
    rows = [
        [source, *(f"{weights[mixture][source]:.1%}" for mixture in losses)] for source in weights[_FITTED]
    ]
    task.report.table("Mixture weights", columns=["source", *losses], rows=rows)
    _report(task, losses, gains, config.confidence, runs[0].get("unit", DEFAULT_UNIT))


def _gain(
    other: Mapping[int, float], fitted: Mapping[int, float], config: MixtureComparisonConfig
) -> dict[str, Any]:
    """Return how much lower the fitted mixture's loss is than another's, with an interval and a verdict.

    Both mappings hold the mean loss of each seed.
    """
    gains = [other[seed] - fitted[seed] for seed in sorted(fitted)]
    gain = statistics.fmean(gains)
    stderr = statistics.stdev(gains) / math.sqrt(len(gains))
    margin = t_critical_value(config.confidence, len(gains) - 1) * stderr
    if abs(gain) <= margin:
        verdict = "no clear difference"
    else:
        verdict = "fitted is better" if gain > 0 else "fitted is worse"
    return {"gain": gain, "low": gain - margin, "high": gain + margin, "verdict": verdict}


def _report(
    task: Task,
    losses: Mapping[str, Mapping[int, Mapping[str, float]]],
    results: Mapping[str, Mapping[str, Any]],
    confidence: float,
    unit: str,
) -> None:
    """Add a table of each mixture's loss on each target, and a table of the fitted mixture's gains."""
    targets = list(next(iter(losses[_FITTED].values())))
    rows = []
    for mixture, by_seed in losses.items():
        target_losses = [
            statistics.fmean(by_target[target] for by_target in by_seed.values()) for target in targets
        ]
        overall_loss = statistics.fmean(target_losses)
        rows.append([mixture, *(f"{loss:.3f}" for loss in (overall_loss, *target_losses))])
    title = f"Loss in {unit}, mean of {len(losses[_FITTED])} seeds"
    task.report.table(title, columns=["mixture", "all targets", *targets], rows=rows)
    rows = [
        [name, f"{result['gain']:.3f}", f"{result['low']:.3f} to {result['high']:.3f}", result["verdict"]]
        for name, result in results.items()
    ]
    columns = ["against", "gain", f"{100 * confidence:g} % interval", "verdict"]
    task.report.table("Gain of the fitted mixture", columns=columns, rows=rows)
