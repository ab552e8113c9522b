"""Skip and report the input files that yield no text, and fail if too few files remain.

``data.readers`` wraps its format readers with these functions. An input is either a *dataset* (files of rows,
such as JSON lines or Parquet) or a *folder of documents* (PDFs, office files and so on), where some
unreadable files are normal. A *survey* of the file types and sizes decides which kind it is.

``listing.file_types`` judges files by their names, and this module handles what only reading shows. Every
shard uses the survey of the job's whole input, so the result does not depend on the sharding.
"""

import contextlib
import functools
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.document_columns import ReadItem
from tokenmill.data.formats.account import WITHOUT_TEXT, Account, WholeInput
from tokenmill.data.formats.columns import MissingColumnError
from tokenmill.data.formats.containers import read_whole
from tokenmill.data.formats.json_tables import WholeTableError
from tokenmill.data.formats.lines import stored_text
from tokenmill.data.formats.office import UnreadableDocumentError, read_office
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.formats.text_encoding import ENCODING_ADVICE, OtherEncodingError, has_other_encoding
from tokenmill.data.formats.xlsx import may_have_text_column, read_xlsx
from tokenmill.data.source_files.reader import suggest_recipe
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.run_folder.ledger import JobFolder, open_job_folder
from tokenmill.run_folder.listing.file_types import FileType, InputSurvey, find_type, may_be_document
from tokenmill.run_folder.listing.options import list_named_urls
from tokenmill.run_folder.task.document_watch import (
    FILE_TYPES_TITLE,
    LOST_FILES_COUNTER,
    LOST_FILES_TITLE,
    OTHER_FILES_TITLE,
    shorten,
)

_Read = Callable[[BinaryIO, ReadContext], Iterator[ReadItem]]
_MAX_NAMED = 200  # skipped files that a note in the report lists
_MAX_PROBED = 2000
"""Maximum number of random files to try when checking that enough of an input is readable.

If a tenth of them yield text, that is twice as many as any input needs.
"""
_SOURCE_FIXES = {
    "no_text_column": "name its text column: 'FILE#text=NAME'",
    "archive": "unpack it",
    "unknown_type": "rename it with the extension of its format, or convert it",
}
_XML_HEAD_BYTES = 1 << 16


def find_whole_input(task: Task, piece: Piece) -> WholeInput:
    """Return all files of the job input that a piece belongs to.

    If the job has no plan, only the shard's part of that input is returned.
    """
    inputs = task.shard.inputs
    name = next((name for name in inputs if any(other.url == piece.url for other in inputs[name])), "")
    folder = open_job_folder(task)
    if name and folder.num_shards() is not None:
        return _read_whole_input(folder, name)
    return WholeInput(pieces=inputs.get(name, (piece,)))


@functools.lru_cache(maxsize=4)
def _read_whole_input(folder: JobFolder, name: str) -> WholeInput:
    """Read an input's files from the job's plan. The result is cached for the worker's next shards."""
    source = folder.sources.get(name)
    return WholeInput(
        pieces=folder.list_planned_pieces(name), named_urls=list_named_urls(source.urls if source else ())
    )


def needs_survey(piece: Piece, found: FileType) -> bool:
    """Return whether handling a file requires the survey of the input's file types and sizes.

    The files of a crawl and their checksums need no survey.
    """
    if found.group == "description":
        return may_be_document(piece.name, found) or piece.url.endswith("/state.json")
    return found.group != "shard"


def may_skip(found: FileType, survey: InputSurvey, config: ReaderConfig) -> bool:
    """Return whether a file may be skipped if it turns out to yield no document."""
    if found.group == "table":
        return survey.is_documents and (found.format == "mediawiki" or not _expects_rows(config))
    # A plain text file can always be read somehow, and a single one may hold a whole corpus.
    return bool(survey.num_readable) and found.group != "shard" and found.format != "text"


def is_dispensable(piece: Piece, found: FileType, survey: InputSurvey, config: ReaderConfig) -> bool:
    """Return whether the job may continue despite any damage in a file.

    This requires a folder of documents with at least two readable files. In addition, the input must be
    declared as documents, or the file must be a table whose rows the user has not asked for. The rows of
    which an input mainly consists are never dispensable.
    """
    if not survey.is_documents or survey.num_readable < 2 or survey.holds_main_rows(found, piece.num_bytes):
        return False
    # A folder that only seems to hold documents may be a corpus in a few large files.
    return config.input_kind == "documents" or (found.group == "table" and not _expects_rows(config))


