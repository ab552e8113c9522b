"""Read documents from input files of any supported format.

The readers in this module are built on ``read_lazily``. Its input is a list of *pieces*, which are byte
ranges of files. A piece owns the records that begin in its range, so the pieces of a file yield each record
once. If a file cannot be split, the piece that starts at byte 0 reads all of it. An ``Account`` counts the
records that were read, skipped or broken.

``listing.file_formats`` names the reader of each format, and ``data.folder`` decides which files are skipped.

A folder saved by Hugging Face's ``datasets`` library is a valid input: its metadata files are skipped, and
every data file listed in ``state.json`` must exist.
"""

import contextlib
import functools
import io
import itertools
import os
import pkgutil
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import BinaryIO, cast, get_args

import numpy as np
import orjson

from tokenmill import storage
from tokenmill.data import folder
from tokenmill.data.batches import MAX_BATCH_DOCUMENTS, Batch, cut_batches
from tokenmill.data.document import Document
from tokenmill.data.document_columns import ReadItem, list_field
from tokenmill.data.document_sources import add_sources
from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.data.formats.office import office_worker
from tokenmill.data.formats.pdf import pdf_worker
from tokenmill.data.formats.reading import ReadContext, ReaderConfig, RecordForm
from tokenmill.data.named_columns import add_partition_columns, configure_reader
from tokenmill.data.source_files.reader import is_folder, suggest_recipe
from tokenmill.data.task_reading import account_of
from tokenmill.data.wiki.reader import wiki_worker
from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.listing.file_formats import COMPRESSIONS, FILE_FORMATS, FORMAT_BY_EXTENSION, Format
from tokenmill.run_folder.listing.file_types import (
    CONVERTED_FORMATS,
    ROW_FORMATS,
    FileType,
    InputSurvey,
    find_type,
    is_prose_description,
)
from tokenmill.storage.paths import is_wiki_dump

__all__ = ["ReaderConfig"]

Read = Callable[[BinaryIO, ReadContext], Iterator[ReadItem]]
_READERS: Mapping[Format, Read] = {
    record.name: pkgutil.resolve_name(record.reader) for record in FILE_FORMATS
}
_UNPACK_FIX = (
    "unpack it, and name the folder with its files as the input; the recipe `code` reads source archives"
)


def read_documents(
    pieces: Iterable[Piece], config: ReaderConfig | None = None, account: Account | None = None
) -> Iterator[Document]:
    """Yield the documents of the given pieces of files, in order.

    ``account`` counts the documents and the skipped and broken records.

    Raises:
        InputError: a file is missing, has an unknown extension or lacks a column; or a dataset is incomplete.
        FormatError: more input is broken than the config allows.
        VersionError: a documents file is of a newer version.
    """
    return read_as("documents", pieces, config or ReaderConfig(), account or Account())


def read_as(
    form: RecordForm, pieces: Iterable[Piece], config: ReaderConfig, account: Account
) -> Iterator[Document]:
    """Yield the records of the pieces in the given ``form``, such as documents or rows.

    Records are read one at a time, so that the counts in ``account`` are never ahead of the caller.
    """
    for batch in read_lazily(pieces, config, account, form=form, max_documents=1):
        yield from batch


def read_batches(
    pieces: Iterable[Piece],
    config: ReaderConfig,
    account: Account,
    *,
    form: RecordForm = "documents",
    max_documents: int = MAX_BATCH_DOCUMENTS,
) -> Iterator[Batch]:
    """Yield the records of the pieces in batches. No batch spans two pieces."""
    for batch in read_lazily(pieces, config, account, form=form, max_documents=max_documents):
        yield batch if type(batch) is list else list(batch)


def read_lazily(
    pieces: Iterable[Piece],
    config: ReaderConfig,
    account: Account,
    *,
    form: RecordForm = "documents",
    max_documents: int = MAX_BATCH_DOCUMENTS,
) -> Iterator[Sequence[Document]]:
    """Yield the batches of ``read_batches``, but leave uniform rows as ``DocumentColumns``.

    All other readers are built on this function. It suits a job that only reads some fields of its documents.
    """
    account.is_strict = config.on_broken == "stop"
    account.broken_share = config.max_broken_share if config.max_broken_share < 1 else 0.0
    account.may_lack_text = config.missing_column == "count"
    account.allows_damage &= config.max_broken_share == 1
    with _start_workers(config) as make_context:
        make_form_context = functools.partial(make_context, form=form)
        batches = _read_pieces(pieces, config, account, make_form_context, max_documents)
        if account.is_removed:
            batches = _skip_removed(batches, account.is_removed, account)
        if config.duplicate_ids != "ignore":
            batches = _check_ids(batches, config, account)
        yield from batches
    account.check_share(config.max_broken_share)


