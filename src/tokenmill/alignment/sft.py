"""Supervised fine-tuning (arXiv:2203.02155, section 3.5): the likelihood of the assistant's tokens.

checkpoint, tokenizer, examples ──run──▶ checkpoint, adapter, metrics
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import Example
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports, role
from tokenmill.run_folder.jobs.preloads import Preloads

if TYPE_CHECKING:
    from tokenmill.alignment.model import ExampleModel, Loss


def objective(_: "ExampleModel", batch: Sequence[Example]) -> tuple[Sequence[Example], "Loss"]:
    """Return the batch and its SFT loss: the mean of -log π over all scored tokens."""
    from tokenmill.alignment.model import MeanLikelihood  # deferred, as in ``run``

    num_tokens = sum(example.answers[0].num_scored for example in batch)
    return batch, MeanLikelihood(num_tokens)


@role("sft", model_from="checkpoint")
@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@ports(OfflineConfig.ports)
@Preloads(("tokenmill.alignment.loop",))
def run(config: OfflineConfig, task: Task) -> None:
    """Fine-tune a model on conversations.

    Raises the same errors as ``loop.train``.
    """
    from tokenmill.alignment.loop import train
    from tokenmill.alignment.offline import Offline
    from tokenmill.alignment.session import open_session
    from tokenmill.alignment.weights import Role

    policy = Role(mtp_depth=config.mtp_depth, mtp_weight=config.mtp_weight)
    with open_session(config, task) as session:
        train(config, session, Offline(config, session, "conversations", policy, objective, "SFT"))
