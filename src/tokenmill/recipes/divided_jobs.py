"""Copy options among jobs that do one piece of work together, when a user sets them on only one.

``recipes.stages`` runs these passes for two such groups. Publishing is a chain of jobs that ends with an
upload and a commit. Deduplication with a sparse Bloom filter has a first pass that fills the filter, a merge
job, and a second pass that filters the documents (see ``data.dedup.bloom``).
"""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.recipes.draft import RecipeDraft, is_shipped
from tokenmill.recipes.overrides import find_job_overrides

_log = logging.getLogger(__name__)
_BLOOM = "tokenmill.data.dedup.bloom"
_PUBLISHING = "tokenmill.data.publishing.jobs"


def align_publishing_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Copy ``resources`` and ``after`` from the commit job to the publishing jobs before it.

    Those jobs access the destination first. Values that they already have are kept.
    """
    # Go backwards along the chain: from the commit job to the upload job, then to the job that lays out the
    # files.
    for entry, port in (("run_commit", "receipts"), ("run_upload", "layout")):
        for name in _list_jobs(draft, f"{_PUBLISHING}.{entry}"):
            parent = str(draft.inputs_of(name).get(port)).partition(".")[0]
            if parent not in draft.jobs or draft.jobs[name].get("layout") == "gang":
                continue
            # `tasks` is not copied, because the jobs differ in their number of shards.
            resources = {
                key: value for key, value in _read_section(draft, name, "resources").items() if key != "tasks"
            }
            draft = _fill_in(draft, parent, "resources", resources)
            if isinstance(after := draft.jobs[name].get("after"), list):
                awaited_jobs = [other for other in after if other != parent]
                draft = draft.with_job(parent, {"after": awaited_jobs, **draft.jobs[parent]})
    return draft


def align_bloom_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Give both passes of a sparse Bloom filter the same sharding.

    The second pass's option ``earlier``, which names the input with the filters of earlier runs, is moved to
    the merge job. A shipped recipe falls back to holding the whole filter in every task if the user's
    overrides do not work with a sparse filter, unless they also change the merge job.
    """
    for merge in _list_jobs(draft, f"{_BLOOM}.merge.run_merge"):
        first = str(draft.inputs_of(merge).get("filters")).partition(".")[0]
        second_passes = _list_second_passes(draft, first, merge) if first in draft.jobs else []
        if len(second_passes) != 1:
            continue
        second = second_passes[0]
        aligned = _fill_in(draft, first, "sharding", _read_section(draft, second, "sharding"))
        aligned = _fill_in(aligned, second, "sharding", _read_section(draft, first, "sharding"))
        conflicting_key = _find_conflicting_key(aligned, first, merge, second)
        is_merge_overridden = any(find_job_overrides(draft, merge))
        if conflicting_key and is_shipped(draft.place.source) and not is_merge_overridden:
            message = (
                "warning: every task of %s and %s holds the whole Bloom filter in memory, "
                "because a sparse filter does not work with their %s"
            )
            _log.warning(message, first, second, conflicting_key)
            draft = _use_whole_filter(draft, first, merge, second)
            continue
        if conflicting_key in ("sharding", "workload"):
            message = "warning: %s will fail unless it has the same shards as %s; give both the same %s"
            _log.warning(message, second, first, conflicting_key)
        draft = _move_earlier_filters(aligned, second, merge)
    return draft


def _list_second_passes(draft: RecipeDraft, first: str, merge: str) -> list[str]:
    """Return the jobs that filter documents with the answers of the job ``merge``."""
    readers = [job for job in draft.jobs if f"{merge}.answers" in draft.inputs_of(job).values()]
    # If an override has replaced all inputs, find the second pass by the documents that it reads.
    return readers or [
        job
        for job in _list_jobs(draft, f"{_BLOOM}.run_filter")
        if draft.inputs_of(job).get("documents") == draft.inputs_of(first).get("documents")
    ]


