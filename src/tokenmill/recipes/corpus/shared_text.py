"""Add a job before each decontamination, which counts the text of items that many documents share.

    items ──► decontaminate        becomes        items ──► decontaminate_counts ──► decontaminate

An item may consist mostly of a quotation, such as a licence. With the counts, the documents that hold only
the quotation are kept (``data.contamination.search``). ``recipes.stages`` runs this pass.
"""

from collections.abc import Mapping
from dataclasses import replace

from tokenmill.recipes.draft import JobValues, RecipeDraft, read_mapping

COUNTS_SUFFIX = "_counts"
_JOBS = "tokenmill.data.decontaminate_jobs"


def add_counting_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Add a counting job for each decontamination whose index has items and scores them."""
    jobs: dict[str, JobValues] = {}
    for name, job in draft.jobs.items():
        counting_name = name + COUNTS_SUFFIX
        if not _needs_counts(draft, name) or counting_name in draft.jobs:
            jobs[name] = job
            continue
        config = read_mapping(job, "config")
        inputs = draft.inputs_of(name)
        jobs[counting_name] = {
            **{key: job[key] for key in ("resources", "after") if key in job},
            "entry": f"{_JOBS}.run_counts",
            "inputs": dict(inputs),
            "config": {key: config[key] for key in ("reader", "index") if key in config},
        }
        jobs[name] = {
            **job,
            "inputs": {**inputs, "counts": f"{counting_name}.counts"},
            "config": {**config, "counts": "counts"},
        }
    return replace(draft, jobs=jobs)


def _needs_counts(draft: RecipeDraft, name: str) -> bool:
    """Return whether a job filters by an index of this recipe that scores items, and has no counts yet."""
    job = draft.jobs[name]
    config = read_mapping(job, "config")
    if job.get("entry") != f"{_JOBS}.run_filter" or "counts" in config:
        return False
    block = config.get("block")
    if isinstance(block, Mapping) and block.get("index_path"):
        return False
    indexer = str(draft.inputs_of(name).get(config.get("index", "index"))).partition(".")[0]
    if indexer not in draft.jobs or draft.jobs[indexer].get("entry") != f"{_JOBS}.run_index":
        return False
    index_config = read_mapping(draft.jobs[indexer], "config")
    source = str(draft.inputs_of(indexer).get(index_config.get("items", "items")))
    has_items = source not in draft.inputs or bool(draft.inputs[source])
    return has_items and not index_config.get("ngram_words")
