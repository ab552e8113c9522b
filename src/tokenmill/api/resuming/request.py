"""The options of ``resume`` that concern training jobs, and the function that applies them.

``api.driving`` calls ``continue_trainings`` for every run. It imports the other modules of ``resuming`` only
if a training job may have changed.
"""

from dataclasses import dataclass

from tokenmill import storage
from tokenmill.api.resuming.branch_options import BranchOptions
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """A request of ``resume`` to continue the training jobs whose options have changed."""

    from_step: int | None = None
    """The step that a training job goes back to. If None, each job takes its newest checkpoint."""
    jobs: tuple[str, ...] = ()
    """The training jobs that ``from_step`` may refer to. If empty, it may refer to any."""
    given: tuple[str, ...] = ()
    """The training jobs for which the command names a checkpoint to resume from."""


def continue_trainings(
    recipe: Recipe,
    run_dir: str,
    request: Resumption | None,
    *,
    is_recorded: bool,
    is_filled: bool,
    options: BranchOptions,
) -> Recipe:
    """Return the recipe in which each changed training job names the checkpoint that it continues.

    Args:
        recipe: the recipe with the command's options.
        run_dir: the folder of the run.
        request: the options of ``resume``. None for any other command, which continues fewer kinds of change.
        is_recorded: the recipe was read back from the run folder, so no option has changed.
        is_filled: ``run --fill-allocation`` has chosen the numbers of ranks.
        options: the flags of the command.
    """
    run_url = storage.absolute(run_dir)
    if request is None or request.from_step is None:
        has_training = any(job.kind.is_training for job in recipe.jobs)
        if is_recorded or not has_training or not is_run(run_url):
            return recipe
    from tokenmill.api.resuming import branches, filling  # deferred: they import the trainers' options

    if request is None:
        resized = filling.choose_trainings_to_continue(recipe, run_url) if is_filled else []
        return branches.extend_resumed(recipe, run_url, resized=resized, options=options)
    return branches.branch_trainings(
        recipe,
        run_url,
        from_step=request.from_step,
        jobs=request.jobs,
        given=request.given,
        options=options,
    )
