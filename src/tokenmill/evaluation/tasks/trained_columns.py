"""Read the user's evaluation files with the same columns that a model was fine-tuned on.

    sft --prompt-column text --completion-column label ──▶ {prompt: text, completion: label} ──▶ test.csv

A fine-tuning job records its column mapping, so the user need not repeat it for the evaluation. All models of
an evaluation are scored on the same columns, so a base model gets the columns of a fine-tuned one.
"""

import itertools
from collections.abc import Mapping, Sequence

from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import REWARD
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.chat.fitting_columns import find_fitting_columns
from tokenmill.tokens.chat.row_formats import NAMES, PublishedRow, Row, has_column

Columns = Mapping[str, str]
"""Maps a standard column name, such as ``prompt``, to its name in the user's files."""
COLUMN_FLAGS = "--prompt-column NAME --completion-column NAME"
_NUM_PROBED = 20
"""Number of rows that are read from the start of a file to find its columns."""
_ANSWERS: list[tuple[str, ...]] = [("completion",), ("chosen",), ("completion", "label")]
"""The combinations of columns that can hold a row's right answer. A false label excludes a row."""


def read_first_rows(piece: Piece, config: ConversationsConfig, names: Sequence[str] = ()) -> list[Row]:
    """Return the first rows of a file. ``names`` are further column names that the reader should expect.

    The list is empty if the file is damaged, or holds prepared or multiple-choice items.
    """
    known_columns = {name: name for name in (*config.columns.values(), *names)}
    try:
        rows = read_chat_rows([piece], config.reader, known_columns, Account())
        first_rows = [config.hide_answers(row) for _, row in itertools.islice(rows, _NUM_PROBED)]
    except (InputError, FormatError):
        return []  # reading the items will report the damaged file
    holds_items = any(config.has_choices(row) or {"task", "query"} <= row.keys() for row in first_rows)
    return [] if holds_items else first_rows


def find_trained_columns(
    piece: Piece, config: ConversationsConfig, trained: Mapping[str, Columns]
) -> Columns:
    """Return the columns from the models' fine-tuning that a file should be read with.

    Columns that ``config`` already sets are omitted.

    Args:
        piece: a file that belongs to no benchmark.
        config: the options that the user gave.
        trained: the recorded columns of each model, by its name.

    Raises:
        ConfigError: two models were trained on different columns, and the file has both.
    """
    trained_names = [name for columns in trained.values() for name in columns.values()]
    row = _read_typical_row(piece, config, trained_names) if trained_names else {}
    # With a reward as the judge, a row may also have no answer column, which the empty combination allows.
    answer_columns = [*_ANSWERS, ()] if config.judge == REWARD else _ANSWERS
    columns_by_model = {
        model: find_fitting_columns(row, columns, config.columns, answer_columns)
        for model, columns in trained.items()
    }
    return merge_columns(columns_by_model)


def refuse_unfitting_columns(piece: Piece, config: ConversationsConfig, columns: Columns) -> None:
    """Raise ``ConfigError`` if a column mapping that other files need would misread this file.

    One mapping applies to all files of an evaluation. If another file needs ``text`` as the prompt, for
    example, this file must not have both a ``text`` column and a differently named prompt column.
    """
    row = _read_typical_row(piece, config, list(columns.values())) if columns else {}
    for standard_name, trained_name in columns.items():
        if standard_name not in NAMES:
            continue
        detected_name = PublishedRow(row).name(standard_name)  # "" if the row has no such column
        has_rival_column = detected_name not in ("", standard_name, trained_name)
        if has_rival_column and has_column(row, trained_name):
            raise ConfigError(
                f"other files use the column {trained_name} as the {standard_name}, as in training, but this "
                f"file has its own {standard_name} column",
                where=piece.url,
                fix=f"evaluate this file separately, or name the columns for all files: {COLUMN_FLAGS}",
            )


def find_fallback_columns(piece: Piece, config: ConversationsConfig, columns: Columns) -> list[str]:
    """Return the standard names that a file has as columns, next to those that other files use for them."""
    row = _read_typical_row(piece, config, list(columns.values())) if columns else {}
    return [standard for standard, name in columns.items() if standard in row and has_column(row, name)]


def _read_typical_row(piece: Piece, config: ConversationsConfig, names: Sequence[str]) -> Row:
    """Merge a file's first rows into one row, which has the first value of each column that is not None.

    A single row may lack some of the file's columns.
    """
    rows = read_first_rows(piece, config, names)
    return {name: value for row in reversed(rows) for name, value in row.items() if value is not None}


def merge_columns(sources: Mapping[str, Columns]) -> dict[str, str]:
    """Merge the column mappings of several models or files. Raises ``ConfigError`` if they disagree."""
    merged: dict[str, str] = {}
    first_sources: dict[str, str] = {}
    for source, columns in sources.items():
        for standard_name, column in columns.items():
            first_source = first_sources.setdefault(standard_name, source)
            if merged.setdefault(standard_name, column) != column:
                raise ConfigError(
                    f"the models were trained with different columns as the {standard_name}",
                    got=f"{merged[standard_name]} for {first_source}, and {column} for {source}",
                    fix=f"name the columns for all models: {COLUMN_FLAGS}, or --columns for others",
                )
    return merged
