"""Decode fine-tuning examples, and find the rows that they were made from.

An example does not record its row. So once an example holds an item, the rows of its shard are searched for
that item too, and the row that shares the most words with the example gives the name.
"""

import contextlib
import itertools
import operator
import re
from collections.abc import Callable, Iterator, Mapping, Sequence

from tokenmill.alignment.examples import CutAnswer, Example
from tokenmill.config.values import build
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.contamination.index import ItemIndex
from tokenmill.data.contamination.search import find_items
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.removal_rules.rules import list_strings
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_job
from tokenmill.run_folder.listing.split_names import find_untrained

_TRAINING_FILE = re.compile(r"/train-(\d+)\.[^/]*$")
"""Matches a file of training examples. The group is the shard that wrote it."""
_WORD = re.compile(r"\w+")


def decode_example(example: Example, kind: str, decode: Callable[[Sequence[int]], str]) -> str:
    """Return the text of an example: its prompt with each answer, or with the columns that a reward reads."""
    answers = example.answers[:1] if kind == "labelled" else example.answers  # the second is another row's
    if not answers:
        return "\n".join([decode(example.prompt), *_list_cells(example.columns)])
    return "\n".join(
        decode([*([answer.first_id] if isinstance(answer, CutAnswer) else example.prompt), *answer.ids])
        for answer in answers
    )


def _list_cells(row: Mapping[str, object]) -> Iterator[str]:
    """Yield the texts in a row, and the numbers among its columns, which may be answers."""
    for cell in row.values():
        yield from [str(cell)] if isinstance(cell, int | float) else list_strings(cell)


def find_rows(
    url: str, reader: JobFolder, index: ItemIndex, texts: Mapping[int, Mapping[int, str]]
) -> dict[int, tuple[str, str]]:
    """Return the id and the file of the row behind some examples, by their numbers in the file ``url``.

    An example is left out if its row is gone or has changed.

    Args:
        url: the file of the examples.
        reader: a job that has read that file.
        index: the items.
        texts: for each item, the texts of the examples that hold it, by their numbers.
    """
    best: dict[int, tuple[float, str, str]] = {}
    for row_id, file_name, text in _read_remaining_rows(url, reader):
        candidates = [texts.get(match.item, {}).items() for match in find_items(index, text)]
        for number, example_text in itertools.chain.from_iterable(candidates):
            row = (_compare_words(text, example_text), row_id, file_name)
            best[number] = max(best.get(number, row), row, key=operator.itemgetter(0))
    return {number: (row_id, file_name) for number, (_, row_id, file_name) in best.items()}


def _compare_words(first: str, second: str) -> float:
    """Return the Jaccard similarity of the words of two texts."""
    first_words = set(_WORD.findall(first))
    second_words = set(_WORD.findall(second))
    return len(first_words & second_words) / max(1, len(first_words | second_words))


def _read_remaining_rows(url: str, reader: JobFolder) -> Iterator[tuple[str, str, str]]:
    """Yield the results of ``_read_rows``, up to the first file that is gone or unreadable."""
    with contextlib.suppress(InputError, FormatError):
        yield from _read_rows(url, reader)


def _read_rows(url: str, reader: JobFolder) -> Iterator[tuple[str, str, str]]:
    """Yield the id, the file and the text of each row from which the examples in ``url`` may come."""
    for job, piece in _list_row_pieces(url, reader):
        options = build(ReaderConfig, job.job.config.get("reader", {}), job.url)
        for place, row in read_chat_rows([piece], options, job.job.config.get("columns") or {}, Account()):
            row_id = place if row.get("id") is None else str(row["id"])
            yield row_id, piece.name, "\n".join(_list_cells(row))


def _list_row_pieces(url: str, reader: JobFolder) -> Iterator[tuple[JobFolder, Piece]]:
    """Yield the training rows of the shard that wrote a file of examples, each with the job that read them.

    The search passes through the jobs that rewrite examples, as by adding a reference model's scores.
    """
    writer = find_job(url, reader)
    shard = _TRAINING_FILE.search(url)
    if writer is None or shard is None or int(shard[1]) >= (writer.num_shards() or 0):
        return
    inputs = writer.plan()[int(shard[1])].inputs
    for piece in inputs.get("examples", ()):
        yield from _list_row_pieces(piece.url, writer)
    if inputs.get("rows"):
        names = writer.planned_files("rows").values()
        untrained = set() if writer.job.config.get("all_splits") else find_untrained(names)
        yield from ((writer, piece) for piece in inputs["rows"] if piece.name not in untrained)
