"""Training on a ``JoinedAnswer``: an answer that consists of several sequences.

The model reads the sequences one by one, but the loss treats them as one answer. They need not fit into one
microbatch together. The loss is therefore computed once for each sequence, with the outputs of the other
sequences as constants from an earlier forward pass. By the chain rule these gradients add up to the gradient
of the whole answer, even for a loss that is not a sum over tokens.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example, JoinedAnswer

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
    """A batch of examples in which every ``JoinedAnswer`` is split into one answer per sequence.

    Attributes:
        examples: the examples with plain answers, followed by one example for each split-off sequence.
    """

    def __init__(self, examples: Sequence[Example]) -> None:
        plain: list[Example] = []
        self._sequences: list[Example] = []
        # An owner is the index of the original answer that an answer or a sequence belongs to.
        plain_owners: list[int] = []
        self._sequence_owners: list[int] = []
        answer_index = 0
        for example in examples:
            for answer in example.answers:
                if isinstance(answer, JoinedAnswer):
                    sequences = answer.split(example.prompt)
                    self._sequences += sequences
                    self._sequence_owners += [answer_index] * len(sequences)
                else:
                    plain_owners.append(answer_index)
                answer_index += 1
            answers = [answer for answer in example.answers if not isinstance(answer, JoinedAnswer)]
            if answers:
                plain.append(replace(example, answers=answers))
        self.examples = plain + self._sequences
        self._owners = plain_owners + self._sequence_owners

    def join(self, outputs: Sequence[Tensor]) -> list[Tensor]:
        """Concatenate the model's outputs for ``examples`` into one tensor per original answer."""
        return [torch.cat(parts) for _, parts in sorted(_group(self._owners, outputs).items())]

    def build_loss(self, loss: AnswerLoss, score: Callable[[Sequence[Example]], list[Tensor]]) -> AnswerLoss:
        """Convert a loss over the original answers into a loss over the answers in ``examples``.

        ``score`` computes the model's outputs, which serve as constants for the other sequences of an answer.
        """
        constants = _group(self._sequence_owners, score(self._sequences))

        def split_loss(number: int, outputs: Tensor) -> Mapping[str, Tensor]:
            owner = self._owners[number]
            if owner not in constants:
                return loss(owner, outputs)
            parts = [constant.to(outputs, non_blocking=True) for constant in constants[owner]]
            parts[number - self._owners.index(owner)] = outputs
            # Scale each value by 1 / len(parts), so that the answer counts once, but keep the full gradient.
            terms = loss(owner, torch.cat(parts))
            return {name: term - term.detach() * (1 - 1 / len(parts)) for name, term in terms.items()}

        return split_loss


def _group(owners: Sequence[int], outputs: Sequence[Tensor]) -> dict[int, list[Tensor]]:
    by_owner: dict[int, list[Tensor]] = {}
    for owner, output in zip(owners, outputs, strict=True):
        by_owner.setdefault(owner, []).append(output)
    return by_owner
