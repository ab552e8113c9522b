"""Select and format few-shot examples.

Fixed examples are the first rows, in order. Sampled examples are chosen for each item by a pure function of
the seed, the task and the item, so that a prompt depends neither on the reader nor on sharding.

>>> list(shuffle_indices(4, "0 piqa 17")), list(shuffle_indices(4, "0 piqa 18"))
([1, 2, 3, 0], [3, 2, 1, 0])
"""

import dataclasses
import functools
import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence

from tokenmill.errors import InputError
from tokenmill.evaluation.tasks.items import describe_row_error
from tokenmill.evaluation.tasks.questions import NOT_A_ROW, GenerativeQuestion, Question, Row
from tokenmill.run_folder.files.events import warn_once

SEPARATOR = "\n\n"
"""Text after every example."""


class FewShotPool:
    """The rows from which one task's few-shot examples are taken. Each is formatted on first use.

    Args:
        where: description of the rows, for error messages.
        rows: the rows, from a different split than the evaluated items.
        ask: the benchmark's function that turns a row into a question.
    """

    def __init__(
        self, where: str, rows: Sequence[Row], ask: Callable[[Row], Question | GenerativeQuestion]
    ) -> None:
        self.num_rows = len(rows)
        self._where = where
        self._rows = rows
        self._ask = ask
        self._question = functools.cache(self._read)

    def _read(self, index: int) -> Question | GenerativeQuestion:
        """Build the question for row ``index``. Raises ``InputError`` if the row has the wrong format."""
        try:
            return one_space(self._ask(self._rows[index]))
        except NOT_A_ROW as error:
            raise InputError(
                "a row of few-shot examples does not have the benchmark's format",
                where=f"{self._where}, row {index} (counted from 0)",
                got=describe_row_error(error, self._rows[index]),
            ) from error

    def examples(self, order: Iterable[int], num: int, question: Question | GenerativeQuestion) -> str:
        """Join the first ``num`` examples in ``order``, a sequence of row indices, into one text.

        Each example is followed by ``SEPARATOR``. A row that equals ``question`` is skipped, so that an item
        is never its own example. MMLU's dev and validation splits share such a row. If no other row can
        replace the skipped one, the text has fewer examples, and a warning says so.

        Raises:
            InputError: there are too few rows.
        """
        if self.num_rows < num:
            raise InputError(
                "too few rows for the few-shot examples",
                where=self._where,
                expected=f"{num} or more",
                got=str(self.num_rows),
                fix="pass a larger file of examples as the input `shots`, or lower num_shots in `asks`",
            )
        others = (shown.solved for shown in map(self._question, order) if shown != question)
        examples = list(itertools.islice(others, num))
        if len(examples) < num:
            warn_once(
                f"{self._where}: an item's prompt has only {len(examples)} of {num} few-shot examples, since "
                "the item itself is among the rows of examples. Add more rows, or remove the item from them"
            )
        return "".join(example + SEPARATOR for example in examples)


def shuffle_indices(num_rows: int, key: str) -> Iterator[int]:
    """Lazy Fisher-Yates shuffle of row indices that depends only on ``key``."""
    moved: dict[int, int] = {}  # the row that a swap has put at a position; other positions hold their own
    for index in range(num_rows):
        number = int.from_bytes(hashlib.sha256(f"{key} {index}".encode()).digest()[:8], "big")
        other = index + number % (num_rows - index)
        yield moved.get(other, other)
        moved[other] = moved.get(index, index)


def one_space(question: Question | GenerativeQuestion) -> Question | GenerativeQuestion:
    """Return the question with exactly one space before its answers, if its query ends in a space.

    HellaSwag's published zero-shot prompt has two spaces there, but its few-shot prompt has one.
    """
    if isinstance(question, GenerativeQuestion) or not question.query.endswith(" "):
        return question
    choices = tuple(f" {choice.lstrip(' ')}" for choice in question.choices)
    return dataclasses.replace(question, query=question.query.rstrip(" "), choices=choices)
