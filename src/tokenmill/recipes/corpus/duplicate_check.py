"""Add the jobs of ``data.dedup.check`` before each job that drops the duplicates that MinHash has found.

    clusters ──► FILTER        becomes        clusters ──► FILTER_ngrams ──► FILTER_matches ──► FILTER

If the signatures are compared with earlier ones, ``FILTER_earlier_links`` and ``FILTER_earlier_ngrams`` are
added too. ``recipes.stages`` runs this pass after all that change how the signatures are made, because the
check must read and split the documents in the same way. ``check: false`` in the signatures' job turns it off.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.config.values import build
from tokenmill.data.dedup.minhash import SignaturesConfig, bands_and_rows, find_threshold
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import input_url
from tokenmill.recipes.corpus import earlier
from tokenmill.recipes.corpus.released_texts import KEPT_INPUT
from tokenmill.recipes.draft import JobValues, RecipeDraft, paths_of, read_mapping
from tokenmill.run_folder.files.paths import is_run, parse_output
from tokenmill.run_folder.reading import folders_of

_PACKAGE = "tokenmill.data.dedup.check"
_NGRAM_OPTIONS = ("ngram_words", "numbers_alike", "skip_licence_headers")
_FALSE_POSITIVE_WEIGHT = 0.05
"""With the check a false candidate only costs time, so the bands for a threshold should miss few pairs."""


@dataclass(frozen=True, kw_only=True)
class _MinHashJobs:
    """The names of the jobs of one deduplication. A gang is ``signing``, ``comparing`` and ``clustering``."""

    signing: str
    comparing: str
    clustering: str
    filtering: str
    index: str
    """The source of the earlier signatures that ``comparing`` reads, or an empty string."""


def add_duplicate_checks(draft: RecipeDraft) -> RecipeDraft:
    """Add the check to every deduplication with MinHash that does not decline it.

    Raises:
        ConfigError: the signatures' config is invalid, or the recipe uses the name of an added job.
    """
    found = filter(None, [_find_minhash_jobs(draft, name) for name in draft.jobs])
    for jobs in list(found):
        if read_mapping(draft.jobs[jobs.signing], "config").get("check", True):
            draft = _add_check(_with_signature_defaults(draft, jobs), jobs)
    return draft


def _find_minhash_jobs(draft: RecipeDraft, filtering: str) -> _MinHashJobs | None:
    """Return the jobs that lead to a filter, or None unless it drops the clusters of built-in MinHash."""
    if not draft.is_built_in_for(filtering, "dedup_filter"):
        return None
    clustering = _find_parent(draft, filtering, "clusters")
    if not clustering:
        return None
    if draft.jobs[clustering].get("entry") == earlier.TOGETHER:
        signing = comparing = clustering
        index_input = "index"
    else:
        signing = _find_parent(draft, clustering, "signatures")
        comparing = _find_parent(draft, clustering, "pairs")
        if not (signing and comparing and draft.is_built_in_for(signing, "minhash")):
            return None
        index_input = str(read_mapping(draft.jobs[comparing], "config").get("index"))
    index = str(draft.inputs_of(comparing).get(index_input, ""))
    return _MinHashJobs(
        signing=signing, comparing=comparing, clustering=clustering, filtering=filtering, index=index
    )


def _find_parent(draft: RecipeDraft, job: str, option: str) -> str:
    """Return the job that writes the input which an option names, or "". The option's default is its name."""
    key = str(read_mapping(draft.jobs[job], "config").get(option, option))
    parent = str(draft.inputs_of(job).get(key)).partition(".")[0]
    return parent if parent in draft.jobs else ""


def _with_options(draft: RecipeDraft, job: str, options: Mapping[str, Any]) -> RecipeDraft:
    """Add options to a job's config, without replacing those that it has."""
    written = draft.jobs[job].get("config") or {}
    if not options or not isinstance(written, Mapping):
        return draft
    return draft.with_job(job, {**draft.jobs[job], "config": {**options, **written}})


def _with_signature_defaults(draft: RecipeDraft, jobs: _MinHashJobs) -> RecipeDraft:
    """Let the signatures find the pairs that the check accepts, unless they must fit other signatures."""
    if jobs.index:
        draft = _with_options(draft, jobs.signing, _read_index_options(draft, jobs.index))
        is_gang = jobs.signing == jobs.clustering
        return _with_options(draft, jobs.signing, {"save_signatures": True} if is_gang else {})
    # An index does not record how it was made, so the recipe that reads it later uses the class's defaults.
    if any(job.get("entry") == earlier.INDEX for job in draft.jobs.values()):
        return draft
    options: dict[str, Any] = {"exact_words": True}
    if read_mapping(draft.jobs[jobs.signing], "config").get("threshold"):
        options["false_positive_weight"] = _FALSE_POSITIVE_WEIGHT
    return _with_options(draft, jobs.signing, options)


def _read_index_options(draft: RecipeDraft, source: str) -> Mapping[str, Any]:
    """Return the defaults that this pass gave to the job of another run whose signatures are the index."""
    parent = source.partition(".")[0]
    config = read_mapping(draft.jobs[parent], "config") if parent in draft.jobs else {}
    paths = paths_of(draft.inputs.get(source))
    output = parse_output(paths[0]) if paths and draft.need_inputs else None
    if output and is_run(input_url(output.run_url)):
        folder = folders_of(input_url(output.run_url)).get(output.job)
        config = folder.job.config if folder else {}
    return {key: config[key] for key in earlier.INHERITED_HASH_OPTIONS if key in config}


