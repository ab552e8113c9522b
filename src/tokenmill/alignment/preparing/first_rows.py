"""Check whether a shard's rows are already tokenized, in which case no chat template is needed."""

from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.tokenized_rows import is_tokenized
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.readers import Account
from tokenmill.run_folder.jobs.job import Task


def has_tokenized_rows(config: PrepareConfig, task: Task) -> bool:
    """Return whether the shard's first row is tokenized (has ``input_ids`` and no text).

    If such a shard has no chat template, a later row of messages counts as malformed.
    """
    rows = read_chat_rows(task.inputs("rows"), config.reader, config.columns, Account(), config.only_columns)
    _, first = next(rows, ("", {}))
    return config.kind == "conversations" and is_tokenized(first)
