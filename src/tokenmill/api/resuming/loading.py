"""Load a stored run with the changes of ``resume``: flags, overrides, and an edited recipe file.

The command ``tokenmill resume`` and the function ``tokenmill.resume`` share these steps.
"""

import shlex
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tokenmill import recipes, storage
from tokenmill.api.driving import RecipeRun, releasing
from tokenmill.api.flags import print_note
from tokenmill.api.hardware import list_budget_overrides
from tokenmill.api.placement import PlacementOptions, uses_sbatch
from tokenmill.api.resuming.edited_recipe import EditedRecipe
from tokenmill.api.resuming.request import Resumption
from tokenmill.api.saved_command import load_changed, read_command, read_file_values, report_ignored_edits
from tokenmill.config.yaml_values import Override, Values, parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.snapshot import has_other_release
from tokenmill.migrations.entries import drop_removed_jobs, explain_removal
from tokenmill.recipes.flags.allocation import FILL_FLAG, wants_filling
from tokenmill.recipes.flags.resources import COUNTS
from tokenmill.recipes.flags.short_keys import preview_overrides
from tokenmill.recipes.flags.standard import find_standard_name
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.files.paths import has_manifest, locate_run_file
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.quota.intermediates import with_release
from tokenmill.run_folder.reading import folders_of, read_run


@dataclass(frozen=True, kw_only=True)
class ResumeRequest:
    """A run, and the changes with which it is to continue."""

    run_dir: str
    overrides: Sequence[Override] = ()
    edited: EditedRecipe | None = None
    """The result of ``--recipe FILE``, to which the overrides apply."""
    resumption: Resumption
    release: bool = False
    update_code: bool = False


def select_flags(
    run_dir: str, flags: Sequence[TypedFlag], from_step: int | None
) -> tuple[list[TypedFlag], Resumption]:
    """Return the recipe flags that can take effect, and the request of ``--from-step`` and ``--job``."""
    job_flags = [flag for flag in flags if flag.name == "job"]
    jobs = tuple(job for flag in job_flags for job in flag.read_items())
    if not (wants_filling(flags) and _can_resize(run_dir, jobs)):
        flags = [flag for flag in flags if find_standard_name(flag.name) != FILL_FLAG]
    if from_step is not None and job_flags == list(flags):
        flags = []  # --job selects the job for --from-step here, and the recipe would refuse it alone
    return list(flags), Resumption(from_step=from_step, jobs=jobs)


def _can_resize(run_dir: str, jobs: Sequence[str]) -> bool:
    """Return whether ``--fill-allocation`` can change the run's size. If not, print the reason."""
    from tokenmill.api.resuming.filling import explain_fixed_size  # deferred: it imports the trainers

    reason = explain_fixed_size(_load_recorded_recipe(run_dir), storage.absolute(run_dir), jobs)
    if reason:
        print_note(f"--{FILL_FLAG} does not resize the jobs of this run, since {reason}")
    return not reason


def translate_resume_flags(
    request: ResumeRequest,
    flags: Sequence[TypedFlag],
    placement: PlacementOptions,
    resolve: Callable[[Values, Sequence[str]], list[Override]],
) -> list[Override]:
    """Translate recipe flags into overrides of the stored run, which go before those of the request.

    ``resolve`` translates the flags for a recipe's values, given the overrides that follow them.
    """
    if not flags:
        return []
    run_dir = request.run_dir
    run_url = storage.absolute(run_dir)
    command = request.edited.command if request.edited else read_command(run_dir)
    saved_overrides = parse_overrides(command.overrides)
    sweep_overrides = [override for override in saved_overrides if override.path[0] == "sweep"]
    values = preview_overrides(read_file_values(command), command.overrides)
    overrides = resolve(values, [*sweep_overrides, *request.overrides])
    all_overrides = [*saved_overrides, *overrides, *request.overrides]
    overrides += list_budget_overrides(values, all_overrides, placement, "", run_dir)
    if wants_filling(flags) and not any(find_standard_name(flag.name) in COUNTS for flag in flags):
        from tokenmill.api.resuming.filling import drop_needless_sizes  # deferred: it imports the trainers

        overrides = drop_needless_sizes(
            overrides,
            request.overrides,
            _load_recorded_recipe(run_dir),
            run_url,
            from_step=request.resumption.from_step,
            jobs=request.resumption.jobs,
        )
    num_training_jobs = sum(kind.is_training for kind in read_kinds(read_run(run_dir)).values())
    if num_training_jobs > 1:
        from tokenmill.api.resuming.stages import spare_finished_trainings  # deferred: few runs have several

        overrides = spare_finished_trainings(overrides, run_url)
    return overrides


