"""The lines before the queue on trainings that do not begin with step 1. Few recipes need ``given``."""

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

__all__: list[str] = []


def describe_training_starts(recipe: Recipe, run_dir: str) -> list[str]:
    """Return the lines on trainings that begin with a checkpoint; raises ConfigError if one does not fit."""
    trainings = [job for job in recipe.jobs if job.kind.is_training]
    if not any(RESUME_INPUT in job.inputs or is_run(run_dir) for job in trainings):
        return []
    from tokenmill.api.resuming.given import describe_starts  # deferred: it imports the trainers' options

    return list(describe_starts(recipe, storage.absolute(run_dir)))


def describe_branches(recipe: Recipe, run_dir: str) -> list[str]:
    """Return a line for each training of ``run`` whose options are those of a branch."""
    if not is_run(run_dir) or not any(job.kind.is_training for job in recipe.jobs):
        return []
    jobs = [node.job for node in lay_out(recipe, storage.absolute(run_dir)).values()]
    return [
        f"job {job.name}: it is the branch that got these options after step "
        f"{int(job.branched_from.rpartition('@')[2]):,}; to have them from step 1, choose another --run-dir"
        for job in jobs
        if job.branched_from and job.kind.is_training
    ]
