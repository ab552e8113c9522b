"""Trainings whose options were changed on the way, so that the run's last command does not describe them."""

import math
from collections.abc import Iterator

from tokenmill.differences import find_differences
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.files.paths import is_job, locate_job_folder, parse_job_path
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, skip_if_damaged
from tokenmill.run_folder.secrets.declared import build_redactor
from tokenmill.run_folder.starts import read_starts

__all__: list[str] = []


def describe_changed_trainings(run_url: str) -> dict[str, str]:
    """Return by job where it went on from a checkpoint of its earlier options, and what those were."""
    found = {}
    for name, folder in folders_of(run_url).items():
        with skip_if_damaged(folder.url):
            if changes := list(_trace_changes(name, folder)):
                found[name] = "; ".join(reversed(changes))
    return found


def _trace_changes(name: str, last: JobFolder) -> Iterator[str]:
    """Follow a training back through the folders whose checkpoints it took over; yield the newest first."""
    folder = last
    step = math.inf  # it falls with every turn, also if the training came back to a folder
    while starts := [start for start in read_starts(folder.url) if start.step < step]:
        step = starts[-1].step
        # The run may have moved since, so only the name of the folder counts.
        earlier_path = parse_job_path(starts[-1].checkpoint)
        if not step or earlier_path is None or earlier_path.job != name:
            return
        earlier_url = locate_job_folder(last.run_url, earlier_path.folder_name)
        if not is_job(earlier_url):
            if "checkpoint" not in folder.job.inputs:  # else it is a branch of another run's training
                yield f"until step {step}, it had other options"
            return
        folder = JobFolder(earlier_url)
        yield f"until step {step}, {_describe_options(folder, last)}"


def _describe_options(earlier: JobFolder, later: JobFolder) -> str:
    differences = find_differences(earlier.job.config, later.job.config, missing="not set")
    differences |= find_differences(earlier.job.resources.tasks, later.job.resources.tasks, "resources.tasks")
    redactor = build_redactor(earlier.job.config, {}, ())  # the run no longer declares a replaced secret
    values = [redactor.text(f"{key} was {old}") for key, (old, _) in differences.items()]
    return describe_changes(values) or "it had its last options"