def refuse_older_code(run_dir: str, placement: PlacementOptions, subject: str, fix: str) -> None:
    """Raise ConfigError if a run would continue on SLURM with the frozen code of another release."""
    if has_other_release(run_dir) and uses_sbatch(placement):
        raise ConfigError(
            f"{subject} cannot continue a run with the frozen code of another release of tokenmill",
            where=run_dir,
            fix=f"{fix}; or keep that code: {shlex.join(['tokenmill', 'resume', run_dir])}",
        )


def load_resumed_run(request: ResumeRequest) -> RecipeRun:
    """Return the stored run with the changes of the request."""
    recorded = _load_recorded_recipe(request.run_dir)
    edited = request.edited
    run = RecipeRun(
        recipe=recorded,
        run_dir=request.run_dir,
        is_recorded=True,
        keeps_code=not request.update_code,
        retry_failed=True,
    )
    release = request.release
    if edited:
        sys.stderr.writelines(f"{note}\n" for note in edited.notes)
    if request.overrides or edited:
        changed, file, command = load_changed(
            request.run_dir, request.overrides, edited.command if edited else None
        )
        run = replace(
            run, recipe=changed, file=file, overrides=command.overrides, command=command, is_recorded=False
        )
        release = release or _had_release_flag(recorded)
    else:
        report_ignored_edits(request.run_dir)
        _report_dropped_jobs(request.run_dir, recorded)

    # The path of an override of a job's option is ("jobs", JOB, ...).
    paths = [override.path for override in parse_overrides(run.overrides)]
    stopped_jobs = [str(path[1]) for path in paths if path[2:] == ("stop_at_step",)]
    paths = [override.path for override in request.overrides]
    given_jobs = [str(path[1]) for path in paths if path[2:] == ("inputs", RESUME_INPUT)]
    if edited:
        stopped_jobs += edited.stopped_jobs
        given_jobs += edited.given_jobs
    recipe = _without_earlier_stops(releasing(run.recipe) if release else run.recipe, stopped_jobs)
    return replace(run, recipe=recipe, resumption=replace(request.resumption, given=tuple(given_jobs)))


def _without_earlier_stops(recipe: Recipe, stopped_jobs: Sequence[str]) -> Recipe:
    """Return the recipe without any ``stop_at_step`` of an earlier command, so that training continues.

    Each job's ``branched_from`` is cleared too. ``lay_out`` finds it again for every job that has not
    changed.
    """
    jobs = [
        replace(job, branched_from="", stop_at_step=job.stop_at_step if job.name in stopped_jobs else 0)
        for job in recipe.jobs
    ]
    return replace(recipe, jobs=tuple(jobs))


def _load_recorded_recipe(run_dir: str) -> Recipe:
    """Return a run's recipe. A job whose entry was removed is left out if other jobs are unfinished."""
    values = read_run(run_dir)["recipe"]
    remaining = drop_removed_jobs(values)
    if len(remaining["jobs"]) < len(values["jobs"]):
        folders = folders_of(run_dir)
        if not all(has_manifest(folders[job["name"]].url) for job in remaining["jobs"]):
            values = remaining
    return recipes.recipe_of_run(values, locate_run_file(run_dir))


def _report_dropped_jobs(run_dir: str, recipe: Recipe) -> None:
    """Print the recorded jobs that ``recipe`` lacks, with their folders and the replacing command."""
    names = {job.name for job in recipe.jobs}
    for name, folder in folders_of(run_dir).items():
        if name not in names and explain_removal(folder.job.entry):
            print(
                f"warning: the run continues without job {name}, whose entry was removed. Its files stay in "
                f"{folder.url}. In its place, type: {explain_removal(folder.job.entry)}",
                file=sys.stderr,
            )


def _had_release_flag(recorded: Recipe) -> bool:
    """Return whether an earlier ``run`` or ``resume`` had ``--release``."""
    released_ports = [set(job.release) for job in recorded.jobs]
    return any(released_ports) and released_ports == [set(job.release) for job in with_release(recorded).jobs]
