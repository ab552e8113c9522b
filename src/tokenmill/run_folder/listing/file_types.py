"""Classifies an input's files by their names and sizes, without opening them.

An input is either a *data set*, in which every file matters, or a folder of *documents*, such as a shared
drive, which also holds many files without text. ``find_type`` classifies one file, and ``survey_input`` the
whole input. Readers, plans and token budgets all use this module, so they agree on which files are read.
"""

import functools
import mimetypes
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from tokenmill.run_folder.listing.file_formats import (
    COMPRESSIONS,
    FILE_FORMATS,
    FORMAT_BY_EXTENSION,
    FORMAT_BY_NAME,
    FileFormat,
)
from tokenmill.storage import paths

InputKind = Literal["auto", "documents", "dataset"]
ROW_FORMATS = tuple(record.name for record in FILE_FORMATS if record.holds == "rows")
CONVERTED_FORMATS = tuple(
    record.name
    for record in FILE_FORMATS
    if record.holds == "documents" and record.text_yield.source == "converted"
)
_ARCHIVES = ("zip", "tar", "tgz", "7z", "rar", "wacz")
_MEDIA = (
    "eot otf pfb ttc ttf woff woff2 "
    "aac ac3 amr ape flac m4a m4b mka oga ogg opus weba wma "
    "3gp asf flv m2ts m4v mkv ogv vob wmv "
    "apng arw avif cr2 cr3 dng emf heic icns jfif jp2 jxl nef psd svgz tga webp wmf xcf"
)
"""Extensions of fonts, audio, video and images that ``mimetypes`` lacks in some Python versions."""
_EXTENSION = re.compile(r"[a-z0-9]{1,10}")
_PROSE_DESCRIPTION = re.compile(r"(.*/)?(readme|licen[cs]e)\.\w+", re.IGNORECASE)
_SIDE_FILE_SHARE = 0.1
"""A table below this share of the mean size of a data set's files only accompanies it, as labels do."""
_MAX_NOTES = 9
"""Maximum number of documents that can still be regarded as the papers and notes of a data set."""
_MIN_DATASET_BYTES = 1_000_000  # of rows, for an input with such notes to count as a data set
# At least one in this many files must yield text, but never more than ``_ENOUGH_READABLE`` files.
_FILES_PER_READABLE = 10
_ENOUGH_READABLE = 100


class FileType(NamedTuple):
    """The type of a file, as judged from its name.

    Attributes:
        extension: the extension in lower case, without a compression suffix. Empty if there is none.
        format: the name of the file's format. Empty if no reader supports the file.
        group: the role of the file. A ``shard`` is part of a data set or crawl, and a ``table`` may be.
            A ``description`` is metadata, such as a README.
    """

    extension: str
    format: str
    group: Literal["shard", "table", "document", "description", "media", "archive", "unknown"]

    @property
    def record(self) -> FileFormat | None:
        """The ``FileFormat`` of this type, or None if no reader supports it."""
        return FORMAT_BY_NAME.get(self.format)

    @property
    def label(self) -> str:
        """The name of this type in plans and reports, such as ".pdf"."""
        return f".{self.extension}" if self.extension else "no extension"

    @property
    def may_lack_text(self) -> bool:
        """Whether such a file yields text only if it is part of a data set.

        This is true of tables, except workbooks, which can otherwise be read as documents.
        """
        return self.group == "table" and self.format != "xlsx"


def find_type(url: str) -> FileType:
    """Return the type of a file, judging by its name.

    >>> [find_type(name).group for name in ("A.DOCX", "a.csv", "a.csv.gz", "logo.png", "a.tar.gz")]
    ['document', 'table', 'shard', 'media', 'archive']
    """
    name = paths.plain_url(url).lower().rpartition("/")[2]
    stem, dot, extension = name.rpartition(".")
    is_compressed = extension in COMPRESSIONS
    if is_compressed:
        _, dot, extension = stem.rpartition(".")
    if extension.startswith("xml-") and paths.is_wiki_dump(name):
        file_type = FileType("xml", "mediawiki", "shard")
    else:
        # A name without a dot counts as an extension only if it is a known one, as in a file named "jsonl".
        has_extension = dot or extension in FORMAT_BY_EXTENSION
        file_type = _find_by_extension(extension if has_extension else "", is_compressed)
    return file_type._replace(group="description") if paths.is_description(name) else file_type


@functools.lru_cache(maxsize=1024)
def _find_by_extension(extension: str, is_compressed: bool) -> FileType:
    """Return the type of a file with this extension.

    ``is_compressed`` means that a suffix such as .gz follows.
    """
    record = FORMAT_BY_EXTENSION.get(extension)
    if record and record.holds == "documents":
        return FileType(extension, record.name, "document")
    if record and not (is_compressed and record.is_self_compressed):
        is_table = extension in record.also_beside_documents and not is_compressed
        return FileType(extension, record.name, "table" if is_table else "shard")
    if extension in _ARCHIVES:
        return FileType(extension, "", "archive")
    if f".{extension}" in _list_media_extensions():
        return FileType(extension, "", "media")
    is_extension = _EXTENSION.fullmatch(extension) and not extension.isdigit()
    return FileType(extension if is_extension else "", "", "unknown")


