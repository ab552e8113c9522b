"""Turn the evidence of a fine-tuning job into the sentences of its verdict.

``summary`` puts the sentences into the log, the report and the output checkpoint. They must claim no more
than the evidence shows. Most ``_describe_*`` functions return an empty string if they have nothing to say.
"""

from dataclasses import replace

from tokenmill.alignment.verdict.evidence import SelectingMetric, TuningEvidence
from tokenmill.alignment.verdict.outcome import (
    Outcome,
    decide,
    find_fallen_term,
    find_learned_term,
    has_costly_rise,
    list_untested_terms,
)
from tokenmill.alignment.verdict.scores import (
    CHOSEN_LOSS,
    LOWER_IS_BETTER,
    MIN_QUESTIONS,
    PREFERENCE,
    RIGHT,
    ScoreChange,
    Scores,
    compare,
)
from tokenmill.run_folder.reporting.units import counted

_FEW_QUESTIONS = 30
"""With fewer held-out questions, the verdict warns that it is only a rough picture."""
_FEW_ROWS = "So few held-out rows give only a rough picture."
_OVERFITTING_CONFIDENCE = 0.99  # the best of about ten noisy measurements is ahead of the last one by chance
_MIN_RISE = 0.02
"""Smallest relative worsening that is called overfitting, however narrow the interval is."""
_SUSPECT_RISE = 0.05
"""Relative rise of the loss that is called probable overfitting, however wide the interval is."""
_MIN_RISE_NATS = 0.02
"""Smallest absolute rise of a loss that is called overfitting.

A loss near zero can rise by a large share without any effect on the answers.
"""
_NAMES = {"kl": "KL to the teacher", PREFERENCE: "preference for the chosen answers"}
_HEADINGS = {
    "better": "Better",
    "worse": "Worse",
    "no_clear_gain": "No clear gain",
    "format_only": "Format only",
    "mixed": "Mixed",
}
_SATURATED_SHARE = 0.9
_ADVISED_SHARE = 0.2
_ADVISED_ROWS = 64


def describe_outcome(evidence: TuningEvidence) -> list[str]:
    """Return the main sentences of the verdict, which state the change and its caveats."""
    outcome, change = decide(evidence)
    if change is None:
        return [_explain_absence(evidence)]
    if evidence.discarded:
        return [_describe_unchanged(evidence.discarded)]
    sentences = [_describe_change(outcome, change), _describe_overfitting(evidence)]
    if change.effect > 0 and outcome != "mixed":
        sentences.append(_describe_gain(evidence, outcome, change))
    sentences += _list_objections(evidence, outcome, change).values()
    return [sentence for sentence in sentences if sentence]


def describe_result(evidence: TuningEvidence) -> list[str]:
    """Return the verdict's sentences about the weights that the job outputs.

    If these are not the last step's weights, the choice of the step is described instead of later
    overfitting.
    """
    sentences = describe_outcome(evidence)
    if evidence.result_step in (0, evidence.last_step):
        return sentences
    overfitting = _describe_overfitting(evidence)
    return [*(sentence for sentence in sentences if sentence != overfitting), _describe_choice(evidence)]


def list_doubts(evidence: TuningEvidence) -> dict[str, str]:
    """Return the caveats that must be shown together with the outcome, keyed by their kind."""
    outcome, change = decide(evidence)
    if evidence.discarded:
        return {}
    doubts = _list_objections(evidence, outcome, change) if change else {}
    if change and outcome == "format_only":
        doubts["format"] = _describe_gain(evidence, outcome, change)
    general = evidence.general_change()
    if general and general.direction < 0 and has_costly_rise(general):
        doubts["general_ability"] = _describe_cost(evidence)
    if evidence.result_step == evidence.last_step:
        doubts["overfitting"] = _describe_overfitting(evidence)
    doubts["best_step"] = _describe_choice(evidence)
    if change and change.num_questions < _FEW_QUESTIONS:
        doubts["few_rows"] = _FEW_ROWS
    return {kind: text for kind, text in doubts.items() if text}


