"""Turn a user's file of questions, choices and answers into a multiple-choice task.

The rows look like those of MMLU on the Hugging Face Hub:

    {"question": "Which animal barks?", "choices": ["cat", "dog"], "answer": 1}

Each file becomes one task, named after the file. All its answers must use one *notation*: the index of the
right choice, its letter, or its text. The notation is inferred from the rows.
"""

import ast
import dataclasses
import itertools
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill.data.rows import read_strictly
from tokenmill.errors import FormatError, InputError
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.formulations import LETTERS
from tokenmill.evaluation.tasks.hidden_columns import refuse_hidden_columns
from tokenmill.evaluation.tasks.questions import Benchmark, GenerativeQuestion, Listing, Question, Row, spaced
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.chat.row_formats import NAMES

_COLUMN_NAMES = {
    "prompt": NAMES["prompt"],
    "input": NAMES["input"],
    "choices": ("choices",),
    "completion": ("answer", *NAMES["completion"]),
}
"""The names under which each column may appear in a file. The first that a row has is used."""
_NUM_PROBED = 100
_QUOTED = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""
_PRINTED_LIST = re.compile(rf"\[\s*(?:(?:{_QUOTED})[,\s]*)*\]")
"""Matches a list of strings as Python or NumPy prints it, which is how pandas and datasets write CSV."""


def _find_by_index(answer: str, choices: Sequence[str]) -> int | None:
    return int(answer) if answer.isdecimal() and int(answer) < len(choices) else None


def _find_by_letter(answer: str, choices: Sequence[str]) -> int | None:
    letters = list(LETTERS[: len(choices)])
    return letters.index(answer.upper()) if answer.upper() in letters else None


def _find_by_text(answer: str, choices: Sequence[str]) -> int | None:
    return choices.index(answer) if answer in choices else None


_NOTATIONS: Mapping[str, Callable[[str, Sequence[str]], int | None]] = {
    "the index of a choice, from 0": _find_by_index,
    "the letter of a choice": _find_by_letter,
    "the text of a choice": _find_by_text,
}
"""For each notation, the function that returns the index of an answer's choice, or None if none fits."""


def holds_choice_rows(piece: Piece, config: ConversationsConfig) -> bool:
    """Return whether the first row of a file has choices, and is not a ready-made item."""
    try:
        first = next(_read_whole_file(piece, config), None)
    except (InputError, FormatError):
        return False  # reading the items will report the damaged file
    if not isinstance(first, dict) or ("query" in first and first.keys() & {"task", "gold"}):
        return False
    return config.has_choices(first)


def build_choice_benchmark(
    piece: Piece, config: ConversationsConfig, task: str
) -> Benchmark[Question | GenerativeQuestion]:
    """Build the benchmark for a file of choice rows. It has the prompts of ``mmlu``, without the subject.

    Raises:
        InputError: the answers fit two notations, in which they mean different choices.
    """
    notations = _find_notations(piece, config)

    def ask(row: Row) -> Question:
        question, choices, answer = _read_cells(row, config)
        gold = _NOTATIONS[notations[0]](_as_text(answer), choices)
        if gold is None:
            expected = " or ".join(notations)
            raise ValueError(f"the answer {answer!r:.80} is not {expected}; there are {len(choices)} choices")
        return Question(
            query=f"Question: {question}\nAnswer:",
            choices=spaced(choices),
            gold=gold,
            listing=Listing(question=question, answers=choices),
        )

    return Benchmark(
        name=task,
        prompt_version="choice rows",
        ask=ask,
        source=piece.name,
        licence="unknown",
        id_key="",  # the user's ids need not be unique
    )


def refuse_hidden_passages(piece: Piece, config: ConversationsConfig) -> None:
    """Raise ``InputError`` if the first rows of a file have a passage that their questions leave out."""
    if "prompt" in config.columns:
        return
    for row in itertools.islice(_read_whole_file(piece, config), _NUM_PROBED):
        try:
            question, choices, _ = _read_cells(row, config)
        except ValueError:
            return  # reading the items will report this row
        _, unused = split_choice_row(config.hide_answers(row), config)
        # The choices are shown, so columns that repeat them under their letters hide nothing.
        others = {name: cell for name, cell in unused.items() if name not in tuple(LETTERS)}
        refuse_hidden_columns(others, "\n".join([question, *choices]), piece.name)


def split_choice_row(row: Row, config: ConversationsConfig) -> tuple[str, Row]:
    """Return the question of a valid row, and the columns that are not its question, choices or answer."""
    used = {_find_column(row, usual, config) for usual in _COLUMN_NAMES}
    question, _, _ = _read_cells(row, config)
    return question, {name: cell for name, cell in row.items() if name not in used}


