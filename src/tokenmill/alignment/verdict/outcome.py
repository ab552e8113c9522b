"""The rules that derive the outcome of a fine-tuning job from its evidence.

``summary`` and ``wording`` report the outcome, and the ``Assessor`` uses the same rules to choose the best
step. Only ``better`` claims a gain on the task:

    better, worse    the main held-out metric has clearly improved, or clearly worsened
    no_clear_gain    the change is within the noise, or too small to matter
    format_only      there is a gain, but the answers are not clearly above chance
    proxy_gain       a metric such as the loss has improved, which does not show more right answers
    mixed            there is a gain, but also a high cost or leaked held-out rows
    unchanged        the job has kept the weights of step 0
    too_few_rows     there are too few held-out questions for a confidence interval
    unknown          there is no measurement to compare

A collapse of the chosen answers' likelihood can also make the outcome ``worse``.
"""

import math
from dataclasses import replace
from typing import Literal

from tokenmill.alignment.verdict.evidence import SelectingMetric, TuningEvidence
from tokenmill.alignment.verdict.scores import CHOSEN_LOSS, PREFERENCE, RIGHT, ScoreChange, Scores, compare

Outcome = Literal[
    "better",
    "worse",
    "no_clear_gain",
    "format_only",
    "mixed",
    "proxy_gain",
    "unchanged",
    "too_few_rows",
    "unknown",
]

_COSTLY_RISE = 0.1
"""Relative rise of a loss, on general texts or chosen answers, above which the cost is not small."""
_COLLAPSE_NATS = 1.0
"""Rise of a loss that counts as a collapse. Each token then keeps about a third of its probability."""
_COLLAPSE_RISE = 0.5
"""Relative rise of the loss on general texts above which general ability counts as lost."""
_MAX_ABLE_SHARE = 0.7
"""Largest loss on general texts, as a share of the loss of uniform guessing, of a model that knows English.

A model above it has no general ability to lose.
"""
_MAX_LEAKED_SHARE = 0.05
"""Largest tolerated share of held-out rows with a near-duplicate among the training rows.

It applies if the part of the gain that such rows explain cannot be estimated.
"""


def decide(evidence: TuningEvidence) -> tuple[Outcome, ScoreChange | None]:
    """Return the outcome of a fine-tuning job, and the change of the metric that it is based on."""
    change = evidence.main_change()
    if change is None:
        return "unknown", None
    if evidence.discarded:
        return "unchanged", change
    if change.interval is None:
        return "too_few_rows", change
    chosen_loss = evidence.change(CHOSEN_LOSS)
    # A collapse of the chosen answers is the outcome, unless the right answers have clearly changed.
    if has_collapsed(chosen_loss) and not (change.metric == RIGHT and change.effect):
        return "worse", chosen_loss
    if change.effect <= 0:
        return ("worse" if change.effect else "no_clear_gain"), change
    outcome = _classify_gain(evidence, change)
    if outcome != "format_only" and _has_objection(evidence, change):
        outcome = "mixed"
    return outcome, change


def _classify_gain(evidence: TuningEvidence, change: ScoreChange) -> Outcome:
    """Classify a clear improvement as ``better``, ``format_only`` or ``proxy_gain``."""
    if change.metric == RIGHT:
        assert evidence.final.chance is not None
        return "better" if evidence.final.chance.is_beaten(evidence.confidence) else "format_only"
    if change.metric in (PREFERENCE, "accuracy"):
        return "better" if _beats_coin(evidence, change.metric) else "proxy_gain"
    if find_learned_term(evidence):
        return "better"
    return "format_only" if evidence.task_terms and not list_untested_terms(evidence) else "proxy_gain"


def list_untested_terms(evidence: TuningEvidence) -> dict[str, str]:
    """Return the reward terms that could not be compared with chance, each with the reason."""
    return {
        name: chance.obstacle for name, chance in evidence.task_terms.items() if chance and chance.obstacle
    }


