"""Resolve inputs that name another run's documents, and check that those are fully cleaned.

    extract ─▶ filter ─▶ dedup ─▶ clean ─▶ decontaminate ─▶ tokens
                           │                     └── runs/web
                           └── runs/web:dedup.documents, which still has what the two later jobs removed

A run folder means the run's final documents. If later jobs clean an earlier output, that output is neither
tokenized nor published. Everything is read from the run's records. Its entries are not imported, since they
may be someone else's code.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.errors import InputError
from tokenmill.executors.references.other_runs import results_of
from tokenmill.executors.references.run_results import is_run_folder
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.run_folder.files.paths import parse_output
from tokenmill.run_folder.jobs.document_ends import (
    find_document_ends,
    find_documents_port,
    name_rejected_output,
)
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.removals import refuse_missing_removals

_DOCUMENTS = "documents"
_ROW_KEYS = ("rows", "heldout_rows")
CLEANING_STEPS = {"pii": "PII removal", "secrets": "removal of secrets", "decontaminate": "decontamination"}
"""The name of each cleaning step in messages, by the kind of its block."""
_ACCEPTING_OPTION = "allow_uncleaned"
_CHECKED_ROLES = ("tokens", "text_index", "publication")
"""The jobs whose results leave the corpus, for a model or for other people."""


def use_last_documents(draft: RecipeDraft) -> RecipeDraft:
    """Replace each run folder that is read as documents or rows with ``RUN:job.port`` of its final documents.

    Raises:
        InputError: such a run has no documents, or ends in several sets of them.
    """
    document_inputs = {_DOCUMENTS}
    for job in draft.jobs:
        document_inputs.update(str(draft.inputs_of(job)[key]) for key in find_document_keys(draft, job))
        if draft.is_built_in_for(job, "examples"):  # it reads documents as the rows that they were made from
            document_inputs.update(str(draft.inputs_of(job).get(key, _DOCUMENTS)) for key in _ROW_KEYS)
    for name, value in draft.inputs.items():
        if name not in document_inputs or not draft.need_inputs:
            continue
        paths = tuple(
            resolve_run_folder(text, str(draft.place.at("inputs", name))) for text in paths_of(value)
        )
        draft = draft.with_paths(name, paths)
    return draft


def resolve_run_folder(text: str, where: str) -> str:
    """Return ``RUN:job.port`` of the final documents if ``text`` is a run folder, and else ``text``.

    The job need not be complete. An unfinished run must be rejected later, and not be read at an earlier job.

    Raises:
        InputError: the run has no documents, or ends in several sets of them.
    """
    location = split_options(text)[0]
    run = location.rstrip("/")
    if not is_run_folder(run):
        return text
    folders = folders_of(run)
    jobs = [folder.job for folder in folders.values()]
    final_ports = find_document_ends(jobs, lambda job: _writes_documents(folders[job.name]))
    if not final_ports:
        results = results_of(folders.values())
        fix = "name the documents that this run has read"
        if "tokens.train" in results:
            fix += "; a recipe such as llama-135m reads its tokens"
        else:
            fix += f", or a result of documents as {shlex.quote(run)}:JOB.PORT"
        raise InputError(
            "the run has no job that writes documents",
            where=where,
            expected="a run of a data recipe, or files of documents",
            got=f"{run}, whose results are: {', '.join(results) or 'none'}",
            fix=fix,
        )
    if len(final_ports) > 1:
        raise InputError(
            "the run has several final outputs of documents",
            where=where,
            expected="one last job that writes documents",
            got=f"{run}, with {', '.join(final_ports)}",
            fix=f"instead, name one or several of: {', '.join(f'{run}:{output}' for output in final_ports)}",
        )
    return f"{run}:{final_ports[0]}{text.removeprefix(location)}"


@dataclass(frozen=True, kw_only=True)
class _Uncleaned:
    """An output with documents that later jobs clean."""

    source: str
    """The output, as ``job.port`` or ``RUN:job.port``."""
    steps: Mapping[str, str]
    """The name of the job that does each missed cleaning step, by the step's name."""
    cleaned_output: str
    """The output after the last of these steps."""


