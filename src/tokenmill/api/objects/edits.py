"""Detect that a Python object passed to ``tokenmill.run`` differs from that of the previous call.

This applies the rule of ``references.edits`` for edited files to objects: dependent jobs run again, but an
unfinished training job starts over only with the user's consent. A changed object shows as a different digest
in its stored path.
"""

import re
import sys
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.api.objects.store import DIGEST_DIGITS
from tokenmill.config.values import plain
from tokenmill.errors import InputChangedError
from tokenmill.executors.references.edits import with_recorded_edits
from tokenmill.run_folder.changes import is_fresh
from tokenmill.run_folder.files.paths import has_manifest, is_run
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.storage.names import OBJECTS

_STORED = re.compile(rf'(?:/{OBJECTS}/|"function": ?")([\w-]+)[-_]([0-9a-f]{{{DIGEST_DIGITS}}})[/.]')
"""Matches the keyword and the digest in a stored object's path, or in a stored function's dotted name."""


def follow_object_edits(recipe: Recipe, run_dir: str, *, keeps_old: bool, uses_new: bool) -> None:
    """Print which Python objects among the arguments differ from those of the run's previous call.

    Raises:
        InputChangedError: an object has changed, and either ``keeps_old`` is set, or an unfinished training
            job would start over and ``uses_new`` is not set.
    """
    run_url = storage.absolute(run_dir)
    digests = _find_objects(recipe.inputs, [plain(job.config) for job in recipe.jobs])
    if not digests or not is_run(run_url):
        return
    recorded = read_run(run_url)["recipe"]
    earlier_digests = _find_objects(recorded["inputs"], [job["config"] for job in recorded["jobs"]])
    changed = ", ".join(
        keyword
        for keyword in digests
        if keyword in earlier_digests and earlier_digests[keyword] != digests[keyword]
    )
    if not changed:
        return
    resume_advice = f"to continue with the stored objects: tokenmill resume {run_dir}"
    if keeps_old:
        raise InputChangedError(
            "keep_old_inputs does not apply to Python objects", where=changed, fix=resume_advice
        )
    job = "" if uses_new else _find_restarted_training(recipe, run_url)
    if job:
        raise InputChangedError(
            f"an object has changed, so the unfinished training job {job} would start over",
            where=changed,
            expected="the objects that the run has worked on",
            fix=f"{resume_advice}; to start over, add use_new_inputs=True",
        )
    print(
        f"{changed} has changed since the last call: the jobs that depend on it use the new object, and "
        "the earlier results are kept. A call with the earlier object returns to those results",
        file=sys.stderr,
    )


def _find_objects(inputs: Mapping[str, object], configs: list[object]) -> dict[str, set[str]]:
    """Return the digests of a recipe's objects by their keywords."""
    found: dict[str, set[str]] = {}
    for keyword, digest in _STORED.findall(storage.dump_json([dict(inputs), configs]).decode()):
        found.setdefault(keyword, set()).add(digest)
    return found


def _find_restarted_training(recipe: Recipe, run_url: str) -> str:
    """Return the name of an unfinished training job that ``recipe`` would start over, or an empty string."""
    nodes = lay_out(with_recorded_edits(recipe, run_url), run_url)
    for name, folder in folders_of(run_url).items():
        is_unfinished = is_training(folder) and not is_fresh(folder) and not has_manifest(folder.url)
        if is_unfinished and name in nodes and is_fresh(nodes[name].folder):
            return name
    return ""
