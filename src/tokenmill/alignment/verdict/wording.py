"""The evidence of a tuning in sentences, which claim no more than it shows."""

from dataclasses import dataclass, field
from typing import Any

from tokenmill.alignment.verdict.scores import LOWER_IS_BETTER, MIN_QUESTIONS, Change, Scores, compare
from tokenmill.html.units import counted

__all__: list[str] = []

_FEW_QUESTIONS = 30
_OVERFITTING_CONFIDENCE = 0.99  # the best of about ten noisy measurements is ahead of the last one by chance
_MIN_RISE = 0.02
"""Share by which a metric must worsen to be called overfitting, however narrow the interval is."""
_SUSPECT_RISE = 0.05
"""Share by which a loss must rise to suggest overfitting, however wide the interval is."""
_MIN_RISE_NATS = 0.02
"""A loss near zero rises by a large share without any effect on the answers."""
_COSTLY_RISE = 0.1
"""Share by which the loss of the general texts may rise at a small cost."""
_NAMES = {"kl": "KL to the teacher"}
_ADVISED_SHARE = 0.2
_ADVISED_ROWS = 64


@dataclass(frozen=True, kw_only=True)
class Probes:
    """The measurements that are made only before the training and of its result."""

    general: Scores | None = None
    """The loss of the general texts."""
    swapped: Scores | None = None
    """The loss of the held-out answers after other rows' questions."""
    answers: list[dict[str, Any]] = field(default_factory=list)
    """As ``Scores.answers``; a greedy one also has the ``prompt_ids`` that it follows."""
    remark: str = ""
    """A sentence that explains a missing measurement."""


@dataclass(frozen=True, kw_only=True)
class TuningEvidence:
    """All that a verdict rests on."""

    job: str
    measurements: dict[int, Scores]
    """Step -> its held-out scores: those of step 0, of the best step and of the last one."""
    best_step: int
    last_step: int
    result_step: int
    num_steps: int
    has_training_improved: bool
    """Whether the training rows were fitted better at the end than at the best step."""
    first: Probes | None
    """None if the training was resumed from a checkpoint that does not have them."""
    final: Probes
    num_train_rows: int
    num_heldout_rows: int
    has_eval_data: bool = False
    """Whether the user gave the held-out rows."""

    def change(self, metric: str = "") -> Change | None:
        """Return the change on the held-out rows from step 0 to the result."""
        if not {0, self.result_step} <= self.measurements.keys():
            return None
        return compare(self.measurements[0], self.measurements[self.result_step], metric)

    def general_change(self) -> Change | None:
        """Return the change on the general texts."""
        if self.first is None or self.first.general is None or self.final.general is None:
            return None
        return compare(self.first.general, self.final.general)


def describe_outcome(evidence: TuningEvidence) -> list[str]:
    """Return the verdict proper: the change, and what qualifies it."""
    change = evidence.change()
    if change is None:
        return [_explain_absence(evidence)]
    sentences = [_describe_change(change), _describe_overfitting(evidence)]
    if change.direction > 0 and change.metric == "loss":
        sentences.append(_describe_dependence(evidence))
    return [each for each in sentences if each]


def describe_result(evidence: TuningEvidence) -> list[str]:
    """Return the sentences that are true of the result's weights, which need not be the last step's."""
    sentences = describe_outcome(evidence)
    if evidence.result_step == evidence.last_step:
        return sentences
    overfitting = _describe_overfitting(evidence)
    return [*(each for each in sentences if each != overfitting), _describe_choice(evidence)]


def describe_details(evidence: TuningEvidence) -> list[str]:
    """Return the sentences that follow the verdict: the cost, the choice of the result, and advice."""
    sentences = [_describe_cost(evidence.general_change())]
    if evidence.last_step < evidence.num_steps:
        sentences.append(
            f"The training stopped early, after step {evidence.last_step:,} of {evidence.num_steps:,}, since "
            f"no measurement was better than that of step {evidence.best_step:,}."
        )
    if evidence.result_step != evidence.last_step:
        sentences.append(_describe_choice(evidence))
    elif _describe_overfitting(evidence):
        sentences.append(
            f"Train for fewer steps, or keep the best one: --set jobs.{evidence.job}.config.keep_best=true"
        )
    change = evidence.change()
    if change is not None and change.num_questions < _FEW_QUESTIONS:
        sentences.append(f"So few held-out rows give only a rough picture. {_advise_more_rows(evidence)}")
    if evidence.measurements:
        sentences.append(evidence.final.remark)
    else:
        sentences.append(evidence.final.remark or _advise_more_rows(evidence))
    return [each for each in sentences if each]