def _beats_coin(evidence: TuningEvidence, metric: str) -> bool:
    """Return whether the result's ``metric`` is significantly above the 0.5 of a coin flip."""
    scores = evidence.measurements[evidence.result_step]
    coin = replace(scores, values={metric: [0.5] * len(scores.questions)})
    lead = compare(coin, scores, metric, evidence.confidence)
    return lead is not None and lead.direction > 0


def find_learned_term(evidence: TuningEvidence) -> str:
    """Return the name of a task-checking reward term that has clearly risen and beats chance.

    A term without a comparison with chance only has to rise. Returns an empty string if there is no such
    term.
    """
    for name, chance in evidence.task_terms.items():
        change = evidence.change(name)
        if change and change.effect > 0 and (chance is None or chance.is_beaten(evidence.confidence)):
            return name
    return ""


def _has_objection(evidence: TuningEvidence, change: ScoreChange) -> bool:
    """Return whether a cost or leaked held-out rows turn a gain into the outcome ``mixed``."""
    chosen_loss = replace(evidence, num_candidates=1).change(CHOSEN_LOSS)
    if has_collapsed(chosen_loss) or (change.metric != RIGHT and has_costly_rise(chosen_loss)):
        return True
    if find_fallen_term(evidence) or _has_lost_general_ability(evidence):
        return True
    # Object if memorized rows could explain half of the gain or more.
    leaked_share = evidence.num_leaked_rows / max(1, evidence.num_heldout_rows)
    chance = evidence.final.chance
    if change.metric == RIGHT and chance and leaked_share:
        return 2 * leaked_share >= change.after - max(change.before, chance.blind)
    return leaked_share > _MAX_LEAKED_SHARE


def find_fallen_term(evidence: TuningEvidence) -> ScoreChange | None:
    """Return the change of the first task-checking reward term that has clearly fallen, or None."""
    changes = map(replace(evidence, num_candidates=1).change, evidence.task_terms)
    return next((change for change in changes if change and change.effect < 0), None)


def has_costly_rise(loss: ScoreChange | None) -> bool:
    """Return whether a loss has risen by more than a small amount.

    The rise need not be statistically significant, since it only leads to a warning.
    """
    return loss is not None and loss.after - loss.before > max(_COSTLY_RISE * loss.before, loss.min_effect)


def has_collapsed(loss: ScoreChange | None) -> bool:
    """Return whether a loss has clearly risen so far that the model no longer produces those answers."""
    return loss is not None and loss.direction < 0 and loss.after - loss.before > _COLLAPSE_NATS


def _has_lost_general_ability(evidence: TuningEvidence) -> bool:
    loss = evidence.general_change()
    if loss is None or loss.before > _MAX_ABLE_SHARE * math.log(evidence.vocab_size):
        return False
    return loss.direction < 0 and loss.after > (1 + _COLLAPSE_RISE) * loss.before


def rank_step(
    scores: Scores, start: Scores | None, selection: SelectingMetric | None = None
) -> tuple[float, ...]:
    """Return a sort key for a step's scores, which is lower for a better step.

    The key is ``Scores.rank``, except that a step sorts last if the likelihood of the chosen answers has
    collapsed since ``start``. With a ``selection``, its metric comes first, and the other parts only break
    ties.
    """
    rank = (start is not None and has_collapsed(compare(start, scores, CHOSEN_LOSS)), *scores.rank())
    return (selection.rank(scores), *rank) if selection else rank


def is_start_best(evidence: TuningEvidence) -> bool:
    """Return whether the model was at least as good before training as at ``evidence.result_step``."""
    if not {0, evidence.result_step} <= evidence.measurements.keys():
        return False
    if evidence.selection:
        first = evidence.measurements[0]
        result = evidence.measurements[evidence.result_step]
        return rank_step(first, first, evidence.selection) <= rank_step(result, first, evidence.selection)
    # This only chooses the weights and claims no significance, so it needs no Bonferroni correction.
    outcome, _ = decide(replace(evidence, num_candidates=1))
    if outcome in ("better", "worse"):
        return outcome == "worse"
    start = evidence.measurements[0].rank()
    return math.isfinite(start[0]) and start <= evidence.measurements[evidence.result_step].rank()
