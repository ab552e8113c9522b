"""The records that ``tokenmill remove`` leaves in a run, and the checks that drivers make on them.

A *removal* deletes documents from a run's finished files. The package ``data.removal`` does that work. This
module stores and loads the record of each removal, refuses runs with an unfinished removal, and copies the
records to runs that continue or repeat a run::

    removals/unfinished           exists while a removal is changing the run's files
    removals/NNNN.json            the record of one removal, with the domains, URLs, texts and ids to remove
    removals/NNNN.place           the locations of the runs that the record names; see ``files.places``
    removals/NNNN.anchors         speeds up the search for its texts; see ``data.removal_rules.rules``
    removals/NNNN.generated       the record's ids that this run has generated; see ``source_files``
    removals/NNNN.earlier         the record's ids that an earlier run has generated
    removals/NNNN.doubtful        the record's ids that may number other rows than in the earlier run
    jobs/JOB/removed/stale.json   tables that become invalid once this job's documents are computed again

A *generated id* has the form ``FILE/POSITION`` and is given to a row without an id. In a run over other
files, the same id can name a different row.
"""

import contextlib
import hashlib
import json
import logging
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import IdentityError, InputChangedError
from tokenmill.run_folder.files.marks import mark_url
from tokenmill.run_folder.files.paths import find_run, locate_job_folder, parse_job_path, split_job_url
from tokenmill.run_folder.files.places import Relocator, describe_place
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import list_job_folders, read_run
from tokenmill.run_folder.source_files import select_generated_ids

FOLDER = "removals"
UNFINISHED = f"{FOLDER}/unfinished"
RECORD_NAME = re.compile(r"\d+\.json")
JOB_SUBFOLDER = "removed"
STALE = f"{JOB_SUBFOLDER}/stale.json"
ENTRY_LISTS = ("domains", "urls", "patterns", "texts", "ids")
"""The fields of a removal record that list what the user asked to remove."""
_ID_FILES = {"generated_ids": "generated", "earlier_ids": "earlier", "doubtful_ids": "doubtful"}
"""The id lists that are stored in separate files next to a record, with their file extensions."""
RELEASED_MARK = storage.dump_json({"is_whole": True})
"""The content of the file that marks an output as completely deleted to save space."""
_log = logging.getLogger("tokenmill.driver")


def has_removals(run_url: str) -> bool:
    """Return whether documents have been removed from a run."""
    return bool(list_removal_files(run_url))


def list_removal_files(run_url: str) -> list[str]:
    """Return the names of the files that record a run's removals. Each removal changes this list."""
    return storage.list_names(storage.join(run_url, FOLDER))


def differ_by_removals(
    before: Mapping[str, Sequence[Sequence[Any]]], after: Mapping[str, Sequence[Sequence[Any]]]
) -> bool:
    """Return whether two lists of input files are the same, apart from the effects of a removal.

    Each input has rows of URL, logical name and size, as in a plan. A job that is computed again gives its
    files new URLs, so only ``tokenmill remove`` changes a committed file in place. If none of the files is in
    a run that has had a removal, the result is False, even for equal lists.
    """
    counts_before = {name: len(rows) for name, rows in before.items()}
    counts_after = {name: len(rows) for name, rows in after.items()}
    if counts_before != counts_after:
        return False
    pairs = [pair for name in before for pair in zip(before[name], after[name], strict=True)]
    have_same_urls_and_names = all(list(old[:2]) == list(new[:2]) for old, new in pairs)
    if not have_same_urls_and_names:
        return False
    # A size may differ only for a file in a run that has had a removal.
    input_runs = {find_run(old[0]) for old, _ in pairs} - {""}
    runs_with_removals = set(filter(has_removals, input_runs))
    if not runs_with_removals:
        return False
    return all(old[2] == new[2] or find_run(old[0]) in runs_with_removals for old, new in pairs)


def is_merge(job: Job) -> bool:
    """Return whether a job merges token shards into chunks, whose boundaries a removal would shift."""
    return job.kind.is_built_in_for("tokens_merge")


def is_unfinished(run_url: str) -> bool:
    """Return whether a removal of documents from a run has started but not finished."""
    return storage.exists(storage.join(run_url, UNFINISHED))


