"""Choose the column that a job reads when its file has no column ``text``.

Readers of documents expect the column ``text``, but files of prompts and of conversations name their columns
differently. ``recipes.stages`` runs these passes, which may read the first row of local files.
``tokenmill generate`` uses the same functions.
"""

import contextlib
import functools
import logging
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.listing import samples
from tokenmill.run_folder.listing.locations import is_local_input, list_input
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import find_original

_PROMPT_COLUMNS = ("prompt", "question")
_CONVERSATION_COLUMNS = ("messages", "conversations", "conversation")
_MAX_CHECKED_FILES = 20
_log = logging.getLogger(__name__)


def use_prompt_column(draft: RecipeDraft) -> RecipeDraft:
    """Set ``reader.text_key`` for batch inference and MinHash jobs whose local files lack ``text``.

    The column is a usual one, such as ``prompt`` or ``messages``. Batch inference prefers the prompt column
    that its model was trained with, even over ``text``.
    """
    if not draft.need_inputs:
        return draft
    find_usual = functools.cache(_find_usual_column)  # two jobs may read one file
    for name, job in draft.jobs.items():
        options = read_mapping(job, "config")
        reader = options.get("reader", {})
        paths = paths_of(draft.inputs.get(str(draft.inputs_of(name).get("documents"))))
        if not paths or not isinstance(reader, Mapping) or "text_key" in reader:
            continue
        candidates = _list_candidates(draft, name, options)
        sheet = str(reader.get("sheet", ""))
        encoding = str(reader.get("encoding", ""))
        reads_prompts = candidates == _PROMPT_COLUMNS
        trained = _read_job_columns(draft, name, options) if reads_prompts else {}
        files = _list_local_files(paths) if draft.is_built_in_for(name, "batch_generation") else paths
        usual_column = _find_shared_column(
            find_usual(path, candidates, sheet, encoding) for path in files if candidates
        )
        # The model's training decides first, and then the usual names. But a folder's column `text` is
        # always read, since another column would restart the jobs of stored runs.
        searched = files if usual_column else paths
        trained_column = _find_shared_column(
            find_trained_prompts(path, trained, sheet, encoding) for path in searched
        )
        column = trained_column or usual_column
        if not column:
            continue
        if trained_column:
            _log.warning(
                "job %s reads the column %s, which the model was trained on", name, trained["prompt"]
            )
        else:
            _log.warning("job %s reads the column %s, since its rows have no text column", name, column)
        new_options = {**options, "reader": {**reader, "text_key": column}}
        draft = draft.with_job(name, {**job, "config": new_options})
    return draft


def prefer_named_question(draft: RecipeDraft) -> RecipeDraft:
    """Let ``--prompt-column question`` win over a column ``prompt`` in the jobs that prepare prompts.

    Recipes such as ``grpo`` name the same column as a mere fallback, so the typed name has to be marked.
    """
    for name, job in draft.jobs.items():
        options = read_mapping(job, "config")
        if not _reads_questions(options) or not draft.is_built_in_for(name, "examples"):
            continue
        if any(keys == ("config", "columns", "prompt") for keys, _ in find_job_overrides(draft, name)):
            draft = draft.with_job(name, {**job, "config": {"fallback_columns": [], **options}})
    return draft


def keep_prepared_questions(recipe: Recipe, run_url: str) -> Recipe:
    """Remove the mark of ``prefer_named_question`` from the jobs that a run has completed without it.

    Such a job and the training after it then keep their identity. The mark stays if the job has read a
    column ``prompt`` in place of a row's question.
    """
    for job in recipe.in_order():
        is_marked = job.config.get("fallback_columns") in ([], ())
        if not (is_marked and job.kind.is_built_in_for("examples") and _reads_questions(job.config)):
            continue
        from tokenmill.tokens.chat.named_columns import SHADOWED_COUNTER  # deferred: few recipes get here

        options = {key: value for key, value in job.config.items() if key != "fallback_columns"}
        jobs = tuple(
            replace(job, config=options) if other.name == job.name else other for other in recipe.jobs
        )
        unmarked = replace(recipe, jobs=jobs)
        for url in filter(None, (run_url, find_original(run_url))):
            manifest = lay_out(unmarked, url)[job.name].folder.manifest()
            if manifest and not manifest.get("counters", {}).get(SHADOWED_COUNTER):
                recipe = unmarked
    return recipe


def _reads_questions(options: Mapping[str, Any]) -> bool:
    return options.get("kind") == "prompts" and read_mapping(options, "columns").get("prompt") == "question"


def _find_shared_column(columns: Iterator[str]) -> str:
    """Return the column on which all files agree, or "". Reads no file after the first that has none."""
    first = next(columns, "")
    return first if first and all(column == first for column in columns) else ""


