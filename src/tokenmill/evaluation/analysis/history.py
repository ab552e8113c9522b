"""A job that imports results of lm-evaluation-harness or lighteval into tokenmill's format.

The input ``results`` holds either tool's ``results_*.json`` files, one per model or checkpoint. The outputs
are ``results/<number>.json``, in the order of the inputs, which ``compare``, ``signal`` and ``leaderboard``
can read.

The scores come from the other tool's prompts, so compare them only with scores of the same tool. Files of
lm-eval 0.4.13 and lighteval 0.13.0 are supported. Their ``acc`` compares raw log-probabilities, and their
``acc_norm`` divides them by the length of the answer in characters.
"""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.results import RESULTS_VERSION
from tokenmill.evaluation.tasks.early_signal import EARLY_SIGNAL
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

Raw = Mapping[str, Any]
Tasks = dict[str, dict[str, Any]]

_NAMES = {
    "acc": "accuracy_raw",
    "acc_norm": "accuracy_per_character",
    "acc_bytes": "accuracy_per_byte",
    "acc_norm_token": "accuracy_per_token",
}
"""tokenmill's name for each accuracy metric of the other tools."""


@dataclass(frozen=True, kw_only=True)
class HistoryConfig:
    """Config of the job that imports results of other evaluation tools.

    Raises:
        ConfigError: the pattern is invalid or has no group.
    """

    step_pattern: str = r"step[-_=/]?(\d+)"
    """Regular expression whose first group extracts the training step from a model's name.

    If it does not match, the step is unknown.
    """

    def __post_init__(self) -> None:
        try:
            groups = re.compile(self.step_pattern).groups
        except re.error as error:
            raise ConfigError("invalid regular expression", where="step_pattern", got=str(error)) from error
        if not groups:
            raise ConfigError(
                "step_pattern has no group that captures the step number",
                where="step_pattern",
                expected=r"parentheses around the number, as in step-(\d+)",
                got=self.step_pattern,
            )


@role("analysis")
@ports(lambda _: Ports(needs=("results",), gives=("results",)))
def run(config: HistoryConfig, task: Task) -> None:
    """Import results of lm-evaluation-harness or lighteval. The job runs as one shard (``mode: whole``).

    Raises:
        InputError: a file holds no results of either tool.
    """
    rows = []
    for number, piece in enumerate(task.inputs("results")):
        try:
            result = convert_results(storage.read_json(piece.url), config.step_pattern)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise InputError(
                "this is not a results file of lm-evaluation-harness or lighteval",
                where=piece.name,
                expected="results_*.json of lm-evaluation-harness or lighteval",
                got=f"{type(error).__name__}: {error}",
            ) from error
        with task.output(f"results/{number:05d}.json") as file:
            file.write(storage.dump_json(result, indent=1))
        model = result["model"]
        rows.append([piece.name, result["code_version"], model["name"], model["step"], len(result["tasks"])])
    task.report.table("Imported results", columns=["file", "tool", "model", "step", "tasks"], rows=rows)


def convert_results(raw: Raw, step_pattern: str) -> dict[str, Any]:
    """Convert another harness's results to the content of a ``results.json``.

    Raises:
        KeyError, TypeError, ValueError, AttributeError: ``raw`` is in neither format.
    """
    is_lighteval = "config_general" in raw
    if is_lighteval:
        name = str(raw["config_general"]["model_name"])
        tasks = dict(_read_lighteval_tasks(raw))
        tool = "lighteval"
    else:
        name = str(raw["model_name"])
        tasks = dict(_read_lm_eval_tasks(raw))
        tool = f"lm-eval {raw.get('lm_eval_version', '')}".strip()
    if not tasks:
        raise ValueError("the file has no task with a score")
    groups = _lighteval_groups(raw, tasks) if is_lighteval else _lm_eval_groups(raw, tasks)
    step = re.search(step_pattern, name)
    return {
        "format": "tokenmill.results",
        "version": RESULTS_VERSION,
        "code_version": tool,
        "config": {},
        "model": {"name": name, "digest": None, "step": int(step[1]) if step else None},
        "tokenizer": {},
        "tasks": tasks,
        "groups": groups,
    }


