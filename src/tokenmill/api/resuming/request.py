"""The options of ``resume`` that concern trainings, and the step of a command that applies them."""

from dataclasses import dataclass

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Recipe

__all__: list[str] = []


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """A request of ``resume`` to continue the trainings whose options have changed."""

    from_step: int | None = None
    """The step that a training goes back to; None: each takes its newest checkpoint."""
    jobs: tuple[str, ...] = ()
    """The trainings that this step may mean; empty: any."""
    given: tuple[str, ...] = ()
    """The trainings that the command gives a checkpoint to resume from."""


def continue_trainings(
    recipe: Recipe,
    run_dir: str,
    request: Resumption | None,
    *,
    is_recorded: bool,
    is_filled: bool,
    is_dry_run: bool,
) -> Recipe:
    """Return the recipe in which each changed training names the checkpoint that it continues.

    Args:
        recipe: the recipe with the command's options.
        run_dir: the folder of the run.
        request: None for a command other than ``resume``, which continues fewer changes.
        is_recorded: the recipe is the run's own record, so no option has changed.
        is_filled: ``run --fill-allocation`` has chosen the numbers of ranks.
        is_dry_run: ask no question.
    """
    run_url = storage.absolute(run_dir)
    if request is None or request.from_step is None:
        has_training = any(job.kind.is_training for job in recipe.jobs)
        if is_recorded or not has_training or not is_run(run_url):
            return recipe
    from tokenmill.api.resuming import branches, filling  # deferred: they import the trainers' options

    if request is None:
        resized = filling.choose_trainings_to_continue(recipe, run_url) if is_filled else []
        return branches.extend_resumed(recipe, run_url, resized=resized, is_dry_run=is_dry_run)
    return branches.branch_trainings(
        recipe,
        run_url,
        from_step=request.from_step,
        jobs=request.jobs,
        given=request.given,
        is_dry_run=is_dry_run,
    )