def _list_local_files(paths: Sequence[str]) -> list[str]:
    """Replace each local folder, glob or sample among input paths by its first files."""
    files = []
    for path in paths:
        listed = []
        # An option of the path, such as #text=, may name the column.
        if (is_local_input(path) or path.startswith(samples.SCHEME)) and split_options(path)[0] == path:
            with contextlib.suppress(OSError, TokenmillError):  # the check of the inputs reports these
                listed = [file.url for file in list_input(path)[:_MAX_CHECKED_FILES]]
        files += listed or [path]
    return files


def _list_candidates(draft: RecipeDraft, job: str, options: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the columns that a job may read instead of ``text``, in order of preference."""
    if draft.is_built_in_for(job, "minhash") or draft.is_built_in_for(job, "dedup_filter"):
        return _CONVERSATION_COLUMNS
    if not draft.is_built_in_for(job, "batch_generation"):
        return ()
    # A prompt template that has no field {text} may read one of its own fields instead.
    template_fields = re.findall(r"\{([\w-]+)\}", str(options.get("prompt", "{text}")))
    return _PROMPT_COLUMNS if "text" in template_fields else tuple(template_fields)


def _read_job_columns(draft: RecipeDraft, job: str, options: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the columns that a batch job's model was trained with, if the job should use them.

    The result is empty if the model's prompts were in the column ``text``.
    """
    models = paths_of(draft.inputs.get(str(draft.inputs_of(job).get("checkpoint"))))
    uses_trained_prompt = options.get("trained_prompt")
    columns = read_trained_columns(models[0]) if uses_trained_prompt and len(models) == 1 else {}
    return {} if columns.get("prompt") == "text" else columns


def read_trained_columns(model: str) -> Mapping[str, str]:
    """Return the columns that a model was trained with, or an empty mapping if they are not known."""
    from tokenmill.inference.resolving import resolve_model  # deferred: it imports numpy
    from tokenmill.inference.trained_prompt import read_model_defaults

    try:
        return read_model_defaults(resolve_model(model, is_dry_run=True)).columns
    except TokenmillError:  # the loader of the model reports these
        return {}


def find_trained_prompts(path: str, trained: Mapping[str, str], sheet: str, encoding: str) -> str:
    """Return the name in a local file of the prompt column that a model was trained with.

    Returns an empty string if the trained columns do not fit the file.
    """
    if "prompt" not in trained:
        return ""
    from tokenmill.tokens.chat.fitting_columns import find_fitting_columns  # deferred: few recipes get here

    row = _read_first_row(path, tuple(trained.values()), sheet, encoding)
    # `trained` maps each standard column name to the name in the training data. Adopt this file's case.
    names_in_file = {standard: _match_column(row, (name,)) or name for standard, name in trained.items()}
    column = find_fitting_columns(row, names_in_file, {}, [()]).get("prompt", "")
    return column if column in row else ""  # the readers of prompts take no nested column


def _find_usual_column(path: str, candidates: tuple[str, ...], sheet: str, encoding: str) -> str:
    """Return the first of ``candidates`` that a file's first row has, or "" if the row has ``text``."""
    from tokenmill.data import rows  # deferred: it imports all readers

    row = _read_first_row(path, candidates, sheet, encoding)
    # In a table, a column such as "Text" counts as `text` too.
    if "text" in row or (_match_column(row, ("text",)) and rows.is_table(path)):
        return ""
    # A column such as `messages` may also hold a count or an id, so consider only columns that hold a list.
    wants_conversations = candidates == _CONVERSATION_COLUMNS
    if wants_conversations:
        row = {name: value for name, value in row.items() if str(value).startswith("[")}
    return _match_column(row, candidates)


def _match_column(row: Mapping[str, Any], candidates: tuple[str, ...]) -> str:
    """Return the row's name for the first candidate that it has, ignoring case, or an empty string."""
    names = {name.casefold(): name for name in row}
    return next((names[name.casefold()] for name in candidates if name.casefold() in names), "")


def _read_first_row(path: str, candidates: tuple[str, ...], sheet: str, encoding: str) -> Mapping[str, Any]:
    """Return the first row of a local file, or an empty mapping if the file has none or is unreadable."""
    from tokenmill.data import rows  # deferred: it imports all readers
    from tokenmill.data.formats.account import Account
    from tokenmill.data.readers import ReaderConfig

    if not os.path.isfile(path) or not rows.has_rows(path):
        return {}
    try:
        config = ReaderConfig(
            text_key="", sheet=sheet, encoding=encoding, known_columns=("text", *candidates)
        )
        first = next(rows.read_rows([rows.find_whole_piece(path)], config, Account(is_preview=True)), None)
    except (OSError, TokenmillError):  # the job reports these, with their place
        return {}
    return first.values if first else {}
