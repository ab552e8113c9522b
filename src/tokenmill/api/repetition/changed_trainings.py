"""Trainings whose options were changed on the way, so that the run's last command does not describe them."""

from tokenmill import storage
from tokenmill.differences import find_differences
from tokenmill.executors.changes import describe_changes
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.record.files import is_job
from tokenmill.executors.run_state import folders_of
from tokenmill.training.samples.starts import read_starts

__all__: list[str] = []


def describe_changed_trainings(run_url: str) -> dict[str, str]:
    """Return by job where it went on from a checkpoint of its earlier options, and what those were."""
    found = {}
    for name, folder in folders_of(run_url).items():
        changes = []
        for start in read_starts(folder.url):
            # The run may have moved since, so only the name of the folder counts.
            earlier_name = start.checkpoint.rpartition("/jobs/")[2].partition("/")[0]
            earlier_url = storage.join(folder.run_url, "jobs", earlier_name)
            if not start.step or earlier_name.rpartition("-")[0] != name:
                continue
            if is_job(earlier_url):
                changes.append(
                    f"until step {start.step}, {_describe_options(JobFolder(earlier_url), folder)}"
                )
            elif "checkpoint" not in folder.job.inputs:  # else it is a branch of another run's training
                changes.append(f"until step {start.step}, it had other options")
        if changes:
            found[name] = "; ".join(changes)
    return found


def _describe_options(earlier: JobFolder, later: JobFolder) -> str:
    differences = find_differences(earlier.job.config, later.job.config, missing="not set")
    differences |= find_differences(earlier.job.resources.tasks, later.job.resources.tasks, "resources.tasks")
    values = [f"{key} was {old}" for key, (old, _) in differences.items()]
    return describe_changes(values) or "it had other options"