def _add_check(draft: RecipeDraft, jobs: _MinHashJobs) -> RecipeDraft:
    """Add the jobs of one check, and let the filter and any index read their result."""
    options = read_mapping(draft.jobs[jobs.signing], "config")
    config = build(SignaturesConfig, options, draft.place.at("jobs", jobs.signing, "config"))
    num_bands, rows_per_band = bands_and_rows(config) if jobs.index else (0, 0)
    prefix = jobs.filtering
    added = {f"{prefix}_ngrams": _describe_ngrams_job(draft, jobs)}
    inputs = {"ngrams": f"{prefix}_ngrams.ngrams"}
    comparison: dict[str, Any] = {"threshold": find_threshold(config)}
    if jobs.index:
        added |= _describe_earlier_jobs(draft, jobs)
        inputs["bands"] = f"{prefix}_earlier_links.bands"
        comparison |= {
            "num_bands": num_bands,
            "rows_per_band": rows_per_band,
            "exact_words": config.exact_words,
        }
    if f"{prefix}_earlier_ngrams" in added:
        inputs["earlier_ngrams"] = f"{prefix}_earlier_ngrams.ngrams"
    added[f"{prefix}_matches"] = {
        "entry": f"{_PACKAGE}.matches.run",
        "inputs": inputs,
        "config": comparison,
        "sharding": {"mode": "count"},
    }
    if taken := sorted(added.keys() & draft.jobs.keys()):
        raise ConfigError(
            "the recipe has a job with the name of one that checks the duplicates",
            where=str(draft.place.at("jobs", taken[0])),
            fix=f"rename the job {taken[0]}",
        )

    all_jobs: dict[str, JobValues] = {}
    for name, job in draft.jobs.items():
        all_jobs |= {**added, name: job} if name == jobs.filtering else {name: job}
    draft = replace(draft, jobs=all_jobs)
    indexing_jobs = [name for name, job in all_jobs.items() if job.get("entry") == earlier.INDEX]
    for name, option in [(jobs.filtering, "clusters"), *((name, "leaving") for name in indexing_jobs)]:
        if _find_parent(draft, name, option) == jobs.clustering:
            written = read_mapping(draft.jobs[name], "config")
            draft = draft.rewired(name, {written.get(option, option): f"{prefix}_matches.matches"})
            draft = draft.with_job(name, {**draft.jobs[name], "config": {**written, "is_checked": True}})
    return draft


def _describe_ngrams_job(draft: RecipeDraft, jobs: _MinHashJobs) -> JobValues:
    """Return the job that reads the documents again, with the input and the reader of the signatures."""
    options = read_mapping(draft.jobs[jobs.signing], "config")
    sharding = read_mapping(draft.jobs[jobs.signing], "sharding")
    inputs = {key: source for key, source in draft.inputs_of(jobs.signing).items() if key != "index"}
    key = earlier.find_document_input(inputs, options, sharding.get("over", ""))
    config = {name: options[name] for name in (*_NGRAM_OPTIONS, "priority") if name in options}
    job = {
        "entry": f"{_PACKAGE}.ngrams.run",
        "inputs": {"documents": inputs.get(key), "clusters": f"{jobs.clustering}.clusters"},
        "config": {**config, "reader": {**(options.get("reader") or {}), "input": "documents"}},
        "sharding": {"over": "documents"},
    }
    if key in sharding.get("sample", ()):
        job["sharding"] = {"over": "documents", "sample": {"documents": sharding["sample"][key]}}
    tolerance = read_mapping(draft.jobs[jobs.signing], "tolerance")
    return {**job, "tolerance": tolerance} if tolerance else job


def _describe_earlier_jobs(draft: RecipeDraft, jobs: _MinHashJobs) -> dict[str, JobValues]:
    """Return the jobs that find the candidates among earlier documents, by their names."""
    # The input ``earlier`` has been sorted by what is left of each run. Any other index has no texts.
    sources = {
        "earlier": earlier.READABLE_INPUT,
        "signed_again": f"{earlier.SIGNING_JOB}.signatures",
        "index": earlier.UNREADABLE_INPUT,
    }
    known = {*draft.inputs, *draft.jobs}
    sources = {key: source for key, source in sources.items() if source.partition(".")[0] in known}
    sources = sources or {"index": jobs.index}
    links = f"{jobs.filtering}_earlier_links"
    own_inputs = {"signatures": f"{jobs.signing}.signatures", "clusters": f"{jobs.clustering}.clusters"}
    added: dict[str, JobValues] = {
        links: {
            "entry": f"{_PACKAGE}.earlier.run_links",
            "inputs": {**own_inputs, **sources},
            "config": {key: key for key in sources},
            "sharding": {"mode": "count"},
        }
    }
    if KEPT_INPUT in draft.inputs:
        options = read_mapping(draft.jobs[jobs.signing], "config")
        added[f"{jobs.filtering}_earlier_ngrams"] = {
            "entry": f"{_PACKAGE}.earlier.run_ngrams",
            "inputs": {"documents": KEPT_INPUT, "wanted": f"{links}.wanted"},
            "config": {name: options[name] for name in _NGRAM_OPTIONS if name in options},
            "sharding": {"over": "documents"},
        }
    return added