def _find_conflicting_key(draft: RecipeDraft, first: str, merge: str, second: str) -> str:
    """Return the first job key whose values in the two passes may not work with a sparse filter.

    Returns an empty string if there is no such key.
    """
    first_job = draft.jobs[first]
    second_job = draft.jobs[second]
    first_config = _read_section(draft, first, "config")
    second_config = _read_section(draft, second, "config")
    required_inputs = {**draft.inputs_of(first), "filters": f"{first}.filters", "answers": f"{merge}.answers"}
    is_compatible_by_key = {
        "entry": (first_job.get("entry"), second_job.get("entry"))
        == (f"{_BLOOM}.run_fill", f"{_BLOOM}.run_filter"),
        "config": first_config.get("sparse")
        and all(second_config.get(key) == key for key in ("filters", "answers")),
        "config.reader": _read_reader_options(first_config) == _read_reader_options(second_config),
        "inputs": draft.inputs_of(merge).items()
        <= required_inputs.items()
        <= draft.inputs_of(second).items(),
        "sharding": _read_section(draft, first, "sharding") == _read_section(draft, second, "sharding"),
        "workload": _read_section(draft, first, "workload") == _read_section(draft, second, "workload"),
    }
    return next((key for key, is_fit in is_compatible_by_key.items() if not is_fit), "")


def _read_reader_options(config: Mapping[str, Any]) -> object:
    reader = config.get("reader", {})
    return {"input": "documents", **reader} if isinstance(reader, Mapping) else reader


def _use_whole_filter(draft: RecipeDraft, first: str, merge: str, second: str) -> RecipeDraft:
    """Switch both passes from a sparse filter to a whole filter, and remove the merge job."""
    draft = _drop_key(draft, first, "config", "sparse")
    draft = _drop_key(_drop_key(draft, second, "config", "answers"), second, "inputs", "answers")
    return replace(draft, jobs={name: job for name, job in draft.jobs.items() if name != merge})


def _move_earlier_filters(draft: RecipeDraft, second: str, merge: str) -> RecipeDraft:
    """Move the input with earlier filters from the second pass to the merge job.

    Nothing is moved if the merge job already has such an input.
    """
    config = _read_section(draft, second, "config")
    name = str(config.get("earlier"))
    is_taken = "earlier_input" in _read_section(draft, merge, "config") or name in draft.inputs_of(merge)
    if is_taken or not config.get("answers") or name not in draft.inputs_of(second):
        return draft
    draft = draft.rewired(merge, {name: draft.inputs_of(second)[name]})
    draft = _fill_in(draft, merge, "config", {"earlier_input": name})
    return _drop_key(_drop_key(draft, second, "config", "earlier"), second, "inputs", name)


def _list_jobs(draft: RecipeDraft, entry: str) -> list[str]:
    return [name for name, job in draft.jobs.items() if job.get("entry") == entry]


def _read_section(draft: RecipeDraft, job: str, section: str) -> Mapping[str, Any]:
    """Return a section of a job, such as ``config``.

    A section that is not a mapping counts as empty here. It is rejected later, when the job is built.
    """
    values = draft.jobs[job].get(section)
    return values if isinstance(values, Mapping) else {}


def _fill_in(draft: RecipeDraft, job: str, section: str, values: Mapping[str, Any]) -> RecipeDraft:
    """Add ``values`` to a section of a job, without replacing the keys that the section has."""
    written = draft.jobs[job].get(section, {})
    if not values or not isinstance(written, Mapping):
        return draft
    return draft.with_job(job, {**draft.jobs[job], section: {**values, **written}})


def _drop_key(draft: RecipeDraft, job: str, section: str, key: str) -> RecipeDraft:
    values = dict(_read_section(draft, job, section))
    if key not in values:
        return draft
    del values[key]
    return draft.with_job(job, {**draft.jobs[job], section: values})
