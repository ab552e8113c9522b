"""Check and configure the evaluation of stored answers, for ``recipes.benchmarks``.

*Stored answers* are a column of the user's rows that holds answers which were generated earlier. The section
``benchmarks`` scores such a column as if it were a model.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.stored_answers import read_stored_answers
from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
from tokenmill.evaluation.tasks.conversations import match_columns
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.own_files import TaskFiles, list_pieces
from tokenmill.evaluation.tasks.trained_columns import COLUMN_FLAGS
from tokenmill.tokens.chat.row_formats import NAMES

ENTRY = "tokenmill.evaluation.stored_answers.run"


def refuse_tasks_without_rows(files: TaskFiles, harness_tasks: Sequence[str]) -> None:
    """Raise ConfigError for tasks that cannot have stored answers: published benchmarks and text files."""
    published = [*(name for name in files.items if name in BENCHMARKS), *harness_tasks]
    if published:
        raise ConfigError(
            "stored answers must be a column of your own rows, but these tasks are published benchmarks",
            where=", ".join(published),
            fix="name only files of rows as the tasks, such as --tasks answers.csv",
        )
    if files.texts:
        raise ConfigError(
            "stored answers need rows with a prompt and a right answer, "
            "but these files are read as documents",
            where=", ".join(files.texts),
            fix=f"name the columns: {COLUMN_FLAGS}",
        )


def check_answer_columns(files: TaskFiles, config: EvaluateConfig, columns: Sequence[str]) -> None:
    """Raise InputError if a file lacks one of the columns, and ConfigError if its rows expect tool calls."""
    definitions = list_pieces(files.definitions)
    shots = list_pieces(files.shots)
    manager = TaskManager(config.suite, config.formats, config.asks, definitions, shots, config.conversations)
    for piece in list_pieces(files.items):
        read_stored_answers(manager, piece, columns, config.max_items)


def hide_answer_columns(config: Mapping[str, Any], columns: Sequence[str]) -> dict[str, Any]:
    """Mark ``columns`` as stored answers in a job's config, so they are not read as part of a row."""
    if not columns:
        return dict(config)
    return {**config, "conversations": {**config.get("conversations", {}), "answer_columns": list(columns)}}


def list_mistakable_columns(columns: Sequence[str]) -> list[str]:
    """Return the answer columns that have a standard column name, such as ``response``.

    The code that reads rows could mistake these for a part of the row. A job's config lists only these, so
    that adding other stored answers does not cause any model to be scored again.
    """
    usual_names = [name for names in NAMES.values() for name in names]
    return [column for column in columns if match_columns(column, usual_names)]
