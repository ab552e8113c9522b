"""The wrong answers of an evaluation, as ``tokenmill inspect`` shows them."""

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.api.evaluation_items import EvaluatedItems
from tokenmill.config.values import unknown
from tokenmill.evaluation.analysis.item_table import ModelAnswer, ScoredItem, find_full_scores, list_scores
from tokenmill.evaluation.tasks.items import REWARD
from tokenmill.operations.tables import print_table, print_wrapped, terminal_width
from tokenmill.run_folder.reporting.units import counted, printable

_MAX_TEXT_CHARS = 400
"""Longer texts are cut in the middle, since a prompt's question or a reply's answer is at the end."""
_MAX_SAMPLES = 3
_MAX_LABEL_CHARS = 28


@dataclass(frozen=True, kw_only=True)
class WrongAnswers:
    """The evaluation items that at least one of the chosen models answered wrongly."""

    models: Sequence[str]
    items: Sequence[ScoredItem]
    """The items to show: the worst first, or the best matches of a search."""
    num_matches: int
    """The total number of such items, including those beyond the limit."""
    counts: dict[str, dict[str, int]]
    """Each model's numbers of ``wrong`` and ``scored`` items, regardless of the search."""
    query: str


def select_wrong_answers(
    evaluated: EvaluatedItems, *, model: str, task: str, query: str, limit: int
) -> WrongAnswers:
    """Return the first ``limit`` wrongly answered items of a model and a task.

    An empty ``model`` or ``task`` means all of them.

    Raises:
        ConfigError: the model or the task is unknown, or the query cannot be understood.
    """
    if model and model not in evaluated.models:
        raise unknown("model", model, evaluated.models, "--model")
    models = [model] if model else evaluated.models
    items = _select_task(evaluated.items, task) if task else evaluated.items
    full_scores = find_full_scores(items)
    counts = {name: _count_wrong(items, name, full_scores) for name in models}
    wrong_items = _find_wrong(items, models, full_scores)
    num_matches = len(wrong_items)
    if query:
        num_matches, wrong_items = _search(wrong_items, models, query, limit)
    return WrongAnswers(
        models=models, items=wrong_items[:limit], num_matches=num_matches, counts=counts, query=query
    )


def _count_wrong(items: Sequence[ScoredItem], model: str, full_scores: Mapping[str, float]) -> dict[str, int]:
    is_wrong = [score < full_scores[item.task] for item in items for score in list_scores(item, [model])]
    return {"wrong": sum(is_wrong), "scored": len(is_wrong)}


def _find_wrong(
    items: Sequence[ScoredItem], models: Sequence[str], full_scores: Mapping[str, float]
) -> list[ScoredItem]:
    """Return the items on which any of the models missed the full score.

    The items are sorted by their mean score as a share of the full score, lowest first.
    """
    ranked_items = []
    for item in items:
        scores = list_scores(item, models)
        if scores and min(scores) < full_scores[item.task]:
            mean_share = sum(scores) / len(scores) / full_scores[item.task]
            ranked_items.append((mean_share, item))
    return [item for _, item in sorted(ranked_items, key=lambda pair: pair[0])]


def _select_task(items: Sequence[ScoredItem], task: str) -> list[ScoredItem]:
    """Return the items of a task, or those of all subtasks of a benchmark."""
    selected = [item for item in items if task in (item.task, item.task.partition(":")[0])]
    if not selected:
        raise unknown("task", task, {item.task.partition(":")[0] for item in items}, "--task")
    return selected


def _search(
    items: Sequence[ScoredItem], models: Sequence[str], query: str, limit: int
) -> tuple[int, list[ScoredItem]]:
    """Search the items with a temporary index, and return the number of matches and the best ones."""
    from tokenmill.data.document import Document
    from tokenmill.data.inspect import search

    def build_document(index: int, item: ScoredItem) -> Document:
        texts = [text for name in models if name in item.answers for text in item.answers[name].texts]
        cells = [*item.choices, *item.right, *texts, *item.columns.values()]
        # Ids are unique only within a task, so the item's position identifies a hit.
        return Document(item.id, item.question, f"item:{index}", {"cells": cells})

    with search.temporary_index_folder() as folder:
        search.make_index((build_document(index, item) for index, item in enumerate(items)), folder)
        num_matches, hits = search.search_folder(folder, query, limit)
    return num_matches, [items[int(hit.url.removeprefix("item:"))] for hit in hits]


