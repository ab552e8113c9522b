"""The prompts of jobs that an earlier release began, which gave every tool a description and parameters."""

import copy

from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.reading import find_output_revision
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

_TOOLS_AS_GIVEN_REVISION = 7


def keep_begun_prompts(tokenizer: Tokenizer, task: Task) -> Tokenizer:
    """Return a tokenizer with which a later or a repaired shard gets the prompts that its job began with."""
    if find_output_revision(task) >= _TOOLS_AS_GIVEN_REVISION:
        return tokenizer
    earlier = copy.copy(tokenizer)
    earlier.completes_tools = True
    return earlier
