"""Train a reward model: a language model whose output layer gives one score at the end of an answer.

checkpoint, tokenizer, examples ──run──▶ reward_model, metrics
"""

import functools
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from torch import Tensor

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.examples import Answer, CutAnswer, Example
from tokenmill.alignment.loop import train
from tokenmill.alignment.model import ExampleModel, Loss, Terms
from tokenmill.alignment.offline import Offline
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import HeldModel, Work
from tokenmill.alignment.preferences.losses import agreement, bradley_terry
from tokenmill.alignment.session import open_session
from tokenmill.alignment.weights import Role
from tokenmill.config.values import check_range
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.special import SpecialTokens


@dataclass(frozen=True, kw_only=True)
class RewardModelConfig(TuningConfig):
    """Options for training a reward model."""

    margin: float = 0.0
    """The margin by which a chosen answer's reward should lead, for rows without a ``margin`` column."""
    center_weight: float = 0.01
    """Weight of (r_chosen + r_rejected)², which keeps rewards around zero (arXiv:2312.09244)."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "margin", "center_weight", at_least=0, finite=True)

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate."""
        model = HeldModel(label="reward model", learns=True, has_score=True)
        return replace(super().work(inputs), models=(model,), num_answers=2)

    def ports(self) -> Ports:
        """Inputs and outputs of the job."""
        kept = ["checkpoints"] if self.keep_checkpoints_every_steps else []
        return replace(super().ports(), gives=("reward_model", *kept, "metrics"))


def scored_at_end(example: Example, special: SpecialTokens) -> Example:
    """Rewrite an example so that each answer is scored at one position, just after its end token.

    An unfinished answer gets an end token too.
    """
    texts = [
        answer.ids[:-1] if answer.ids[-1] in special.stop_ids else answer.ids for answer in example.answers
    ]
    # The second end token is only a placeholder label: its position's input is the first end token.
    answers = [Answer([*ids, special.end_id, special.end_id], [*[0] * len(ids), 0, 1]) for ids in texts]
    for index, answer in enumerate(example.answers):
        if isinstance(answer, CutAnswer):
            answers[index] = replace(answer, ids=answers[index].ids, mask=answers[index].mask)
    return replace(example, answers=answers)


def objective(
    config: RewardModelConfig, special: SpecialTokens, _: ExampleModel, batch: Sequence[Example]
) -> tuple[Sequence[Example], Loss]:
    """Return the examples to run for a batch, and the function for their mean Bradley-Terry loss."""

    def loss(number: int, rewards: Sequence[Tensor]) -> Terms:
        chosen = rewards[0][0]
        rejected = rewards[1][0]
        pair_loss = bradley_terry(chosen, rejected, batch[number].columns.get("margin", config.margin))
        return {
            "loss": (pair_loss + config.center_weight * (chosen + rejected).square()) / len(batch),
            "accuracy": agreement(chosen - rejected) / len(batch),
            "margin": (chosen - rejected) / len(batch),
        }

    return [scored_at_end(_without_tails(example, special), special) for example in batch], loss


def _without_tails(example: Example, special: SpecialTokens) -> Example:
    """Drop the tokens after each answer's end token, since no sampled answer has such tokens.

    ``loss_on: completion`` keeps them.
    """
    answers = []
    for answer in example.answers:
        stops = [index for index, token_id in enumerate(answer.ids) if token_id in special.stop_ids]
        # Cut after the last stop token, if it and all later tokens are scored. None keeps the whole answer.
        size = stops[-1] + 1 if stops and all(answer.mask[stops[-1] :]) else None
        answers.append(replace(answer, ids=answer.ids[:size], mask=answer.mask[:size]))
    return replace(example, answers=answers)


@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@role("reward_model")
@ports(RewardModelConfig.ports)
def run(config: RewardModelConfig, task: Task) -> None:
    """Train a reward model on preferences.

    Raises the same errors as ``loop.train``.
    """
    with open_session(config, task) as session:
        batch_objective = functools.partial(objective, config, session.tokenizer.special)
        method = Offline(
            config, session, "preferences", Role(head="reward"), batch_objective, "reward modeling"
        )
        train(config, session, method)
