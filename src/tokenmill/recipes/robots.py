"""Expand the input ``robots_txt`` into jobs that index its records, and a block that looks up pages.

``recipes.stages`` runs this pass. If a recipe declares the input and leaves it empty, the pass uses the
robots.txt records that belong to the recipe's crawl, if there are any. The value ``none`` turns that off.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import input_url
from tokenmill.executors.references.robots_records import find_robots_records
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.overrides import CHECK_JOBS, ROBOTS_JOBS, apply_pending_overrides
from tokenmill.run_folder.jobs.job import Job

ROBOTS_INPUT = "robots_txt"
FOUND_INPUT = "robots_txt_of_crawl"
"""The name of the input that is added for robots.txt records that were found next to the crawl."""
_RECORDS, _INDEX = ROBOTS_JOBS
ROBOTS_ENTRIES = "tokenmill.data.consent.robots_jobs"


def add_robots_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Add robots.txt lookups to the pipelines that extract or filter the pages of a recipe input.

    Raises:
        ConfigError: records are given and no job can use them, or ``more_crawlers`` is set without records.
    """
    return apply_pending_overrides(_with_crawlers(_with_robots_jobs(draft)), later=CHECK_JOBS)


def _with_crawlers(draft: RecipeDraft) -> RecipeDraft:
    """Give the records job and the lookup block the further crawlers that ``consent`` names."""
    consent_blocks = [block for job in draft.jobs.values() for block in _list_blocks(job, "consent")]
    named_crawlers = {
        name
        for block in consent_blocks
        for key in ("crawlers", "more_crawlers")
        for name in _list_crawler_names(block, key)
    }
    extra_crawlers = sorted(named_crawlers.difference(AI_CRAWLERS))
    has_lookup = any(_list_blocks(job, "robots_txt") for job in draft.jobs.values())
    if (
        draft.need_inputs
        and not has_lookup
        and any(_list_crawler_names(block, "more_crawlers") for block in consent_blocks)
    ):
        raise ConfigError(
            "consent.more_crawlers has no effect without the records of robots.txt",
            where=str(draft.place.at("inputs", ROBOTS_INPUT)),
            fix="pass the records with --robots-txt WARC_FILES, or remove more_crawlers",
        )
    if not extra_crawlers:
        return draft
    options = {"more_crawlers": extra_crawlers}
    for name, job in draft.jobs.items():
        config = job.get("config") or {}
        if draft.role_of(name) == "robots_records" and isinstance(config, Mapping):
            draft = draft.with_job(name, {**job, "config": {**options, **config}})
        elif lookups := _list_blocks(job, "robots_txt"):
            blocks = [{**options, **block} if block in lookups else block for block in config["blocks"]]
            draft = draft.with_job(name, {**job, "config": {**config, "blocks": blocks}})
    return draft


def _list_blocks(job: object, kind: str) -> list[Any]:
    blocks = _get_nested(job, "config", "blocks")
    return (
        [block for block in blocks if _get_nested(block, "kind") == kind]
        if isinstance(blocks, list | tuple)
        else []
    )


def _list_crawler_names(block: object, key: str) -> list[str]:
    """Return the crawler names in a block's option ``key``, a name or a list, in lower case."""
    value = _get_nested(block, key)
    names = value if isinstance(value, list | tuple) else [value]
    return [name.lower() for name in names if isinstance(name, str)]


def _with_robots_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Add the two robots.txt jobs and the lookup blocks, unless the recipe already has its own."""
    is_read_already = any(ROBOTS_INPUT in draft.inputs_of(job).values() for job in draft.jobs)
    if ROBOTS_INPUT not in draft.inputs or is_read_already or {_RECORDS, _INDEX} & draft.jobs.keys():
        return draft
    given = paths_of(draft.inputs[ROBOTS_INPUT])
    if given == ("none",):
        return draft.without_input(ROBOTS_INPUT)
    crawl_by_job = {job: source for job in draft.jobs if (source := _find_crawl(draft, job))}
    if given and not crawl_by_job:
        expected = "a pipeline with the block `extract` or `consent` that reads an input of the recipe"
        raise ConfigError(
            "robots.txt records are given, but no job uses them",
            where=str(draft.place.at("inputs", ROBOTS_INPUT)),
            expected=expected,
        )
    if not given:
        # Search for the records next to the crawls that the jobs read.
        crawls = list(crawl_by_job.values()) if draft.need_inputs else []
        crawl_paths = [path for name in crawls for path in paths_of(draft.inputs[name])]
        found = {url for path in crawl_paths if path for url in find_robots_records(input_url(path))}
        if not found:
            return draft
        draft = draft.with_input(FOUND_INPUT, tuple(sorted(found)))
    for job in crawl_by_job:
        draft = _with_lookup(draft, job)
    records = {
        "entry": f"{ROBOTS_ENTRIES}.run_records",
        "inputs": {"archives": ROBOTS_INPUT if given else FOUND_INPUT},
    }
    index = {"entry": f"{ROBOTS_ENTRIES}.run_index", "inputs": {"records": f"{_RECORDS}.records"}}
    return replace(
        draft, jobs={_RECORDS: records, _INDEX: {**index, "sharding": {"mode": "count"}}, **draft.jobs}
    )


def _get_nested(values: object, *keys: str) -> Any:
    """Return a nested value, or None if it is missing.

    Values of a wrong type are rejected later, when the job is built.
    """
    for key in keys:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values


def _find_crawl(draft: RecipeDraft, job: str) -> str:
    """Return the recipe input whose pages a job extracts or filters by consent, or an empty string."""
    values = draft.jobs[job]
    if not _reads_pages(draft.role_of(job), values.get("config")):
        return ""
    inputs = draft.inputs_of(job)
    key = (
        _get_nested(values, "config", "reader", "input")
        or _get_nested(values, "sharding", "over")
        or next(iter(inputs), "")
    )
    source = str(inputs.get(str(key)))
    return source if source in draft.inputs else ""


def _with_lookup(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Add the block ``robots_txt`` to a job, before ``consent`` or else at the end.

    This is as late as possible, where the fewest documents are left.
    """
    config = draft.jobs[job]["config"]
    blocks = list(config["blocks"])
    kinds = [_get_nested(block, "kind") for block in blocks]
    position = kinds.index("consent") if "consent" in kinds else len(kinds)
    blocks.insert(position, {"kind": "robots_txt"})
    # Name the input to shard over. A job's record sorts its inputs, so another input might come first there.
    sharding = {"over": next(iter(draft.inputs_of(job))), **(draft.jobs[job].get("sharding") or {})}
    draft = draft.with_job(
        job, {**draft.jobs[job], "config": {**config, "blocks": blocks}, "sharding": sharding}
    )
    return draft.rewired(job, {ROBOTS_INPUT: f"{_INDEX}.index"})


def is_without_robots(job: Job) -> bool:
    """Whether a job extracts pages or filters them by consent, and has no records of robots.txt."""
    return _reads_pages(job.kind.role, job.config) and ROBOTS_INPUT not in job.inputs


def _reads_pages(role: str, config: object) -> bool:
    """Return whether a job is a pipeline with the block ``extract`` or ``consent``."""
    blocks = _get_nested(config, "blocks")
    if role != "pipeline" or not isinstance(blocks, list | tuple):
        return False
    return any(_get_nested(block, "kind") in ("extract", "consent") for block in blocks)
