"""Publish the verdict of a fine-tuning job in the job's report and in its output checkpoint.

The *verdict* says whether training has improved the model on the held-out rows. The training loop calls this
module. The checkpoint gets a record in ``state.extra["tuning"]`` with the method, the data, the options and
the verdict.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.alignment.examples import PROMPT_SETTINGS
from tokenmill.alignment.verdict.assessor import Subject
from tokenmill.alignment.verdict.evidence import TuningEvidence
from tokenmill.alignment.verdict.outcome import decide
from tokenmill.alignment.verdict.scores import CHOSEN_LOSS, PREFERENCE, ScoreChange
from tokenmill.alignment.verdict.wording import (
    describe_details,
    describe_outcome,
    describe_result,
    format_interval,
    list_doubts,
)
from tokenmill.config.values import plain
from tokenmill.models.tuning import Tuning
from tokenmill.operations.results import ANSWERS_TITLE, CHANGES_TITLE, VERDICT_TITLE
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder

_OPTIONS = ("learning_rate", "batch_size", "schedule", "seed", "loss", "beta", "num_samples")


def describe_start(subject: Subject, source: State) -> dict[str, Any]:
    """Return the part of the ``tuning`` record that is known before the first step.

    ``source`` is the state of the checkpoint that is fine-tuned. Unknown values are left out.
    """
    origin = subject.heldout.origin
    tuning: dict[str, Any] = {"method": subject.method, "num_rows": len(subject.train)}
    # If the source is itself fine-tuned, it was not imported, but its record names the original base model.
    if base := Tuning.from_extra(source.extra).to_record().get("base"):
        tuning["base"] = base
    if origin.get("files"):
        tuning["data"] = origin["files"]
    if "public_weights" in origin:
        tuning["source_weights"] = origin["public_weights"]
    return tuning | {name: origin[name] for name in (*PROMPT_SETTINGS, "columns") if name in origin}


def describe_tuning(subject: Subject, evidence: TuningEvidence, source: State) -> dict[str, Any]:
    """Return the complete ``tuning`` record, which adds the options and the verdict to ``describe_start``."""
    tuning = describe_start(subject, source)
    tuning["options"] = _list_options(subject, evidence)
    tuning["verdict"] = " ".join(describe_result(evidence))
    tuning["outcome"], change = decide(evidence)
    tuning["doubts"] = [{"kind": kind, "text": text} for kind, text in list_doubts(evidence).items()]
    if change:
        tuning["changes"] = {
            name: _record_change(metric_change) for name, metric_change in evidence.list_changes().items()
        }
    # Scripts compare this between runs, so its metric depends on the method, and never on the outcome.
    if heldout := evidence.change(PREFERENCE) or evidence.change():
        tuning["heldout"] = _record_change(heldout)
    if examples := _pair_answers(evidence):
        tuning["examples"] = examples
    return tuning


def list_earlier_options(task: Task, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier values of those ``options`` that ``resume`` changed during the job.

    The keys have the form "OPTION up to step N".
    """
    if not task.job.branched_from:
        return {}
    changes = TrainingHistory(JobFolder(task.job_url)).changes
    return {
        f"{change.key} up to step {change.step}": change.old for change in changes if change.key in options
    }


def _record_change(change: ScoreChange) -> dict[str, Any]:
    """Return a metric's values before and after training as a plain dict, with the interval if it has one."""
    record = {name: getattr(change, name) for name in ("metric", "before", "after", "num_rows")}
    if change.shown_interval:
        record["interval"] = list(change.shown_interval)
    return record


def _list_options(subject: Subject, evidence: TuningEvidence) -> dict[str, Any]:
    """Return the training options that are worth recording in the output checkpoint."""
    config = subject.config
    options = {name: plain(getattr(config, name)) for name in _OPTIONS if hasattr(config, name)}
    options["num_steps"] = evidence.last_step
    # Record the epochs only if they set the length of the run, and the run was not cut short.
    if not config.num_steps and evidence.last_step == evidence.num_steps:
        options["num_epochs"] = config.num_epochs
    if config.batch_option != "batch_size":
        del options["batch_size"]
        options[config.batch_option] = getattr(config, config.batch_option)
    if config.keep_best:
        options["best_step"] = evidence.result_step
    # Only some methods' configs have `loss_type` and `environment`.
    if isinstance(loss_type := getattr(config, "loss_type", None), str):
        options["loss_type"] = loss_type
    if mixture := getattr(getattr(config, "environment", None), "mixture", ()):
        options["environments"] = ", ".join(
            f"{member.label} (weight {member.weight:g})" for member in mixture
        )
    if config.lora:
        options |= {"lora.rank": config.lora.rank, "lora.alpha": config.lora.alpha, "nf4": config.nf4}
        if config.lora.experts:
            options["lora.experts"] = True
        if config.lora.dropout:
            options["lora.dropout"] = config.lora.dropout
    return options


def _pair_answers(evidence: TuningEvidence) -> list[dict[str, Any]]:
    """Return each sample question with the base model's answer and the result's answer."""
    if evidence.first is None:
        return []
    # A job that was resumed on other ranks may have the answers of only one of the two models.
    pairs = zip(evidence.first.answers, evidence.final.answers, strict=False)
    examples: list[dict[str, Any]] = []
    for old, new in pairs:
        example = {
            "prompt": new["prompt"],
            "expected": new["expected"],
            "before": old["answer"],
            "after": new["answer"],
        }
        if "prompt_ids" in new:
            example["prompt_ids"] = new["prompt_ids"]
        examples.append(example)
    return examples


def report_verdict(task: Task, evidence: TuningEvidence) -> None:
    """Log the verdict, and add it to the job's report with a table of metrics and the sample answers."""
    name = task.job.name
    sentences = [*describe_outcome(evidence), *describe_details(evidence)]
    task.log.info("%s", " ".join(sentences))
    task.report.note(f"{VERDICT_TITLE}{name}", *sentences)
    changes: dict[str, ScoreChange | None] = {
        _label_metric(metric, evidence): change for metric, change in evidence.list_changes().items()
    }
    changes["loss on general texts"] = evidence.general_change()
    rows = [
        [label, f"{change.before:.4g}", f"{change.after:.4g}", format_interval(change), change.num_rows]
        for label, change in changes.items()
        if change is not None
    ]
    if rows:
        columns = ["metric", "before", "after", "change, 95 % interval", "rows"]
        task.report.table(f"{CHANGES_TITLE}{name}", columns=columns, rows=rows)
    if answers := _pair_answers(evidence):
        items = [{"title": answer["prompt"], "text": _join_answers(answer)} for answer in answers]
        task.report.texts(f"{ANSWERS_TITLE}{name}", items=items)


def _label_metric(metric: str, evidence: TuningEvidence) -> str:
    """Return the label of a metric in the report's table."""
    if metric == "accuracy" and CHOSEN_LOSS in evidence.measurements[evidence.last_step].values:
        return "held-out margins above 0"  # "accuracy" could be mistaken for the share of right answers
    # A terminal would cut off the long form just where the environments' names differ.
    return f"held-out {metric}".replace("held-out reward/environment/", "reward of ")


def _join_answers(answers: dict[str, str]) -> str:
    """Return the expected answer and the answers before and after training, one per line."""
    names = ("expected", "before", "after") if answers["expected"] else ("before", "after")
    return "\n".join(f"{name}: {' '.join(answers[name].split()) or '(nothing)'}" for name in names)
