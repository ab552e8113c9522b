"""Keep the rendered chat prompts of a job the same from its first shard to its last.

A chat template may print today's date, so it is given the run's start time instead.
"""

import copy
import datetime

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reading import find_run_start
from tokenmill.tokens.tokenizer import Tokenizer


def with_run_date(tokenizer: Tokenizer, task: Task, date: datetime.datetime | None = None) -> Tokenizer:
    """Return a tokenizer whose chat template sees ``date``, or else the run's start, as today.

    The run's start is taken in UTC, because nodes may be in different time zones. Outside a run, the template
    reads the clock.
    """
    if not asks_for_date(tokenizer):
        return tokenizer
    if date is None:
        seconds = find_run_start(task)
        if seconds:
            date = datetime.datetime.fromtimestamp(seconds, datetime.UTC)
    dated = copy.copy(tokenizer)
    dated.template_time = date
    return dated


def asks_for_date(tokenizer: Tokenizer) -> bool:
    """Return whether a chat template of the tokenizer reads the clock."""
    return "strftime_now" in f"{tokenizer.special.chat_template} {tokenizer.special.tool_template}"