def read_what_is_left(read: _Read, file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the readable documents of a file, and report the file if damage lost any of them."""
    with source.account.excusing_damage(source.piece):
        yield from read(file, source)


def read_if_decodable(
    read: _Read, found: FileType, file: BinaryIO, source: ReadContext
) -> Iterator[ReadItem]:
    """Yield the documents of a text, CSV or JSON file, unless it is not UTF-8 and no encoding is set.

    Such a file is skipped if it is one of the documents of a folder. Otherwise the account fails the job.
    """
    account = source.account
    if _is_one_of_documents(found, source):
        if not source.is_first:  # the shard that has the start of a text file reads all of it
            return
        if _is_in_other_encoding(file, source):
            _skip_undecodable(file, source)
            return
    yield from read(file, source)
    # In a long file, the texts with invalid bytes may be rare. Then the valid texts decide.
    if account.suspects_other_encoding and _is_in_other_encoding(file, source):
        account.other_encodings.add(source.piece.url)


def _is_one_of_documents(found: FileType, source: ReadContext) -> bool:
    """Return whether a file is one of a folder's documents, unlike a file that may hold a whole corpus."""
    config = source.config
    survey = source.account.files.survey
    is_declared = config.input_kind == "documents"
    if config.text_unit != "file" or not survey.is_documents or (survey.num_readable < 2 and not is_declared):
        return False
    if found.format == "text":
        return True
    is_whole_file = source.piece.end - source.piece.start >= source.piece.num_bytes
    return is_whole_file and (found.group == "table" or is_declared)


def _is_in_other_encoding(file: BinaryIO, source: ReadContext) -> bool:
    """Return whether a file is not UTF-8, and neither its byte order mark nor the user says what it is."""
    whole_file = replace(source.uncounted(), piece=replace(source.whole().piece, start=0))
    try:
        text = stored_text(file, whole_file)
    except OtherEncodingError:
        return True
    return not source.config.encoding and has_other_encoding(text.blocks(file))


def _skip_undecodable(file: BinaryIO, source: ReadContext) -> None:
    """Record a file that cannot be decoded as skipped, with the reason."""
    with contextlib.suppress(OtherEncodingError):
        if b"\0" in stored_text(file, source.uncounted()).head:
            source.account.skip_file(source.piece, "binary", "(the file is not text)")
            return
    source.account.skip_file(source.piece, "unknown_encoding", ENCODING_ADVICE)


def _expects_rows(config: ReaderConfig) -> bool:
    """Return whether the user's options ask for table rows, so that a mistake must be reported."""
    return config.text_key != "text" or bool(config.sheet) or config.missing_column == "count"


def read_rows_or_skip(
    read: _Read, survey_input: Callable[[], InputSurvey], file: BinaryIO, source: ReadContext
) -> Iterator[ReadItem]:
    """Yield the documents of a file of rows, or skip the file if its rows have no text.

    The file is skipped only in a folder of documents. Surveying an input with very many files is costly, so
    it happens only after rows without text were found. Other damage still counts as broken records.
    """
    account = source.account
    num_documents_before = account.documents
    broken_before = Counter(account.broken)
    missing_column_error = None
    try:
        yield from read(file, source)
    except MissingColumnError as error:
        missing_column_error = error
    newly_broken = Counter(account.broken) - broken_before
    num_textless_rows = newly_broken["no_text"] + newly_broken["no_object"]
    has_documents = account.documents > num_documents_before
    if not missing_column_error and (has_documents or not num_textless_rows):
        return
    if not _expects_rows(source.config) and survey_input().is_documents:
        # The file is skipped as a whole, so take back the broken records that it has added.
        account.broken = dict(broken_before)
        account.skip_file(
            source.piece,
            "no_text_column",
            _describe_columns(missing_column_error) if missing_column_error else "",
        )
        # Only a file's first piece reports it as skipped, and that piece may have had text. Count the rows.
        if newly_broken and not source.is_first:
            account.skip("no_text", newly_broken.total())
    elif missing_column_error:
        raise missing_column_error


def _describe_columns(error: MissingColumnError) -> str:
    if isinstance(error, WholeTableError):
        # Options such as #field apply to all files of a path, so they do not suit the folder.
        return f"({error.what}); pass this file as an input of its own, and {error.fix}"
    return f"(its columns: {shorten(error.got)}); to read one: --text-column NAME"


def read_or_skip(read: _Read, found: FileType, file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of a file. A file without any is counted as skipped, not as broken."""
    account = source.account
    if found.format == "mediawiki":
        yield from read_xml(read, file, source)
        return
    with account.trying_file(source.piece, is_table=found.group == "table") as trial:
        try:
            read_file = _read_workbook if found.format == "xlsx" else read
            yield from read_file(file, source)
        except UnreadableDocumentError as error:
            count_file = account.fault if error.reason == "damaged" else account.pass_over
            count_file(error.reason, source.piece.url, f"({error.detail}); {error.fix}")
            trial.is_table = False
        except MissingColumnError as error:
            trial.detail = _describe_columns(error)


def read_xml(read: _Read, file: BinaryIO, source: ReadContext) -> Iterator[ReadItem]:
    """Yield the documents of a MediaWiki dump, and skip any other XML file, plain or compressed."""
    head = read_whole(file, source.uncounted(), _XML_HEAD_BYTES).replace(b"\0", b"")  # UTF-16 has zeros
    if b"<mediawiki" in head or not head:  # without a head the file is damaged, which the reader reports
        yield from read(file, source)
    else:
        source.account.skip_file(source.piece, "other_xml", "(it is not a MediaWiki dump)")


def _read_workbook(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the rows of a workbook that has the text column, or else all its sheets as one document."""
    broken_before = dict(source.account.broken)
    try:
        if may_have_text_column(file, source):
            yield from read_xlsx(file, source)
            return
    except InputError:  # raised before the first row is yielded
        source.account.broken = broken_before
    yield from read_office(file, source)


def refuse_skipped_sources(task: Task, account: Account) -> None:
    """Fail the job if it has skipped a file that the user named, or that is a main part of the input.

    Raises:
        InputError: such a file is an archive, a table without the text column, or of an unknown type; or
            a file is binary although ``reader.format`` is text.
    """
    files = account.files
    if task.job.tolerance.lost_files:
        return
    if files.whole is None:  # there is no survey if the user has named the format
        if binary_urls := [url for url, (_, reason, _) in files.skipped.items() if reason == "binary"]:
            raise InputError(
                "reader.format is text, but a file is binary",
                where=binary_urls[0],
                fix=f"read each file by its extension: --set jobs.{task.job.name}.config.reader.format=auto; "
                f"or continue without such files: --set jobs.{task.job.name}.tolerance.lost_files=true",
            )
        return
    pieces = (
        piece for pieces in task.shard.inputs.values() for piece in pieces if piece.url in files.skipped
    )
    for piece in pieces:
        _, reason, detail = files.skipped[piece.url]
        if _is_source(piece, reason, files.survey, is_named=piece.url in files.whole.named_urls):
            raise InputError(
                "a file that you named, or that is a main part of the input, gives no text",
                where=piece.url,
                got=f"{reason} {detail}".strip(),
                fix=f"{_SOURCE_FIXES[reason]}; to continue without it: "
                f"--set jobs.{task.job.name}.tolerance.lost_files=true",
            )


def _is_source(piece: Piece, reason: str, survey: InputSurvey, *, is_named: bool) -> bool:
    """Return whether a file that was skipped for ``reason`` is meant to be read, unlike a stray file."""
    if reason == "no_text_column":
        return is_named or survey.holds_main_rows(find_type(piece.url), piece.num_bytes)
    if reason == "archive":
        return is_named or 2 * survey.archive_bytes > survey.num_bytes
    return reason == "unknown_type" and is_named and 2 * piece.num_bytes > survey.num_bytes


def check_enough_is_left(task: Task, account: Account) -> None:
    """Fail the job if too few files of its input yield text.

    The shard with the first file that needs a survey decides for the whole job. If too few of its own files
    yield text, it tries random files of other shards until there are enough. So it waits for no other shard,
    and a hopeless job fails early.

    Raises:
        InputError: too few files yield text.
    """
    files = account.files
    survey = files.survey
    if task.rank or task.job.tolerance.lost_files:
        return
    if not (files.whole and files.try_files and survey.is_documents):
        return
    pieces = files.whole.pieces
    deciding_piece = next((piece for piece in pieces if needs_survey(piece, find_type(piece.url))), pieces[0])
    if deciding_piece.url not in files.begun and deciding_piece.url not in files.skipped:
        return  # another shard has that file, and makes the check
    # Start with this shard's files that gave text, and then try other files in a fixed random order.
    num_found = len(files.accepted)
    tried_urls = files.accepted | files.skipped.keys()
    untried_pieces = [piece for piece in pieces if piece.url not in tried_urls]
    random.Random(0).shuffle(untried_pieces)
    candidates = (
        piece
        for piece in untried_pieces
        if not survey.find_skip_reason(piece.name, find_type(piece.url), piece.num_bytes)
    )
    with contextlib.closing(files.try_files(itertools.islice(candidates, _MAX_PROBED))) as results:
        while num_found < survey.num_needed:
            if task.stop_requested():
                raise TaskStopped
            gives_text = next(results, None)
            if gives_text is None:
                break
            if gives_text:
                num_found += 1
    if num_found < survey.num_needed:
        raise InputError(
            "too few input files contain readable text",
            where=f"job {task.job.name}",
            expected=f"at least {survey.num_needed} of {survey.num_candidates:,} files",
            got="\n    ".join([str(num_found), *_list_skipped(account, is_lost=True)[:5]]),
            fix=suggest_recipe(pieces[0].url) + _advise_on_lost_files(task.job.name, account, num_found),
        )


def _advise_on_lost_files(job: str, account: Account, num_found: int) -> str:
    """Return the fix for an input of which only ``num_found`` files give text."""
    if num_found:
        option = f"--set jobs.{job}.tolerance.lost_files=true"
        return f"convert or repair the unreadable files, or continue without them: {option}"
    # Continuing without the files would only give an empty result.
    reasons = {reason for _, reason, _ in account.files.skipped.values()}
    if "no_text_column" in reasons:
        return (
            "name the column that has the text: --text-column NAME, or 'FILE#text=NAME' for one source; "
            "if a file has no header, name its columns: 'FILE#columns=label+text'"
        )
    if "unknown_type" in reasons:
        return (
            f"if all files are plain text: --set jobs.{job}.config.reader.format=text; "
            "otherwise rename each file with the extension of its format, or convert it"
        )
    return "convert or repair the files"


def _list_skipped(account: Account, *, is_lost: bool) -> Sequence[str]:
    """Describe either the skipped files that may hold text (``is_lost``), or those that hold none."""
    return [
        f"{shorten(name)}: {reason} {shorten(detail)}".strip()
        for name, reason, detail in account.files.skipped.values()
        if (reason not in WITHOUT_TEXT) == is_lost
    ]


def report_files(task: Task, account: Account) -> None:
    """Count the files by type and outcome, and report the skipped ones.

    The log names every skipped file, and the report the first ``_MAX_NAMED`` of each kind.
    """
    files = account.files
    outcomes = [f"{find_type(url).label}: read" for url in files.begun - files.skipped.keys()]
    outcomes += [
        f"{find_type(url).label}: skipped, {reason}" for url, (_, reason, _) in files.skipped.items()
    ]
    if files.survey.is_documents:
        task.report.bars(
            FILE_TYPES_TITLE, unit="files", rows=sorted(Counter(outcomes).items()), by_value=True
        )
    lost = _list_skipped(account, is_lost=True)
    textless = _list_skipped(account, is_lost=False)
    for line in (*lost, *textless):
        task.log.info("skipped file: %s", line)
    if lost:
        task.counters.add(LOST_FILES_COUNTER, len(lost))
        task.report.note(LOST_FILES_TITLE, *lost[:_MAX_NAMED])
    if textless and (files.survey.is_documents or "media" in account.skipped):
        task.report.note(OTHER_FILES_TITLE, *textless[:_MAX_NAMED])
