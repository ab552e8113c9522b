"""The UI's view of one model on one benchmark: all metrics, and the items with the model's answers."""

import json
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill import storage
from tokenmill.api.evaluation_results import port_files
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.pagination import paginate
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.score_labels import format_score, format_value, is_share
from tokenmill.cli.dashboard.views.scores import ScoredModel, find_scored_models, label_models
from tokenmill.evaluation.metrics import choice_scores, correct
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.reporting.markup import Html, choices, join, link, note, pill, section, table, tag

_PAGE_SIZE = 25
_MAX_PROMPT_CHARACTERS = 600
"""Characters at the end of a prompt that are shown unfolded. Few-shot examples come before them."""
_NO_SCORE = "no score"
_USUAL_NORMALISATION = "per_character"


class _ItemPosition(NamedTuple):
    """The position of an item's line in an evaluation's details file."""

    order: tuple[int, str]
    """The sort key: the id's length and then the id, so that numeric ids sort as numbers."""
    url: str
    start: int
    num_bytes: int
    verdict: str
    """Whether the model's answer is "right" or "wrong". Empty if the item's score is neither 1 nor 0."""


def render(run: OpenRun, query: Query) -> list[Html]:
    """Return a task's metrics and a page of its items. For a group of tasks, list its members instead."""
    models = find_scored_models(run)
    job = _choose_job(run, [model.job for model in models], query)
    by_name = {model.name: model for model in models if model.job == job}
    model = by_name[query.choice("model", by_name)]
    entries = model.entries
    task = query.choice("task", entries)
    metrics = [
        (name, format_score(estimate, in_percent=is_share(model.results, task, name)))
        for name, estimate in entries[task]["metrics"].items()
        if estimate["value"] is not None
    ]
    all_metrics = tag("details", tag("summary", "All metrics"), table(["metric", "value"], metrics))
    label = label_models(models)[models.index(model)]
    summary = section(f"{task}: {model.format_score(task) or _NO_SCORE}", note(label), all_metrics)
    if members := entries[task].get("members"):
        rows = ([link(name, model.address(name)), model.format_score(name) or _NO_SCORE] for name in members)
        return [summary, section("Tasks", table(["task", "score"], rows))]
    version = (query.address(), run.now.stage(job))
    return [summary, run.remember("page of items", version, lambda: _render_items(model, task, query))]


def _choose_job(run: OpenRun, jobs: Sequence[str], query: Query) -> str:
    """Return the one of ``jobs`` that the query names. A job that merges one shard stands for its parent."""
    wanted = query.text("job")
    lineage = run.now.lineage(wanted) if wanted in run.now.jobs else []
    return next((job for job in lineage if job in jobs), "") or query.choice("job", dict.fromkeys(jobs))


def _render_items(model: ScoredModel, task: str, query: Query) -> Html:
    """Render a page of a task's items, with links that filter them by right and wrong answers."""
    version = (model.run.now.stage(model.job), model.name, task)
    places = model.run.remember("items", version, lambda: sorted(_find_items(model, task)))
    if not places:
        return section("Items", note("The run does not have the details of this evaluation."))
    counts = {"all": len(places)} | Counter(sorted(place.verdict for place in places if place.verdict))
    filter_labels = {verdict: f"{verdict}: {count:,}" for verdict, count in counts.items()}
    selected_verdict = query.choice("only", filter_labels)
    shown, pages = paginate(
        [place for place in places if selected_verdict in ("all", place.verdict)], query, _PAGE_SIZE
    )
    records = (
        json.loads(storage.read_range(place.url, place.start, place.num_bytes).data) for place in shown
    )
    filters = choices(
        {label: query.address(only=verdict, page="") for verdict, label in filter_labels.items()},
        filter_labels[selected_verdict],
    )
    return section("Items", filters, *(_render_item(record, model) for record in records), pages)


def _find_items(model: ScoredModel, task: str) -> Iterator[_ItemPosition]:
    """Yield a task's item positions from the scoring job's details, or from the jobs that it merged."""
    now = model.run.now
    for job in now.lineage(model.job):
        folder = now.folder(job)
        urls = {} if "details" in released_ports(folder.url) else port_files(folder, "details")
        if places := [place for url in urls.values() for place in _scan_details_file(url, model, task)]:
            yield from places
            return


