"""Log-probabilities of a teacher whose vocabulary has less padding than its student's."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example

__all__: list[str] = []

PADDING_PENALTY = 10.0
"""Nats below the student's log-probability for an id that the teacher lacks, and so would never sample."""


def score_by_teacher(
    score: Callable[[Sequence[Example]], list[Tensor]],
    examples: Sequence[Example],
    vocab_size: int,
    student: Sequence[Tensor],
) -> list[Tensor]:
    """Return the teacher's log-probabilities of the scored tokens of each answer.

    Args:
        score: computes them for ids below ``vocab_size``.
        examples: the student's answers. An id of its padding has no token; the teacher reads id 0 for it.
        vocab_size: of the teacher.
        student: the student's log-probabilities.
    """
    readable = []
    for example in examples:
        answers = [
            replace(answer, ids=[token if token < vocab_size else 0 for token in answer.ids])
            for answer in example.answers
        ]
        readable.append(replace(example, answers=answers))
    sampled = [answer for example in examples for answer in example.answers]
    found = []
    for answer, theirs, own in zip(sampled, score(readable), student, strict=True):
        scored = [token for place, token in enumerate(answer.ids) if not answer.mask or answer.mask[place]]
        is_padding = torch.tensor(scored, device=theirs.device) >= vocab_size
        found.append(torch.where(is_padding, own.to(theirs) - PADDING_PENALTY, theirs))
    return found