def _find_notations(piece: Piece, config: ConversationsConfig) -> list[str]:
    """Return the notations that fit a file's answers.

    Reading stops once at most one notation is left, or at an invalid row. The result is never empty: if no
    notation fits a row, the result is the notations that fit all earlier rows.

    Raises:
        InputError: several notations fit every row, but they give different choices for a text answer.
    """
    notations = list(_NOTATIONS)
    ambiguous_example = ""
    for row in _read_whole_file(piece, config):
        try:
            _, choices, answer = _read_cells(row, config)
        except ValueError:
            return notations  # reading the items will report this row
        golds = {name: _NOTATIONS[name](_as_text(answer), choices) for name in notations}
        fitting = [name for name in notations if golds[name] is not None]
        if len(fitting) < 2:
            return fitting or notations
        notations = fitting
        # A number in JSON or Parquet is an index, as on the Hub. Only strings, as in CSV, are ambiguous.
        if isinstance(answer, str) and len({golds[name] for name in fitting}) > 1:
            ambiguous_example = (
                f"the answer {answer!r} to the choices {json.dumps(choices, ensure_ascii=False)}"
            )
    if ambiguous_example:
        raise InputError(
            f"the answer column is ambiguous: each answer may be {' or '.join(notations)}",
            where=piece.name,
            got=ambiguous_example,
            fix="save the rows as JSON lines with the index as a number, or define a task in YAML",
        )
    return notations


def _read_whole_file(piece: Piece, config: ConversationsConfig) -> Iterator[Any]:
    whole = dataclasses.replace(piece, start=0, end=piece.num_bytes)
    return (row for _, row in read_strictly(whole, config.reader, "--{} {}"))


def _find_column(row: Row, usual: str, config: ConversationsConfig) -> str:
    """Return this row's name for the standard column ``usual``, ignoring case, or an empty string."""
    columns_by_lowercase = {name.strip().lower(): name for name in config.hide_answers(row)}
    configured_names = (config.columns[usual],) if usual in config.columns else ()
    for name in (*configured_names, *_COLUMN_NAMES[usual]):
        if name.lower() in columns_by_lowercase:
            return columns_by_lowercase[name.lower()]
    return ""


def _read_cells(row: Any, config: ConversationsConfig) -> tuple[str, tuple[str, ...], Any]:
    """Return the question, the choices and the answer of a row. Raises ``ValueError`` if one is missing."""
    if not isinstance(row, dict):
        raise ValueError("the row has no columns")
    cells = []
    for usual, label in (("prompt", "question"), ("choices", "choices"), ("completion", "answer")):
        name = _find_column(row, usual, config)
        if not name:
            fix = "" if usual == "choices" else f"; name its column with --{usual}-column NAME"
            raise ValueError(f"the row has no {label} among its columns {', '.join(row)}{fix}")
        if row[name] in (None, ""):
            raise ValueError(f"the column {name} is empty")
        cells.append(row[name])
    question, choices, answer = cells
    return _add_context(_as_text(question), row, config), _read_choices(choices), answer


def _add_context(question: str, row: Row, config: ConversationsConfig) -> str:
    """Put the text of a row's column ``input`` or ``context`` before its question."""
    if "prompt" in config.columns and "input" not in config.columns:
        return question
    cell = row.get(_find_column(row, "input", config))
    context = "" if cell is None else _as_text(cell)
    return question if context in question else f"{context}\n\n{question}"


def _read_choices(cell: Any) -> tuple[str, ...]:
    """Return the choices in a cell, which holds a list or a list as text. Raises ``ValueError`` if not."""
    choices = _parse_list(cell.strip()) if isinstance(cell, str) else cell
    if not isinstance(choices, list) or not all(isinstance(choice, str | int | float) for choice in choices):
        raise ValueError(
            f'the choices are not a list such as ["yes", "no"]: {cell!r:.80}; '
            "other layouts need a task in YAML"
        )
    texts = tuple(map(_as_text, choices))
    if "" in texts:
        raise ValueError(f"a choice is empty: {cell!r:.80}")
    return texts


def _parse_list(text: str) -> Any:
    """Parse a list that is written as text in a CSV or Excel cell. Returns None for any other text."""
    try:
        return json.loads(text)
    except ValueError:
        if not _PRINTED_LIST.fullmatch(text):
            return None
    try:
        return [ast.literal_eval(quoted) for quoted in re.findall(_QUOTED, text)]
    except SyntaxError:
        return None


def _as_text(cell: Any) -> str:
    """Return a text or a number as stripped text. Raises ``ValueError`` for a list or a mapping."""
    if isinstance(cell, float) and cell.is_integer():  # pandas stores an integer column with gaps as floats
        return str(int(cell))
    if isinstance(cell, list | dict):
        raise ValueError(f"expected a text or a number, got {cell!r:.80}")
    return str(cell).strip()
