"""Keep a parsed sheet in the run folder while other jobs of the run still have to read its workbook.

The first job that reads a sheet writes ``RUN/sheets/DIGEST.zst``, and the last one deletes it. The digest is
that of the workbook's bytes and the option ``sheet``, so a changed workbook never gets old rows. The file is
only a cache: a job that does not find it parses the workbook. The driver deletes what is left at the end of
the run, and so do ``gc`` and ``remove``.
"""

import contextlib
import hashlib

import orjson
import zstandard

from tokenmill import storage
from tokenmill.data.extraction.office.workbook import SheetRow
from tokenmill.data.formats.account import SheetStore
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.formats.sheets import SheetRows, read_sheet
from tokenmill.errors import InputError, StorageError
from tokenmill.run_folder.files.paths import SHEETS, has_manifest, is_run, split_job_url
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.reading import folders_of, read_run

_FORMAT = 1
"""The version of the stored rows. Raise it when their form or the parsing of cells changes."""


def find_sheet_store(task: Task, piece: Piece) -> SheetStore | None:
    """Return where a task's run keeps its sheets, or None if no other job reads the input of ``piece``."""
    run_url = split_job_url(task.job_url).run_url
    if not run_url or not is_run(run_url):
        return None
    input_names = [
        name for name, pieces in task.shard.inputs.items() if any(other.url == piece.url for other in pieces)
    ]
    sources = {task.job.inputs.get(name) for name in input_names}
    other_jobs = [job for job in read_run(run_url)["recipe"]["jobs"] if job["name"] != task.job.name]
    other_readers = [
        job["name"] for job in other_jobs if "reader" in job["config"] and sources & {*job["inputs"].values()}
    ]
    if not other_readers:
        return None
    folders = folders_of(run_url)
    is_needed_later = not all(has_manifest(folders[name].url) for name in other_readers)
    return SheetStore(storage.join(run_url, SHEETS), is_needed_later)


def read_sheet_once(content: bytes, source: ReadContext) -> SheetRows:
    """Return the result of ``read_sheet``, from the run folder if an earlier job has stored it."""
    store = source.account.find_sheet_store(source.piece)
    if store is None:
        return read_sheet(content, source)
    digest = hashlib.sha256(orjson.dumps([_FORMAT, source.config.sheet]))
    digest.update(content)
    url = storage.join(store.url, f"{digest.hexdigest()}.zst")
    sheet = _load(url)
    if sheet is None:
        sheet = read_sheet(content, source)
        # The sheet may have rows that were removed from the run, which must not return to its folder.
        if store.is_needed_later and not source.account.is_removed:
            with contextlib.suppress(StorageError):  # a full disk only costs the later jobs some time
                storage.write_atomic(url, _encode(sheet), durable=False)
    if not store.is_needed_later:
        storage.remove(url)
    return sheet


def _encode(sheet: SheetRows) -> bytes:
    """Return a sheet as compressed JSON, in which rows refer to their texts and their shape by index.

    A workbook stores a repeated text once, so its rows can hold far more bytes than the file unpacks to.
    """
    shapes: dict[tuple[tuple[int, ...], tuple[str, ...]], int] = {}
    texts: dict[str, int] = {}
    rows = [
        (
            row.number,
            shapes.setdefault((row.columns, row.formats), len(shapes)),
            *[texts.setdefault(text, len(texts)) for text in row.texts],
        )
        for row in sheet.rows
    ]
    compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
    return compressor.compress(orjson.dumps([sheet.name, list(shapes), list(texts), rows]))


def _load(url: str) -> SheetRows | None:
    """Return a stored sheet, or None if it is missing or damaged."""
    try:
        name, stored_shapes, texts, rows = orjson.loads(zstandard.decompress(storage.read_bytes(url)))
    except (InputError, zstandard.ZstdError):
        return None
    shapes = [(tuple(columns), tuple(formats)) for columns, formats in stored_shapes]
    for index, (number, shape, *text_indices) in enumerate(rows):  # in place, to save memory
        columns, formats = shapes[shape]
        rows[index] = SheetRow(number, columns, formats, tuple(map(texts.__getitem__, text_indices)))
    return SheetRows(name, rows)
