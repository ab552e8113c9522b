"""Turn a file of labelled rows into multiple-choice items, for the option ``choose_labels``.

    "My card was declined." ─▶ billing      ──▶   "My card was declined." ─▶ account, [billing] or shipping

The *labels* of a file are the distinct answers of its rows. The model's answer is the most likely label, so
a model that has never seen the labels is not scored 0 for its format. ``manager`` uses this module.
"""

import dataclasses
from collections.abc import Iterator, Sequence

from tokenmill.errors import InputError
from tokenmill.evaluation.classification import MAX_LABEL_CHARACTERS, MAX_LABELS
from tokenmill.evaluation.tasks.conversations import ConversationsConfig, read_conversations
from tokenmill.evaluation.tasks.items import Item, OnRow, Problem
from tokenmill.evaluation.tasks.questions import Row
from tokenmill.run_folder.jobs.job import Piece

LABEL_METRIC = "accuracy_raw"
"""The primary metric. It compares the labels' likelihoods without dividing by their lengths."""


def read_labels(piece: Piece, config: ConversationsConfig) -> list[str]:
    """Return the sorted labels of a piece's whole file, so that neither shards nor a limit change them.

    Raises:
        InputError: the answers are not labels, or the file cannot be read.
    """
    whole = dataclasses.replace(piece, start=0, end=piece.num_bytes)
    labels = set[str]()
    for problem in read_conversations(whole, config, []):
        [label] = problem.answers
        if len(label) > MAX_LABEL_CHARACTERS or "\n" in label:
            raise _build_error(problem.id, got=f"the answer {label!r:.80}")
        labels.add(label)
        if len(labels) > MAX_LABELS:
            raise _build_error(piece.name, got=f"more than {MAX_LABELS:,} different answers")
    if len(labels) == 1:
        raise _build_error(piece.name, got=f"only the answer {min(labels)!r}")
    return sorted(labels)


def _build_error(where: str, got: str) -> InputError:
    return InputError(
        "the answers of a file are not labels to choose from",
        where=where,
        expected=f"2 to {MAX_LABELS:,} different answers, each one line of up to "
        f"{MAX_LABEL_CHARACTERS} characters",
        got=got,
        fix="name the column of the labels: --completion-column NAME; or omit --choose-labels",
    )


def read_labelled(
    piece: Piece,
    config: ConversationsConfig,
    labels: Sequence[str],
    warnings: list[str],
    on_row: OnRow,
    *,
    task: str,
) -> Iterator[Item]:
    """Yield an item for each row of a piece. The other arguments are those of ``read_conversations``."""

    def report_row(problem: Item | Problem, number: int, row: Row) -> None:
        assert isinstance(problem, Problem)
        on_row(_build_item(problem, labels), number, row)

    problems = read_conversations(piece, config, warnings, report_row, task=task)
    for problem in problems:
        yield _build_item(problem, labels)


def _build_item(problem: Problem, labels: Sequence[str]) -> Item:
    needs_space = problem.chat is None and not problem.query[-1:].isspace()
    return Item(
        id=problem.id,
        task=problem.task,
        prompt_version="conversations, likeliest label",
        query=problem.query,
        choices=tuple(f" {label}" if needs_space else label for label in labels),
        gold=labels.index(problem.answers[0]),
        has_labels=True,
        chat=problem.chat,
    )