def describe_details(evidence: TuningEvidence) -> list[str]:
    """Return the sentences that follow the verdict, on general ability, the chosen step and advice."""
    sentences = [] if evidence.discarded else [_describe_cost(evidence)]
    if evidence.last_step < evidence.num_steps:
        measurement = _name_selected(evidence.selection) if evidence.selection else "measurement"
        sentences.append(
            f"Training stopped early, after step {evidence.last_step:,} of {evidence.num_steps:,}, since "
            f"no later {measurement} was better than that of step {evidence.best_step:,}."
        )
    sentences.append(_describe_choice(evidence))
    if evidence.result_step == evidence.last_step and _describe_overfitting(evidence):
        sentences.append(
            f"Train for fewer steps, or keep the best one: --set jobs.{evidence.job}.config.keep_best=true"
        )
    change = evidence.main_change()
    if change is not None and change.num_questions < _FEW_QUESTIONS:
        sentences.append(f"{_FEW_ROWS} {_advise_more_rows(evidence)}")
    if evidence.measurements:
        sentences.append(evidence.final.remark)
    else:
        sentences.append(evidence.final.remark or _advise_more_rows(evidence))
    return [sentence for sentence in sentences if sentence]


def _advise_more_rows(evidence: TuningEvidence) -> str:
    """Return advice on how to get more measured held-out rows.

    Rows are held out by a hash, so a larger share is suggested only if it is likely to add enough of them.
    """
    measured = [len(scores.questions) for scores in evidence.measurements.values()]
    wanted = min(evidence.num_heldout_rows, _ADVISED_ROWS)
    if measured and 2 * max(measured) <= wanted:
        return (
            f"Measure more of the held-out rows: --set jobs.{evidence.job}.config.heldout_examples={wanted}"
        )
    if evidence.has_eval_data:
        return "Add rows to the --eval-data file."
    expected = _ADVISED_SHARE * (evidence.num_train_rows + evidence.num_heldout_rows)
    has_few_rows = expected < 1.5 * max(MIN_QUESTIONS, evidence.num_heldout_rows)
    if not evidence.num_heldout_rows:  # the share may be 0, and then more rows alone change nothing
        advice = (
            "Hold out some rows, and add more for a clear verdict" if has_few_rows else "Hold out some rows"
        )
        return f"{advice}: --validation-share {_ADVISED_SHARE}"
    if has_few_rows:
        return "Add rows."
    return f"Add rows, or hold out more of them: --validation-share {_ADVISED_SHARE}"


def format_interval(change: ScoreChange) -> str:
    """Format the confidence interval of a change, or return "-" if there is none to show."""
    interval = change.shown_interval
    return "-" if interval is None else f"{interval[0]:+.3g} to {interval[1]:+.3g}"


def _describe_choice(evidence: TuningEvidence) -> str:
    """Say how the result's step was chosen, and that the choice makes its figures optimistic."""
    if evidence.discarded or evidence.num_candidates == 1:
        return ""
    if selection := evidence.selection:
        value = evidence.measurements[evidence.result_step].task_metrics[selection.key]
        if value == evidence.measurements[0].task_metrics[selection.key]:
            return (
                f"The result has the weights of step {evidence.result_step:,}. No step has improved the "
                f"{_name_selected(selection)}, which was {value:.3g} before the training, so the held-out "
                "rows have chosen among the steps with that value."
            )
        return (
            f"The result has the weights of step {evidence.result_step:,}, which has the best "
            f"{_name_selected(selection)}: {value:.3g} on {counted(selection.num_items, 'item')}. "
            f"These items have chosen it among {evidence.num_candidates:,} steps, so that figure may be "
            "optimistic. The intervals are widened to allow for the choice."
        )
    which = "the best one" if evidence.result_step == evidence.best_step else "the last one"
    return (
        f"The result has the weights of step {evidence.result_step:,}, {which}. The same held-out rows have "
        f"chosen it among {evidence.num_candidates:,} steps, so its figures may be optimistic. The intervals "
        "are widened to allow for that."
    )


def _name_selected(selection: SelectingMetric) -> str:
    _, task, metric = selection.key.split("/")
    return f"{metric} of {task}"


def _describe_unchanged(discarded: TuningEvidence) -> str:
    """Say why the job kept the weights of step 0. ``discarded`` is the evidence of the best later step."""
    if selection := discarded.selection:
        step = discarded.result_step
        before = discarded.measurements[0].task_metrics[selection.key]
        after = discarded.measurements[step].task_metrics[selection.key]
        return (
            "Unchanged: the result has the weights of step 0, since no later step had a better "
            f"{_name_selected(selection)}. It was {before:.3g} before the training, and {after:.3g} at step "
            f"{step:,}, the best later one."
        )
    outcome, change = decide(replace(discarded, num_candidates=1))
    if outcome != "worse":
        change = discarded.change(discarded.measurements[0].metric)
    text = "Unchanged: the result has the weights of step 0, since no later step was better."
    if change is None:
        return text
    return f"{text} By step {discarded.result_step:,}, the best later one, {_format_figures(change)}."


