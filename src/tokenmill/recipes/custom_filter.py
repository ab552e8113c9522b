"""Add the job ``custom_filter``, which runs the functions of ``--filter``, to a recipe that reads documents.

    documents:  clean ──► where ──► custom_filter ──► deduplication ──► …
    dedup:                   data ──► custom_filter ──► deduplication

The job follows the pipelines with which a recipe begins. So it sees extracted text, and an edited filter does
not repeat the extraction. It precedes deduplication, so that an unwanted document cannot displace its copy.

The first override that names the job creates it, and other flags such as ``--mem`` then treat it like any
job. A pass connects it later, once it is known which optional jobs run. A recipe that writes the job itself
chooses its place.
"""

import importlib.util
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.custom import is_on_path
from tokenmill.config.yaml_values import Override, Values
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import JobValues, RecipeDraft, read_mapping
from tokenmill.recipes.run_documents import find_document_keys
from tokenmill.run_folder.jobs.ports import is_built_in

ORIGIN_SUFFIX = ".origin"
"""The file ``COPY.origin`` beside a run's copy of a recipe holds the path of the original."""
FILTER_JOB = "custom_filter"
FILTER_BLOCKS = ("jobs", FILTER_JOB, "config", "blocks")
"""The key that ``--filter`` sets."""
_ROW_ROLES = ("examples", "batch_generation")
"""The roles of the jobs that read whole rows, which need not have a text."""


def add_filter_job(values: Values, overrides: Sequence[Override]) -> Values:
    """Return a recipe file with an unconnected job ``custom_filter``, if an override names that job."""
    jobs = values.mapping.get("jobs")
    is_named = any(override.path[:2] == FILTER_BLOCKS[:2] for override in overrides)
    if not is_named or not isinstance(jobs, Mapping) or FILTER_JOB in jobs:
        return values
    # As an optional job, it is not taken for the recipe's last job, and makes no short key ambiguous.
    job = {"when": True, "entry": "tokenmill.data.pipeline.run", "config": {"blocks": []}}
    return Values({**values.mapping, "jobs": {**jobs, FILTER_JOB: job}}, values.place)


def connect_filter_job(draft: RecipeDraft) -> RecipeDraft:
    """Pass the recipe's data through the job ``custom_filter``. Without blocks, the job is left out.

    Raises:
        ConfigError: the recipe's data is not documents, or some of its documents would miss the filter.
    """
    job = draft.jobs.get(FILTER_JOB)
    if job is None or "inputs" in job or draft.role_of(FILTER_JOB) != "pipeline":
        return draft
    draft = replace(draft, jobs={name: other for name, other in draft.jobs.items() if name != FILTER_JOB})
    config = dict(read_mapping(job, "config"))
    if not config.get("blocks"):
        return draft

    # In a recipe that learns from examples, --data names the examples, and the corpus is the crawl.
    corpus = "crawl" if "crawl" in draft.inputs else draft.data_input
    source = _follow_pipelines(draft, corpus)
    readers = _list_readers(draft, source)
    if source == corpus:
        # The new job now opens the user's files, so it takes over options such as --text-column.
        _refuse_other_data(draft, corpus, readers)
        if any(draft.role_of(name) == "dedup_filter" for name in readers):
            # Deduplication would have kept these rows of the user's table, and the first of equal rows.
            config.setdefault("keep_rows_without_text", True)
            draft = _prefer_first_rows(draft, readers)
        for name in readers:
            draft, options = _take_options(draft, name, "reader", keeps=("input",))
            config["reader"] = {**options, **read_mapping(config, "reader")}
    elif not readers:
        # The new job now writes the recipe's result, so it takes over options such as --output-format.
        draft, options = _take_options(draft, source.partition(".")[0], "writer", keeps=("port",))
        config["writer"] = {**options, **read_mapping(config, "writer")}

    output = f"{FILTER_JOB}.{read_mapping(config, 'writer').get('port', 'documents')}"
    for name in readers:
        keys = [key for key, value in draft.inputs_of(name).items() if value == source]
        draft = draft.rewired(name, dict.fromkeys(keys, output))
    jobs = list(draft.jobs.items())
    position = list(draft.jobs).index(readers[0]) if readers else len(jobs)
    jobs.insert(position, (FILTER_JOB, {**job, "inputs": {"documents": source}, "config": config}))
    draft = replace(draft, jobs=dict(jobs))
    _refuse_unfiltered_inputs(draft)
    return draft


def _follow_pipelines(draft: RecipeDraft, source: str) -> str:
    """Return the output of the last of the pipelines that read a recipe input one after the other."""
    for _ in draft.jobs:  # the loop is bounded, since a cycle of jobs is rejected only later
        readers = _list_readers(draft, source)
        if len(readers) != 1 or draft.role_of(readers[0]) not in ("pipeline", "concatenation"):
            break
        if source not in _list_document_sources(draft, readers[0]):
            break
        writer = read_mapping(read_mapping(draft.jobs[readers[0]], "config"), "writer")
        source = f"{readers[0]}.{writer.get('port', 'documents')}"
    return source


def _list_readers(draft: RecipeDraft, source: str) -> list[str]:
    return [name for name in draft.jobs if source in draft.inputs_of(name).values()]


def _list_document_sources(draft: RecipeDraft, job: str) -> list[str]:
    """Return the recipe inputs and job outputs that a job reads as documents."""
    inputs = draft.inputs_of(job)
    keys = inputs if draft.role_of(job) == "concatenation" else find_document_keys(draft, job)
    return [str(inputs[key]) for key in keys]