def list_input_urls(recipe: Recipe) -> list[str]:
    """Return the paths of a recipe's inputs, and the job folders of those that are results of other runs."""
    paths = [url for urls in recipe.inputs.values() for url in urls]
    return [*paths, *(result.folder for result in recipe.results.values())]


def refuse_unfinished(run_url: str, input_urls: Iterable[str] = ()) -> None:
    """Raise ``IdentityError`` if a run, or a run that holds one of its inputs, has an unfinished removal."""
    input_runs = {find_run(url) for url in input_urls if not storage.is_web(url) and not storage.is_hub(url)}
    for url in [run_url, *sorted(input_runs - {"", run_url})]:
        if is_unfinished(url):
            raise IdentityError(
                "a removal of documents from this run is unfinished",
                where=url,
                fix=f"wait for it to finish, or finish it with: tokenmill remove {shlex.quote(url)} --yes",
            )


@contextlib.contextmanager
def guard_cache(run_url: str, url: str) -> Iterator[None]:
    """Guard a block that reads a run's documents and writes the file ``url``, which quotes them.

    The file could otherwise keep text that a concurrent removal deletes. A removal that starts after the
    block deletes the file itself.

    Raises:
        InputChangedError: a removal ran during the block. The file is deleted.
    """
    files_before = list_removal_files(run_url)
    try:
        yield
    finally:
        if is_unfinished(run_url) or list_removal_files(run_url) != files_before:
            storage.remove(url)
            raise InputChangedError(
                "a removal was in progress while the run's documents were read",
                where=run_url,
                fix="run the command again after `tokenmill remove` has finished",
            )


def list_earlier_runs(recipe: Recipe) -> list[str]:
    """Return the runs whose corpus a recipe continues, by its input ``earlier``."""
    results = (recipe.results.get(path) for path in recipe.inputs.get("earlier", ()))
    return [split_job_url(result.folder).run_url for result in results if result]


def find_earlier_ids(run_url: str, ids: Iterable[str]) -> set[str]:
    """Return the ids among ``ids`` that an earlier run generated and removed.

    In the run at ``run_url``, the same ids name different rows.
    """
    wanted = set(ids)
    if not wanted:
        return set()
    # Take the ids that this run has inherited, and those of the runs that its input `earlier` names.
    earlier_ids = {doc_id for record in read_records(run_url) for doc_id in record.get("earlier_ids", ())}
    for earlier_run in _read_earlier_runs(run_url):
        earlier_ids |= _list_generated_ids(earlier_run, read_records(earlier_run))
    return earlier_ids & wanted


def _read_earlier_runs(run_url: str) -> list[str]:
    """Return the runs whose corpus a stored run continues, by its input ``earlier``."""
    recipe = read_run(run_url).get("recipe", {})
    results = recipe.get("results", {})
    paths = recipe.get("inputs", {}).get("earlier", ())
    return [split_job_url(results[path]["folder"]).run_url for path in paths if path in results]


def refuse_missing_removals(run_url: str) -> None:
    """Raise ``InputChangedError`` if a stored run lacks a removal of a run whose corpus it continues."""
    for earlier_run in _read_earlier_runs(run_url):
        if _select_missing_records(read_records(run_url), read_records(earlier_run), has_started=True):
            raise _missing_removal_error(run_url, earlier_run)


def _missing_removal_error(run_url: str, other_run: str) -> InputChangedError:
    return InputChangedError(
        f"documents were removed from {other_run} after this run began, so this run may have copies of them",
        where=run_url,
        fix=f"pass the same entries to: tokenmill remove {shlex.quote(run_url)} --yes",
    )


def _is_half_merged(folder: JobFolder) -> bool:
    """Return whether a job has merged only some token shards, in which state ``remove`` refuses the run."""
    return is_merge(folder.job) and folder.manifest() is None and bool(folder.done())


