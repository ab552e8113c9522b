"""A file of prompts usually calls its column ``prompt``, where documents have ``text``."""

import json
import logging
import os
from collections.abc import Mapping

from tokenmill.recipes.draft import RecipeDraft, paths_of
from tokenmill.recipes.keys.outline import read_mapping

__all__: list[str] = []

_MAX_ROW_BYTES = 1_000_000
_log = logging.getLogger(__name__)


def use_prompt_column(draft: RecipeDraft) -> RecipeDraft:
    """Let a batch job read ``prompt`` if its local JSON lines begin with that column, and without a text."""
    for name, job in draft.jobs.items() if draft.need_inputs else ():
        options = read_mapping(job, "config")
        reader = options.get("reader", {})
        if options.get("prompt") != "{text}" or not isinstance(reader, Mapping) or "text_key" in reader:
            continue
        paths = paths_of(draft.inputs.get(str(draft.inputs_of(name).get("documents"))))
        if paths and draft.is_built_in_for(name, "batch_generation") and all(map(_has_only_prompts, paths)):
            _log.warning("job %s reads the column prompt, since its rows have no text", name)
            reader = {**reader, "text_key": "prompt"}
            draft = draft.with_job(name, {**job, "config": {**options, "reader": reader}})
    return draft


def _has_only_prompts(path: str) -> bool:
    if not path.endswith(".jsonl") or not os.path.isfile(path):
        return False
    try:
        with open(path, "rb") as file:
            row = json.loads(file.readline(_MAX_ROW_BYTES))
    except (OSError, ValueError):  # the job reports these, with their place
        return False
    return isinstance(row, dict) and "text" not in row and isinstance(row.get("prompt"), str)
