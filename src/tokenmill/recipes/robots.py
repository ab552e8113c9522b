"""The input ``robots_txt``: jobs that index its records, and a block that looks up each document.

A recipe that declares the input and leaves it empty takes the records that belong to its crawl, if there are
any. The value ``none`` turns that off.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tokenmill.errors import ConfigError
from tokenmill.executors.graph import lay_out
from tokenmill.executors.inputs.finder import input_url
from tokenmill.executors.inputs.robots_records import find_robots_records
from tokenmill.executors.job import Job, Recipe
from tokenmill.executors.record.files import is_job
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.overrides import ROBOTS_JOBS, apply_pending_overrides

__all__ = ["add_robots_jobs", "keep_begun_without_robots"]

_INPUT = "robots_txt"
_FOUND = "robots_txt_of_crawl"
"""The input for records that the user has not named."""
_RECORDS, _INDEX = ROBOTS_JOBS
_ENTRIES = "tokenmill.data.consent.robots_jobs"


def add_robots_jobs(draft: RecipeDraft) -> RecipeDraft:
    """Let the pipelines that extract or filter a recipe input record what robots.txt says.

    Raises:
        ConfigError: records are given, and no job can use them.
    """
    return apply_pending_overrides(_with_jobs(draft), later=())


def _with_jobs(draft: RecipeDraft) -> RecipeDraft:
    is_wired = any(_INPUT in draft.inputs_of(job).values() for job in draft.jobs)
    if _INPUT not in draft.inputs or is_wired or {_RECORDS, _INDEX} & draft.jobs.keys():
        return draft
    given = paths_of(draft.inputs[_INPUT])
    if given == ("none",):
        return draft.without_input(_INPUT)
    readers = {job: source for job in draft.jobs if (source := _find_crawl(draft, job))}
    if given and not readers:
        expected = "a pipeline with the block extract or consent that reads an input of the recipe"
        raise ConfigError(
            "no job uses robots.txt", where=str(draft.place.at("inputs", _INPUT)), expected=expected
        )
    if not given:
        texts = [
            text for name in readers.values() for text in paths_of(draft.inputs[name]) if draft.need_inputs
        ]
        found = {url for text in texts if text for url in find_robots_records(input_url(text))}
        if not found:
            return draft
        draft = draft.with_input(_FOUND, tuple(sorted(found)))
    for job in readers:
        draft = _with_lookup(draft, job)
    records = {"entry": f"{_ENTRIES}.run_records", "inputs": {"archives": _INPUT if given else _FOUND}}
    index = {"entry": f"{_ENTRIES}.run_index", "inputs": {"records": f"{_RECORDS}.records"}}
    return replace(
        draft, jobs={_RECORDS: records, _INDEX: {**index, "sharding": {"mode": "count"}}, **draft.jobs}
    )


def _get(values: object, *keys: str) -> Any:
    """Return a nested value or None; values of a wrong type are refused later, when the job is built."""
    for key in keys:
        values = values.get(key) if isinstance(values, Mapping) else None
    return values


def _find_crawl(draft: RecipeDraft, job: str) -> str:
    """Return the recipe input whose pages a job extracts or filters by consent; empty for other jobs."""
    values = draft.jobs[job]
    blocks = _get(values, "config", "blocks")
    if values.get("entry") != "tokenmill.data.pipeline.run" or not isinstance(blocks, list | tuple):
        return ""
    inputs = draft.inputs_of(job)
    key = (
        _get(values, "config", "reader", "input")
        or _get(values, "sharding", "over")
        or next(iter(inputs), "")
    )
    source = str(inputs.get(str(key)))
    has_pages = any(_get(block, "kind") in ("extract", "consent") for block in blocks)
    return source if has_pages and source in draft.inputs else ""


def _with_lookup(draft: RecipeDraft, job: str) -> RecipeDraft:
    """Add the block as late as possible, where the fewest documents are left."""
    config = draft.jobs[job]["config"]
    blocks = list(config["blocks"])
    kinds = [_get(block, "kind") for block in blocks]
    blocks.insert([*kinds, "consent"].index("consent"), {"kind": "robots_txt"})
    # A job's record sorts its inputs, so the first one would no longer be the one to cut.
    sharding = {"over": next(iter(draft.inputs_of(job))), **(draft.jobs[job].get("sharding") or {})}
    draft = draft.with_job(
        job, {**draft.jobs[job], "config": {**config, "blocks": blocks}, "sharding": sharding}
    )
    return draft.rewired(job, {_INPUT: f"{_INDEX}.index"})


def keep_begun_without_robots(recipe: Recipe, run_url: str) -> Recipe:
    """Leave out the records that the user has not named, if they would make a run repeat its extraction."""
    if _FOUND not in recipe.inputs:
        return recipe
    readers = [job.name for job in recipe.jobs if _INPUT in job.inputs]

    def is_begun(candidate: Recipe) -> bool:
        nodes = lay_out(candidate, run_url)
        return any(is_job(nodes[name].folder.url) for name in readers)

    inputs = {name: paths for name, paths in recipe.inputs.items() if name != _FOUND}
    jobs = [job for job in recipe.jobs if not job.entry.startswith(_ENTRIES)]
    without = [
        replace(recipe, inputs=inputs, jobs=tuple(_without_lookup(job, had_over=had_over) for job in jobs))
        for had_over in (True, False)
    ]
    return next(filter(is_begun, [recipe, *without]), recipe)


def _without_lookup(job: Job, *, had_over: bool) -> Job:
    def without_block(config: Mapping[str, Any]) -> dict[str, Any]:
        return {**config, "blocks": [block for block in config["blocks"] if block["kind"] != "robots_txt"]}

    if _INPUT not in job.inputs:
        return job
    return replace(
        job,
        inputs={key: source for key, source in job.inputs.items() if key != _INPUT},
        config=without_block(job.config),
        former_config=job.former_config and without_block(job.former_config),
        sharding=job.sharding if had_over else replace(job.sharding, over=""),
    )