def check_cleaned_inputs(recipe: Recipe) -> None:
    """Refuse a recipe that tokenizes or publishes documents from before their cleaning or a takedown.

    Raises:
        InputError: the documents are from before PII removal, removal of secrets or decontamination.
        InputChangedError: their run lacks a removal of the run that it continues.
    """
    jobs = {job.name: job for job in recipe.in_order()}
    absent = {name for name, urls in recipe.inputs.items() if not urls}
    idle = [name for name, job in jobs.items() if absent.issuperset(job.inputs.values())]
    # First the inputs that are outputs of other runs.
    for name, urls in recipe.inputs.items():
        consumers = _find_consumers(name, jobs, idle)
        outputs = filter(None, map(parse_output, urls if consumers else ()))
        distinct_outputs = dict.fromkeys((output.run_url, output.job, output.port) for output in outputs)
        for run, writer, port in distinct_outputs:
            if not is_run_folder(run):
                continue
            refuse_missing_removals(run)
            folders = folders_of(run)
            uncleaned = _find_uncleaned(
                f"{writer}.{port or _DOCUMENTS}",
                {key: folder.job for key, folder in folders.items()},
                idle=[key for key, folder in folders.items() if not folder.sources],
                prefix=f"{run}:",
            )
            # The last publishing job comes first, since the ones before it share its config.
            for consumer, own_steps in reversed(consumers.items()):
                _refuse_uncleaned(f"inputs.{name}", uncleaned, jobs[consumer], own_steps)
    # Then the jobs of this recipe that tokenize.
    for name, job in jobs.items():
        if _DOCUMENTS in job.inputs and _is_checked(job) and not _serves_other_documents(job, jobs):
            uncleaned = _find_uncleaned(job.inputs[_DOCUMENTS], jobs, idle=idle)
            _refuse_uncleaned(f"jobs.{name}.inputs.{_DOCUMENTS}", uncleaned, job, ())


def _is_checked(job: Job) -> bool:
    return role_of_entry(job.entry).name in _CHECKED_ROLES


def _serves_other_documents(job: Job, jobs: Mapping[str, Job]) -> bool:
    """Return whether a job's tokens lead to a job that writes documents, as in exact deduplication."""
    later_names = {job.name}
    for later in jobs.values():
        if any(source.partition(".")[0] in later_names for source in later.inputs.values()):
            if "writer" in later.config and _DOCUMENTS in later.inputs:
                return True
            later_names.add(later.name)
    return False


def _find_consumers(name: str, jobs: Mapping[str, Job], idle: Iterable[str]) -> dict[str, set[str]]:
    """Find the jobs that tokenize or publish the documents of the recipe input ``name``.

    Returns:
        For each such job, the cleaning steps that the recipe itself applies on the way to it.
    """
    empty_indexes = _list_empty_indexes(jobs, idle)
    steps_by_output: dict[str, set[str]] = {name: set()}
    consumers = {}
    for job in jobs.values():
        sources = [source for source in job.inputs.values() if source in steps_by_output]
        is_checked = _is_checked(job)
        if is_checked:  # a tokenizer may come from a corpus run too
            read_data = {job.inputs.get(_DOCUMENTS), job.inputs.get("dataset")}
            sources = [source for source in sources if source in read_data]
        if not sources:
            continue
        steps = set.intersection(*(steps_by_output[source] for source in sources))
        steps.update(_find_cleaning(job, empty_indexes))
        if not is_checked:
            steps_by_output[f"{job.name}.{find_documents_port(job)}"] = steps
            steps_by_output[f"{job.name}.dataset"] = steps
        elif not _serves_other_documents(job, jobs):
            consumers[job.name] = steps
    return consumers


def _refuse_uncleaned(
    key: str, uncleaned: _Uncleaned | None, consumer: Job, own_steps: Collection[str]
) -> None:
    """Raise ``InputError`` if a job would tokenize or publish documents that have missed a cleaning step.

    Args:
        key: the recipe key that names the documents.
        uncleaned: the steps that the documents have missed, if any.
        consumer: the job that tokenizes or publishes.
        own_steps: the cleaning steps that the documents pass before they reach that job.
    """
    if uncleaned is None or consumer.config.get(_ACCEPTING_OPTION):
        return
    missed = [f"{step} (job {job})" for step, job in uncleaned.steps.items() if step not in own_steps]
    if not missed:
        return
    raise InputError(
        "the documents still contain the data that later jobs have removed",
        where=key,
        expected="cleaned documents",
        got=f"{uncleaned.source}, which is from before {' and '.join(missed)}",
        fix=f"use {uncleaned.cleaned_output}, or accept that with "
        f"--set jobs.{consumer.name}.config.{_ACCEPTING_OPTION}=true",
    )