def _scan_details_file(url: str, model: ScoredModel, task: str) -> Iterator[_ItemPosition]:
    """Yield the positions of a task's items in one details file, unless the file is another model's."""
    entry = model.entries[task]
    with storage.open_input(url) as file:
        header = file.readline()
        if json.loads(header).get("model") != model.results["model"]:
            return
        start = len(header)
        for line in file:
            record = json.loads(line)
            if record["task"] == task:
                item_id = str(record["id"])
                yield _ItemPosition(
                    (len(item_id), item_id), url, start, len(line), _judge_item(record, entry)
                )
            start += len(line)


def _find_normalisation(entry: Mapping[str, Any]) -> str:
    """Return the normalisation of choices' log-probabilities that a task's primary metric uses."""
    metric = str(entry.get("metric", ""))
    return metric.removeprefix("accuracy_") if metric.startswith("accuracy_") else _USUAL_NORMALISATION


def _judge_item(record: Mapping[str, Any], entry: Mapping[str, Any]) -> str:
    """Return "right" or "wrong" for an item by the primary metric, or "" if its score is not 1 or 0."""
    if record["kind"] == "choice":
        score = correct(choice_scores(dict(record)), _find_normalisation(entry))
    else:
        score = record.get("scores", {}).get(entry.get("metric") or next(iter(entry["metrics"]), ""))
    return {1.0: "right", 0.0: "wrong"}.get(score, "")


def _render_item(record: Mapping[str, Any], model: ScoredModel) -> Html:
    entry = model.entries[record["task"]]
    verdict = _judge_item(record, entry)
    heading = tag("h4", record["id"], " ", pill(verdict) if verdict else "")
    if record["kind"] == "text":
        bits = -record["logprob"] / math.log(2) / max(1, record["num_bytes"])
        return tag(
            "article.item", heading, note(f"{record['num_tokens']:,} tokens, {bits:.3f} bits per byte")
        )
    prompt = str(record["prompt"])
    beginning = tag(
        "details",
        tag("summary", "The beginning of the prompt"),
        tag("blockquote", prompt[:-_MAX_PROMPT_CHARACTERS]),
    )
    answers = (
        _render_choices(record, _find_normalisation(entry))
        if record["kind"] == "choice"
        else _render_answers(record, model)
    )
    quoted = join(
        beginning if len(prompt) > _MAX_PROMPT_CHARACTERS else "",
        tag("blockquote", prompt[-_MAX_PROMPT_CHARACTERS:]),
    )
    return tag("article.item", heading, quoted, answers)


def _render_choices(record: Mapping[str, Any], normalisation: str) -> Html:
    """Render a multiple-choice item's choices, marking the right ones and the one that the model chose."""
    scores = choice_scores(dict(record))
    values = scores.normalised(normalisation)
    # A single choice counts as chosen only if greedy decoding would produce it.
    chosen = values.index(max(values)) if len(values) > 1 or scores.is_greedy else None
    rows = []
    for index, (text, value) in enumerate(zip(record["choices"], values, strict=True)):
        right = pill("right") if index in scores.right else ""
        rows.append([f"{value:.4g}", join(text, " ", right, " ", pill("chosen") if index == chosen else "")])
    return table([f"log-probability, {normalisation.replace('_', ' ')}", "choice"], rows, "answers")


def _render_answers(record: Mapping[str, Any], model: ScoredModel) -> Html:
    """Render the expected and the generated answers of an item, followed by its scores."""
    labels = {"answers": "expected", "written": "generated", "extracted": "extracted", "remarks": "remark"}
    if "written" not in record:
        labels["responses"] = "response"
    generated = [str(text).strip() for text in record.get("written", record.get("responses", ()))]
    extracted = [str(text).strip() for text in record.get("extracted", ())]
    if generated == extracted:
        del labels["extracted"]
    rows = [
        (label, tag("blockquote", text))
        for key, label in labels.items()
        for text in record.get(key, ())
        if text
    ]
    for name, value in record.get("scores", {}).items():
        in_percent = is_share(model.results, record["task"], name)
        is_number = isinstance(value, int | float)  # corpus metrics keep other values for each item
        rows.append((name, join(format_value(value, in_percent=in_percent) if is_number else value)))
    return tag("dl.facts", *(join(tag("dt", label), tag("dd", value)) for label, value in rows))