@functools.cache
def _list_media_extensions() -> set[str]:
    tables = mimetypes.MimeTypes().types_map  # Python's built-in tables, since the system's vary by node
    media_prefixes = ("image/", "audio/", "video/", "font/")
    known = {
        extension_with_dot
        for table in tables
        for extension_with_dot, mime_type in table.items()
        if mime_type.startswith(media_prefixes)
    }
    return known | {f".{extension}" for extension in _MEDIA.split()}


def is_prose_description(name: str, found: FileType) -> bool:
    """Return whether a file is a README or a licence in plain text, which a user may want as a document."""
    return found.format == "text" and bool(_PROSE_DESCRIPTION.fullmatch(name))


def may_be_document(name: str, found: FileType) -> bool:
    """Return whether a file whose name marks it as metadata is still read in a folder of documents."""
    # Only the README at the top describes the input itself. One in a subfolder is a document.
    return name.lower().endswith("/readme.md") or found.format in CONVERTED_FORMATS


@dataclass(frozen=True, kw_only=True)
class InputSurvey:
    """The result of surveying an input: whether it is a folder of documents, and its file counts."""

    is_documents: bool = False
    num_readable: int = 0
    """Number of files that have a reader and are not empty."""
    num_candidates: int = 0
    """Number of files that may hold text: the readable ones, archives, and files of unknown types."""
    num_bytes: int = 0
    """Size of these files."""
    archive_bytes: int = 0
    """Size of the archives among them."""
    mean_row_bytes: float = 0.0
    """Mean size of the files of rows if they make the input a data set, whatever its given kind, or 0."""

    def holds_main_rows(self, found: FileType, num_bytes: int) -> bool:
        """Return whether a file belongs to the rows of which the input mainly consists."""
        if not self.mean_row_bytes:
            return False
        is_table = found.may_lack_text and found.format in ROW_FORMATS
        return found.group == "shard" or (is_table and num_bytes >= _SIDE_FILE_SHARE * self.mean_row_bytes)

    @property
    def num_needed(self) -> int:
        """Minimum number of files that must yield text. With fewer, too little of the input is usable."""
        return min(_ENOUGH_READABLE, -(-self.num_candidates // _FILES_PER_READABLE))

    def find_skip_reason(self, name: str, found: FileType, num_bytes: int, *, is_named: bool = False) -> str:
        """Return the reason to skip a file without opening it, or "" if it must be read.

        ``name`` is the file's logical name. ``is_named`` means that the user has given the file's own path.
        """
        if found.group == "description":
            # Next to rows, a README is named only because a shell has expanded a glob.
            is_wanted = is_named and not self.mean_row_bytes and is_prose_description(name, found)
            is_document = is_wanted or may_be_document(name, found)
            return "" if is_document and self.is_documents else "description"
        if found.group == "media" and self.num_readable:
            return "media"
        if not self.is_documents or found.group == "shard":
            return ""
        if not num_bytes:
            return "empty_file"
        if found.format:
            return ""
        return "archive" if found.group == "archive" else "unknown_type"


def survey_input(files: Iterable[tuple[FileType, int]], kind: InputKind = "auto") -> InputSurvey:
    """Decide whether an input is a data set or a folder of documents, from its files' types and sizes.

    An input without documents is a data set. So is one whose row files have at least as many bytes as its
    documents, if there are also at least as many of them, or if they are large and the documents are few.

    Workbooks are common in both kinds, so they usually do not count. But several workbooks that exceed the
    row files in both number and size make the input a folder of documents. A ``kind`` other than "auto"
    overrides the decision.
    """
    counts: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for file_type, num_bytes in files:
        group = "workbook" if file_type.format == "xlsx" else file_type.group
        if num_bytes > 0:
            counts[group] += 1
        sizes[group] += num_bytes
    num_row_files = counts["shard"] + counts["table"]
    row_bytes = sizes["shard"] + sizes["table"]
    documents_are_notes = counts["document"] <= _MAX_NOTES and row_bytes >= _MIN_DATASET_BYTES
    rows_dominate = row_bytes >= sizes["document"] and (
        num_row_files >= counts["document"] or documents_are_notes
    )
    workbooks_dominate = counts["workbook"] > max(1, num_row_files) and sizes["workbook"] > row_bytes
    looks_like_documents = workbooks_dominate or not rows_dominate
    num_readable = num_row_files + counts["workbook"] + counts["document"]
    return InputSurvey(
        is_documents=looks_like_documents if kind == "auto" else kind == "documents",
        num_readable=num_readable,
        num_candidates=num_readable + counts["archive"] + counts["unknown"],
        num_bytes=sizes.total() - sizes["media"] - sizes["description"],
        archive_bytes=sizes["archive"],
        mean_row_bytes=0.0 if looks_like_documents else row_bytes / max(1, num_row_files),
    )