def _list_generated_ids(run_url: str, records: Iterable[Mapping[str, Any]]) -> set[str]:
    """Return the ``FILE/POSITION`` ids by which rows were removed from a run or its earlier runs."""
    generated: set[str] = set()
    for record in records:
        generated.update(record.get("earlier_ids", ()))
        if "generated_ids" in record:
            generated.update(record["generated_ids"])
        elif record.get("num_documents"):
            # This record does not say which ids matched, so all ids of that form count.
            generated |= select_generated_ids(run_url, record.get("ids", ()))
    return generated


def _list_doubtful_ids(record: Mapping[str, Any]) -> list[str]:
    """Return the plain numbers among the ids of a removal that found rows. Many tables number rows alike."""
    ids = record.get("ids", ()) if record.get("documents") else ()
    return [doc_id for doc_id in ids if doc_id.isdecimal()]


def inherit_removals(run_url: str, other_urls: Iterable[str], *, has_same_input: bool = False) -> None:
    """Copy removal records into a run from the runs that it continues or repeats.

    Unless the run ``has_same_input``, a generated id applies only to the documents that it removed in the
    other run. The record identifies those documents by their digests.

    Raises:
        InputChangedError: the run has started without one of the records. A late copy would not affect the
            finished files, but would claim that it had.
    """
    for other_run in other_urls:
        refuse_unfinished(other_run)
        own_records = read_records(run_url)
        other_records = read_records(other_run)
        has_started = bool(other_records) and any(
            folder.launch_order() for folder in list_job_folders(run_url)
        )
        missing = _select_missing_records(own_records, other_records, has_started=has_started)
        if missing and has_started:
            error = _missing_removal_error(run_url, other_run)
            if not any(map(_is_half_merged, list_job_folders(run_url))):
                raise error
            _log.warning("warning: %s. It merges its tokens, and then fails. Then %s", error.what, error.fix)
            continue

        # Store a copy of each missing record, numbered after the run's own records.
        first_number = max((record["number"] for record in own_records), default=0) + 1
        generated = _list_generated_ids(other_run, other_records)
        for number, record in enumerate(missing, first_number):
            if has_same_input:  # the copied record counts no documents, so it must list the matched ids
                inherited = set(record.get("earlier_ids", ()))
                record["generated_ids"] = sorted(_list_generated_ids(other_run, [record]) - inherited)
            else:
                record["earlier_ids"] = sorted(generated.intersection(record.get("ids", ())))
                record["generated_ids"] = []
                record["doubtful_ids"] = _list_doubtful_ids(record) or None
            # The copy has removed nothing from this run, so its counts and lists start empty.
            no_effects = {"num_documents": 0, "num_tokens": 0, "shards": [], "trainings": [], "left": []}
            origin = record.get("origin") or other_run
            record.pop("examples", None)
            store_record(run_url, record | no_effects | {"number": number, "origin": origin, "signed": []})


def _select_missing_records(
    own_records: Sequence[Mapping[str, Any]], other_records: Sequence[dict[str, Any]], *, has_started: bool
) -> list[dict[str, Any]]:
    """Return the removal records of another run that ask for something which this run's records lack."""
    known_entries = {entry for record in own_records for entry in _list_entries(record)}
    known_digests = {digest for record in own_records for digest in record.get("documents", ())}
    missing = []
    for record in other_records:
        # Two runs, such as those of two months, may have removed different rows under the same id.
        has_new_rows = bool(record.get("ids")) and not known_digests.issuperset(record.get("documents", ()))
        has_new_entries = not _list_entries(record) <= known_entries
        if has_new_entries or (has_new_rows and not has_started):
            missing.append(record)
    return missing


def read_records(run_url: str) -> list[dict[str, Any]]:
    """Return the records of a run's removals as plain values, in order."""
    names = filter(RECORD_NAME.fullmatch, storage.list_names(storage.join(run_url, FOLDER)))
    return [load_record(run_url, storage.join(run_url, FOLDER, name)) for name in sorted(names)]


def _list_entries(record: Mapping[str, Any]) -> set[tuple[str, str]]:
    """Return everything that a record asks to remove, as pairs of field name and value."""
    return {(name, entry) for name in ENTRY_LISTS for entry in record.get(name, ())}