@contextlib.contextmanager
def _start_workers(config: ReaderConfig) -> Iterator[Callable[..., ReadContext]]:
    """Yield a function that builds the ``ReadContext`` for a ``piece`` and an ``account``.

    All contexts share the same worker processes for PDFs, wiki dumps and office files.
    """
    with pdf_worker(config) as pdf, wiki_worker(config) as wiki, office_worker(config) as office:
        yield functools.partial(
            ReadContext, config=config, pdf_worker=pdf, wiki_worker=wiki, office_worker=office
        )


def read_again(piece: Piece, config: ReaderConfig) -> Iterator[Document]:
    """Read a piece of a file again, after it has already given a job some documents.

    The result does not depend on which other files the job's input held.
    """
    account = Account(find_input=lambda _: WholeInput(pieces=[piece]))
    # Try a workbook as rows first, since the office converter's limits do not apply to the rows of a dataset.
    if find_type(piece.url).format == "xlsx":
        with contextlib.suppress(InputError):
            return iter(list(read_documents([piece], config)))
    # A named encoding keeps the file from being skipped for its invalid bytes.
    as_document = replace(config, input_kind="documents", encoding=config.encoding or "utf-8")
    return read_documents([piece], as_document, account)


def number_documents(
    task: Task, pieces: Iterable[Piece], config: ReaderConfig, account: Account
) -> Iterator[tuple[int, Document]]:
    """Yield the documents of ``read_documents``, each with its number.

    Removed documents are skipped but still counted, so a removal does not shift the numbers.
    """
    # Read as the task's own reader does, but count in the caller's account.
    task_account = account_of(task, progress="none")
    account.is_removed = task_account.is_removed
    account.find_input = task_account.find_input
    num_removed_before = account.skipped.get("removed", 0)
    for number, document in enumerate(read_documents(pieces, config, account)):
        yield number + account.skipped.get("removed", 0) - num_removed_before, document


def _skip_removed(
    batches: Iterator[Sequence[Document]], match: Callable[[Document], object], account: Account
) -> Iterator[Batch]:
    """Yield the batches without the documents that a removal rule matches, which count as skipped."""
    for batch in batches:
        kept = [document for document in batch if not match(document)]
        if num_removed := len(batch) - len(kept):
            account.documents -= num_removed
            account.skip("removed", num_removed)
        if kept:
            yield kept


def _read_pieces(
    pieces: Iterable[Piece],
    job_config: ReaderConfig,
    account: Account,
    make_context: Callable[..., ReadContext],
    max_documents: int = 1,
) -> Iterator[Sequence[Document]]:
    """Choose a reader for each piece, and yield the piece's documents in batches."""
    progress = account.progress
    no_survey = InputSurvey()  # placeholder until the first file that needs a survey of the whole input
    survey = no_survey
    for planned_piece in pieces:
        file_type = find_type(planned_piece.url)
        config = configure_reader(planned_piece, job_config)
        survey_input = functools.partial(_survey_input, planned_piece, job_config, account)
        is_needed = folder.needs_survey(planned_piece, file_type) or config.input_kind == "documents"
        if survey is no_survey and (is_needed or is_prose_description(planned_piece.name, file_type)):
            survey = survey_input()
        if _skip_unopened(planned_piece, file_type, survey, config, account):
            continue
        # Wrap the format's reader, depending on which problems in this file the job may tolerate.
        read = _choose_reader(planned_piece.url, config)
        if folder.may_skip(file_type, survey, config):
            read = functools.partial(folder.read_or_skip, read, file_type)
        elif file_type.group == "shard" and file_type.format in ROW_FORMATS:
            read = functools.partial(folder.read_rows_or_skip, read, survey_input)
        elif (
            file_type.format == "mediawiki"
            and is_wiki_dump(planned_piece.url)
            and survey_input().is_documents
        ):
            read = functools.partial(folder.read_xml, read)
        if folder.is_dispensable(planned_piece, file_type, survey, config):
            read = functools.partial(folder.read_what_is_left, read)
        if file_type.format in ("csv", "jsonl", "text"):
            read = functools.partial(folder.read_if_decodable, read, file_type)
        if _is_forbidden(planned_piece) and account.allows_damage and survey_input().is_documents:
            account.skip_file(planned_piece, "no_permission", "(you have no permission to read it)")
            continue
        with open_piece(planned_piece) as (file, piece), account.reading(piece):
            # A piece beyond the file's real end is empty and is left out. A file's first piece is read even
            # if it is empty.
            if piece.start < piece.end or planned_piece.start == 0:
                # With a limit, each batch has one record, so that all jobs stop at the same record.
                max_rows = 1 if config.max_piece_records else max_documents
                source = make_context(piece=piece, account=account, config=config, max_column_rows=max_rows)
                batches = cut_batches(add_partition_columns(read(file, source), source), max_rows)
                batches = _with_sources(batches, source)
                batches = itertools.islice(batches, config.max_piece_records or None)
                yield from progress.follow(batches, planned_piece, file, len) if progress else batches
    if progress:
        progress.finish()


