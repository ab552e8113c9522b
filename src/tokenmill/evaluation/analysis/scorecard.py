"""Build the scorecard, a table with a row for each benchmark metric and a column for each model.

The leaderboard job, ``tokenmill evaluate`` and the Python API build it from each model's ``results.json``.
Every benchmark has one *primary metric*, which comes first and enters the mean. The scorecard also collects
the notes and warnings that cast doubt on a score, such as truncated answers. ``score_table`` fits the table
to a terminal or a page.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

from tokenmill.evaluation.analysis.signal import LOWER_IS_BETTER
from tokenmill.evaluation.classification import MACRO_F1
from tokenmill.evaluation.grading.diagnosis import counts_of
from tokenmill.evaluation.metrics import Estimate, mean, mean_of
from tokenmill.evaluation.tasks.items import REWARD
from tokenmill.evaluation.uncertainty import extreme_interval
from tokenmill.run_folder.reporting.markup import Html, join, tag
from tokenmill.run_folder.reporting.page import card, table
from tokenmill.run_folder.reporting.units import counted, with_error

Result = Mapping[str, Any]
Models = Mapping[str, Result]
"""The content of each model's ``results.json``, by model name."""

Fixes = Literal["job", "section", "command"]
"""The kind of option that warnings suggest: a job's, the ``benchmarks`` section's or the command's."""

TITLE = "Scores by benchmark"
_NO_THINKING = "{enable_thinking: false}"
_OPTIONS = {
    "writing.max_new_tokens": ("benchmarks.max_new_tokens", "--max-new-tokens"),
    "writing.sampling.temperature=": ("benchmarks.temperature=", "--temperature "),
    f"writing.chat_template_kwargs={_NO_THINKING}": (
        f"benchmarks.chat_template_kwargs={_NO_THINKING}",
        f"--chat-template-kwargs '{_NO_THINKING}'",
    ),
    "conversations.choose_labels=true": ("benchmarks.choose_labels=true", "--choose-labels"),
    "conversations.judge=text": ("benchmarks.judge=text", "--judge text"),
    "engine.seq_len": ("benchmarks.context", "--context"),
    "as_chat=true": ("benchmarks.chat=true", "--chat"),
    "as_chat=false": ("benchmarks.chat=false", "--no-chat"),
    ", or endpoint.api=chat for a served model": ("", ""),
    ", or endpoint.api=completions for a served model": ("", ""),
}
"""Replacements for a job option in a warning, as (option of the section, option of the command)."""
_MAX_EXTREMES = 8
_MAX_WARNED_MODELS = 3
_PASS_AT = re.compile(r"pass(?:_at_|@)(\d+).*")
_DEFAULT_METRIC = "accuracy_per_character"
"""The primary metric of custom tasks that do not name one."""
_SAME_AS_PASS_AT_1 = ("exact_match", "passed", "call_match")
"""Scores of tokenmill's judges that say whether an answer is right, as ``pass_at_1`` does."""
_OUT_OF_100 = ("bleu", "chrf")
"""Metrics of lm-eval on a scale of 0 to 100. They are not proportions, even if a value is below 1."""
MEAN = "mean"


@dataclass(frozen=True, kw_only=True)
class ScorecardRow:
    """The scores of all models on one metric of a benchmark, or their means over several benchmarks."""

    benchmark: str
    metric: str
    scores: Mapping[str, Estimate]
    """Each model's score, by model name."""
    num_items: int | None = None
    random_baseline: float | None = None
    counts: Mapping[str, str]
    """A note by model, such as the model's number of truncated answers (see ``describe_counts``)."""
    is_share: bool = True
    """Whether the metric is shown in percent."""
    is_lower_better: bool = False
    key: str = ""
    """The metric's key in the tasks' results. Empty in the row of the primary metric."""


def joined(results: Sequence[Result]) -> Result:
    """Merge one model's results on different benchmarks into one result.

    A group of subtasks that lacks a standard error gets an estimated one.
    """
    tasks = {name: task for result in results for name, task in result["tasks"].items()}
    groups = {
        name: _with_error(group, result) for result in results for name, group in result["groups"].items()
    }
    return {**results[0], "tasks": tasks, "groups": groups}


