"""Answers of several sequences, which a model reads one by one and a loss sees as one.

The sequences of an answer need not fit into a microbatch together. So the loss is computed for each of them,
with the outputs of the others as constants from an earlier pass. By the chain rule these gradients add up to
that of the whole answer, also for a loss that is no sum over tokens.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example, JoinedAnswer

__all__: list[str] = []

AnswerLoss = Callable[[int, Tensor], Mapping[str, Tensor]]


def has_joined(examples: Sequence[Example]) -> bool:
    """Return whether some answer is a ``JoinedAnswer``."""
    return any(isinstance(answer, JoinedAnswer) for example in examples for answer in example.answers)


def keep_last_sequences(examples: Sequence[Example]) -> list[Example]:
    """Return the same answers in the same order, with only the last sequence of each."""
    if not has_joined(examples):
        return list(examples)
    return [
        answer.split(example.prompt)[-1]
        if isinstance(answer, JoinedAnswer)
        else replace(example, answers=[answer])
        for example in examples
        for answer in example.answers
    ]


class SplitAnswers:
    """The answers of some examples, with every sequence as an answer of its own.

    Attributes:
        examples: first the plain answers, and then the sequences of the others.
    """

    def __init__(self, examples: Sequence[Example]) -> None:
        plain: list[Example] = []
        self._pieces: list[Example] = []
        plain_owners: list[int] = []
        self._piece_owners: list[int] = []
        number = 0
        for example in examples:
            for answer in example.answers:
                if isinstance(answer, JoinedAnswer):
                    pieces = answer.split(example.prompt)
                    self._pieces += pieces
                    self._piece_owners += [number] * len(pieces)
                else:
                    plain_owners.append(number)
                number += 1
            if answers := [each for each in example.answers if not isinstance(each, JoinedAnswer)]:
                plain.append(replace(example, answers=answers))
        self.examples = plain + self._pieces
        self._owners = plain_owners + self._piece_owners

    def join(self, outputs: Sequence[Tensor]) -> list[Tensor]:
        """Return the outputs of each original answer, given those of ``examples``."""
        return [torch.cat(parts) for _, parts in sorted(_group(self._owners, outputs).items())]

    def build_loss(self, loss: AnswerLoss, score: Callable[[Sequence[Example]], list[Tensor]]) -> AnswerLoss:
        """Return the loss of ``examples`` for one of the original answers; ``score`` gives the outputs."""
        constants = _group(self._piece_owners, score(self._pieces))

        def split_loss(number: int, outputs: Tensor) -> Mapping[str, Tensor]:
            owner = self._owners[number]
            if owner not in constants:
                return loss(owner, outputs)
            parts = [each.to(outputs, non_blocking=True) for each in constants[owner]]
            parts[number - self._owners.index(owner)] = outputs
            # The values count once for all sequences, and the gradient of each in full.
            terms = loss(owner, torch.cat(parts))
            return {name: each - each.detach() * (1 - 1 / len(parts)) for name, each in terms.items()}

        return split_loss


def _group(owners: Sequence[int], outputs: Sequence[Tensor]) -> dict[int, list[Tensor]]:
    found: dict[int, list[Tensor]] = {}
    for owner, each in zip(owners, outputs, strict=True):
        found.setdefault(owner, []).append(each)
    return found
