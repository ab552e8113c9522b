"""Count what a reader reads, skips and fails to read, and fail a job that loses too much input.

Every reader reports to an ``Account``. A record becomes a *document*, is *skipped* as valid but unwanted, or
is *broken*. A *piece* is the byte range of a file that one shard reads. After reading, ``Account.check``
compares the counts with the job's tolerance.
"""

import contextlib
import functools
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tokenmill.data.document import Document
from tokenmill.data.formats.packed_lines import PackedLines
from tokenmill.data.formats.progress import ReadProgress
from tokenmill.data.formats.text_encoding import OtherEncodingError
from tokenmill.data.text.stray_bytes import ByteCounts
from tokenmill.errors import FormatError, TokenmillError
from tokenmill.run_folder.jobs.job import Job, Piece
from tokenmill.run_folder.listing.file_types import InputKind, InputSurvey, find_type, survey_input

WITHOUT_TEXT = ("media", "empty_file", "description")
"""Reasons for skipping a file that do not mean that any text is lost."""
_MAX_SHOWN = 5
_MAX_HELD = 100
"""Maximum number of log messages about a file that are held back until it is known whether it is skipped."""
_MAX_INVALID_SHARE = 0.01
"""Share of texts with invalid bytes above which another encoding is suspected."""
_MAX_STRAY_SEQUENCES = 10
"""Number of invalid byte sequences above which the whole file is checked, however many texts it has."""
_DAMAGE_REMEDY = "obtain the files again, or remove them from the input"
_TEXT_REMEDY = "name the column that has the text: --text-column NAME"
_REMEDIES = {
    "cell": "open the workbook in a spreadsheet program, correct any cells with errors, and save it, which "
    "stores the values of its formulas",
    "columns": "give each row as many fields as the header, and quote fields that contain the delimiter",
    "json": "save one complete JSON object in each line",
    "no_object": "save each row as a JSON object",
    "no_text": _TEXT_REMEDY,
    "text_type": _TEXT_REMEDY,
    "too_long": "save a JSON table with one row in each line, or allow longer records: "
    "--set jobs.{job}.config.reader.max_line_bytes=N",
    "cut_off": _DAMAGE_REMEDY,
    "damaged": _DAMAGE_REMEDY,
}
"""The fix for broken records, by their reason."""


def _format_files(files: dict[str, str]) -> str:
    """Format the first few files with their problems, and the number of further files."""
    shown = [f"{url}: {what}" for url, what in sorted(files.items())[:_MAX_SHOWN]]
    return "; ".join([*shown, f"{len(files) - _MAX_SHOWN} more"] if len(files) > _MAX_SHOWN else shown)


def _format_counts(counts: Counter[str]) -> str:
    """Format reasons with their counts, the most frequent first.

    >>> _format_counts(Counter(json=2, too_long=40))
    '40 too_long, 2 json'
    """
    return ", ".join(f"{count:,} {reason}" for reason, count in counts.most_common())


@dataclass(kw_only=True)
class _Replaced:
    """Statistics on the texts that are not valid UTF-8, within the file range that is being read."""

    texts: int = 0
    counts: ByteCounts = field(default_factory=ByteCounts)


@dataclass(kw_only=True)
class WholeInput:
    """The byte ranges of all files of an input, including the ranges that other shards read."""

    pieces: Sequence[Piece]
    named_urls: frozenset[str] = frozenset()
    """The paths that the user has given. A file is among them unless a folder or a glob led to it."""
    _surveys: dict[str, InputSurvey] = field(default_factory=dict)

    def survey(self, kind: InputKind) -> InputSurvey:
        """Return a summary of the input's file types and sizes, which is computed once per ``kind``."""
        if kind not in self._surveys:
            files = ((find_type(piece.url), piece.num_bytes) for piece in self.pieces)
            self._surveys[kind] = survey_input(files, kind)
        return self._surveys[kind]


