"""The messages of ``run`` and ``plan`` about training jobs that do not start at step 1.

The real checks are in ``resuming.given``, which is imported only for the few recipes that need it.
"""

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT


def describe_training_starts(recipe: Recipe, run_dir: str) -> list[str]:
    """Return messages about the training jobs that start from a checkpoint.

    Raises ConfigError if a job does not fit its checkpoint.
    """
    trainings = [job for job in recipe.jobs if job.kind.is_training]
    if not any(RESUME_INPUT in job.inputs or is_run(run_dir) for job in trainings):
        return []
    from tokenmill.api.resuming.given import describe_starts  # deferred: it imports the trainers' options

    return list(describe_starts(recipe, storage.absolute(run_dir)))


def describe_branches(recipe: Recipe, run_dir: str) -> list[str]:
    """Return a message for each training job of ``run`` whose options match an existing branch.

    A *branch* is a training job that continued from a checkpoint with changed options.
    """
    if not is_run(run_dir) or not any(job.kind.is_training for job in recipe.jobs):
        return []
    jobs = [node.job for node in lay_out(recipe, storage.absolute(run_dir)).values()]
    messages = []
    for job in jobs:
        if job.branched_from and job.kind.is_training:
            step = int(job.branched_from.rpartition("@")[2])
            messages.append(
                f"job {job.name}: it continues the branch that got these options after step "
                f"{step:,}; to use them from step 1, choose another --run-dir"
            )
    return messages