def _with_sources(
    batches: Iterator[Sequence[Document]], context: ReadContext
) -> Iterator[Sequence[Document]]:
    """Give the documents their source, unless their metadata is a whole row, which must stay as it is."""
    if context.form != "documents" or not context.config.text_key:
        return batches
    return add_sources(batches, context.piece.source_name)


def _is_forbidden(piece: Piece) -> bool:
    """Return whether a local file exists but may not be read.

    Remote files are not checked, because a server's refusal may only mean an expired token.
    """
    if not storage.is_local(piece.url):
        return False
    path = storage.local_path(piece.url)
    return not os.access(path, os.R_OK) and os.path.isfile(path)


def _survey_input(piece: Piece, config: ReaderConfig, account: Account) -> InputSurvey:
    """Survey the input that a piece belongs to, to learn whether it is a folder of documents.

    Returns an empty survey if the user has named the format, or if whole rows are read and not texts.
    """
    if account.find_input is None or config.format != "auto" or not config.text_key:
        return InputSurvey()
    files = account.files
    files.whole = account.find_input(piece)
    files.survey = files.whole.survey(config.input_kind)
    files.try_files = functools.partial(_try_files, config, files.whole)
    return files.survey


def _try_files(config: ReaderConfig, whole: WholeInput, pieces: Iterable[Piece]) -> Generator[bool]:
    """Yield, for each file, whether it gives a document or is accepted without one."""
    with _start_workers(config) as make_context:
        for piece in pieces:
            account = Account(find_input=lambda _: whole)
            try:
                first_batch = next(_read_pieces([piece], config, account, make_context), None)
                yield first_batch is not None or bool(account.files.accepted)
            except (InputError, FormatError):  # the file's own shard reports it
                yield False


def _skip_unopened(
    piece: Piece, found: FileType, survey: InputSurvey, config: ReaderConfig, account: Account
) -> bool:
    """Skip a file that its name and size already rule out, and return whether it was skipped."""
    whole = account.files.whole
    is_named = whole is not None and piece.url in whole.named_urls
    reason = survey.find_skip_reason(piece.name, found, piece.num_bytes, is_named=is_named)
    # The group "description" has the files that describe a dataset, such as its README and state.json.
    if found.group == "description":
        if config.format not in ("auto", "code", "mediawiki") or is_folder(piece.url):
            return False
        if piece.start == 0 and not survey.is_documents:
            _check_dataset(piece)
    if reason:
        account.skip_file(piece, reason, "(unpack it)" if reason == "archive" else "")
    return bool(reason)


def _choose_reader(url: str, config: ReaderConfig) -> Read:
    if config.format != "auto":
        return _READERS[config.format]
    name = format_of(url)
    if name in CONVERTED_FORMATS and not config.text_key:
        fix = "save it as .xlsx, or as CSV in UTF-8"
        raise InputError("unsupported file type", where=url, expected="a file of rows", fix=fix)
    return _READERS[name]


