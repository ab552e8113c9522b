"""Prompts that stay as a job began them.

A chat template may ask for today's date, and earlier releases gave every tool a description and parameters.
"""

import copy
import datetime

from tokenmill.run_folder.compatibility import Change, has_change
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reading import find_run_start
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []


def keep_begun_prompts(tokenizer: Tokenizer, task: Task, date: datetime.datetime | None = None) -> Tokenizer:
    """Return a tokenizer with which a later or a repaired shard gets the prompts that its job began with."""
    tokenizer = with_run_date(tokenizer, task, date)
    if has_change(task, Change.TOOLS_AS_GIVEN):
        return tokenizer
    begun = copy.copy(tokenizer)
    begun.completes_tools = True
    return begun


def with_run_date(tokenizer: Tokenizer, task: Task, date: datetime.datetime | None = None) -> Tokenizer:
    """Return a tokenizer whose template gets ``date`` for today's, or else the run's start.

    That is in UTC, as nodes' zones may differ. Outside a run, the template reads the clock.
    """
    if not asks_for_date(tokenizer):
        return tokenizer
    if date is None and (seconds := find_run_start(task)):
        date = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
    dated = copy.copy(tokenizer)
    dated.template_time = date
    return dated


def asks_for_date(tokenizer: Tokenizer) -> bool:
    """Return whether a chat template of the tokenizer reads the clock."""
    return "strftime_now" in f"{tokenizer.special.chat_template} {tokenizer.special.tool_template}"