def load_record(run_url: str, url: str) -> dict[str, Any]:
    """Load a removal's record, with the current paths of its origin run and affected training jobs.

    The fields that ``store_record`` has put into separate files are added again.
    """
    record = dict(storage.read_json(url))
    if record.get("texts"):
        record["anchors"] = _read_anchors(_locate_record(run_url, record["number"], "anchors"))
    for key, extension in _ID_FILES.items():
        ids_url = _locate_record(run_url, record["number"], extension)
        if record.get("ids") and storage.exists(ids_url):
            record[key] = storage.read_json(ids_url)
    if record.get("origin") or record.get("trainings"):
        place_url = _locate_record(run_url, record["number"], "place")
        relocator = Relocator(run_url, storage.read_json(place_url) if storage.exists(place_url) else None)
        if record.get("origin"):
            record["origin"] = relocator.locate_run(record["origin"])
        for training in record.get("trainings", ()):
            training["folder"] = relocator.locate(training["folder"])
    return record


def _read_anchors(url: str) -> dict[str, int]:
    """Return the anchors (search hints) of a record's texts, or an empty dict if there are none.

    A wrong anchor would keep its text from being found, so the file starts with a checksum. A damaged file is
    ignored with a warning.
    """
    if not storage.exists(url):
        return {}
    checksum, _, data = storage.read_bytes(url).partition(b"\n")
    if checksum != _checksum_line(data):
        _log.warning("warning: %s is damaged; the removed texts are still found, but more slowly", url)
        return {}
    return dict(json.loads(data))


def _checksum_line(data: bytes) -> bytes:
    return f"version 1, sha256 {hashlib.sha256(data).hexdigest()}".encode()


def store_record(run_url: str, record: Mapping[str, Any]) -> None:
    """Store a removal's record.

    The record's format has fixed keys, so further fields go into separate files next to it.
    """
    record = dict(record)
    if anchors := record.pop("anchors", None):
        data = storage.dump_json(anchors)
        url = _locate_record(run_url, record["number"], "anchors")
        storage.write_atomic(url, _checksum_line(data) + b"\n" + data)
    for key, extension in _ID_FILES.items():
        ids_url = _locate_record(run_url, record["number"], extension)
        ids = record.pop(key, None)
        # An empty list is written too, since a missing file means that these ids were not recorded.
        if ids is not None and record.get("ids"):
            storage.write_atomic(ids_url, storage.dump_json(ids))
        else:  # a killed command may have left the file of another record with this number
            storage.remove(ids_url)
    runs = [record["origin"], *(find_run(training["folder"]) for training in record["trainings"])]
    if any(runs):
        place = storage.dump_json(describe_place(run_url, runs))
        storage.write_atomic(_locate_record(run_url, record["number"], "place"), place)
    storage.write_atomic(_locate_record(run_url, record["number"], "json"), storage.dump_json(record))


def delete_record(run_url: str, number: int) -> None:
    """Delete the record of a removal that has changed nothing."""
    for extension in ("anchors", *_ID_FILES.values(), "place", "json"):
        storage.remove(_locate_record(run_url, number, extension))


def _locate_record(run_url: str, number: int, extension: str) -> str:
    return storage.join(run_url, FOLDER, f"{number:04d}.{extension}")


def release_stale_tables(job_url: str) -> bool:
    """Delete the tables that refer to a job's documents by position, and return whether there were any.

    This applies if the documents had been released (deleted to save space) at the time of a removal. The
    removal then could not record which positions to leave empty, so the positions shift when the documents
    are computed again. The tables are marked as released, so that they are computed again if needed.
    """
    url = storage.join(job_url, STALE)
    if not storage.exists(url):
        return False
    for folder_name, port in storage.read_json(url):
        table_job_url = locate_job_folder(split_job_url(job_url).run_url, os.path.basename(folder_name))
        if not storage.list_names(table_job_url):  # the job folder was deleted
            continue
        port_name = os.path.basename(port)
        storage.write_atomic(mark_url(table_job_url, port_name), RELEASED_MARK)
        table_files = storage.list_files(storage.join(table_job_url, "data", port_name))
        paths = (parse_job_path(file.url) for file in table_files)
        Remover(table_job_url).remove_all(path.inner for path in paths if path)
    storage.remove(url)
    return True
