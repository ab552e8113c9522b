"""Replace each list among a job's inputs with added jobs, so that every input has a single source.

    tokens: {inputs: {documents: [news.documents, extra]}}

    news ─────────────────────┐
    extra ──> read-extra ──> news-and-extra ──> tokens

``recipes.loading`` does this right after it reads a recipe file. ``read-extra`` turns the files of a recipe
input into documents, and ``news-and-extra`` passes on the files of its parents without a copy. So
identities, releases, removals and lineage need no rules for lists. Jobs with equal lists share these jobs,
and therefore see each document at the same position, as deduplication requires.
"""

import functools
import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace

from tokenmill.config.values import Place
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import JobValues, RecipeDraft
from tokenmill.recipes.run_documents import find_document_keys

_CONCATENATE = "tokenmill.data.concatenate.run"
_PIPELINE = "tokenmill.data.pipeline.run"
_READER_PREFIX = "read-"
_CONJUNCTION = "-and-"
_MAX_NAME_CHARACTERS = 40
"""The length limit for the names of added jobs, which leaves room for the labels of a sweep."""


def may_be_added_for_list(job: str) -> bool:
    """Return whether a name has the form of the jobs that a list adds."""
    return job.startswith(_READER_PREFIX) or _CONJUNCTION in job


def describe_reading_job(recipe_input: str) -> tuple[str, JobValues]:
    """Return the preferred name and the values of the job that reads a recipe input named in a list."""
    name = _READER_PREFIX + re.sub(r"[^A-Za-z0-9_-]", "_", recipe_input)[:_MAX_NAME_CHARACTERS]
    return name, {"entry": _PIPELINE, "inputs": {"documents": recipe_input}}


def concatenate_listed_inputs(draft: RecipeDraft) -> RecipeDraft:
    """Return the draft in which no job has a list among its inputs.

    Raises:
        ConfigError: a list is empty, names a source twice, or is given where no documents are read.
    """
    readers: dict[str, list[str]] = {}  # preferred name read-NAME -> the actual jobs that read the input NAME
    for job in list(draft.jobs):
        for key, value in draft.inputs_of(job).items():
            written: object = value
            if not isinstance(written, list | tuple):
                continue
            draft = _replace_list(draft, job, key, written)
            for entry in filter(functools.partial(_is_recipe_input, draft), written):
                name, _ = describe_reading_job(entry)
                readers.setdefault(name, []).extend(_list_readers(draft, job, key, entry))
    return _redirect_reader_options(draft, readers)


def _list_readers(draft: RecipeDraft, job: str, key: str, entry: str) -> list[str]:
    """Return the jobs that read one entry of a job's list, after the list has been replaced.

    If the entry was the only source, the job itself reads it.
    """
    if draft.inputs_of(job)[key] == entry:
        return [job]
    _, reading_job = describe_reading_job(entry)
    added = filter(may_be_added_for_list, draft.jobs)
    return [name for name in added if _is_same_work(draft.jobs[name], reading_job)]


def _redirect_reader_options(draft: RecipeDraft, readers: Mapping[str, Sequence[str]]) -> RecipeDraft:
    """Redirect pending reader options, such as ``--text-column``, to the jobs that read a listed input.

    The overrides name the job ``read-NAME``, but the job that reads the input may have another name.
    """
    overrides = []
    for override in draft.pending_overrides:
        _, job, *keys = override.path
        if job in readers and keys[:2] == ["config", "reader"]:
            paths = (("jobs", reader, *keys) for reader in dict.fromkeys(readers[job]))
            overrides += [override.with_path(path) for path in paths]
        else:
            overrides.append(override)
    return replace(draft, pending_overrides=tuple(overrides))


