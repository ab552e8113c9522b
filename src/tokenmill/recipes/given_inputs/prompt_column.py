"""Files of prompts and of conversations have other columns than ``text``, which documents have."""

import functools
import logging
import os
import re
from collections.abc import Mapping
from typing import Any

from tokenmill.errors import TokenmillError
from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.keys.outline import read_mapping

__all__: list[str] = []

_PROMPTS = ("prompt", "question")
_CONVERSATIONS = ("messages", "conversations", "conversation")
_log = logging.getLogger(__name__)


def use_prompt_column(draft: RecipeDraft) -> RecipeDraft:
    """Give batch inference and MinHash their usual column, if their local files have it and no text."""
    find_column = functools.cache(_find_column)  # two jobs read one file, and a workbook is read whole
    for name, job in draft.jobs.items() if draft.need_inputs else ():
        options = read_mapping(job, "config")
        reader = options.get("reader", {})
        paths = paths_of(draft.inputs.get(str(draft.inputs_of(name).get("documents"))))
        if not paths or not isinstance(reader, Mapping) or "text_key" in reader:
            continue
        candidates = _list_candidates(draft, name, options)
        how = (candidates, str(reader.get("sheet", "")), str(reader.get("encoding", "")))
        column = find_column(paths[0], *how) if candidates else ""
        if column and all(find_column(path, *how) == column for path in paths[1:]):
            _log.warning("job %s reads the column %s, since its rows have no text", name, column)
            reader = {**reader, "text_key": column}
            draft = draft.with_job(name, {**job, "config": {**options, "reader": reader}})
    return draft


def _list_candidates(draft: RecipeDraft, job: str, options: Mapping[str, Any]) -> tuple[str, ...]:
    if draft.is_built_in_for(job, "minhash") or draft.is_built_in_for(job, "dedup_filter"):
        return _CONVERSATIONS
    if not draft.is_built_in_for(job, "batch_generation"):
        return ()
    fields = re.findall(r"\{([\w-]+)\}", str(options.get("prompt", "{text}")))
    return _PROMPTS if "text" in fields else tuple(fields)


def _find_column(path: str, candidates: tuple[str, ...], sheet: str, encoding: str) -> str:
    """Return the first of the candidates that a file's first row has; empty if that has a text."""
    from tokenmill.data import rows  # deferred: it imports all readers
    from tokenmill.data.readers import ReaderConfig

    if not os.path.isfile(path) or not rows.has_rows(path):
        return ""
    try:
        config = ReaderConfig(
            text_key="", sheet=sheet, encoding=encoding, known_columns=("text", *candidates)
        )
        first = next(rows.read_rows([rows.find_whole_piece(path)], config), None)
    except (OSError, TokenmillError):  # the job reports these, with their place
        return ""
    if first is None or "text" in first.values:
        return ""
    names = {name.casefold(): name for name in first.values}
    if "text" in names and rows.is_table(path):
        return ""
    if candidates == _CONVERSATIONS:  # such a column may also hold a count or an id
        names = {key: name for key, name in names.items() if str(first.values[name]).startswith("[")}
    return next((names[name.casefold()] for name in candidates if name.casefold() in names), "")