@dataclass(kw_only=True)
class _Files:
    """The URLs of the files that a reader has encountered, by outcome."""

    whole: WholeInput | None = None
    """The whole input that the files belong to, if it is known."""
    survey: InputSurvey = field(default_factory=InputSurvey)
    try_files: Callable[[Iterable[Piece]], Generator[bool]] | None = None
    """Tries other files of the input with the same options, and yields whether each is accepted."""
    begun: set[str] = field(default_factory=set)
    """The files whose first byte range was read."""
    accepted: set[str] = field(default_factory=set)
    """The files that have text, and intact PDF files even without any.

    A job on scanned PDFs must complete, so that it can name all the files that need OCR.
    """
    skipped: dict[str, tuple[str, str, str]] = field(default_factory=dict)
    """For each skipped file, its logical name, the reason and a detail."""


@dataclass(kw_only=True)
class _Trial:
    """The state of an attempt to read a file that is skipped if it gives no document."""

    is_table: bool
    """Whether the file is a table. A table that gives no documents is skipped, even if it is damaged."""
    detail: str = ""


class SheetStore(NamedTuple):
    """The folder in which the jobs of a run share a parsed sheet. See ``stored_sheets``."""

    url: str
    is_needed_later: bool
    """Whether another job that reads the same workbook is still incomplete."""


