"""Give a training job the seed of the checkpoint whose data order it continues.

The seed decides the order of the samples. With another seed, the checkpoint's position would point into
another order, and training would read much of the same text again. ``recipes.stages`` runs this pass, which
leaves a seed that the user has set unchanged.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.references.finder import input_url
from tokenmill.executors.references.run_results import open_result
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index, state_of
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.ports import RESUME_INPUT, is_built_in, role_of_entry


def inherit_seeds(draft: RecipeDraft) -> RecipeDraft:
    """Write the checkpoint's seed into each training job that continues its data and sets no seed."""
    for name, job in draft.jobs.items():
        options = _select_options(draft, name)
        if options is None or "seed" in options:
            continue
        seed = _find_seed(draft, name, ())
        if not seed:
            continue
        key = role_of_entry(str(job["entry"])).config_at
        seeded = {**options, "seed": seed}
        config = {**(job.get("config") or {}), key: seeded} if key else seeded
        draft = draft.with_job(name, {**job, "config": config})
    return draft


def _select_options(draft: RecipeDraft, name: str) -> Mapping[str, Any] | None:
    """Return the written options of a built-in training job, or None for any other job."""
    entry = str(draft.jobs[name].get("entry"))
    role = role_of_entry(entry)
    if not (is_built_in(entry) and JobKind(role=role.name).is_training):
        return None
    options = draft.jobs[name].get("config") or {}
    if role.config_at and isinstance(options, Mapping):
        options = options.get(role.config_at) or {}
    return options if isinstance(options, Mapping) else None


def _find_seed(draft: RecipeDraft, name: str, later_jobs: tuple[str, ...]) -> int:
    """Return the seed that a job sets or inherits, or 0 if it has none.

    ``later_jobs`` are the jobs that the search came through. A cycle gives 0 here, and is rejected later.
    """
    options = _select_options(draft, name)
    if options is None or name in later_jobs:
        return 0
    if "seed" in options:
        return options["seed"] if isinstance(options["seed"], int) else 0
    inputs = draft.inputs_of(name)
    # The data order continues from a resumed checkpoint, and with these options from the input `checkpoint`.
    continues_data = options.get("start") == "state" or options.get("shuffle_len")
    source = str(inputs.get(RESUME_INPUT) or (continues_data and inputs.get("checkpoint")) or "")
    if (parent := source.partition(".")[0]) in draft.jobs:
        return _find_seed(draft, parent, (*later_jobs, name))
    paths = paths_of(draft.inputs.get(source))
    return _read_seed(paths[0]) if len(paths) == 1 and draft.may_read(paths[0]) else 0


def _read_seed(text: str) -> int:
    """Return the seed of the training run that wrote the checkpoint at a path, or 0 if it is unknown."""
    # An error means an external model, or a bad input that the check of the inputs reports later.
    with contextlib.suppress(TokenmillError):
        if result := open_result(text):
            job = result[0].job
            return int(job.kind.select_options(job.config).get("seed", 0)) if job.kind.is_training else 0
        url = storage.join(input_url(text), INDEX_NAME)
        if not storage.is_hub(url) and not storage.is_web(url):
            return int(state_of(read_index(url)).extra.get("config", {}).get("seed", 0))
    return 0