def _replace_list(draft: RecipeDraft, job: str, key: str, written: Sequence[object]) -> RecipeDraft:
    """Replace the list in a job's input ``key`` with one source, adding the jobs that this needs."""
    place = draft.place.at("jobs", job, "inputs", key)
    entries = _check_entries(written, place)
    absent = {name for name in draft.optional_inputs if not draft.inputs.get(name)} - draft.jobs.keys()
    # Leave out optional inputs that are not given. If no entry remains, keep the first.
    used_entries = [entry for entry in entries if entry not in absent] or entries[:1]
    if len(used_entries) == 1 and "*" not in used_entries[0]:  # JOB-* means all copies of a swept job
        return draft.rewired(job, {key: used_entries[0]})
    _check_reader(draft, job, key, used_entries, place)

    sources: dict[str, str] = {}
    for entry in used_entries:
        name, _, port = entry.partition(".")
        reference = entry
        if _is_recipe_input(draft, entry):
            name = re.sub(r"[^A-Za-z0-9_-]", "_", entry)
            draft, reader = _add_job(draft, *describe_reading_job(entry), job, place)
            reference = f"{reader}.documents"
        elif name in draft.jobs and not port:
            fix = f"name the output with the documents, as in {name}.documents"
            raise ConfigError(
                "a job in a list of sources is named without its output", where=str(place), got=entry, fix=fix
            )
        sources[_find_free_name(name, sources)] = reference

    concatenation = {
        "entry": _CONCATENATE,
        "inputs": sources,
        "config": {"inputs": list(sources)},
        "sharding": {"mode": "whole"},
    }
    draft, name = _add_job(draft, _name_concatenation(list(sources)), concatenation, job, place)
    return draft.rewired(job, {key: f"{name}.documents"})


def _check_entries(written: Sequence[object], place: Place) -> list[str]:
    if not written:
        fix = "name at least one job output or recipe input, or remove this input"
        raise ConfigError("the list of sources is empty", where=str(place), fix=fix)
    entries: list[str] = []
    for entry in written:
        if not isinstance(entry, str):
            expected = "JOB.PORT, or the name of an input of the recipe"
            raise ConfigError(
                "an entry in the list of sources is not a name",
                where=str(place),
                expected=expected,
                got=repr(entry),
            )
        if entry in entries:
            fix = "name it once; to repeat documents, use the block `upsample`"
            raise ConfigError("the list names a source twice", where=str(place), got=entry, fix=fix)
        entries.append(entry)
    return entries


def _is_recipe_input(draft: RecipeDraft, entry: str) -> bool:
    return entry in draft.inputs and entry not in draft.jobs


def _check_reader(draft: RecipeDraft, job: str, key: str, entries: Sequence[str], place: Place) -> None:
    """Raise ConfigError if a job cannot read a list as its input ``key``.

    ``building`` checks later that the outputs in the list hold documents.
    """
    has_only_paths = all(_is_recipe_input(draft, entry) for entry in entries)
    if has_only_paths and key not in find_document_keys(draft, job):
        raise ConfigError(
            "a list of sources can contain only documents",
            where=str(place),
            got=", ".join(entries),
            fix="name one input of the recipe, and give that input a list of paths",
        )


def _name_concatenation(sources: Sequence[str]) -> str:
    """Return a job's name such as ``news-and-forum``, or ``news-and-others`` for a long list."""
    names = [re.sub(r"[^A-Za-z0-9_-]", "", source.removesuffix("-*")) for source in sources]
    name = _CONJUNCTION.join(names)
    if len(names) > 1 and len(name) <= _MAX_NAME_CHARACTERS:
        return name
    return f"{names[0][:_MAX_NAME_CHARACTERS]}{_CONJUNCTION}others"


def _find_free_name(name: str, taken: Container[str]) -> str:
    free = name
    number = 1
    while free in taken:
        number += 1
        free = f"{name}-{number}"
    return free


def _add_job(
    draft: RecipeDraft, preferred_name: str, values: JobValues, reader: str, place: Place
) -> tuple[RecipeDraft, str]:
    """Add a job before the job ``reader``, unless an equal list has already added the same job.

    Returns:
        The new draft and the job's name. Errors of the added job point to the line of the list at ``place``.
    """
    different_jobs = {name for name, job in draft.jobs.items() if not _is_same_work(job, values)}
    name = _find_free_name(preferred_name, {*different_jobs, *draft.inputs})
    if name in draft.jobs:
        return draft, name
    jobs = list(draft.jobs.items())
    jobs.insert(list(draft.jobs).index(reader), (name, values))
    # Give the new job the origin of the list, or of the nearest enclosing key that has one.
    origins = dict(draft.place.origins)
    for length in range(len(place.path) + 1):  # the longest path that is known comes last
        if place.path[:length] in origins:
            origins["jobs", name] = origins[place.path[:length]]
    return replace(draft, jobs=dict(jobs), place=replace(draft.place, origins=origins)), name


def _is_same_work(job: JobValues, values: JobValues) -> bool:
    return all(job.get(key) == values.get(key) for key in ("entry", "inputs", "config"))
