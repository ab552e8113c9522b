"""Detection of recipe inputs that changed after a job was planned.

Finished work may have been expensive, so it is kept, and a warning lists the changes. A job that has no
finished shard and no checkpoint is planned again.
"""

import logging

from tokenmill import storage
from tokenmill.errors import InputError, StorageError
from tokenmill.executors.ledger import JobFolder, input_files
from tokenmill.executors.plan import load_header
from tokenmill.executors.sources import Source

_PLAN = "plan.jsonl"
_MAX_SHOWN = 3
_log = logging.getLogger("tokenmill.driver")


def changed_inputs(folder: JobFolder) -> list[str]:
    """One line for each file of a job's recipe inputs that is new or modified since the job was planned.

    Missing files are not listed: a job that still needs them reports them itself.
    """
    url = folder.at(_PLAN)
    if not storage.exists(url):
        return []
    try:
        header = load_header(url)
    except StorageError:  # `verify` reports it
        return []
    return [
        change
        for name, source in folder.sources.items()
        for change in _changed(source, {file: size for file, _, size in header["files"].get(name, ())}, url)
    ]


def _changed(source: Source, planned: dict[str, int], plan_url: str) -> list[str]:
    """Changes of one input; outputs of other jobs of the run change only by ``verify --repair``."""
    if source.folder:
        return []
    if source.parts:
        return _changed_parts(source, planned)
    changes = []
    planned_at = storage.written_at(plan_url)
    for info in (info for path in source.paths for info in storage.list_files(path)):
        size = planned.get(info.url)
        written_at = storage.written_at(info.url)
        if size is None:
            changes.append(f"{info.url} is new")
        elif size != info.num_bytes:
            changes.append(f"{info.url} had {size:,} bytes, has {info.num_bytes:,}")
        elif planned_at is not None and written_at is not None and written_at > planned_at:
            changes.append(f"{info.url} was written again")
    return changes


def _changed_parts(source: Source, planned: dict[str, int]) -> list[str]:
    """Changes of an input with results of other runs: their files never change, but may be replaced."""
    try:
        files = input_files(source, "")
    except InputError:  # the job reports it if it still needs them
        return []
    return [f"{file.url} is new" for file in files if file.url not in planned]


def warn_of_changes(folder: JobFolder) -> None:
    """Warn if a job's finished work is based on inputs that have changed."""
    if _is_fresh(folder) or not (changes := changed_inputs(folder)):
        return
    more = f", and {len(changes) - _MAX_SHOWN} more" if len(changes) > _MAX_SHOWN else ""
    _log.warning(
        "job %s: inputs have changed since it was planned, and finished work is kept as it is: %s%s. "
        "For the new inputs choose another --run-dir",
        folder.job.name,
        "; ".join(changes[:_MAX_SHOWN]),
        more,
    )


def is_outdated(folder: JobFolder) -> bool:
    """Whether the plan was made from other inputs and no work is based on it yet."""
    return folder.num_shards() is not None and _is_fresh(folder) and bool(changed_inputs(folder))


def renew_plan(folder: JobFolder) -> None:
    """Withdraw an outdated plan; no task may be running."""
    if is_outdated(folder):
        folder.withdraw(_PLAN)


def _is_fresh(folder: JobFolder) -> bool:
    """Whether the job has neither finished shards nor checkpoints."""
    return not folder.done() and not storage.list_names(folder.at("progress"))