def _explain_absence(evidence: TuningEvidence) -> str:
    """Say why the outcome is unknown."""
    if evidence.first is None:
        return "Unknown: the training's checkpoint has no measurement from before the first step."
    if evidence.measurements:
        return "Unknown: no held-out row has a finite value both before and after the training."
    return "Unknown: no held-out row was measured, so nothing shows whether the training helped."


def _format_figures(change: ScoreChange) -> str:
    rows = counted(change.num_rows, "held-out row" if change.metric == RIGHT else "row")
    if change.num_questions < change.num_rows:
        rows += f" in {counted(change.num_questions, 'group')} of similar questions"
    if change.metric == RIGHT:
        before = round(change.before * change.num_rows)
        after = round(change.after * change.num_rows)
        return f"right answers went from {before:,} to {after:,} of {rows}"
    name = _NAMES.get(change.metric, change.metric)
    return f"the held-out {name} went from {change.before:.3g} to {change.after:.3g} on {rows}"


def _describe_change(outcome: Outcome, change: ScoreChange) -> str:
    figures = _format_figures(change)
    if change.interval is None:
        return f"Too few rows to tell: {figures}, and a verdict needs {MIN_QUESTIONS} different ones."
    if outcome == "proxy_gain":
        name = "KL" if change.metric == "kl" else change.metric
        heading = f"Lower {name}" if change.metric in LOWER_IS_BETTER else f"Higher {name}"
    elif _is_saturated(outcome, change):
        heading = "No room for a gain"
    else:
        heading = _HEADINGS[outcome]
    if change.shown_interval is None:
        return f"{heading}: {figures}."
    interval = format_interval(change)
    if change.metric == RIGHT:
        interval = " to ".join(f"{bound * change.num_rows:+.1f}" for bound in change.interval) + " rows"
    size = ", which is too little to matter" if change.direction and not change.effect else ""
    return f"{heading}: {figures} (95 % interval of the change: {interval}){size}."


def _is_saturated(outcome: Outcome, change: ScoreChange) -> bool:
    """Return whether a share shows no gain because it was already near its maximum before the training."""
    is_share = change.metric in (RIGHT, PREFERENCE)
    return outcome == "no_clear_gain" and is_share and min(change.before, change.after) >= _SATURATED_SHARE


def _describe_gain(evidence: TuningEvidence, outcome: Outcome, change: ScoreChange) -> str:
    """Say whether a gain is more than what a model can learn without reading the questions."""
    if change.metric == "loss":
        return _describe_dependence(evidence)
    if change.metric == RIGHT:
        assert evidence.final.chance is not None
        figures = f"guessing would get about {evidence.final.chance.blind * change.num_rows:.0f} right"
    else:
        name = find_learned_term(evidence) or next(iter(evidence.task_terms), "")
        term = evidence.change(name)
        chance = evidence.task_terms.get(name)
        if outcome == "format_only" and term and term.effect <= 0:
            return f"The term that checks the task has not clearly risen: {_format_figures(term)}."
        if chance is None or outcome == "proxy_gain":
            return ""
        figures = (
            f"{name} is {chance.own:.3g}, and {chance.blind:.3g} if the answers are shuffled among the rows"
        )
    if outcome == "format_only":
        return f"The gain may be format and style alone, since it is not clearly above chance: {figures}."
    return f"The gain is more than format: {figures}."


