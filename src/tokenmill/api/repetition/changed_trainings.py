"""Trainings whose options were changed on the way, so that the run's last command does not describe them."""

import itertools

from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.files.paths import parse_job_path
from tokenmill.run_folder.history import TrainingHistory, compare_used_options
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, skip_if_damaged
from tokenmill.run_folder.secrets.declared import build_redactor

__all__: list[str] = []


def describe_changed_trainings(run_url: str) -> dict[str, str]:
    """Return by job where it went on from a checkpoint of its earlier options, and what those were."""
    found = {}
    for name, folder in folders_of(run_url).items():
        with skip_if_damaged(folder.url):
            if changes := _list_changes(folder):
                found[name] = "; ".join(changes)
    return found


def _list_changes(last: JobFolder) -> list[str]:
    """Return a clause for each earlier folder whose checkpoint a training has taken over, oldest first."""
    history = TrainingHistory(last)
    own = [segment for segment in history.segments if history.is_own(segment.folder)]
    clauses = []
    if own and own[0] is history.segments[0] and own[0].start.step:
        lost = parse_job_path(own[0].start.checkpoint)
        if lost and lost.job == last.job.name and not last.job.inputs.keys() & {"checkpoint", RESUME_INPUT}:
            clauses.append(f"until step {own[0].start.step}, it had other options")
    for earlier, later in itertools.pairwise(own):
        clauses.append(f"until step {later.start.step}, {_describe_options(earlier.folder, last)}")
    return clauses


def _describe_options(earlier: JobFolder, later: JobFolder) -> str:
    redactor = build_redactor(earlier.job.config, {}, ())  # the run no longer declares a replaced secret
    differences = compare_used_options(earlier, later.job)
    values = [redactor.text(f"{key} was {old}") for key, (old, _) in differences.items()]
    return describe_changes(values) or "it had its last options"