def _advise_more_rows(evidence: TuningEvidence) -> str:
    """Advise a larger held-out share only where it is likely to help; rows are held out by a hash."""
    measured = [len(each.questions) for each in evidence.measurements.values()]
    wanted = min(evidence.num_heldout_rows, _ADVISED_ROWS)
    if measured and 2 * max(measured) <= wanted:
        return f"Measure more of them: --set jobs.{evidence.job}.config.heldout_examples={wanted}"
    if evidence.has_eval_data:
        return "Add rows to the file of --eval-data."
    expected = _ADVISED_SHARE * (evidence.num_train_rows + evidence.num_heldout_rows)
    if expected < 1.5 * max(MIN_QUESTIONS, evidence.num_heldout_rows):
        return "Add rows."
    return f"Add rows, or hold out more of them: --validation-share {_ADVISED_SHARE}"


def format_interval(change: Change) -> str:
    """Return the interval of a change, or a dash."""
    return "-" if change.interval is None else f"{change.interval[0]:+.3g} to {change.interval[1]:+.3g}"


def _describe_choice(evidence: TuningEvidence) -> str:
    return (
        f"The result has the weights of step {evidence.result_step:,}, the best one. The same held-out "
        "rows have chosen it, so its figures are a little optimistic."
    )


def _explain_absence(evidence: TuningEvidence) -> str:
    if evidence.first is None:
        return "Unknown: the training began in a release that measured nothing before the first step."
    if evidence.measurements:
        return "Unknown: no held-out row has a finite value both before and after the training."
    return "Unknown: no held-out row was measured, so nothing shows whether the training helped."


def _describe_change(change: Change) -> str:
    rows = counted(change.num_rows, "row")
    if change.num_questions < change.num_rows:
        rows += f" with {counted(change.num_questions, 'different question')}"
    name = _NAMES.get(change.metric, change.metric)
    figures = f"the held-out {name} went from {change.before:.3g} to {change.after:.3g} on {rows}"
    if change.interval is None:
        return f"Too few rows to tell: {figures}, and a verdict needs {MIN_QUESTIONS} different ones."
    word = {1: "Better", 0: "No clear gain", -1: "Worse"}[change.direction]
    return f"{word}: {figures} (95 % interval of the change: {format_interval(change)})."


def _describe_overfitting(evidence: TuningEvidence) -> str:
    steps = (evidence.best_step, evidence.last_step)
    if not evidence.has_training_improved or not set(steps) <= evidence.measurements.keys():
        return ""
    best, last = (evidence.measurements[step] for step in steps)
    change = compare(best, last, confidence=_OVERFITTING_CONFIDENCE)
    if change is None:
        return ""
    distance = abs(change.after - change.before)
    if change.metric in LOWER_IS_BETTER and distance <= _MIN_RISE_NATS:
        return ""
    if change.direction < 0 and distance > _MIN_RISE * abs(change.before):
        word = "Overfitting"
    elif change.metric == "loss" and change.after > (1 + _SUSPECT_RISE) * change.before:
        word = "Probably overfitting"
    else:
        return ""
    return (
        f"{word}: the held-out {_NAMES.get(change.metric, change.metric)} was best at step {steps[0]:,} "
        f"({change.before:.3g}) and was {change.after:.3g} at step {steps[1]:,}, while that of the training "
        "rows kept improving."
    )


def _describe_dependence(evidence: TuningEvidence) -> str:
    """Say whether a lower loss is more than the format of the answers, which needs no question."""
    assert evidence.first is not None
    own = [evidence.measurements[step] for step in (0, evidence.result_step)]
    old, new = evidence.first.swapped, evidence.final.swapped
    if old is None or new is None or (now := compare(new, own[1])) is None:
        return "A lower loss may come from format and style alone."
    figures = f"their loss is {now.before:.3g} after other rows' questions, {now.after:.3g} after their own"
    if now.direction <= 0:
        return f"The gain may be format and style alone: the question does not clearly matter ({figures})."
    growth = compare(_subtract(own[0], old), _subtract(own[1], new))
    if growth is not None and growth.direction > 0:
        return f"The gain is more than format: the answers depend more on the question now ({figures})."
    return (
        "The gain may be format and style alone: the answers depend on the question, but not clearly more "
        f"than before ({figures})."
    )


def _subtract(own: Scores, swapped: Scores) -> Scores:
    """Return each answer's loss after its own question, less that after another one."""
    pairs = zip(own.values["loss"], swapped.values["loss"], strict=True)
    gaps = [None if one is None or other is None else one - other for one, other in pairs]
    return Scores(values={"loss": gaps}, metric="loss", weights=own.weights, questions=own.questions)


def _describe_cost(change: Change | None) -> str:
    if change is None:
        return ""
    figures = f"the loss on {change.num_rows} short general texts went from {change.before:.3g} to "
    figures += f"{change.after:.3g}"
    if change.direction >= 0:
        return f"General ability: a quick check finds no clear cost; {figures}."
    if change.after <= (1 + _COSTLY_RISE) * change.before:
        return f"General ability: a quick check finds a small cost; {figures}."
    return (
        f"General ability has suffered: {figures}. A lower learning rate, fewer steps or LoRA usually "
        "forget less."
    )
