"""Use benchmarks as targets of the mixture search, by measuring the loss on their right answers.

An evaluation job writes the tokenized prompts and answers to ``answers.json``, which has ``version`` 1 and,
in ``benchmarks``, the ``RightAnswers`` of each benchmark. The swarm of small training runs reads them as
sequences through ``AnswerWindows``.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.errors import VersionError
from tokenmill.run_folder.jobs.job import Task

VERSION = 1
_IGNORED = -100
"""The label that the loss ignores. It is repeated from ``kernels.cross_entropy``, which imports torch."""


@dataclass(frozen=True, kw_only=True)
class RightAnswers:
    """The tokenized prompts and right answers of one benchmark."""

    tokenizer_sha256: str
    num_bytes: int
    """Total size of the text of all answers, in bytes."""
    items: Sequence[tuple[Sequence[int], Sequence[int]]]
    """The token ids of each prompt and of its right answer."""

    @property
    def to_bits_per_byte(self) -> float:
        """Factor that converts a loss on the answers from nats per token to bits per byte."""
        return sum(len(answer) for _, answer in self.items) / self.num_bytes / math.log(2)


def write_answers(task: Task, benchmarks: Mapping[str, RightAnswers]) -> None:
    """Write the job's output ``answers``."""
    stored = {
        "version": VERSION,
        "benchmarks": {name: asdict(answers) for name, answers in benchmarks.items()},
    }
    with task.output("answers/answers.json") as file:
        file.write(storage.dump_json(stored))


def read_answers(task: Task) -> dict[str, RightAnswers]:
    """Read the benchmarks of the job's input ``answers`` by name, or return {} without that input.

    Raises:
        VersionError: the file is of a newer version.
    """
    benchmarks: dict[str, RightAnswers] = {}
    for piece in task.inputs("answers"):
        stored = storage.read_json(piece.url)
        if stored["version"] > VERSION:
            raise VersionError(
                "the answers file was written by a newer version of tokenmill",
                where=piece.url,
                fix="update tokenmill",
            )
        benchmarks |= {name: RightAnswers(**fields) for name, fields in stored["benchmarks"].items()}
    return benchmarks


class AnswerWindows:
    """A stream of sequences, each with one prompt and its right answer. Only the answer has labels.

    As in an evaluation, a prompt loses its beginning if it does not fit, and a long answer is scored in parts
    of half a window.

    >>> answers = RightAnswers(tokenizer_sha256="", num_bytes=1, items=[([1, 2], [3, 4, 5, 6])])
    >>> [[part.tolist() for part in AnswerWindows(answers, 4).window(index)] for index in (0, 1)]
    [[[1, 2, 3, 0], [-100, 3, 4, -100]], [[2, 3, 4, 5], [-100, -100, 5, 6]]]
    """

    def __init__(self, answers: RightAnswers, seq_len: int) -> None:
        half = max(1, seq_len // 2)
        self._seq_len = seq_len
        # Each part has the token ids up to its end, and the number of final ids that are scored.
        self._parts: list[tuple[list[int], int]] = []
        for prompt, answer in answers.items:
            for start in range(0, len(answer), half):
                ids = [*prompt, *answer[: start + half]]
                num_labels = min(half, len(answer) - start)
                self._parts.append((ids[-(seq_len + 1) :], num_labels))
        self.num_tokens = sum(len(ids) for ids, _ in self._parts)

    def __len__(self) -> int:
        return len(self._parts)

    def window(self, index: int) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the inputs and labels of one sequence, each [S] int64, padded at the end."""
        ids, num_labels = self._parts[index]
        inputs = np.zeros(self._seq_len, np.int64)
        labels = np.full(self._seq_len, _IGNORED, np.int64)
        end = len(ids) - 1
        inputs[:end] = ids[:-1]
        labels[end - num_labels : end] = ids[-num_labels:]
        return inputs, labels
