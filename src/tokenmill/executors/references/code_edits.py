"""Detect edits of the user's code, and give a new folder to each job whose results came from older code.

``references.edits`` calls this module when a run is started again. Each job's folder records the digests of
the modules that the job ran. If they differ from the current ones, the job gets a *label* in the recipe's
``edits``. The label is part of the job's identity, and of the identities of the jobs that depend on it, so
they all get new folders.
"""

import hashlib
import itertools
from collections.abc import Mapping
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import InputChangedError
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.script_history import is_written_by_run
from tokenmill.executors.frozen.unfrozen import is_unfrozen, may_be_only_touched
from tokenmill.run_folder.changes import describe_changes, is_fresh, list_changed_modules, read_last_modules
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import Node, code_key, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of


def follow_code(
    recipe: Recipe, run_url: str, modules: UserModules, *, refuses_doubt: bool = False
) -> tuple[Recipe, dict[str, list[str]]]:
    """Give a new label in the recipe's ``edits`` to each job whose code was edited.

    The label is part of the job's identity, so the job gets a new folder.

    Returns:
        The recipe for the current code, and the changed files of each job whose results are replaced.

    Raises:
        InputChangedError: with ``refuses_doubt``, a job's only change is the time of a large file.
    """
    changes = {}
    finder = CodeFinder(modules, run_url)
    nodes = lay_out(recipe, run_url)
    # A job's identity includes its partner's label, so handle the jobs without a partner first.
    for job in sorted(recipe.in_order(), key=lambda job: bool(job.partner)):
        folder = nodes[job.name].folder
        if job.kind.role == "script":
            script = finder.inspect_script(job)
            digests: Mapping[str, str] = script.digests
            # An unfinished script resumes by itself.
            changed_files = script.list_changes() + script.list_doubtful_files() if folder.done() else []
        else:
            digests = _omit_written_files(
                finder.digest_code(job, recipe.jobs), modules, run_url, nodes[job.name]
            )
            if not digests:
                continue
            work = _locate_work(nodes[job.name], run_url)
            changed_files = _find_changes(work, digests)
            if changed_files and refuses_doubt:
                _refuse_touched_files(work, changed_files, digests)
        if changed_files:
            changes[job.name] = changed_files
        elif not is_fresh(folder) or code_key(job.name) not in recipe.edits:
            # The code is unchanged. Only a job that has a label and an empty folder is considered further,
            # since it may be able to return to earlier results.
            continue
        recipe = _choose_label(recipe, job, run_url, digests, is_edited=bool(changed_files))
        nodes = lay_out(recipe, run_url)
    return recipe, changes


def _refuse_touched_files(folder: JobFolder, changed_files: list[str], digests: Mapping[str, str]) -> None:
    """Raise InputChangedError if all changed files of a job may only have been touched or copied."""
    recorded = read_last_modules(folder)
    if all(may_be_only_touched(recorded[name], digests[name]) for name in changed_files):
        raise InputChangedError(
            "a large file that a job reads was written again with the same size, and has no checksum",
            where=f"job {folder.job.name}: {describe_changes(changed_files)}",
            fix="if it is unchanged, add --keep-old-inputs; to run the job again, add --use-new-inputs",
        )


def refuse_mixed_code(recipe: Recipe, run_url: str, modules: UserModules, *, is_requeued: bool) -> None:
    """Raise InputChangedError if ``resume`` or a requeued command would keep the work of earlier code.

    After a failure of a job or its partner, an edit of the files that it imports is taken for its fix. That
    does not hold if the job has finished shards, since only the user knows whether the fix would change them.
    A requeued command keeps its complete jobs, since the user submitted it before the edit.
    """
    folders = folders_of(run_url)
    unfinished = {name: folder for name, folder in folders.items() if not has_manifest(folder.url)}
    if is_requeued and all(map(is_fresh, unfinished.values())):
        return
    _, changes = follow_code(recipe, run_url, modules)
    failed = {name for name, folder in unfinished.items() if folder.final_failures()}
    for job in recipe.jobs:
        if job.partner and failed & {job.name, job.partner}:
            failed |= {job.name, job.partner}
    fixable = {name for name in failed if name in unfinished and not unfinished[name].done()}
    mixed_jobs = [name for name in changes if name in unfinished and name not in fixable]
    if mixed_jobs:
        keep_flag = "--keep-old-inputs" if is_requeued else "--update-code"
        restart_flags = "--use-new-inputs" if is_requeued else "--update-code --use-new-inputs"
        raise InputChangedError(
            "the code of an unfinished job has changed, so its result would mix two versions",
            where=f"job {mixed_jobs[0]}: {describe_changes(changes[mixed_jobs[0]])}",
            fix=f"to continue its work with the current code, add {keep_flag}; to start it again, add "
            f"{restart_flags}; or undo the edit",
        )
    if is_requeued or not changes:
        return

    finder = CodeFinder(modules, run_url)
    fixed_files = {
        file
        for job in recipe.jobs
        if job.name in failed
        for file in finder.find_code(job, recipe.jobs).digests
    }
    for name, files in changes.items():
        if name not in unfinished and not fixed_files.issuperset(files):
            raise InputChangedError(
                "the code of a complete job has changed, so its result is that of the earlier code",
                where=f"job {name}: {describe_changes(files)}",
                fix="to keep that result, add --keep-old-inputs; to run the job again, add "
                "--update-code --use-new-inputs; or undo the edit",
            )