def _with_error(group: Result, result: Result) -> Result:
    """Give a benchmark's group a standard error if it has none, because a subtask has only one item.

    The spread between the subtasks' scores serves as an upper bound.
    """
    lacks_stderr = group.get("score", {}).get("stderr", 0) is None  # False for a group without a score
    if not lacks_stderr or not _is_benchmark(group, result):
        return group
    scores = (primary_score(result["tasks"][name]) for name in group["members"])
    stderr = mean([score["value"] for score in scores if score]).stderr
    return {**group, "score": {**group["score"], "stderr": stderr}}


def benchmarks_of(result: Result) -> list[str]:
    """Return the names of whole benchmarks and held-out texts.

    Subtasks and groups of several benchmarks are left out.
    """
    entries = {**result["tasks"], **result["groups"]}
    # A subtask is named "benchmark:subtask", or is a member of a group that lm-eval (the harness) defines.
    subtasks = {
        member
        for group in result["groups"].values()
        for member in group["members"]
        if ":" in member or group.get("harness")
    }
    benchmarks = []
    for name, entry in entries.items():
        is_task = "members" not in entry
        if name not in subtasks and (is_task or _is_benchmark(entry, result)):
            benchmarks.append(name)
    return benchmarks


def _is_benchmark(group: Result, result: Result) -> bool:
    """Return whether a group is one whole benchmark, rather than a set of benchmarks or a part of one."""
    if not group.get("harness"):
        return all(":" in member for member in group["members"])
    # lm-eval nests its groups. Only a group that no other group contains counts as a benchmark.
    others = (other for other in result["groups"].values() if other.get("harness"))
    return not any(set(group["members"]) < set(other["members"]) for other in others)


def primary_score(found: Result) -> Mapping[str, Any] | None:
    """Return the primary score of a task or group.

    Returns None if it has no metric for which higher is better, as for held-out texts.
    """
    if found.get("kind") == "text":
        return None
    metrics: Mapping[str, Mapping[str, Any]] = found["metrics"]
    lower_is_better = (*LOWER_IS_BETTER, *found.get("lower_is_better", ()))
    fallbacks = (score for name, score in metrics.items() if name not in lower_is_better)
    # Prefer a group's own score, then the metric that a task names, then any metric that should be high.
    return found.get("score") or metrics.get(found.get("metric", _DEFAULT_METRIC)) or next(fallbacks, None)


def name_primary_metric(task: Result) -> str:
    """Return the name of a task's primary metric, or of its first metric if it has no primary score."""
    primary = primary_score(task)
    first_name = next(iter(task["metrics"]), "")
    matching_names = (name for name, score in task["metrics"].items() if score is primary)
    return str(next(matching_names, first_name))


def rows_of(models: Models) -> list[ScorecardRow]:
    """Return the scorecard's rows: those of all benchmarks, sorted by name, and then their mean."""
    benchmarks = sorted({name for result in models.values() for name in benchmarks_of(result)})
    rows = [row for name in benchmarks for row in _benchmark_rows(name, models)]
    core_groups = {name for result in models.values() for name in _list_core_groups(result)}
    if core_groups:  # CORE has its own mean
        return rows + [_centered_row(name, models) for name in sorted(core_groups, reverse=True)]
    averaged_rows = list_averaged_rows(rows, len(models))
    if len(averaged_rows) < 2:
        return rows
    means = {model: mean_of([row.scores[model] for row in averaged_rows]) for model in models}
    metric = "" if len(averaged_rows) == len(benchmarks) else f"of {len(averaged_rows)} benchmarks"
    return [*rows, ScorecardRow(benchmark=MEAN, metric=metric, scores=means, counts={})]


def _list_core_groups(result: Result) -> list[str]:
    """Return the names of the groups with CORE's centered mean, one for each version of its baselines."""
    return [name for name, group in result["groups"].items() if "baselines" in group]


def list_averaged_rows(rows: Sequence[ScorecardRow], num_models: int) -> list[ScorecardRow]:
    """Return the rows that enter the mean: primary metrics in percent that all models have."""
    return [row for row in rows if not row.key and row.is_share and len(row.scores) == num_models]


def list_primary_rows(models: Models) -> list[ScorecardRow]:
    """Return the scorecard's rows with only the primary metric of each benchmark."""
    first_row_by_benchmark: dict[str, ScorecardRow] = {}
    for row in rows_of(models):
        first_row_by_benchmark.setdefault(row.benchmark, row)
    return list(first_row_by_benchmark.values())


def find_row(result: Result, name: str) -> ScorecardRow:
    """Return the row of the primary metric of one model's task or group."""
    return next(_benchmark_rows(name, {"": result}))


