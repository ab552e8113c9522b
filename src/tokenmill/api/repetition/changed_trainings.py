"""Find the training jobs whose options were changed partway through.

The run's last command alone does not reproduce such a job, so ``record`` reports it, and ``repeat`` needs
consent.
"""

import itertools
import shlex
from collections.abc import Mapping

from tokenmill.errors import InputChangedError
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.run_folder.changes import (
    describe_changes,
    list_changed_modules,
    read_last_modules,
    read_modules,
)
from tokenmill.run_folder.files.paths import has_manifest, parse_job_path
from tokenmill.run_folder.history import TrainingHistory, compare_used_options
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import RESUME_INPUT
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of, skip_if_damaged
from tokenmill.run_folder.secrets.declared import build_redactor

_SAME_OPTIONS = "it had its last options"


def describe_changed_trainings(run_url: str) -> dict[str, str]:
    """Return, by job name, at which steps a training job's options changed and what they were before."""
    found = {}
    for name, folder in folders_of(run_url).items():
        with skip_if_damaged(folder.url):
            if changes := _list_changes(folder):
                found[name] = "; ".join(changes)
    return found


def refuse_changed_jobs(run_url: str, recipe: Recipe, modules: Mapping[str, str], finder: CodeFinder) -> None:
    """Raise InputChangedError if a job of a repetition would not have the options or code of its original.

    A repetition gives each job its last options from the first step on, and one version of each module.

    Args:
        run_url: the original run.
        recipe: the jobs that are repeated.
        modules: the digests of the stored modules that they would run.
        finder: finds the current files, which they would use where the run has stored no copy.
    """
    folders = folders_of(run_url)
    for job in recipe.in_order():
        folder = folders[job.name]
        changes = []
        with skip_if_damaged(folder.url):
            changes += [change for change in _list_changes(folder) if not change.endswith(_SAME_OPTIONS)]
        last_modules = read_last_modules(folder)
        current = {} if job.kind.role == "script" else finder.digest_code(job, recipe.jobs)
        edited = {
            *list_changed_modules(read_modules(folder), last_modules),
            *list_changed_modules(last_modules, {**current, **modules}),
        }
        changes += [f"it ran another version of {name}" for name in sorted(edited)]
        if not changes:
            continue
        fix = "to repeat it with the last options and the present code from its start, add --use-new-inputs"
        if has_manifest(folder.url):
            fix += f"; to use its stored result, add --reuse {shlex.quote(job.name)}"
        raise InputChangedError(
            "a job's options or files have changed, so a repetition would not reproduce it",
            where=f"job {job.name}",
            got=describe_changes(changes),
            fix=fix,
        )


def _list_changes(last: JobFolder) -> list[str]:
    """Return a clause for each earlier job folder whose checkpoint a training job continued, oldest first."""
    history = TrainingHistory(last)
    own_segments = [segment for segment in history.segments if history.is_own(segment.folder)]
    clauses = []
    # The oldest known segment starts after step 0, so the folder that it continued may be gone.
    if own_segments and own_segments[0] is history.segments[0] and own_segments[0].start.step:
        continued_path = parse_job_path(own_segments[0].start.checkpoint)
        if (
            continued_path
            and continued_path.job == last.job.name
            and not last.job.inputs.keys() & {"checkpoint", RESUME_INPUT}
        ):
            clauses.append(f"until step {own_segments[0].start.step}, it had other options")
    for earlier, later in itertools.pairwise(own_segments):
        clauses.append(f"until step {later.start.step}, {_describe_options(earlier.folder, last)}")
    return clauses


def _describe_options(earlier: JobFolder, later: JobFolder) -> str:
    """Say which options of the ``earlier`` job differ from those of ``later``, with secrets hidden."""
    redactor = build_redactor(earlier.job.config, {}, ())  # the run no longer declares a replaced secret
    differences = compare_used_options(earlier, later.job)
    values = [redactor.text(f"{key} was {old}") for key, (old, _) in differences.items()]
    return describe_changes(values) or _SAME_OPTIONS