def with_label(recipe: Recipe, job: str, label: str) -> Recipe:
    """Return the recipe with a label in its ``edits`` that identifies the version of a job's code.

    The original code has the empty label.
    """
    edits = {**recipe.edits, code_key(job): label}
    return replace(recipe, edits={key: value for key, value in edits.items() if value})


def _omit_written_files(
    digests: Mapping[str, str], modules: UserModules, run_url: str, node: Node
) -> Mapping[str, str]:
    """Leave out the digests of the changed data files that the run's own jobs have written, such as a log."""
    changed = _find_changes(_locate_work(node, run_url), digests)
    written = {
        name
        for name in changed
        for path in modules.list_data_files()
        if path.endswith(f"/{name}") and (path.endswith(".log") or is_written_by_run(run_url, path))
    }
    return {name: digest for name, digest in digests.items() if name not in written}


def _locate_work(node: Node, run_url: str) -> JobFolder:
    """Return the folder whose work a job would build on.

    Usually this is the job's own folder. A training job that was given more steps has an empty folder, but
    continues from the run's last folder of that job.
    """
    if node.job.kind.is_training and is_fresh(node.folder):
        last_folder = folders_of(run_url).get(node.job.name)
        if last_folder and not is_fresh(last_folder) and last_folder.record.get("edits", {}) == node.edits:
            return last_folder
    return node.folder


def _find_changes(folder: JobFolder, digests: Mapping[str, str]) -> list[str]:
    """Return the modules that have changed since a job last ran.

    The last attempt counts, not the first, because the user has chosen to continue with that code.
    """
    if is_fresh(folder):
        return []
    return list_changed_modules(read_last_modules(folder), digests)


def _choose_label(
    recipe: Recipe, job: Job, run_url: str, digests: Mapping[str, str], *, is_edited: bool
) -> Recipe:
    """Choose the label for a job's current code, and return the recipe with that label.

    A label whose folder holds earlier work of this same code is preferred. Otherwise, if the code was edited,
    a label with an empty folder is chosen.
    """

    def locate(label: str) -> JobFolder:
        return lay_out(with_label(recipe, job.name, label), run_url)[job.name].folder

    # Data files are no part of a label, so that the labels of stored runs are found again.
    frozen = [pair for pair in digests.items() if not is_unfrozen(pair[0])]
    code = [pair for pair in frozen if pair[0].endswith(".py") or pair[0].startswith("__main__.")]
    digest = hashlib.sha256(storage.dump_json(sorted(code))).hexdigest()
    # Do not return to earlier results outside the run, because later code may have overwritten them.
    if not (job.kind.writes_outside or job.kind.role == "script"):
        for label in ("", digest):
            folder = locate(label)
            if not is_fresh(folder) and not _find_changes(folder, digests):
                return with_label(recipe, job.name, label)
    if not is_edited:
        return recipe
    numbered = (f"{digest}-{number}" for number in itertools.count(2))
    current_label = recipe.edits.get(code_key(job.name), "")
    # Skip the current label, under which a training job would find the checkpoints of the earlier code.
    labels = (label for label in itertools.chain([digest], numbered) if label != current_label)
    return with_label(recipe, job.name, next(label for label in labels if is_fresh(locate(label))))