def _list_objections(evidence: TuningEvidence, outcome: Outcome, change: ScoreChange) -> dict[str, str]:
    """Return a sentence for each finding that weakens the outcome, keyed by its kind."""
    objections = {}
    if _is_saturated(outcome, change):
        objections["saturated"] = (
            "The model already got almost all of these rows right before the training, so they cannot show a "
            "gain. Measure it on harder rows: --eval-data FILE"
        )
    if outcome == "proxy_gain":
        objections["not_scored"] = _explain_proxy(evidence, change)
    chosen_loss = evidence.change(CHOSEN_LOSS)
    if chosen_loss and chosen_loss != change and has_costly_rise(chosen_loss):
        objections["chosen_answers"] = (
            f"The chosen answers have become less likely: their loss went from {chosen_loss.before:.3g} to "
            f"{chosen_loss.after:.3g}. A lower learning rate, or sft_weight for pairs, usually prevents that."
        )
    term = find_fallen_term(evidence) if outcome != "worse" else None
    if term:
        objections["reward_term"] = f"A part of the task got worse: {_format_figures(term)}."
    if evidence.num_leaked_rows:
        objections["near_copies"] = (
            f"The training rows hold near-copies of {evidence.num_leaked_rows:,} of the "
            f"{evidence.num_heldout_rows:,} held-out rows, so a gain may come from learning by heart."
        )
    if change.metric == RIGHT and evidence.first:
        before = evidence.first.num_cut_off
        after = evidence.final.num_cut_off
        num_changed = abs(change.after - change.before) * change.num_rows
        # Whether the change in cut-off answers could explain at least half of the change in right answers.
        explains_half = change.effect * 2 * (before - after) >= num_changed > 0
        if explains_half or 2 * max(before, after) > change.num_rows:
            objections["cut_off"] = (
                "Answers that were cut off as far too long count as wrong: "
                f"{before:,} before the training, and {after:,} after it."
            )
    return objections


def _explain_proxy(evidence: TuningEvidence, change: ScoreChange) -> str:
    """Say why the improved metric does not show a gain on the task."""
    if change.metric in (PREFERENCE, "accuracy"):
        return "That is not clearly above the 0.5 of guessing."
    if untested := list_untested_terms(evidence):
        return " ".join(
            f"The term {name} was not compared with chance, since {reason}."
            for name, reason in untested.items()
        )
    if evidence.final.right:
        return "The answers cannot be compared, since they were not scored when the training began."
    return "No checker has scored the answers, so this does not show that more of them are right."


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
    """Say whether a lower loss means more than a learned answer format.

    A format helps after any question. So each answer's loss after its own question is compared with its loss
    after another row's question, and that gap is compared with the base model's.
    """
    assert evidence.first is not None
    unswapped = [evidence.measurements[step] for step in (0, evidence.result_step)]
    swapped_before = evidence.first.swapped
    swapped_after = evidence.final.swapped
    question_effect = None
    if swapped_before is not None and swapped_after is not None:
        question_effect = compare(swapped_after, unswapped[1], confidence=evidence.confidence)
    if swapped_before is None or swapped_after is None or question_effect is None:
        return "A lower loss may come from format and style alone."
    figures = (
        f"their loss is {question_effect.before:.3g} after other rows' questions, "
        f"{question_effect.after:.3g} after their own"
    )
    if question_effect.direction <= 0:
        return f"The gain may be format and style alone: the question does not clearly matter ({figures})."
    growth = compare(
        _subtract(unswapped[0], swapped_before),
        _subtract(unswapped[1], swapped_after),
        confidence=evidence.confidence,
    )
    if growth is not None and growth.direction > 0:
        return f"The gain is more than format: the answers depend more on the question now ({figures})."
    return (
        "The gain may be format and style alone: the answers depend on the question, but not clearly more "
        f"than before ({figures})."
    )


def _subtract(unswapped: Scores, swapped: Scores) -> Scores:
    """Return each answer's loss after its own question minus its loss after another row's question."""
    pairs = zip(unswapped.values["loss"], swapped.values["loss"], strict=True)
    gaps = [
        None if loss is None or swapped_loss is None else loss - swapped_loss for loss, swapped_loss in pairs
    ]
    return Scores(
        values={"loss": gaps}, metric="loss", weights=unswapped.weights, questions=unswapped.questions
    )


def _describe_cost(evidence: TuningEvidence) -> str:
    """Say how much general ability the model has lost, judged by the loss on the general texts."""
    change = evidence.general_change()
    if change is None:
        return ""
    figures = f"the loss on {change.num_rows} short general texts went from {change.before:.3g} to "
    figures += f"{change.after:.3g}"
    if change.effect >= 0:  # a certain rise may still be too small to matter
        return f"General ability: a quick check finds no clear cost; {figures}."
    if not has_costly_rise(change):
        return f"General ability: a quick check finds a small cost; {figures}."
    if evidence.has_lora:
        advice = "A lower learning rate or fewer steps usually forget less."
    else:
        advice = "A lower learning rate, fewer steps or LoRA usually forget less."
    return f"General ability has suffered: {figures}. {advice}"
