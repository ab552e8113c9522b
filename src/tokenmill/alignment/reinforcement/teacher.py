"""Score a student's answers with a teacher whose vocabulary has fewer padding ids, for distillation."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from tokenmill.alignment.examples import Example

PADDING_PENALTY = 10.0
"""For an id that the teacher lacks, its log-probability is taken as the student's minus this many nats.

The teacher would never sample such an id.
"""


def score_by_teacher(
    score: Callable[[Sequence[Example]], list[Tensor]],
    examples: Sequence[Example],
    vocab_size: int,
    student: Sequence[Tensor],
) -> list[Tensor]:
    """Return the teacher's log-probabilities of the scored tokens of each answer.

    Args:
        score: computes the teacher's log-probabilities of examples whose ids are below ``vocab_size``.
        examples: the student's answers. The teacher reads id 0 in place of a padding id that it lacks.
        vocab_size: the teacher's vocabulary size.
        student: the student's log-probabilities of the same tokens.
    """
    readable = []
    for example in examples:
        answers = [
            replace(answer, ids=[token if token < vocab_size else 0 for token in answer.ids])
            for answer in example.answers
        ]
        readable.append(replace(example, answers=answers))
    sampled = [answer for example in examples for answer in example.answers]
    logprobs = []
    for answer, teacher_logprobs, student_logprobs in zip(sampled, score(readable), student, strict=True):
        scored = [
            token for position, token in enumerate(answer.ids) if not answer.mask or answer.mask[position]
        ]
        is_padding = torch.tensor(scored, device=teacher_logprobs.device) >= vocab_size
        logprobs.append(
            torch.where(is_padding, student_logprobs.to(teacher_logprobs) - PADDING_PENALTY, teacher_logprobs)
        )
    return logprobs
