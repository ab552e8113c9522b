"""Find one page of the documents that were dropped for a reason, and the survivors of the duplicates.

``tokenmill ui`` shows such pages. The files have no index and may hold terabytes, so a search advances in
steps of a limited size, and keeps only its position and the documents of its page.

    rejected documents ──until the page is full──► duplicates ──kept and earlier documents──► survivors

A frame of a documents file is parsed only if its bytes contain one of the values that are searched for.
"""

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import BinaryIO

from tokenmill import storage
from tokenmill.data.document import EXTENSION, FRAME_BYTES, Document, read_frame, read_frames
from tokenmill.data.inspect.duplicates import SurvivorSearch, list_earlier_files
from tokenmill.data.inspect.page import document_files, read_piece, reason_of
from tokenmill.data.text.prose import KINDS_KEY
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.storage.confinement import OutsideError, is_inside

MAX_DOCUMENTS = 20
MAX_CHARACTERS = 1_000_000
"""A page ends with the document that brings its texts to this length."""
STEP_BYTES = 128 << 20
"""The decompressed bytes that one step of a search reads."""
_PARSING_COST = 8
"""A frame that is parsed counts this many times, since parsing is slower than decompressing."""
_DUPLICATE_REASONS = ("dedup: duplicate", "dedup: duplicate_of_earlier")


@dataclass(frozen=True, kw_only=True)
class DropSelection:
    """The dropped documents to find."""

    reason: str
    """The block and its reason, as "BLOCK: REASON"."""
    source: str = ""
    """The documents' source. Empty for all sources."""
    content: str = ""
    """A kind of content that the documents have, such as ``code``. Empty for all kinds."""

    def matches(self, document: Document) -> bool:
        """Return whether a document is one of the selected ones."""
        if reason_of(document) != self.reason or self.source not in ("", document.source):
            return False
        kinds = document.metadata.get(KINDS_KEY)
        return not self.content or (isinstance(kinds, list) and self.content in kinds)


class FileScan:
    """A position in a list of documents files, from which reading can continue later.

    Attributes:
        file_number: the index of the file in the list.
        position: the byte offset in the file's decompressed text.
    """

    def __init__(self, files: Sequence[Piece], file_number: int = 0, position: int = 0) -> None:
        self.files = files
        self.file_number = file_number
        self.position = position
        self._offset = 0  # of the current frame in its file

    @property
    def is_over(self) -> bool:
        """Whether all files have been read."""
        return self.file_number >= len(self.files)

    @property
    def share(self) -> float:
        """The share of the files' bytes that lies before the position."""
        num_read = sum(file.num_bytes for file in self.files[: self.file_number]) + self._offset
        return num_read / max(1, sum(file.num_bytes for file in self.files))

    def read_step(self, values: Iterable[str]) -> Iterator[Document]:
        """Yield the next documents that may contain one of ``values``, until ``STEP_BYTES`` are read.

        The position stays at a document until the caller asks for the next one.
        """
        # JSON may escape other characters, so a value that has any is assumed to be in every frame.
        needles = [value.encode() if _is_never_escaped(value) else b"" for value in values]
        bytes_left = STEP_BYTES
        while not self.is_over and bytes_left > 0:
            piece = self.files[self.file_number]
            bytes_left -= FRAME_BYTES  # opening a file takes time too, however small it is
            with storage.open_input(piece.url) as file:
                bytes_left = yield from self._search_file(piece, file, needles, bytes_left)

    def _search_file(
        self, piece: Piece, file: BinaryIO, needles: Sequence[bytes], bytes_left: int
    ) -> Generator[Document, None, int]:
        """Yield the documents of the frames that contain a needle, and return what is left of the step.

        The position moves on to the next file unless the step ends first.
        """
        for frame in read_frames(file) or ():
            end = frame.position + frame.raw_bytes
            if end <= self.position:
                continue
            self._offset = frame.start
            raw = read_frame(file, frame)
            bytes_left -= len(raw)
            if any(needle in raw for needle in needles):
                bytes_left -= _PARSING_COST * len(raw)
                yield from self._parse(replace(piece, start=frame.start, end=frame.start + 1))
            self.position = end
            if bytes_left <= 0:
                return bytes_left
        self.file_number += 1
        self.position = 0
        self._offset = 0
        return bytes_left

    def _parse(self, piece: Piece) -> Iterator[Document]:
        for document in read_piece(piece):
            if document.position >= self.position:
                self.position = document.position
                yield document