def _task(metrics: dict[str, Any], identity: Mapping[str, Any]) -> dict[str, Any]:
    """Build a task's entry in the results. ``identity`` describes its items and prompts, and is hashed."""
    text = json.dumps(identity, sort_keys=True, default=str)
    return {
        "kind": "other",
        "digest": hashlib.sha256(text.encode()).hexdigest(),
        "prompt_version": str(identity["version"]),
        "metrics": metrics,
    }


def metric_name(key: str) -> str:
    """Return tokenmill's name for a metric of another tool.

    >>> metric_name("acc_norm,none"), metric_name("exact_match,strict-match")
    ('accuracy_per_character', 'exact_match_strict_match')
    """
    metric, _, filter_name = key.partition(",")
    suffix = "" if filter_name in ("", "none") else f"_{filter_name.replace('-', '_')}"
    return _NAMES.get(metric, metric) + suffix


def _metrics(scores: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a task's scores to tokenmill's metrics, each with its standard error.

    The keys look like ``acc`` and ``acc_stderr``. lm-eval appends ``,FILTER`` to both.
    """
    metrics = {}
    for key, value in scores.items():
        metric, _, filter_name = key.partition(",")
        if metric.endswith("_stderr") or isinstance(value, bool | str) or value is None:
            continue
        stderr = scores.get(f"{metric}_stderr,{filter_name}" if filter_name else f"{metric}_stderr")
        metrics[metric_name(key)] = {
            "value": float(value),
            "stderr": float(stderr) if isinstance(stderr, int | float) else None,
        }
    return metrics


def _read_lm_eval_tasks(raw: Raw) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the entry of each task in lm-eval's results. Groups are skipped."""
    group_names = raw.get("groups", {}).keys()
    for name, scores in raw["results"].items():
        values = {key: value for key, value in scores.items() if key not in ("alias", "sample_len")}
        if name in group_names:
            continue
        metrics = _metrics(values)
        if not metrics:
            continue
        identity = {key: raw.get(key, {}).get(name) for key in ("n-shot", "n-samples", "task_hashes")}
        yield name, _task(metrics, {"version": raw.get("versions", {}).get(name), **identity})


def _lm_eval_groups(raw: Raw, tasks: Tasks) -> dict[str, Any]:
    members = raw.get("group_subtasks", {})
    return {
        name: {
            "members": [member for member in members.get(name, []) if member in tasks],
            "metrics": _metrics(scores),
        }
        for name, scores in raw.get("groups", {}).items()
    }


def _read_lighteval_tasks(raw: Raw) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name and the entry of each task in lighteval's results. Averages are skipped."""
    for key, scores in raw["results"].items():
        name, shots = _parse_key(key)
        if name == "all" or name.endswith(":_average"):
            continue
        metrics = _metrics(scores)
        if metrics:
            config = raw.get("config_tasks", {}).get(key, {})
            identity = {"version": raw.get("versions", {}).get(key), "shots": shots}
            yield name, _task(metrics, identity | {"num": config.get("effective_num_docs")})


def _lighteval_groups(raw: Raw, tasks: Tasks) -> dict[str, Any]:
    groups = {}
    for key, scores in raw["results"].items():
        name, _ = _parse_key(key)
        benchmark, _, subtask = name.partition(":")
        if subtask == "_average":
            members = [name for name in tasks if name.startswith(f"{benchmark}:")]
            groups[benchmark] = {"members": members, "metrics": _metrics(scores)}
    return groups


def _parse_key(key: str) -> tuple[str, str]:
    """Return the task name and the number of shots in lighteval's ``suite|name|shots`` or ``name|shots``.

    >>> _parse_key("lighteval|arc:easy|0"), _parse_key("mmlu:anatomy|5"), _parse_key("all")
    (('arc_easy', '0'), ('mmlu:anatomy', '5'), ('all', ''))
    """
    parts = key.split("|")
    name, shots = (parts[-2], parts[-1]) if len(parts) > 1 else (key, "")
    # Use tokenmill's own name for a benchmark that it knows, such as arc_easy for arc:easy.
    tokenmill_name = name.replace(":", "_")
    return (tokenmill_name if tokenmill_name in EARLY_SIGNAL else name), shots
