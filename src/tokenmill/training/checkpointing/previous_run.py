"""Finds a previous run of the same job, so that raising ``num_steps`` extends it.

    jobs/train-1a2b3c4d5e/progress/step-000040    num_steps: 40
    jobs/train-6f7a8b9c0d/                        num_steps: 80, otherwise equal: starts after step 40

Every config has its own job folder, so the second run would otherwise start from scratch.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from tokenmill import checkpoint, moved, storage
from tokenmill.checkpoint import State
from tokenmill.executors.job import Job, Task
from tokenmill.executors.ledger import JobFolder
from tokenmill.training.checkpointing.checkpointer import RunIdentity

_MAX_SHOWN = 3


@dataclass(frozen=True, kw_only=True)
class PreviousRun:
    """A previous training in the same run folder."""

    url: str
    """Folder of its newest checkpoint."""
    step: int
    """Step of that checkpoint."""
    obstacle: str = ""
    """Reason why the current run cannot continue it; empty if it can."""
    dtype: str = ""
    """The dtype that it trained in."""

    def advice(self, job: Job) -> str:
        """Message with the obstacle, and the options that continue from this checkpoint anyway."""
        start = "trainer.start" if "trainer" in job.config else "start"
        return (
            f"an earlier training has done {self.step} steps, but {self.obstacle}. To continue from them "
            f"anyway, add earlier: {self.url} to the inputs of the recipe, and run it with "
            f"--set jobs.{job.name}.inputs.checkpoint=earlier --set jobs.{job.name}.config.{start}=state"
        )


def find_previous_run(task: Task, identity: RunIdentity) -> PreviousRun | None:
    """The longest previous run that this one can continue, else the longest of all; None if there is none."""
    current = JobFolder(task.job_url)
    if not storage.exists(current.at("job.yaml")):
        return None
    runs = [_compare(current, folder, identity) for folder in _sibling_folders(current)]
    return max(filter(None, runs), key=lambda run: (not run.obstacle, run.step), default=None)


def dtype_of(state: State) -> str:
    """The dtype in which a checkpoint was trained; empty if it does not record one."""
    return str(state.extra.get("config", {}).get("dtype", ""))


def _sibling_folders(current: JobFolder) -> Iterator[JobFolder]:
    """Folders of the run that belong to the same job with another config or other inputs."""
    parent, _, own_name = current.url.rpartition("/")
    for name in storage.list_names(parent):
        folder = JobFolder(storage.join(parent, name))
        if name == own_name or name.rpartition("-")[0] != current.job.name or folder.num_shards() is None:
            continue
        if moved.first_name(folder.job.entry) == moved.first_name(current.job.entry):
            yield folder


def _compare(current: JobFolder, other: JobFolder, identity: RunIdentity) -> PreviousRun | None:
    steps = checkpoint.list_steps(other.at("progress"))
    if not steps:
        return None
    url = checkpoint.step_folder(other.at("progress"), steps[-1])
    num_steps = identity.config["num_steps"]
    state = checkpoint.open_folder(url).state
    differences = identity.differences(state)
    if identity.config.get("dtype") == "auto":
        differences.pop("config.dtype", None)
    differences.pop("config.num_steps", None)
    obstacle = ""
    if (other.sources, other.plan_inputs) != (current.sources, current.plan_inputs):
        obstacle = "its inputs differ"
    elif differences:
        shown = [f"{key} is {theirs} there, {ours} here" for key, (ours, theirs) in differences.items()]
        obstacle = ", ".join(shown[:_MAX_SHOWN] + ["…"] * (len(shown) > _MAX_SHOWN))
    elif steps[-1] >= num_steps:
        obstacle = f"num_steps is only {num_steps}"
    return PreviousRun(url=url, step=steps[-1], obstacle=obstacle, dtype=dtype_of(state))