def centered_means(models: Models) -> dict[str, Estimate]:
    """Return each model's CORE score under the latest baselines. Empty unless all models have one."""
    means = {}
    for model, result in models.items():
        if names := _list_core_groups(result):
            latest_name = max(names)  # the names end in the version, as in core_v2
            means[model] = _estimate(result["groups"][latest_name]["score"])
    return means if len(means) == len(models) else {}


def _centered_row(name: str, models: Models) -> ScorecardRow:
    groups = {model: result["groups"][name] for model, result in models.items() if name in result["groups"]}
    scores = {model: _estimate(group["score"]) for model, group in groups.items()}
    counts = {model: "incomplete, not CORE" for model, group in groups.items() if "incomplete" in group}
    return ScorecardRow(benchmark=name, metric="centered_accuracy", scores=scores, counts=counts)


def _benchmark_rows(name: str, models: Models) -> Iterator[ScorecardRow]:
    """Yield the row of a benchmark's primary metric, and then those of its other metrics."""
    entry_by_model = {model: entry for model, result in models.items() if (entry := _entry(result, name))}
    # The first model that has the benchmark supplies its description, such as its size.
    first_model = next(iter(entry_by_model))
    tasks = _tasks(models[first_model], name)
    lower_is_better = {*LOWER_IS_BETTER, *(key for task in tasks for key in task.get("lower_is_better", ()))}
    primary_metric = name_primary_metric(tasks[0])
    baselines = [task["random_baseline"] for task in tasks if "random_baseline" in task]
    num_items = sum(task.get("num_items", task.get("num_texts", 0)) for task in tasks)

    def read_scores(key: str) -> dict[str, Estimate]:
        return _estimates({model: entry["metrics"].get(key) for model, entry in entry_by_model.items()})

    # Without a primary score, as for held-out texts, show the first metric, for which lower is better.
    primary_scores = _estimates({model: primary_score(entry) for model, entry in entry_by_model.items()})
    has_primary_score = bool(primary_scores)
    scores = primary_scores or read_scores(primary_metric)
    yield ScorecardRow(
        benchmark=name,
        metric=primary_metric,
        scores=scores,
        num_items=num_items,
        random_baseline=sum(baselines) / len(baselines) if baselines else None,
        counts={model: text for model in entry_by_model if (text := _counts(models[model], name))},
        is_share=has_primary_score and _is_share(primary_metric, scores),
        is_lower_better=not has_primary_score,
    )

    all_metrics = list(dict.fromkeys(key for entry in entry_by_model.values() for key in entry["metrics"]))
    for key, label in _further_metrics(all_metrics, primary_metric, tasks[0]).items():
        scores = read_scores(key)
        yield ScorecardRow(
            benchmark=name,
            metric=label,
            scores=scores,
            # A numeric key is a context length, whose score covers only some of the items.
            num_items=None if key.isdecimal() else num_items,
            counts={},
            is_share=key not in lower_is_better and _is_share(key, scores),
            is_lower_better=key in lower_is_better,
            key=key,
        )


def _is_share(metric: str, scores: Mapping[str, Estimate]) -> bool:
    """Return whether a metric is a proportion, which is shown in percent."""
    return metric not in (REWARD, *_OUT_OF_100) and all(abs(score.value) <= 1 for score in scores.values())


def _further_metrics(keys: Sequence[str], primary: str, task: Result) -> dict[str, str]:
    """Choose the metrics that are shown below a benchmark's primary metric, and return their labels by key.

    The scores by context length come first, then the task's other metrics. Of pass@k with k above 1, only the
    largest k is shown, in the last row.
    """
    context_lengths = sorted(filter(str.isdecimal, keys), key=int)
    labels = {key: f"{int(key):,} tokens" for key in context_lengths}

    key_by_k = {int(match[1]): key for key in keys if (match := _PASS_AT.fullmatch(key))}
    multi_sample_keys = {key for k, key in key_by_k.items() if k != 1}
    handled_separately = {*context_lengths, *multi_sample_keys}
    labels |= {key: key for key in _drop_redundant_metrics(keys, task) if key not in handled_separately}

    max_k = max(key_by_k, default=1)
    if max_k > 1:
        labels[key_by_k[max_k]] = f"pass_at_{max_k}"
    return {key: label for key, label in labels.items() if key != primary}