@contextlib.contextmanager
def open_piece(piece: Piece) -> Iterator[tuple[BinaryIO, Piece]]:
    """Open the file of a piece, and yield it with the piece adjusted to the file's real size.

    The plan may have had only an estimate of the size. A file's last piece then reaches to the real end, and
    pieces beyond the end are empty.

    Raises:
        InputError: the file is missing, or has changed since the plan was made.
    """
    if is_folder(piece.url):  # a repository, whose reader opens its files itself
        yield io.BytesIO(), piece
        return
    end = piece.end if piece.end < piece.num_bytes else None
    with storage.open_input(piece.url, span=(piece.start, end), version=piece.version) as file:
        if not piece.version:
            yield file, piece
            return
        size = file.seek(0, io.SEEK_END)
        file.seek(0)
        end = size if end is None else min(end, size)
        yield file, replace(piece, start=min(piece.start, end), end=end, num_bytes=size)
        storage.check_version(piece.url, piece.version)  # a local file may have been overwritten meanwhile


def _check_ids(
    batches: Iterator[Sequence[Document]], config: ReaderConfig, account: Account
) -> Iterator[Sequence[Document]]:
    """Yield the batches unchanged, and check for duplicate ids at the end.

    This takes 8 bytes of memory per document.
    """
    id_hashes = bytearray()
    for batch in batches:
        id_hashes += np.fromiter(map(hash, list_field(batch, "id")), np.int64, len(batch)).data
        yield batch
    ordered = np.sort(np.frombuffer(id_hashes, np.int64))  # much faster than the hash table of np.unique
    num_duplicates = int(np.count_nonzero(ordered[1:] == ordered[:-1]))
    if not num_duplicates:
        return
    account.note("duplicate_id_in_shard", num_duplicates)
    if config.duplicate_ids == "stop":
        raise FormatError(
            "documents of a shard have the same id",
            where=f"reader.id_key {config.id_key!r}",
            got=f"{num_duplicates} duplicate ids",
            fix="name a key that is unique: --set jobs.JOB.config.reader.id_key=KEY; or only count the "
            "duplicates: "
            "--set jobs.JOB.config.reader.duplicate_ids=count",
        )


def format_of(url: str) -> Format:
    """Return a file's format from its extension, ignoring any compression suffix.

    Raises:
        InputError: the extension is unknown, or the file must be unpacked or converted first.
    """
    found = find_type(url)
    if found.format:
        return cast(Format, found.format)
    if found.group == "archive":
        raise InputError("unsupported file type", where=url, fix=_UNPACK_FIX)
    raise InputError(
        "cannot infer a file's format from its name",
        where=url,
        expected=" ".join(f".{name}" for name in FORMAT_BY_EXTENSION)
        + f", also with .{' .'.join(COMPRESSIONS)}",
        fix=f"{suggest_recipe(url)}rename the file, or --set jobs.JOB.config.reader.format=FORMAT, one of "
        f"{', '.join(get_args(Format)[1:])}; to skip such files: "
        "--set jobs.JOB.config.reader.input_kind=documents",
    )


def _check_dataset(piece: Piece) -> None:
    """Check a ``datasets`` folder against its ``state.json``.

    Raises:
        InputError: a file is missing, or rows are chosen by a table of indices.
    """
    parent, _, name = piece.url.rpartition("/")
    if name != "state.json":
        return
    try:
        state = orjson.loads(storage.read_bytes(piece.url))
        data_files = [item["filename"] for item in state.get("_data_files") or ()]
        index_files = state.get("_indices_data_files") or state.get("_indices_files")
    except (ValueError, AttributeError, KeyError, TypeError) as error:
        raise InputError("a dataset's state.json cannot be read", where=piece.url, got=str(error)) from error
    missing = [item for item in data_files if not storage.exists(storage.join(parent, item))]
    if missing:
        raise InputError(
            "some files of the dataset are missing",
            where=piece.url,
            expected=f"{len(data_files)} data files",
            got=f"{len(missing)} missing: {' '.join(missing[:3])}",
            fix="download or copy the whole folder",
        )
    if index_files:
        raise InputError(
            "the dataset selects its rows with an indices mapping, which tokenmill cannot read",
            where=piece.url,
            fix="load it with the datasets library, call flatten_indices(), and save it again",
        )