def describe_wrong_answers(wrong: WrongAnswers) -> dict[str, Any]:
    """Return the values of ``--json``, in which no text is shortened."""
    items = [
        {
            "task": item.task,
            "item": item.id,
            "row": item.row,
            "question": item.question,
            "choices": list(item.choices),
            "right_answers": list(item.right),
            "metric": item.metric,
            "models": {
                name: {
                    "answers": list(answer.texts),
                    "extracted": list(answer.extracted),
                    "score": answer.score,
                }
                for name, answer in _list_answers(item, wrong.models)
            },
            "columns": dict(item.columns),
        }
        for item in wrong.items
    ]
    return {"query": wrong.query, "matches": wrong.num_matches, "models": wrong.counts, "items": items}


def _list_answers(item: ScoredItem, models: Sequence[str]) -> list[tuple[str, ModelAnswer]]:
    return [(name, item.answers[name]) for name in models if name in item.answers]


def print_wrong_answers(wrong: WrongAnswers) -> None:
    """Print each item with the models' answers, and then a table of counts."""
    for item in wrong.items:
        _print_item(item, wrong.models)
        print()
    cells = [[name, f"{count['wrong']:,}", f"{count['scored']:,}"] for name, count in wrong.counts.items()]
    print_table(["model", "wrong", "items"], cells)
    print()
    if not any(count["scored"] for count in wrong.counts.values()):
        print_wrapped("These tasks have no right or wrong answers, only a score such as perplexity.")
        return
    matching = " that match the search" if wrong.query else ""
    limit_hint = (
        f" To see more than {len(wrong.items):,}, add --limit N."
        if wrong.num_matches > len(wrong.items)
        else ""
    )
    print_wrapped(f"Items with a wrong answer{matching}: {wrong.num_matches:,}.{limit_hint}")


def _print_item(item: ScoredItem, models: Sequence[str]) -> None:
    labeled_texts = [("question", item.question)]
    if item.choices:
        labeled_texts.append(("choices", " | ".join(item.choices)))
    if item.right:
        labeled_texts.append(("right answer", " | ".join(item.right)))
    labeled_texts = [(label, _shorten(text)) for label, text in labeled_texts]
    for name, answer in _list_answers(item, models):
        texts = _describe_samples(answer)
        labeled_texts.append((f"{name} ({_describe_score(answer.score, item.metric)})", texts[0]))
        labeled_texts += [("", text) for text in texts[1:]]
    print(printable(f"{item.task}, item {item.id}"))
    label_width = min(max(len(label) for label, _ in labeled_texts), _MAX_LABEL_CHARS)
    indent = " " * (label_width + 4)
    for label, text in labeled_texts:
        start = f"  {printable(label):<{label_width}}  "
        print(
            textwrap.fill(text or "(empty)", terminal_width(), initial_indent=start, subsequent_indent=indent)
        )


def _describe_samples(answer: ModelAnswer) -> list[str]:
    """Return a line for each of a model's first sampled answers.

    A line also shows the extracted answer that was scored, if that has fewer words than the whole text.
    """
    lines = []
    for index, text in enumerate(answer.texts[:_MAX_SAMPLES]):
        extracted = answer.extracted[index] if index < len(answer.extracted) else None
        line = _shorten(text) or "(empty)"
        if extracted and len(extracted.split()) < len(text.split()):
            line += f"  [judged as: {_shorten(extracted)}]"
        lines.append(line)
    if len(answer.texts) > _MAX_SAMPLES:
        lines.append(f"and {counted(len(answer.texts) - _MAX_SAMPLES, 'more sample')}")
    return lines or ["(another text)"]


def _describe_score(score: float | None, metric: str) -> str:
    if score is None:
        return "no score"
    if metric != REWARD and score in (0, 1):
        return "right" if score else "wrong"
    return f"score {score:.3g}"


def _shorten(text: str) -> str:
    """Return a text on one line, without its middle if it is long."""
    line = " ".join(printable(text).split())
    if len(line) <= _MAX_TEXT_CHARS:
        return line
    start_chars = _MAX_TEXT_CHARS // 4
    end_chars = _MAX_TEXT_CHARS - start_chars
    return f"{line[:start_chars]} […] {line[-end_chars:]}"
