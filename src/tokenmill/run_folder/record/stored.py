"""Read and write a run's ``run_record.json``, whose fields are defined in ``fields``.

Commands that only read a run never write the record. If it is missing, they use what ``run.json`` says.
"""

import json
from dataclasses import replace

from tokenmill import storage
from tokenmill.base.installer import upgrade_hint
from tokenmill.config.values import build, plain
from tokenmill.errors import ConfigError, StorageError, VersionError
from tokenmill.migrations.editions import upgrade_run_record
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.record.fields import RECORD_FORMAT, RunChoices, RunRecord, RunSoftware
from tokenmill.storage.names import RECORD_JSON


def read_record(run_url: str) -> RunRecord:
    """Return a run's record.

    If the file is missing, only the run's start and release are known. The record is empty if the run has
    not started.

    Raises:
        StorageError: the record is damaged.
        VersionError: a later release has written it.
    """
    url = storage.join(run_url, RECORD_JSON)
    if storage.exists(url):
        return _parse(storage.read_bytes(url), url)
    if not is_run(run_url):
        return RunRecord()
    run = read_run_file(run_url)
    software = RunSoftware(since=run.get("created", 0.0), release=run.get("tokenmill", ""))
    return RunRecord(choices=None, software=(software,))


def _parse(content: bytes, url: str) -> RunRecord:
    try:
        values = json.loads(content)
        _refuse_later_format(values["format"], url)
        return build(RunRecord, upgrade_run_record(values), url)
    except (ValueError, KeyError, TypeError, ConfigError) as error:
        raise StorageError(
            "the record of the run is damaged",
            where=url,
            got=str(error),
            fix="restore the file, or remove it: the run then continues, without its recorded versions",
        ) from error


def _refuse_later_format(number: int, url: str) -> None:
    """Raise ``VersionError`` if the record's format is above the latest known one."""
    if number > RECORD_FORMAT:
        raise VersionError(
            "the record of this run was written by a newer version of tokenmill",
            where=url,
            expected=f"format {RECORD_FORMAT} or earlier",
            got=f"format {number}",
            fix=upgrade_hint(),
        )


def write_record(run_url: str, record: RunRecord, *, is_first: bool = False) -> None:
    """Replace a run's record. The caller must hold the run's driver lock.

    With ``is_first``, the record is written only if none exists, which needs no lock.
    """
    values = plain(replace(record, format=RECORD_FORMAT))
    write = storage.publish_once if is_first else storage.write_atomic
    write(storage.join(run_url, RECORD_JSON), storage.dump_json(values, indent=1))


def record_choices(run_url: str, choices: RunChoices | None) -> None:
    """Store the choices that a run's recipe was loaded with, creating the run's record if needed.

    With None, an existing record keeps its choices. A new record then has none, so that the next command
    infers them from the run's jobs.
    """
    record = read_record(run_url)
    is_first = not storage.exists(storage.join(run_url, RECORD_JSON))
    have_choices_changed = choices is not None and choices != record.choices
    if is_first or have_choices_changed:
        write_record(run_url, replace(record, choices=choices))