def _is_never_escaped(text: str) -> bool:
    return text.isascii() and text.isprintable() and '"' not in text and "\\" not in text


class DroppedPage:
    """The search for one page of dropped documents. Call ``advance`` until it ``is_complete``.

    Args:
        folders: the complete jobs that have dropped the documents.
        selection: the documents to find.
        file_number: the number of the file at which the page begins.
        position: the position in that file. Both are those of the previous page's ``rejected``.

    Attributes:
        rejected: the scan of the dropped documents. It stops at the first document of the next page.
        originals: the scan of the files in which the survivors are. It has no files for other reasons.
    """

    def __init__(
        self, folders: Sequence[JobFolder], selection: DropSelection, file_number: int = 0, position: int = 0
    ) -> None:
        self._selection = selection
        self.documents: list[Document] = []
        self.has_next_page = False
        rejected_files = [file for folder in folders for file in _list_output(folder, "rejected_port")]
        self.rejected = FileScan(rejected_files, file_number, position)
        self.has_duplicates = selection.reason in _DUPLICATE_REASONS and all(
            folder.job.kind.is_built_in_for("dedup_filter") for folder in folders
        )
        original_files: list[Piece] = []
        if self.has_duplicates:
            original_files = [file for folder in folders for file in _list_originals(folder, selection)]
        self.originals = FileScan(original_files)
        self._survivors = SurvivorSearch([])

    @property
    def has_all_documents(self) -> bool:
        """Whether all dropped documents of the page have been found."""
        return self.has_next_page or self.rejected.is_over

    @property
    def is_complete(self) -> bool:
        """Whether the search has ended, also for the survivors."""
        return self.has_all_documents and (self.originals.is_over or not self._survivors.waiting)

    def get_survivor(self, dropped: Document) -> Document | None:
        """Return the document that was kept in place of a duplicate, or None if it has not been found."""
        return self._survivors.found.get(dropped.metadata.get("cluster_id", ""))

    def advance(self) -> None:
        """Do one step of the search for dropped documents, and once they are found, one for survivors."""
        if not self.has_all_documents:
            self._find_documents()
            if self.has_duplicates:
                self._survivors = SurvivorSearch(self.documents)
        if self.has_all_documents and not self.is_complete:
            values = [name or cluster for cluster, name in self._survivors.waiting.items()]
            self._survivors.look_through(self.originals.read_step(values))

    def _find_documents(self) -> None:
        _, _, reason = self._selection.reason.partition(": ")
        for document in filter(self._selection.matches, self.rejected.read_step([reason])):
            num_characters = sum(len(found.text) for found in self.documents)
            if len(self.documents) == MAX_DOCUMENTS or num_characters >= MAX_CHARACTERS:
                self.has_next_page = True
                return
            self.documents.append(document)


def _list_output(folder: JobFolder, option: str) -> list[Piece]:
    """Return the files of the output that the writer's option ``port`` or ``rejected_port`` names."""
    writer = folder.job.config.get("writer")  # in a custom job it may be anything
    ports = {"port": "documents", "rejected_port": "rejected"}
    if isinstance(writer, Mapping):
        ports.update(writer)
    return document_files(folder).get(ports[option], [])


def _list_originals(folder: JobFolder, selection: DropSelection) -> list[Piece]:
    """Return the files that may be read, and in which the survivors of a job's duplicates can be."""
    if selection.reason == "dedup: duplicate":
        return _list_output(folder, "port")
    try:
        files = [file for file in list_earlier_files(folder) if file.url.endswith(EXTENSION)]
    except OutsideError:
        return []
    return [file for file in files if is_inside(file.url) and storage.exists(file.url)]
