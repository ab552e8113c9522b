"""Let the recipe ``documents`` drop the rows that ``--where`` does not want before it cleans them.

    clean: prefilter, extract, ftfy, … ──► where ──► deduplication

The job ``where`` still applies the whole condition, and reports its errors. Only a row shows which of its
columns are text, so the prefilter decides for each row whether the condition can be tested that early.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.data.conditions.syntax import list_tests, parse_condition
from tokenmill.errors import ConfigError
from tokenmill.recipes.draft import JobValues, RecipeDraft, read_mapping

_CLEANING_KINDS = ("extract", "ftfy", "language", "gopher_repetition")
"""The blocks that are known to change no column but the text, and to judge each row on its own."""
_CLEANED_COLUMNS = ("text", "language_score")


def add_prefilter(draft: RecipeDraft) -> RecipeDraft:
    """Give the job ``clean`` the condition of the job ``where``, if that may save work.

    Otherwise ``clean`` keeps its identity, so that another condition does not repeat it.
    """
    readers = [name for name in draft.jobs if "clean.documents" in draft.inputs_of(name).values()]
    if readers != ["where"]:
        return draft
    clean = draft.jobs["clean"]
    where_blocks = _list_blocks(draft.jobs["where"])
    if not where_blocks or where_blocks[0].get("kind") != "where":
        return draft
    if any(block.get("kind") not in _CLEANING_KINDS for block in _list_blocks(clean)):
        return draft
    condition = str(where_blocks[0].get("condition"))
    try:
        columns = {test.column for test in list_tests(parse_condition(condition))}
    except ConfigError:  # it is reported for the job `where`
        return draft
    config = read_mapping(clean, "config")
    text_column = read_mapping(config, "reader").get("text_key")
    if any(column in (*_CLEANED_COLUMNS, text_column) for column in columns):
        return draft
    return draft.with_job("clean", {**clean, "config": {**config, "prefilter": condition}})


def _list_blocks(job: JobValues) -> list[Mapping[str, Any]]:
    """Return a job's blocks. Their values are not validated yet, so a malformed block is given as empty."""
    blocks = read_mapping(job, "config").get("blocks", ())
    if not isinstance(blocks, list | tuple):
        return [{}]
    return [block if isinstance(block, Mapping) else {} for block in blocks]
