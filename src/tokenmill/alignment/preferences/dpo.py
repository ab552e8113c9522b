"""Learning from preferences without a reward model: DPO and its variants.

    checkpoint, tokenizer, examples ──run──▶ checkpoint, adapter, metrics

The ``reference`` job has already stored the reference model's log-probabilities in the examples, so this job
holds only one model.
"""

import functools
import math
import statistics
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal

from torch import Tensor

from tokenmill.alignment.configs import OfflineConfig
from tokenmill.alignment.examples import Answer, CutAnswer, Example, Kind
from tokenmill.alignment.loop import train
from tokenmill.alignment.model import ExampleModel, Loss, Terms
from tokenmill.alignment.offline import Offline
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import Work
from tokenmill.alignment.preferences.losses import (
    LOSSES,
    CustomPreferenceLoss,
    LossOptions,
    Side,
    agreement,
    custom_loss,
    kto,
    probe_loss,
)
from tokenmill.alignment.session import open_session
from tokenmill.alignment.verdict.scores import CHOSEN_LOSS, PREFERENCE
from tokenmill.alignment.weights import Role
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.operations.training_outline import PREFERENCE_METHODS
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import ports, role


@dataclass(frozen=True, kw_only=True)
class DpoConfig(OfflineConfig):
    """Options for DPO and related preference losses."""

    base_learning_rate: ClassVar[float] = 1e-6

    loss: (
        Literal["sigmoid", "hinge", "ipo", "ipo_sum", "robust", "apo_zero", "kto", "orpo", "simpo"]
        | CustomPreferenceLoss
    ) = "sigmoid"
    """The preference loss. kto needs labelled examples, and orpo and simpo need no reference model.

    A custom class is given as ``{kind: mine.losses.Squared, OPTION: VALUE}``. ``beta`` then only scales the
    logged margin.
    """
    beta: float = 0.1
    """β: a larger value keeps the model closer to the reference. simpo needs about 2."""
    label_smoothing: float = 0.0
    """Share of the labels that are assumed to be wrong, for the losses sigmoid, robust and simpo."""
    simpo_gamma: float = 0.5
    """The target reward margin γ of simpo."""
    sft_weight: float = 0.0
    """Weight of the chosen answers' negative log-likelihood, added to a pairwise loss. orpo adds 1 to it."""
    desirable_weight: float = 1.0
    """For kto: the weight of a desirable answer relative to an undesirable one."""
    learning_rate: float | Literal["auto"] = "auto"
    """Peak learning rate, reached after the warm-up.

    auto: 1e-6 for a hidden size of 4096 and a batch of 32. It is higher for narrower models and for fewer
    than 100 steps, lower for smaller batches, and ten times as high with ``lora``.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        check_range(self, "beta", "desirable_weight", above=0, finite=True)
        check_range(self, "sft_weight", "simpo_gamma", at_least=0, finite=True)
        if self.batch_sequences:
            raise ConfigError(
                "only SFT supports batches of packed sequences",
                where="batch_sequences",
                expected="0",
                got=str(self.batch_sequences),
                fix="--set jobs.JOB.config.batch_sequences=0; to size batches in tokens, use batch_tokens",
            )
        if self.mtp_depth:
            raise ConfigError(
                "only pretraining and SFT train multi-token prediction",
                where="mtp_depth",
                expected="0, which keeps the model's MTP layers unchanged",
                got=str(self.mtp_depth),
                fix="--set jobs.JOB.config.mtp_depth=0",
            )
        if not isinstance(self.loss, str):
            probe_loss(self.loss)
        if self.label_smoothing and not (
            0 < self.label_smoothing < 0.5 and self.loss in ("sigmoid", "robust", "simpo")
        ):
            raise ConfigError(
                "label smoothing is out of range, or the loss does not support it",
                where="label_smoothing",
                expected="0 to less than 0.5, with the loss sigmoid, robust or simpo",
                got=f"{self.label_smoothing} with {self.loss}",
            )

    def work(self, inputs: Collection[str]) -> Work:
        """Describe the models and batches that the job holds, for its memory estimate."""
        work = replace(super().work(inputs), has_fused_loss=False)
        if self.loss == "kto":  # KTO first scores the mismatched answers of a batch
            return replace(work, num_scored=max(work.num_scored, self.max_batch_size))
        return replace(work, num_answers=2)


def objective(
    config: DpoConfig, model: ExampleModel, batch: Sequence[Example]
) -> tuple[Sequence[Example], Loss]:
    """Return the examples to run for a batch, and the function for their mean preference loss.

    Raises:
        InputError: the loss needs the reference model's log-probabilities, and the examples lack them.
    """
    if config.loss == "kto":
        return _kto_objective(config, model, batch)
    constants = LossOptions(config.beta, config.label_smoothing, config.simpo_gamma)

    # The SFT term is the mean negative log-likelihood of the chosen answers' tokens. ORPO always has this
    # term, and includes the prompt in it.
    examples = batch
    total_sft_weight = config.sft_weight
    if config.loss == "orpo":
        examples = [_with_prompt_scored(example) for example in batch]
        total_sft_weight = config.sft_weight + 1
    sft_weight_per_token = total_sft_weight / sum(example.answers[0].num_scored for example in examples)

    def loss(number: int, logprobs: Sequence[Tensor]) -> Terms:
        answers = batch[number].answers
        is_reference_free = config.loss in ("orpo", "simpo") or not getattr(
            config.loss, "needs_reference", True
        )
        if is_reference_free:
            chosen = Side(_without_prompt(logprobs[0], answers[0]))
            rejected = Side(logprobs[1])
            margin = config.beta * (chosen.logprobs.mean() - rejected.logprobs.mean())
        else:
            chosen, rejected = map(_side_with_reference, logprobs, answers)
            margin = config.beta * (chosen.ratio - rejected.ratio)

        if isinstance(config.loss, str):
            pair_loss = LOSSES[config.loss](chosen, rejected, constants) / len(batch)
        else:
            during = f"on rank {model.layout.everyone.rank}"
            pair_loss = custom_loss(config.loss, chosen, rejected, during) / len(batch)
        return {
            "loss": pair_loss - sft_weight_per_token * logprobs[0].sum(),
            "accuracy": agreement(margin) / len(batch),
            "margin": margin / len(batch),
        }

    return examples, loss


def _without_prompt(logprobs: Tensor, answer: Answer) -> Tensor:
    """Return the log-probabilities of the answer itself, without those of a prompt that ORPO has scored."""
    num_context = answer.num_context if isinstance(answer, CutAnswer) else 0
    num_answer_tokens = len(answer.ids) - num_context
    return logprobs[-num_answer_tokens:]


def _with_prompt_scored(example: Example) -> Example:
    """Rewrite an example for ORPO, whose likelihood term also scores the chosen side's prompt."""
    # Keep one token as the prompt, and move its other tokens into the answers.
    first_token, *moved_tokens = example.prompt
    chosen, rejected = example.answers
    if isinstance(chosen, CutAnswer):  # its ids already hold the prompt, so it is enough to drop its mask
        return Example([first_token], [Answer(chosen.ids), rejected])
    rejected_mask = [0] * len(moved_tokens) + [1] * len(rejected.ids)
    answers = [Answer([*moved_tokens, *chosen.ids]), Answer([*moved_tokens, *rejected.ids], rejected_mask)]
    return Example([first_token], answers)


