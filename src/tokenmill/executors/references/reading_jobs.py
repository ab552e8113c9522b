"""Find the jobs of a run that have read a recipe input, or still have to read it."""

from collections.abc import Callable

from tokenmill.run_folder.changes import is_fresh
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.places import replace_paths
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.option_files import find_option_files
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_import_in_place
from tokenmill.run_folder.reading import (
    folders_of,
    list_job_folders,
    read_first_paths,
    skip_if_damaged,
)
from tokenmill.run_folder.restore import jobs_to_do


def match_readers(run_url: str, paths: tuple[str, ...]) -> Callable[[Node | JobFolder], bool]:
    """Return a predicate for whether a job reads these paths, where they are now or where they were first."""
    first_paths = read_first_paths(run_url)
    wanted = replace_paths(paths, first_paths)

    def reads(reader: Node | JobFolder) -> bool:
        parts = (part for source in reader.sources.values() for part in (source, *source.parts))
        read_paths = [*(part.paths for part in parts), *((path,) for path in find_option_files(reader.job))]
        return any(list(replace_paths(given, first_paths)) == list(wanted) for given in read_paths)

    return reads


def find_readers(run_url: str, paths: tuple[str, ...]) -> list[JobFolder]:
    """Return the job folders that have work on an input, including those of earlier options."""
    reads = match_readers(run_url, paths)
    readers = []
    for folder in list_job_folders(run_url):
        with skip_if_damaged(folder.url):
            if reads(folder) and not is_fresh(folder):
                readers.append(folder)
    return readers


def find_pending_readers(recipe: Recipe, paths: tuple[str, ...], run_url: str) -> list[JobFolder]:
    """Return the jobs that still have to read an input, directly or through an in-place import."""
    reads = match_readers(run_url, paths)
    nodes = lay_out(recipe, run_url)
    readers = {name for name, node in nodes.items() if reads(node)}
    imports = {name for name in readers if is_import_in_place(nodes[name].job)}
    readers.update(name for name, node in nodes.items() if imports.intersection(node.parents))
    return [nodes[name].folder for name in sorted(readers & jobs_to_do(nodes))]


def find_begun_readers(
    recipe: Recipe, paths: tuple[str, ...], run_url: str, *, with_last_jobs: bool
) -> list[JobFolder]:
    """Return the recipe's jobs that have work on an input, in topological order.

    If changed options have replaced all these jobs, ``with_last_jobs`` returns those of the last command.
    """
    if not is_run(run_url):
        return []
    reads = match_readers(run_url, paths)
    nodes = lay_out(recipe, run_url).values()
    begun = [node.folder for node in nodes if reads(node) and not is_fresh(node.folder)]
    if begun or not with_last_jobs:
        return begun
    for folder in folders_of(run_url).values():
        with skip_if_damaged(folder.url):
            if reads(folder) and not is_fresh(folder):
                begun.append(folder)
    return begun