@dataclass(kw_only=True)
class Account:
    """Counts the documents that a reader has read, and all other records by reason."""

    documents: int = 0
    skipped: dict[str, int] = field(default_factory=dict)
    """Valid but unwanted records, by reason."""
    broken: dict[str, int] = field(default_factory=dict)
    """Records and files that cannot be read, by reason."""
    noted: dict[str, int] = field(default_factory=dict)
    """Documents read despite an anomaly, by reason."""
    consent: Counter[str] = field(default_factory=Counter)
    """The number of ``pages`` that were checked for opt-outs, and the number with each signal."""
    parse_flat_lines: Callable[[PackedLines, str], Sequence[object] | None] | None = field(
        default=None, kw_only=True
    )
    """The function ``flat_lines.parse_flat_lines``, in a job that can use its texts without decoding them."""
    keeps_rows: Callable[[], bool] = lambda: False
    """Whether the documents will be written out.

    If not, a row with a single text column needs no ``RowLayout``.
    """
    returns_table: Callable[[], bool] = lambda: False
    """Whether the job outputs the user's own table, so that rows without text are documents too."""
    find_input: Callable[[Piece], WholeInput] | None = None
    """Returns the whole input that a file belongs to. If this is None, every file must be readable."""
    find_sheet_store: Callable[[Piece], SheetStore | None] = lambda piece: None
    """Returns where the parsed sheet of a workbook is shared with other jobs, or None if it is not."""
    is_preview: bool = False
    """Whether the caller only checks a file's columns, so that the first rows of a workbook are enough."""
    files: _Files = field(default_factory=_Files)
    allows_damage: bool = True
    """Whether a damaged document may be skipped."""
    num_wiki_sentences: int = field(default=0, kw_only=True)
    """The estimated number of sentences in the wiki articles that were read."""
    is_removed: Callable[[Document], bool] | None = None
    """Returns whether a removal request matches a document, so that the reader skips it.

    It is None if there are no removal requests.
    """
    lost_files: dict[str, str] = field(default_factory=dict)
    """A description of each file that gave no documents or is truncated, by URL."""
    num_bytes: int = 0
    """Stored bytes of the file ranges that were read."""
    lost_bytes: int = 0
    """The part of ``num_bytes`` that could not be read because of damage."""
    other_encodings: set[str] = field(default_factory=set)
    """The URLs of the files that are not UTF-8, and whose encoding the user has not named."""
    on_broken: Callable[[str, str], None] = lambda where, what: None
    """Called with the location and problem of each broken record."""
    on_passed_over: Callable[[str, str], None] = lambda where, what: None
    """Called with the location and reason of each record given to ``pass_over``."""
    on_header: Callable[[Sequence[str]], None] = field(default=lambda names: None, kw_only=True)
    """Called with the column names of a file that has a header or a schema, even if it has no rows."""
    is_strict: bool = False
    """True if the first broken record stops the reader."""
    may_lack_text: bool = False
    """Whether files without a text column are only counted, instead of causing an error."""
    broken_share: float = 0.0
    """The share of broken records that the reader tolerates. The job's tolerance applies if it is higher."""
    why_no_text: TokenmillError | None = None
    """The error to raise if too many records are broken, and all of them because they lack the text key."""
    progress: ReadProgress | None = None
    """Reports the progress of reading."""
    _replaced: _Replaced = field(default_factory=_Replaced)
    _examples: dict[str, str] = field(default_factory=dict)
    """The place and the problem of the first broken record, by reason."""
    _first_detail: str = ""
    """The problem of the first broken record in the file range that is being read."""

    @property
    def packs_texts(self) -> bool:
        """True if the job can use texts without decoding them, so readers may give it ``PackedTexts``."""
        return self.parse_flat_lines is not None

    def skip(self, reason: str, count: int = 1) -> None:
        """Count records that are not wanted."""
        self.skipped[reason] = self.skipped.get(reason, 0) + count

    def pass_over(self, reason: str, where: str, detail: str) -> None:
        """Count and log a skipped record that the user may want to recover."""
        self.skip(reason)
        self.on_passed_over(where, f"{reason} {detail}")

    def skip_file(self, piece: Piece, reason: str, detail: str = "") -> None:
        """Record a file that gives no documents.

        Only the byte range at offset 0 counts, so it counts once.
        """
        if piece.start == 0:
            self.files.skipped[piece.url] = (piece.name, reason, detail)
            if reason in WITHOUT_TEXT:
                self.skip(reason)
            else:
                self.pass_over(reason, piece.url, detail)

    @contextlib.contextmanager
    def trying_file(self, piece: Piece, *, is_table: bool) -> Iterator[_Trial]:
        """Return a context for reading a file that is skipped if it gives no documents.

        If the file is skipped, its broken records are not counted and its log messages are dropped.
        """
        # Remember the counts, and hold back log messages until the outcome is known.
        before = replace(
            self,
            skipped={**self.skipped},
            broken={**self.broken},
            noted={**self.noted},
            lost_files={**self.lost_files},
        )
        held: list[tuple[Callable[[str, str], None], str, str]] = []

        def hold(log: Callable[[str, str], None], where: str, what: str) -> None:
            if len(held) < _MAX_HELD:
                held.append((log, where, what))

        self.on_broken = functools.partial(hold, before.on_broken)
        self.on_passed_over = functools.partial(hold, before.on_passed_over)
        trial = _Trial(is_table=is_table)
        try:
            yield trial
        finally:
            self.on_broken = before.on_broken
            self.on_passed_over = before.on_passed_over
        faults = Counter(self.broken) - Counter(before.broken)
        reasons = faults + (Counter(self.skipped) - Counter(before.skipped))
        has_text = self.documents > before.documents or "removed" in reasons
        has_forbidden_damage = faults and not (trial.is_table or self.allows_damage)
        # Keep the counts if the file has text, if its damage is not allowed, or if only a part of it was
        # read.
        if has_text or has_forbidden_damage or piece.end - piece.start < piece.num_bytes:
            for log, where, what in held:
                log(where, what)
            return
        # Otherwise restore the counts, and record the whole file as skipped.
        for name in ("skipped", "broken", "noted", "lost_files", "lost_bytes"):
            setattr(self, name, getattr(before, name))
        reason = "no_text_column" if trial.is_table else next(iter(reasons), "empty_file")
        if not faults and find_type(piece.url).format == "pdf":
            self.files.accepted.add(piece.url)
        first_detail = ""
        if held:
            _, _, first_message = held[0]
            first_detail = first_message.partition(" ")[2]  # a message is a reason, a space and a detail
        self.skip_file(piece, reason, trial.detail or first_detail)

    @contextlib.contextmanager
    def excusing_damage(self, piece: Piece) -> Iterator[None]:
        """Return a context for reading a file whose broken records count as skipped instead.

        A file with such records, or without any text, is listed among the skipped files.
        """
        num_read_before = self.documents + self.skipped.get("removed", 0)
        broken_before = dict(self.broken)
        lost_files_before = dict(self.lost_files)
        lost_bytes_before = self.lost_bytes
        yield
        if piece.url in self.files.skipped or not self.allows_damage:
            return
        # Take back what was counted as broken or lost, and record it as skipped instead.
        faults = Counter(self.broken) - Counter(broken_before)
        has_text = self.documents + self.skipped.get("removed", 0) > num_read_before
        self.broken = broken_before
        self.lost_files = lost_files_before
        self.lost_bytes = lost_bytes_before
        if has_text:
            self.files.accepted.add(piece.url)
        detail = f"({self._describe_counts(faults)})" if faults else ""
        if not has_text and piece.end - piece.start >= piece.num_bytes:
            self.skip_file(piece, "damaged" if faults else "no_text", detail)
        elif faults:
            self.skipped = dict(Counter(self.skipped) + faults)
            self.files.skipped[piece.url] = (piece.name, "in_part", detail)

    def note(self, reason: str, count: int = 1) -> None:
        """Count documents that are read despite an anomaly."""
        self.noted[reason] = self.noted.get(reason, 0) + count

    def fault(self, reason: str, where: str, detail: str = "", *, count: int = 1) -> None:
        """Count a record or a file that cannot be read.

        Raises:
            FormatError: ``is_strict`` is set.
        """
        problem = detail.partition("\n")[0].removesuffix(":")  # tarfile adds a line for each compression
        if reason not in self.broken:
            self._examples[reason] = f"{where}: {problem or reason}"
        self._first_detail = self._first_detail or problem
        self.broken[reason] = self.broken.get(reason, 0) + count
        if reason == "cut_off":
            self.lost_files[where] = "ends too early"
        self.on_broken(where, f"{reason} {detail}".strip())
        if self.is_strict:
            raise FormatError(
                f"part of the input cannot be read: {reason}",
                where=where,
                got=detail,
                fix="repair the file, or count broken records: --set jobs.JOB.config.reader.on_broken=count",
            )

    @contextlib.contextmanager
    def reading(self, piece: Piece) -> Iterator[None]:
        """Return a context for reading a byte range of a file, which updates the per-file records afterwards.

        A file that was read whole and gave no documents counts as lost.
        """
        documents_before = self.documents
        counts_before = Counter(self.broken) + Counter(self.skipped)
        self._replaced = replaced = _Replaced()
        self._first_detail = ""
        yield
        if piece.url in self.files.skipped:
            return
        self.num_bytes += piece.end - piece.start
        num_documents = self.documents - documents_before
        counts = Counter(self.broken) + Counter(self.skipped) - counts_before
        if piece.start == 0:
            self.files.begun.add(piece.url)
        if num_documents or counts["removed"]:
            self.files.accepted.add(piece.url)
        if self.may_lack_text:
            del counts["no_text"]
        # A PDF file is a single record that has already been counted, so it is not also a lost file. Neither
        # is a file without any records.
        is_pdf_or_empty = all(reason.startswith("pdf_") for reason in counts)
        if not is_pdf_or_empty and not num_documents and piece.end - piece.start >= piece.num_bytes:
            self.lost_files[piece.url] = self._describe_counts(counts)
        if replaced.counts.is_other_encoding and replaced.texts > _MAX_INVALID_SHARE * num_documents:
            self.other_encodings.add(piece.url)

    def _describe_counts(self, counts: Counter[str]) -> str:
        """Format the counts of the file that is being read, with the problem of its first broken record."""
        example = f", first: {self._first_detail}" if self._first_detail else ""
        return _format_counts(counts) + example

    def _list_remedies(self, job: Job) -> list[str]:
        """Return the known fixes for the broken records, beginning with the most frequent reason."""
        reasons = (reason for reason, _ in self.count_broken().most_common() if reason in _REMEDIES)
        return list(dict.fromkeys(_REMEDIES[reason].format(job=job.name) for reason in reasons))

    def replace(self, data: bytes) -> None:
        """Record a text that is invalid UTF-8, and was decoded with U+FFFD."""
        self.note("replaced_bytes")
        self._replaced.texts += 1
        self._replaced.counts.add(data)

    @property
    def suspects_other_encoding(self) -> bool:
        """Whether the file range that is being read has more than a few invalid byte sequences."""
        counts = self._replaced.counts
        return counts.is_other_encoding and counts.num_invalid > _MAX_STRAY_SEQUENCES

    def check(self, job: Job) -> None:
        """Raise if more of the input is missing than a job tolerates.

        Raises:
            FormatError: files gave no documents, or are in another encoding, or too much is unreadable.
        """
        where = f"job {job.name}"
        setting = f"--set jobs.{job.name}"
        if self.lost_files and not job.tolerance.lost_files:
            remedy = "; ".join(self._list_remedies(job)) or "repair the files, or remove them from the input"
            raise FormatError(
                "some input files contain no documents, or end too early",
                where=where,
                got=_format_files(self.lost_files),
                fix=f"{remedy}; to continue without the missing data: {setting}.tolerance.lost_files=true",
            )
        self.check_encodings(job.name)
        share = max(job.tolerance.broken_share, self.broken_share)
        if self.exceeds(share):
            broken = self.count_broken()
            total = self._count_records()
            if self.why_no_text and set(broken) == {"no_text"}:
                raise self.why_no_text
            got = f"{_format_counts(broken)}; {self.lost_bytes:,} bytes lost to damage"
            examples = [self._examples[reason] for reason in broken if reason in self._examples]
            remedy = "; ".join(self._list_remedies(job)) or "repair the files"
            raise FormatError(
                "too much of the input cannot be read",
                where=where,
                expected=f"at most {share:.3g} of {total:,} records and of {self.num_bytes:,} bytes",
                got="\n    ".join([got, *examples[:_MAX_SHOWN]]),
                fix=f"{remedy}; to continue without these records, which the attempt's log names: "
                f"{setting}.tolerance.broken_share=1",
            )

    def count_broken(self) -> Counter[str]:
        """Return the broken records by reason, without those that lack a text if that is allowed."""
        broken = Counter(self.broken)
        if self.may_lack_text:
            del broken["no_text"]
        return broken

    def _count_records(self) -> int:
        return self.documents + sum(self.skipped.values()) + self.count_broken().total()

    def exceeds(self, share: float) -> bool:
        """Return whether more than a share of the records or of the bytes cannot be read."""
        has_too_many_broken = self.count_broken().total() > share * self._count_records()
        return has_too_many_broken or self.lost_bytes > share * self.num_bytes

    def check_encodings(self, job: str = "JOB") -> None:
        """Raise FormatError if files are in an encoding that the user has not named."""
        if not self.other_encodings:
            return
        shown = sorted(self.other_encodings)[:_MAX_SHOWN]
        if num_more := len(self.other_encodings) - len(shown):
            shown.append(f"{num_more} more")
        raise OtherEncodingError.for_files(", ".join(shown), job=job)

    def check_share(self, most: float) -> None:
        """Raise FormatError if the share of broken records exceeds ``most``."""
        broken = sum(self.broken.values())
        total = broken + self.documents + sum(self.skipped.values())
        if broken > most * total:
            reasons = sorted(self.broken.items(), key=lambda item: (-item[1], item[0]))
            raise FormatError(
                "too much of the input cannot be read",
                where="reader.max_broken_share",
                expected=f"at most {most:g} of {total} records",
                got=", ".join(f"{count} {reason}" for reason, count in reasons),
                fix="repair the files named in the attempt's log, or continue without these records: "
                "--set jobs.JOB.config.reader.max_broken_share=1",
            )