def _kto_objective(
    config: DpoConfig, model: ExampleModel, batch: Sequence[Example]
) -> tuple[Sequence[Example], Loss]:
    """Return the examples to run for a batch, and the function for their mean KTO loss.

    Each example has its own answer and a mismatched answer from another row. The mean log-ratio of the
    mismatched answers estimates the KL term, and the model is trained on the examples' own answers.
    """
    mismatched = model.outputs([replace(example, answers=example.answers[1:]) for example in batch])
    sides = map(_side_with_reference, mismatched, [example.answers[1] for example in batch])
    kl = max(0.0, statistics.fmean(float(side.ratio) for side in sides))

    def loss(number: int, logprobs: Sequence[Tensor]) -> Terms:
        answer = _side_with_reference(logprobs[0], batch[number].answers[0])
        is_desirable = batch[number].columns["label"]
        answer_loss = kto(answer, is_desirable=is_desirable, kl=kl, beta=config.beta)
        weight = config.desirable_weight if is_desirable else 1.0
        return {
            "loss": weight * answer_loss / len(batch),
            # The loss is below 0.5 if the answer's log-ratio is on the right side of the KL term.
            "accuracy": agreement(0.5 - answer_loss) / len(batch),
        }

    return [replace(example, answers=example.answers[:1]) for example in batch], loss


def _side_with_reference(logprobs: Tensor, answer: Answer) -> Side:
    """Pair an answer's log-probabilities with that of the reference model, which the example stores."""
    if answer.reference is None:
        raise InputError(
            "the examples lack the log-probabilities of a reference model",
            where="input examples",
            expected="the examples output of the entry tokenmill.alignment.preferences.reference.run",
            fix="add that job as in `tokenmill recipes dpo`, or --set jobs.JOB.config.loss=simpo, which "
            "needs no reference model",
        )
    return Side(logprobs, answer.reference)


class _Preferences(Offline):
    """An ``Offline`` method that also measures which answer the model prefers, and the chosen one's loss."""

    def _measure_row(self, batch: Sequence[Example], number: int, logprobs: Sequence[Tensor], /) -> Terms:
        assert isinstance(self._config, DpoConfig)
        row = batch[number]
        chosen = logprobs[0][-row.answers[0].num_scored :]  # ORPO scores the prompt too
        loss = -chosen.mean() / len(batch)
        # KTO has no pairs. An undesirable answer is not a chosen one, so its loss is marked as missing.
        if self._config.loss == "kto":
            return {CHOSEN_LOSS: loss if row.columns["label"] else loss * math.nan}
        if self._config.loss in ("orpo", "simpo"):
            chosen_lead = chosen.mean() - logprobs[1].mean()
        else:
            chosen_lead = chosen.sum() - logprobs[1].sum()
        return {CHOSEN_LOSS: loss, PREFERENCE: agreement(chosen_lead) / len(batch)}


@role("dpo", model_from="checkpoint")
@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@ports(DpoConfig.ports)
def run(config: DpoConfig, task: Task) -> None:
    """Train a model on preferences, with DPO or a related loss.

    Raises the same errors as ``loop.train``.
    """
    kind: Kind = "labelled" if config.loss == "kto" else "preferences"
    with open_session(config, task) as session:
        batch_objective = functools.partial(objective, config)
        name = PREFERENCE_METHODS.get(str(config.loss), "DPO")
        train(config, session, _Preferences(config, session, kind, Role(), batch_objective, name))