def _drop_redundant_metrics(keys: Sequence[str], task: Result) -> list[str]:
    """Drop the metric variants that every multiple-choice task has, and scores that repeat another."""
    if task.get("kind") == "multiple_choice":
        return [key for key in keys if key == MACRO_F1]
    if "lower_is_better" in task:  # graded by lm-eval, whose tasks declare their own metrics
        return list(keys)
    redundant = {"majority_at_1"}
    if any(key in keys for key in _SAME_AS_PASS_AT_1):
        redundant |= {"pass_at_1", *_SAME_AS_PASS_AT_1}
    return [key for key in keys if key not in redundant]


def _estimates(scores: Mapping[str, Mapping[str, Any] | None]) -> dict[str, Estimate]:
    return {model: _estimate(score) for model, score in scores.items() if score}


def _entry(result: Result, name: str) -> Result | None:
    """Return a model's results of the group or task ``name``, or None if it has neither."""
    entry: Result | None = result["groups"].get(name) or result["tasks"].get(name)
    return entry


def list_task_names(result: Result, name: str) -> list[str]:
    """Return the names of all tasks in the group ``name``, or just ``name`` if it is a task."""
    if name in result["tasks"]:
        return [name]
    return [task for member in result["groups"][name]["members"] for task in list_task_names(result, member)]


def _tasks(result: Result, name: str) -> list[Result]:
    return [result["tasks"][task] for task in list_task_names(result, name)]


def _estimate(score: Mapping[str, Any]) -> Estimate:
    return Estimate(value=score["value"], stderr=score["stderr"])


def _counts(result: Result, name: str) -> str:
    """Return the note on a benchmark's truncated, unparsed and refused answers and left-truncated prompts."""
    answer_counts = counts_of(result, name)
    num_truncated = sum(task.get("num_truncated", 0) for task in _tasks(result, name))
    parts = []
    if answer_counts:
        parts.append(f"{answer_counts} answers")
    if num_truncated:
        parts.append(counted(num_truncated, "left-truncated prompt"))
    return "; ".join(parts)


def percent(score: Estimate) -> str:
    """Format a score in percent, with its standard error if that is known."""
    error = "" if score.stderr is None else f" ± {100 * score.stderr:.1f}"
    return f"{100 * score.value:.1f}{error}"


def table_of(
    models: Models, *, is_brief: bool = False, differences: Mapping[tuple[str, str, str], str] | None = None
) -> tuple[list[str], list[list[str]]]:
    """Return the scorecard's column headings and rows as text. Empty columns are left out.

    With ``is_brief``, the rows are those of ``list_brief_rows``. ``differences`` holds the formatted
    difference from the first model, keyed by (benchmark, metric, model). A single model gets a column of
    notes. For the notes on several models, see ``describe_counts``.
    """
    rows = list_brief_rows(models) if is_brief else rows_of(models)
    columns = [
        ("benchmark", [row.benchmark for row in rows]),
        ("metric", [row.metric.replace("_", " ") for row in rows]),
        ("items", ["" if row.num_items is None else f"{row.num_items:,}" for row in rows]),
        (
            "random",
            ["" if row.random_baseline is None else f"{100 * row.random_baseline:.1f}" for row in rows],
        ),
    ]
    columns += [(model, [format_score(row, model) for row in rows]) for model in models]
    baseline, *other_models = models
    for model in other_models:
        gains = [(differences or {}).get((row.benchmark, row.metric, model), "") for row in rows]
        columns.append((f"{model} vs {baseline}", gains))
    if not other_models:
        columns.append(("notes", [row.counts.get(baseline, "") for row in rows]))

    # Drop the empty columns, and turn the others into rows.
    shown_columns = [(heading, cells) for heading, cells in columns if any(cells)]
    headings = [heading for heading, _ in shown_columns]
    return headings, [[cells[index] for _, cells in shown_columns] for index in range(len(rows))]


def list_brief_rows(models: Models) -> list[ScorecardRow]:
    """Return only the benchmark rows that are in percent, without their notes and without the mean.

    If there is no such row, returns all rows.
    """
    rows = rows_of(models)
    return [replace(row, counts={}) for row in rows if row.is_share and row.num_items] or rows


def format_score(row: ScorecardRow, model: str) -> str:
    """Format a model's score in a row as a table cell."""
    if (score := row.scores.get(model)) is None:
        return "–"
    if row.is_share:
        return percent(score)
    if row.is_lower_better:
        return f"{score.value:.4g} (lower is better)"
    value = f"{score.value:.4g}" if score.stderr is None else with_error(score.value, score.stderr)
    return f"{value} (not in percent)"