def _take_options(
    draft: RecipeDraft, name: str, section: str, *, keeps: Sequence[str]
) -> tuple[RecipeDraft, dict[str, Any]]:
    """Remove the options of a job's ``reader`` or ``writer``, except those in ``keeps``, and return them."""
    config = read_mapping(draft.jobs[name], "config")
    options = dict(read_mapping(config, section))
    if not options:
        return draft, {}
    remaining = {key: value for key, value in config.items() if key != section}
    if kept := {key: options.pop(key) for key in keeps if key in options}:
        remaining[section] = kept
    return draft.with_job(name, {**draft.jobs[name], "config": remaining}), options


def _prefer_first_rows(draft: RecipeDraft, readers: Sequence[str]) -> RecipeDraft:
    """Give ``priority: {first: true}`` to those of some jobs that sign documents and have no priority."""
    for name in readers:
        if draft.is_built_in_for(name, "minhash"):
            config = {"priority": {"first": True}, **read_mapping(draft.jobs[name], "config")}
            draft = draft.with_job(name, {**draft.jobs[name], "config": config})
    return draft


def _refuse_other_data(draft: RecipeDraft, corpus: str, readers: Sequence[str]) -> None:
    """Raise ConfigError unless the jobs that read the recipe's data can read filtered documents instead."""
    takes_documents = [
        corpus in _list_document_sources(draft, name)
        and is_built_in(str(draft.jobs[name].get("entry")))
        and draft.role_of(name) not in _ROW_ROLES
        for name in readers
    ]
    if not readers or not all(takes_documents):
        raise ConfigError(
            f"the recipe {draft.name} takes no filter, since it does not read its data as documents",
            where="--filter",
            fix="first: tokenmill run documents --data DATA --filter FILE.py:NAME; then pass --data "
            "runs/documents",
        )


def _refuse_unfiltered_inputs(draft: RecipeDraft) -> None:
    """Raise ConfigError if the documents of another input reach a result of the recipe without the filter.

    Inputs that only serve other jobs, such as the examples for a classifier, need no filter.
    """
    read_jobs = {
        str(source).partition(".")[0] for job in draft.jobs for source in draft.inputs_of(job).values()
    }
    parents = {
        job: {source.partition(".")[0] for source in _list_document_sources(draft, job)}
        for job in draft.jobs
        if job != FILTER_JOB and draft.role_of(job) in ("pipeline", "concatenation", "dedup_filter")
    }
    filtered = {FILTER_JOB, *_find_descendants(FILTER_JOB, parents)}
    for name in filter(draft.inputs.get, draft.inputs):
        reached = _find_descendants(name, parents)
        # The documents are a result themselves, or are joined with the filtered ones.
        if any(job not in read_jobs or parents[job] & filtered for job in reached):
            raise ConfigError(
                f"the filter would not see the documents of the input {name}",
                where="--filter",
                fix="add the block {kind: lambda, function: FILE.py:NAME} to a pipeline of each input, in a "
                f"copy of the recipe: tokenmill recipes {draft.name} --copy mine.yaml",
            )


def _find_descendants(name: str, parents: Mapping[str, set[str]]) -> set[str]:
    """Return the jobs that the documents of a job or recipe input reach, given the parents of each job."""
    reached = {name}
    while added := {job for job, sources in parents.items() if sources & reached} - reached:
        reached |= added
    return reached - {name}


def find_files_beside_recipe(draft: RecipeDraft) -> RecipeDraft:
    """Give each block ``lambda`` the path of its Python file, if that is found only beside the recipe."""
    if not storage.is_local(draft.place.source):
        return draft
    origin_url = draft.place.source + ORIGIN_SUFFIX
    original = storage.read_text(origin_url) if os.path.isfile(origin_url) else draft.place.source
    folder = os.path.dirname(original)
    for name, job in draft.jobs.items():
        for index, function in list_filter_functions(job).items():
            if located := _locate_in_folder(function, folder):
                config = draft.jobs[name]["config"]
                blocks = list(config["blocks"])
                blocks[index] = {**blocks[index], "function": located}
                draft = draft.with_job(name, {**job, "config": {**config, "blocks": blocks}})
    return draft


def list_filter_functions(job: JobValues) -> dict[int, str]:
    """Return the function's name for each block ``lambda`` of a job that has no folder, by its index."""
    blocks = read_mapping(job, "config").get("blocks")
    if not isinstance(blocks, list | tuple):
        return {}
    return {
        index: str(block.get("function"))
        for index, block in enumerate(blocks)
        if isinstance(block, Mapping) and block.get("kind") == "lambda" and not block.get("folder")
    }


def _locate_in_folder(function: str, folder: str) -> str:
    """Return ``FILE.py:NAME`` if a function's file is in ``folder`` and not found otherwise, or else ""."""
    if ".py:" in function:
        path = os.path.join(folder, function)
        is_only_there = not os.path.isfile(function.rpartition(":")[0])
        return path if is_only_there and os.path.isfile(path.rpartition(":")[0]) else ""
    match = re.fullmatch(r"(\w+)[.:](\w+)", function)
    if not match or match[1] == "__main__":
        return ""
    file = os.path.join(folder, f"{match[1]}.py")
    if not os.path.isfile(file) or is_on_path(match[1], file):
        return ""
    spec = importlib.util.find_spec(match[1])
    is_other_module = spec is not None and os.path.realpath(spec.origin or "") != os.path.realpath(file)
    return "" if is_other_module else f"{file}:{match[2]}"
