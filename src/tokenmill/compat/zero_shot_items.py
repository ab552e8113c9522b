"""A reader of zero-shot evaluation items, limited to prepared items and early-signal benchmarks.

Deprecated: use ``tokenmill.evaluation.tasks.manager.TaskManager``.
"""

from collections.abc import Iterator

from tokenmill.errors import ConfigError
from tokenmill.evaluation.tasks.early_signal import EARLY_SIGNAL
from tokenmill.evaluation.tasks.items import PREPARED, Item, _prepared_item, read_rows
from tokenmill.evaluation.tasks.questions import Benchmark, Question, Row
from tokenmill.run_folder.jobs.job import Piece


def read_items(piece: Piece, file_format: str) -> Iterator[Item]:
    """Yield the evaluation items of a piece of an input file, in order.

    ``file_format`` is ``items`` for prepared items, or the name of an early-signal benchmark.

    Raises:
        ConfigError: the format is unknown.
        InputError: the file is unreadable, or a row does not fit the format.
    """
    if file_format not in (PREPARED, *EARLY_SIGNAL):
        raise ConfigError(
            "unknown format of evaluation items",
            where="formats",
            expected=", ".join([PREPARED, *EARLY_SIGNAL]),
            got=file_format,
        )

    def make(row: Row, default_id: str) -> Item:
        if file_format == PREPARED:
            return _prepared_item(row)
        return _zero_shot_item(EARLY_SIGNAL[file_format], row, default_id)

    yield from read_rows(piece, make, file_format)


def _zero_shot_item(benchmark: Benchmark[Question], row: Row, default_id: str) -> Item:
    """Convert a raw row of a benchmark into an evaluation item without few-shot examples."""
    question = benchmark.ask(row)
    return Item(
        id=str(row.get(benchmark.id_key, default_id)),
        task=benchmark.task_of(row),
        prompt_version=benchmark.prompt_version,
        query=question.instruction + question.query,
        choices=question.choices,
        gold=question.gold,
        common_end=question.common_end,
    )
