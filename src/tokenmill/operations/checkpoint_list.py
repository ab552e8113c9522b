"""List the checkpoints of a run's training jobs and the changes of their options.

``tokenmill status`` prints these lists, mainly with ``--checkpoints``.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.operations.tables import print_heading, print_table
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.history import SavedStep, TrainingHistory, compare_inputs, compare_used_options
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of, list_sibling_folders, skip_if_damaged
from tokenmill.run_folder.reporting.units import moment, size
from tokenmill.run_folder.secrets.declared import build_redactor

_MAX_VALUE_CHARACTERS = 80


def list_histories(run_dir: str, job: str = "") -> list[dict[str, Any]]:
    """Return the checkpoints and option changes of each training job of a run, or of one job."""
    training_jobs = [name for name, folder in folders_of(run_dir).items() if is_training(folder)]
    run_name = run_dir.rstrip("/")
    rows = []
    for name, folder in folders_of(run_dir, job).items():
        if name not in training_jobs:
            continue
        history = TrainingHistory(folder)
        # Commands refer to a checkpoint as RUN@STEP, or as RUN:JOB@STEP if the run has several training jobs.
        prefix = run_name if len(training_jobs) == 1 else f"{run_name}:{name}"
        saved_steps = [*history.own_checkpoints]
        # Add a resulting model that was saved before the history branched.
        saved_steps += [saved for saved in history.models if saved not in saved_steps]
        saved_steps.sort(key=lambda saved: saved.step)
        checkpoints = [_describe(saved) | {"name": f"{prefix}@{saved.step}"} for saved in saved_steps]
        other_branches = [
            _describe(saved)
            | {"name": saved.url, "exact_name": f"{run_name}:{saved.folder.folder_name}@{saved.step}"}
            for saved in history.other_checkpoints
        ]
        rows.append(
            {
                "job": name,
                "checkpoints": checkpoints,
                "best_step": _read_best_step(history),
                "changes": _list_changes(history),
                "other_branches": other_branches,
            }
        )
    return rows


def _read_best_step(history: TrainingHistory) -> int | None:
    try:
        return history.best_step
    except TokenmillError:  # `verify` reports a damaged checkpoint
        return None


def list_changes_of_run(run_dir: str, job: str = "") -> dict[str, list[dict[str, Any]]]:
    """Return the changes of options, by job, for each training job that has any."""
    folders = folders_of(run_dir, job)
    histories = {
        name: TrainingHistory(folder) for name, folder in folders.items() if folder.job.kind.is_training
    }
    return {name: _list_changes(history) for name, history in histories.items() if history.changes}


def list_superseded(run_dir: str, job: str = "") -> list[dict[str, Any]]:
    """Return the earlier versions of a run's training jobs that still have their model.

    Each row has a name by which commands can refer to that model.
    """
    rows = []
    training_folders = [folder for folder in folders_of(run_dir, job).values() if folder.job.kind.is_training]
    for current in training_folders:
        for earlier in list_sibling_folders(current.url):
            with skip_if_damaged(earlier.url):
                rows += _describe_superseded(run_dir, earlier, current)
    return rows


def _describe_superseded(run_dir: str, earlier: JobFolder, current: JobFolder) -> list[dict[str, Any]]:
    """Return a list with the row for an earlier training job, or an empty list if it has no result."""
    result = TrainingHistory(earlier).result
    if result is None:
        return []
    differences = [
        *compare_used_options(earlier, current.job),
        *compare_inputs(earlier.sources, current.sources),
    ]
    name = f"{run_dir.rstrip('/')}:{earlier.folder_name}"
    return [{"job": current.job.name, "name": name, "step": result.step, "differs_in": differences}]


def print_superseded(trainings: Sequence[Mapping[str, Any]]) -> None:
    """Print the result of ``list_superseded``, if it has any rows."""
    if trainings:
        print_heading("Superseded models")
        rows = [
            (row["name"], f"{row['step']:,}", ", ".join(row["differs_in"]) or "inputs") for row in trainings
        ]
        print_table(["name", "step", "differs in"], rows)


def _list_changes(history: TrainingHistory) -> list[dict[str, Any]]:
    """Return a training job's changes of options as plain values, with secrets redacted."""
    # Take the secrets from the configs of all segments, since the run no longer declares a secret that was
    # replaced.
    redactor = build_redactor([segment.folder.job.config for segment in history.segments], {}, ())

    def hide(value: Any) -> Any:
        shown = redactor.text(str(value))
        return value if shown == str(value) else shown

    return [asdict(change) | {"old": hide(change.old), "new": hide(change.new)} for change in history.changes]


def _describe(saved: SavedStep) -> dict[str, Any]:
    return {
        "step": saved.step,
        "folder": saved.url,
        "has_state": saved.has_state,
        "kept_as": saved.kept_as,
        "bytes": sum(file.num_bytes for file in storage.list_files(saved.url)),
        "time": storage.read_modification_time(storage.join(saved.url, INDEX_NAME)),
    }


def print_histories(histories: Sequence[Mapping[str, Any]], run_dir: str) -> None:
    """Print the result of ``list_histories``."""
    if not histories:
        print("the run has no training job, and so no checkpoints")
    for history in histories:
        print_heading(f"Checkpoints of {history['job']}")
        _print_checkpoints(history["checkpoints"])
        if history["best_step"] is not None:
            print(f"  the best validation was at step {history['best_step']:,}")
        print_changes(history["job"], history["changes"])
        if history["other_branches"]:
            print_heading(f"Other branches of {history['job']}")
            _print_checkpoints(history["other_branches"])
    resumable_steps = [
        row["step"] for history in histories for row in history["checkpoints"] if row["has_state"]
    ]
    if resumable_steps:
        print(
            f"\nTo go back to an earlier checkpoint: tokenmill resume {shlex.quote(run_dir)} --from-step STEP"
        )


def _print_checkpoints(checkpoints: Sequence[Mapping[str, Any]]) -> None:
    if not checkpoints:
        print("  none yet")
        return
    rows = [
        (
            f"{row['step']:,}",
            moment(row["time"]) if row["time"] else "",
            size(row["bytes"]),
            "full state" if row["has_state"] else "weights",
            row["kept_as"],
            row.get("exact_name", row["name"]),
        )
        for row in checkpoints
    ]
    print_table(["step", "saved", "size", "content", "kept", "name"], rows)


def print_changes(job: str, changes: Sequence[Mapping[str, Any]]) -> None:
    """Print the changes of a training job's options, if there are any."""
    if changes:
        print_heading(f"Option changes of {job}")
    for change in changes:
        old, new = (f"{change[key]!s:.{_MAX_VALUE_CHARACTERS}}" for key in ("old", "new"))
        print(f"  from step {change['step'] + 1:,}: {change['key']} was {old}, is {new}")
