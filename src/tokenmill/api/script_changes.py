"""Decides whether ``tokenmill submit`` runs a command again that the run folder already has."""

from dataclasses import replace

from tokenmill.api.flags import print_note
from tokenmill.api.placement import PlacementOptions, make_executor, site_of
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.snapshot import site_folders
from tokenmill.mapping.script import ScriptConfig
from tokenmill.run_folder.changes import describe_changes
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, read_run

__all__: list[str] = []

JOB = "script"
"""The name of the only job of a submitted command."""


def _find_last_job(run_dir: str) -> JobFolder | None:
    if not is_run(run_dir):
        return None
    folders = folders_of(run_dir)
    if list(folders) != [JOB] or folders[JOB].job.kind.role != "script":
        got = f"the recipe {read_run(run_dir)['name']}"
        fix = "give the command a --run-dir of its own"
        raise ConfigError("the folder holds another kind of run", where=run_dir, got=got, fix=fix)
    return folders[JOB]


def choose_repetition(values: ScriptConfig, run_dir: str, placement: PlacementOptions, *, again: bool) -> int:
    """Return the ``repetition`` of a command: that of the run's job to continue it, or the next to rerun."""
    last = _find_last_job(run_dir)
    if last is None:
        return 0
    earlier = yaml_values.build(ScriptConfig, last.job.config, last.url)
    # Another command may have overwritten what an earlier job of this one wrote.
    if replace(earlier, repetition=0) != values:
        return earlier.repetition + 1
    if last.manifest() is None:
        return earlier.repetition
    modules = UserModules(site_folders(site_of(make_executor(placement, only_look=True))))
    code = CodeFinder(modules, last.run_url).inspect_script(last.job)
    changes = code.list_changes()
    if changes:
        print_note(f"the command runs again, since its code has changed: {describe_changes(changes)}")
    elif not (again or code.has_project_record):
        print_note(
            "an earlier release ran this command, so only its scripts and their imports are compared. "
            "Its configs and the other files of the project are not"
        )
    return earlier.repetition + 1 if changes or again else earlier.repetition
