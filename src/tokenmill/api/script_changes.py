"""Decide whether ``tokenmill submit`` reruns a command that was already submitted to the run folder.

The job's config has a counter, ``repetition``. Keeping its value continues the existing job, or reuses its
result. Raising it gives the job a new identity, so that the command runs again.
"""

from dataclasses import dataclass, replace

from tokenmill.api.flags import print_note
from tokenmill.api.placement import PlacementOptions, make_executor, site_of, uses_sbatch
from tokenmill.api.script_variables import list_changed_variables, refuse_other_variables
from tokenmill.config.values import build
from tokenmill.errors import ConfigError, InputChangedError
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.executors.launch import launches_of
from tokenmill.mapping.script import ScriptConfig
from tokenmill.mapping.script_data import list_changed_data
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run

JOB = "script"
"""The name of the only job of a submitted command."""
_SWEEP_FIX = "for a separate run, put the variable into the command, as in -- env SEED=2 COMMAND"


@dataclass(frozen=True, kw_only=True)
class RerunOptions:
    """The options that decide whether a finished command runs again."""

    again: bool = False
    keeps_old: bool = False
    """Whether nothing runs, even after a change (``--keep-old-inputs``)."""
    uses_new: bool = False
    """Whether the command also runs if a changed file may be an output (``--use-new-inputs``)."""


def _find_last_job(run_dir: str) -> JobFolder | None:
    """Return the folder of the run's script job, or None if there is no run. Refuses other kinds of run."""
    if not is_run(run_dir):
        return None
    folders = folders_of(run_dir)
    if list(folders) != [JOB] or folders[JOB].job.kind.role != "script":
        got = f"the recipe {read_run(run_dir)['name']}"
        fix = "pass a separate --run-dir for this command"
        raise ConfigError("the folder holds another kind of run", where=run_dir, got=got, fix=fix)
    return folders[JOB]


def choose_repetition(
    values: ScriptConfig, run_dir: str, placement: PlacementOptions, options: RerunOptions
) -> int:
    """Return the ``repetition`` for a submitted command.

    The last job's value is kept if the command is the same, and that job is either unfinished or its code is
    unchanged. Otherwise the value is raised by one. ``again`` also raises it for a finished job.

    Raises:
        InputChangedError: a file has changed that may be an input or an output, and no option decides.
    """
    last_job = _find_last_job(run_dir)
    if last_job is None:
        return 0
    earlier = build(ScriptConfig, last_job.job.config, last_job.url)
    # A different command always gets a new job, even if it ran here before: the commands in between may have
    # overwritten its output.
    if replace(earlier, repetition=0) != values:
        return earlier.repetition + 1
    if last_job.manifest() is None:  # the job is unfinished, so continue it
        changed_variables = [] if options.keeps_old else list_changed_variables(last_job)
        if changed_variables and _is_in_queue(last_job, placement):
            raise InputChangedError(
                "the command is already queued or running, with another value of a variable that it reads",
                where=describe_changes(changed_variables),
                fix=f"{_SWEEP_FIX}; to wait for the existing run, add --keep-old-inputs",
            )
        if changed_variables and (options.again or options.uses_new):
            return earlier.repetition + 1
        if changed_variables:
            refuse_other_variables(last_job, f"to start from the beginning, add --again; {_SWEEP_FIX}")
        return earlier.repetition
    runs_again = options.again or (not options.keeps_old and _has_changed(last_job, placement, options))
    return earlier.repetition + 1 if runs_again else earlier.repetition


def _is_in_queue(job: JobFolder, placement: PlacementOptions) -> bool:
    launches = launches_of(job) if uses_sbatch(placement) else []
    return bool(launches and make_executor(placement, only_look=True).live(launches))


def _has_changed(last_job: JobFolder, placement: PlacementOptions, options: RerunOptions) -> bool:
    """Return whether the code, a config or the named data of a finished command has changed."""
    modules = UserModules(site_folders(site_of(make_executor(placement, only_look=True))))
    code = CodeFinder(modules, last_job.run_url).inspect_script(last_job.job)
    changes = code.list_changes()
    doubtful = code.list_doubtful_files() + list_changed_data(last_job)
    if options.uses_new:
        doubtful = sorted({*doubtful, *code.list_uncertain_files()})
    changed_variables = list_changed_variables(last_job)
    if changes or ((doubtful or changed_variables) and options.uses_new):
        names = describe_changes(changes + doubtful + changed_variables)
        print_note(f"the command runs again, since its code or a file that it reads has changed: {names}")
        return True
    if doubtful:
        raise InputChangedError(
            "the command has finished before, but a file has changed that it may read",
            where=describe_changes(doubtful),
            fix="to run the command again, add --use-new-inputs; if the command does not read the file, "
            "add --keep-old-inputs",
        )
    if changed_variables:
        raise InputChangedError(
            "the command has finished before, with another value of a variable that it reads",
            where=describe_changes(changed_variables),
            fix=f"{_SWEEP_FIX}; to run it again, add --again; to keep its result, add --keep-old-inputs",
        )
    if not code.has_project_record:
        print_note(
            "this command's project was not recorded, so only its scripts and their imports are compared. "
            "Its configs and the other files of the project are not"
        )
    return False