def describe_counts(models: Models) -> list[str]:
    """Return the notes of the scorecard's rows, as one line for each model and benchmark that has a note.

    A note counts truncated, unparsed and refused answers and left-truncated prompts, or says that a CORE
    score is incomplete.

    The list is empty for a single model, whose notes are a column of the table.
    """
    rows = list_primary_rows(models) if len(models) > 1 else []
    return [f"{model}, {row.benchmark}: {text}" for row in rows for model, text in row.counts.items()]


def describe_extremes(models: Models) -> list[str]:
    """Return a note with the confidence intervals of scores of exactly 0 or 100%, if there are any.

    Such scores have a standard error of 0, and so look more certain than they are.
    """
    parts = []
    for row in list_primary_rows(models):
        if not row.is_share:
            continue
        for model, score in row.scores.items():
            if bounds := extreme_interval(score, row.num_items or 0):
                low, high = bounds
                label = f"{model}, {row.benchmark}" if len(models) > 1 else row.benchmark
                parts.append(f"{label}: {100 * low:.1f} to {100 * high:.1f}")
    if len(parts) > _MAX_EXTREMES:
        parts[_MAX_EXTREMES:] = [f"and {len(parts) - _MAX_EXTREMES} more"]
    start = "A score of 0 or 100 is not certain, though its standard error is 0. 95 % intervals (Wilson): "
    return [start + "; ".join(parts)] if parts else []


def plain(models: Models) -> list[dict[str, Any]]:
    """Return the scorecard's rows as JSON values."""
    return [{name: value for name, value in asdict(row).items() if name != "key"} for row in rows_of(models)]


def warnings_of(models: Models, fixes: Fixes = "job") -> list[str]:
    """Return the warnings about generated answers, with option names as ``fixes`` selects.

    Tasks of one benchmark whose warnings have the same cause share a line. Models share a line too, if there
    are many or if their warnings are equal.
    """
    # (what keeps models apart, benchmark, cause) -> the (model, warning) pairs that share a line
    groups: dict[tuple[str, str, str], list[tuple[str, str]]] = {}
    for model, result in models.items():
        for benchmark, task, text in _list_task_warnings(result):
            model_key = text if task == benchmark else model
            if len(models) > _MAX_WARNED_MODELS:
                model_key = ""
            label = f"{model}, {task}" if len(models) > 1 else task
            cause = text.split(" answers ", 1)[-1]  # without the counts at the start, which differ by task
            groups.setdefault((model_key, benchmark, cause), []).append((model, f"{label}: {text}"))
    warnings = [_join_warnings(benchmark, group) for (_, benchmark, _), group in groups.items()]

    # The stored warnings name the options of a job.
    if fixes == "job":
        return warnings
    for job_option, (section_option, command_option) in _OPTIONS.items():
        option = command_option if fixes == "command" else section_option
        warnings = [warning.replace(job_option, option) for warning in warnings]
    return warnings


def _list_task_warnings(result: Result) -> list[tuple[str, str, str]]:
    """Return the benchmark, the task and the text of each warning in one model's results."""
    warnings = []
    for benchmark in benchmarks_of(result):
        for task in list_task_names(result, benchmark):
            warnings += [(benchmark, task, text) for text in result["tasks"][task].get("warnings", ())]
    return warnings


def _join_warnings(benchmark: str, group: Sequence[tuple[str, str]]) -> str:
    """Merge (model, warning) pairs with the same cause into one line.

    The line is the first warning, followed by the other models or the number of other tasks.
    """
    _, first_warning = group[0]
    other_models = list(dict.fromkeys(model for model, _ in group))[1:]
    if len(other_models) > _MAX_WARNED_MODELS:
        other_models[_MAX_WARNED_MODELS:] = [f"and {len(other_models) - _MAX_WARNED_MODELS} more"]
    if other_models:
        return f"{first_warning} (also for {', '.join(other_models)})"
    if len(group) > 1:
        return f"{first_warning} (also for {len(group) - 1} more of the tasks of {benchmark})"
    return first_warning


def section(models: Models, fixes: Fixes = "job", scores: Html | None = None) -> Html:
    """Return the HTML section with the scorecard, its notes and its warnings.

    ``scores``, if given, replaces the default table.
    """
    warnings = (tag("p", f"Warning: {text}") for text in warnings_of(models, fixes))
    notes = (tag("p.quiet", text) for text in (*describe_extremes(models), *describe_counts(models)))
    return card(TITLE, join(scores or table(*table_of(models)), *notes, *warnings))
