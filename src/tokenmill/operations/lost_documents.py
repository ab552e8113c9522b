"""Detect a job whose shards have all succeeded, but whose documents are not those that were asked for.

A task sees only its own shard, so such a loss shows only in the counters of the whole job. The job counts as
failed, and the driver starts no job that depends on it. Its shards are kept, so a command that accepts the
loss repeats no work unless it changes the job's config.
"""

from dataclasses import replace

from tokenmill import storage
from tokenmill.config.yaml_values import parse_overrides
from tokenmill.errors import InputError
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.column_warnings import refuse_missing_columns
from tokenmill.operations.language_warnings import refuse_lost_languages
from tokenmill.operations.report_sections.protection import refuse_unchecked_blocklists
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import read_run
from tokenmill.storage.names import COMMAND_JSON

__all__: list[str] = []

_SIGNS_OF_LOSS = ("language/documents_in", "/rows_without/", "/unjudged/no_url")
"""Parts of the names of the counters that the checks need. Other jobs pass without a look at the storage."""


def find_loss(status: JobStatus) -> InputError | None:
    """Return the error for a complete job that has lost documents, or None.

    Language identification or a misspelled column may have dropped most documents, or the user's blocklist
    may have had no URL to check. A run without a saved command, such as a pilot, always passes, since it has
    no flags that could accept a loss.
    """
    if not any(sign in name for name in status.counters for sign in _SIGNS_OF_LOSS):
        return None
    folder = JobFolder(status.folder)
    command_url = storage.join(folder.run_url, COMMAND_JSON)
    if not storage.exists(command_url):
        return None
    overrides = parse_overrides(storage.read_json(command_url)["overrides"])
    run = read_run(folder.run_url)
    # The checks read the parts of a report that the warnings of smaller losses are built from.
    report = {
        "run": {"recipe": run["name"], "inputs": run["recipe"]["inputs"]},
        "jobs": [{"name": status.name, "config": folder.job.config, "counters": status.counters}],
    }
    try:
        refuse_missing_columns(report)
        refuse_lost_languages(report, [override.key for override in overrides])
        refuse_unchecked_blocklists(report)
    except InputError as error:
        return error
    return None


def fail_if_lost(status: JobStatus) -> JobStatus:
    """Return a job's status, which becomes ``failed`` if the job has lost documents."""
    loss = find_loss(status)
    return replace(status, state="failed", message=str(loss)) if loss else status
