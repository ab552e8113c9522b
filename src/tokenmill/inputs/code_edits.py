"""Edits of the user's code: a job whose work was made by other code gets a new folder.

Each job's folder records the digests of its modules. If they differ from the present ones, the job gets a
label among the recipe's ``edits``, which enters its identity and those of the jobs that wait for it.
"""

import hashlib
import itertools
from collections.abc import Mapping
from dataclasses import replace

from tokenmill import storage
from tokenmill.executors.frozen.job_code import CodeFinder
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.run_folder.changes import is_fresh, list_changed_modules, read_last_modules
from tokenmill.run_folder.graph import Node, code_key, lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []


def follow_code(recipe: Recipe, run_url: str, modules: UserModules) -> tuple[Recipe, dict[str, list[str]]]:
    """Return the recipe for the present code, and the changed files of each job whose work it replaces."""
    changes = {}
    finder = CodeFinder(modules, run_url)
    nodes = lay_out(recipe, run_url)
    # A job's identity has the label of its partner, so the partner is settled first.
    for job in sorted(recipe.in_order(), key=lambda job: bool(job.partner)):
        folder = nodes[job.name].folder
        if job.kind.role == "script":
            script = finder.inspect_script(job)
            digests: Mapping[str, str] = script.digests
            files = script.list_changes() if folder.done() else []  # an unfinished script resumes by itself
        else:
            digests = _select_code(modules.digests(job, recipe.jobs))
            if not digests:
                continue
            files = _find_changes(_locate_work(nodes[job.name], run_url), digests)
        if files:
            changes[job.name] = files
        elif not is_fresh(folder) or code_key(job.name) not in recipe.edits:
            continue
        recipe = _choose_label(recipe, job, run_url, digests, is_edited=bool(files))
        nodes = lay_out(recipe, run_url)
    return recipe, changes


def with_label(recipe: Recipe, job: str, label: str) -> Recipe:
    """Return the recipe with a label for a job's code; the first code has the empty label."""
    edits = {**recipe.edits, code_key(job): label}
    return replace(recipe, edits={key: value for key, value in edits.items() if value})


def _select_code(digests: Mapping[str, str]) -> Mapping[str, str]:
    """Leave out the data files beside the modules, which the job itself may write; they cause a warning."""
    return {name: digests[name] for name in digests if name.endswith(".py") or name.startswith("__main__.")}


def _locate_work(node: Node, run_url: str) -> JobFolder:
    """Return the folder whose work a job would use; a training with more steps continues the run's last."""
    if node.job.kind.is_training and is_fresh(node.folder):
        last = folders_of(run_url).get(node.job.name)
        if last and not is_fresh(last) and last.record.get("edits", {}) == node.edits:
            return last
    return node.folder


def _find_changes(folder: JobFolder, digests: Mapping[str, str]) -> list[str]:
    """Compare with the code that a job last ran, since its user has chosen to continue with that."""
    if is_fresh(folder):
        return []
    return list_changed_modules(read_last_modules(folder), digests)


def _choose_label(
    recipe: Recipe, job: Job, run_url: str, digests: Mapping[str, str], *, is_edited: bool
) -> Recipe:
    """Return the recipe in which a job has earlier work of this code, or else a folder without work."""

    def locate(label: str) -> JobFolder:
        return lay_out(with_label(recipe, job.name, label), run_url)[job.name].folder

    digest = hashlib.sha256(storage.dump_json(sorted(digests.items()))).hexdigest()
    # Later code may have overwritten what earlier code wrote outside the run.
    if not (job.kind.writes_outside or job.kind.role == "script"):
        for label in ("", digest):
            folder = locate(label)
            if not is_fresh(folder) and not _find_changes(folder, digests):
                return with_label(recipe, job.name, label)
    if not is_edited:
        return recipe
    numbered = (f"{digest}-{number}" for number in itertools.count(2))
    present = recipe.edits.get(code_key(job.name), "")
    # Under its present label, a training would find the checkpoints of the earlier code.
    labels = (label for label in itertools.chain([digest], numbered) if label != present)
    return with_label(recipe, job.name, next(label for label in labels if is_fresh(locate(label))))