def _list_empty_indexes(jobs: Mapping[str, Job], idle: Iterable[str]) -> set[str]:
    """Return the outputs of the benchmark indexes among the jobs without input data. They clean nothing."""
    return {f"{name}.index" for name in idle if jobs[name].kind.role == "benchmark_index"}


def _find_uncleaned(
    source: str, jobs: Mapping[str, Job], *, idle: Iterable[str], prefix: str = ""
) -> _Uncleaned | None:
    """Return the steps by which later jobs clean the documents of an output, or None if there are none.

    Args:
        source: the output, as ``job.port``.
        jobs: the jobs of the recipe or run that writes ``source``, in order.
        idle: the jobs that have no input data.
        prefix: the run's part of an output's name, ``RUN:``.
    """
    name, _, port = source.partition(".")
    if name not in jobs:
        return None
    is_rejected = source == name_rejected_output(jobs[name])
    if not is_rejected and port != find_documents_port(jobs[name]):
        return None
    empty_indexes = _list_empty_indexes(jobs, idle)
    # Follow the documents downstream, and collect the cleaning steps on the way. Rejected documents have also
    # missed the cleaning of the job that rejected them.
    downstream_outputs = [f"{name}.{find_documents_port(jobs[name])}"]
    steps = {}
    cleaned_output = ""
    for job in jobs.values():
        if (is_rejected and job.name == name) or any(
            output in downstream_outputs for output in job.inputs.values()
        ):
            downstream_outputs.append(f"{job.name}.{find_documents_port(job)}")
            for step in _find_cleaning(job, empty_indexes):
                steps[step] = job.name
                cleaned_output = downstream_outputs[-1]
    if not steps:
        return None
    return _Uncleaned(source=prefix + source, steps=steps, cleaned_output=prefix + cleaned_output)


def _find_cleaning(job: Job, empty_indexes: set[str]) -> list[str]:
    """Return the names of the cleaning steps of a job."""
    if job.kind.role == "decontamination":
        # Decontamination counts only if it has benchmark items: an index path, or no empty index as an input.
        index_path = _read_string(job.config, "block", "index_path")
        has_items = index_path or empty_indexes.isdisjoint(job.inputs.values())
        return [CLEANING_STEPS["decontaminate"]] if has_items else []
    blocks = job.config.get("blocks")
    kinds = [_read_string(block, "kind") for block in blocks] if isinstance(blocks, list | tuple) else []
    return [step for kind, step in CLEANING_STEPS.items() if kind in kinds]


def _writes_documents(folder: JobFolder) -> bool:
    """Return whether a job of another run writes documents. For an incomplete job, this is a guess."""
    job = folder.job
    if folder.manifest() is not None:
        return f"{job.name}.{find_documents_port(job)}" in results_of([folder])
    # The ports of a custom entry are unknown until it is complete, and it may be the one that cleans.
    reads_documents = any(source.endswith(f".{_DOCUMENTS}") for source in job.inputs.values())
    is_writer = "writer" in job.config or job.kind.role == "concatenation"
    return is_writer or (reads_documents and not job.kind.is_built_in)


def find_document_keys(draft: RecipeDraft, job: str) -> list[str]:
    """Return the names of the inputs that a job reads as documents."""
    inputs = draft.inputs_of(job)
    config = draft.jobs[job].get("config")
    keys = (
        _DOCUMENTS,
        "source",
        _read_string(config, "reader", "input"),
        _read_string(config, "documents_input"),
    )
    is_single_pipeline_input = len(inputs) == 1 and draft.role_of(job) == "pipeline"
    return [key for key in inputs if is_single_pipeline_input or key in keys]


def _read_string(value: Any, *keys: str) -> str:
    """Return the string at a path of keys in a config of any shape, or an empty string."""
    for key in keys:
        value = value.get(key) if isinstance(value, Mapping) else None
    return value if isinstance(value, str) else ""
