"""DCLM's CORE: the mean over 22 tasks of the centered accuracy, (accuracy - baseline) / (1 - baseline).

DCLM corrected three baselines in September 2025, so there are two groups in the results: ``core_v2`` with the
corrected ones, and ``core_v1`` with those of the paper and of nanochat. If a task or an item is missing, or a
task has other prompts, they are named ``centered_mean_v2`` and ``centered_mean_v1``.

The standard error takes the tasks as independent, except for the two of HellaSwag, which have the same items:
the errors of these are added, which is an upper bound.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.evaluation.metrics import Estimate
from tokenmill.evaluation.tasks.core import CORE_METRIC, CORE_TASKS
from tokenmill.evaluation.tasks.core_items import prompt_version
from tokenmill.run_folder.reporting.telemetry import Report
from tokenmill.run_folder.reporting.units import with_error

Tasks = Mapping[str, Mapping[str, Any]]
_VERSIONS = (2, 1)


def core_groups(tasks: Tasks) -> dict[str, Any]:
    """Return the CORE groups for the results, computed from the per-task results in ``tasks``.

    The mapping is empty if no task belongs to CORE.
    """
    members = [name for name in CORE_TASKS if name in tasks]
    if not members:
        return {}
    incomplete = _find_incomplete_tasks(tasks)
    groups = {}
    for version in _VERSIONS:
        mean = _mean(members, [_centered_accuracy(name, tasks[name], version) for name in members])
        score = {"value": mean.value, "stderr": mean.stderr}
        groups[f"{'centered_mean' if incomplete else 'core'}_v{version}"] = {
            "members": members,
            "metrics": {"centered_accuracy": score},
            "score": score,
            "baselines": f"DCLM version {version}",
            **({"incomplete": incomplete} if incomplete else {}),
        }
    return groups


def _find_incomplete_tasks(tasks: Tasks) -> dict[str, str]:
    """Return the CORE tasks that were not evaluated as CORE defines them, each with the reason."""
    reasons = {}
    for name, task in CORE_TASKS.items():
        if name not in tasks:
            reasons[name] = "missing"
        elif tasks[name]["num_items"] != task.num_rows:
            reasons[name] = f"{tasks[name]['num_items']} of {task.num_rows} items"
        elif tasks[name]["prompt_version"] != prompt_version(task.num_shots):
            reasons[name] = f"prompts {tasks[name]['prompt_version']}"
    return reasons


def _centered_accuracy(name: str, entry: Mapping[str, Any], version: int) -> Estimate:
    """Return a task's centered accuracy, with the baseline of the given DCLM version."""
    task = CORE_TASKS[name]
    accuracy = entry["metrics"][CORE_METRIC]
    baseline = task.baseline_v1 if version == 1 and task.baseline_v1 is not None else task.baseline
    stderr = None if accuracy["stderr"] is None else accuracy["stderr"] / (1 - baseline)
    return Estimate(value=(accuracy["value"] - baseline) / (1 - baseline), stderr=stderr)


def _mean(names: Sequence[str], estimates: Sequence[Estimate]) -> Estimate:
    """Return the mean of the tasks' estimates, with its standard error."""
    value = math.fsum(estimate.value for estimate in estimates) / len(names)
    # Tasks that read the same file have the same items, so their errors add up linearly.
    stderr_by_file: dict[str, float] = {}
    for name, estimate in zip(names, estimates, strict=True):
        if estimate.stderr is None:
            return Estimate(value=value, stderr=None)
        path = CORE_TASKS[name].path
        stderr_by_file[path] = stderr_by_file.get(path, 0.0) + estimate.stderr
    return Estimate(value=value, stderr=math.hypot(*stderr_by_file.values()) / len(names))


def report_core(tasks: Tasks, report: Report, title: str = "") -> None:
    """Add a table with CORE and its tasks to a report, if any CORE task was evaluated.

    ``title`` is appended to the table's heading.
    """
    means = [_format_estimate(_read_estimate(group["score"])) for group in core_groups(tasks).values()]
    if not means:
        return
    incomplete = _find_incomplete_tasks(tasks)
    rows = [["mean, not CORE" if incomplete else "CORE", *means, "", ""]]
    for name in CORE_TASKS:
        cells = [""] * (len(_VERSIONS) + 1)  # a centered accuracy per version, and the plain accuracy
        if name in tasks:
            centered = [_centered_accuracy(name, tasks[name], version) for version in _VERSIONS]
            accuracy = _read_estimate(tasks[name]["metrics"][CORE_METRIC])
            cells = [_format_estimate(estimate) for estimate in (*centered, accuracy)]
        rows.append([name.removeprefix("core_"), *cells, incomplete.get(name, "")])
    columns = ["task", *(f"baselines v{version}" for version in _VERSIONS), "accuracy", "incomplete"]
    report.table(f"Centered accuracy{title}", columns=columns, rows=rows)


def _read_estimate(value: Mapping[str, Any]) -> Estimate:
    return Estimate(value=value["value"], stderr=value["stderr"])


def _format_estimate(estimate: Estimate) -> str:
    return with_error(estimate.value, estimate.stderr) if estimate.stderr else f"{estimate.value:.4g}"
