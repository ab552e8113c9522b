"""Keep a run's finished comparison with earlier texts that ``--release`` has deleted since.

``recipes.corpus.earlier`` chooses the jobs of the duplicate check from what is left of each earlier run. A
run that has already read the texts does not need them again, and would start over if its jobs changed. So
``recipes.for_run`` first loads such a run as if the texts still existed, and keeps that recipe unless one of
its jobs has yet to read them.
"""

from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe, Result
from tokenmill.run_folder.reading import read_run

KEPT_INPUT = "earlier_kept_documents"


def find_released_texts(run_url: str) -> dict[str, Result]:
    """Return the earlier documents that a run has as an input and that are deleted, by ``RUN:job.port``."""
    recorded = read_run(run_url).get("recipe", {}) if is_run(run_url) else {}
    names = recorded.get("results", {}).keys() & recorded.get("inputs", {}).get(KEPT_INPUT, ())
    results = {name: Result(**recorded["results"][name]) for name in sorted(names)}
    return {name: result for name, result in results.items() if result.port in released_ports(result.folder)}


def has_read_texts(recipe: Recipe, run_url: str) -> bool:
    """Return whether a run has completed all jobs of a recipe that read the earlier documents."""
    readers = (node for node in lay_out(recipe, run_url).values() if KEPT_INPUT in node.job.inputs.values())
    return all(has_manifest(node.folder.url) for node in readers)
