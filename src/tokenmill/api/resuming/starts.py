"""The way into ``given``, which a recipe without a training that has begun need not import."""

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run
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
