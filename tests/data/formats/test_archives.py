"""Archives of eight tools, some of them broken on purpose: every record is read, or counted with a reason.

``warcio`` is what warcio 1.8.1 counts (with ``arc2warc`` off); fastwarc counts here and now. Where the counts
differ, the table says why.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest
from fastwarc.warc import ArchiveIterator

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.run_folder.jobs.job import Piece

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]


@dataclass(frozen=True)
class Row:
    name: str
    documents: int
    accounted: int
    """Documents, and records skipped or broken."""
    warcio: int
    fastwarc: int
    broken: str = ""
    why: str = ""
    """Reason for different counts."""


ROWS = (
    Row("allenai_dolma__sample-0000.warc.gz", 22, 48, 48, 48),
    Row("archivesunleashed_aut__example.arc.gz", 94, 300, 300, 0, why="fastwarc reads no ARC"),
    Row("archivesunleashed_aut__example.warc.gz", 94, 822, 822, 822),
    Row("chatnoir-eu_chatnoir-resiliparse__block-sized-records.warc", 0, 3, 3, 3),
    Row("chatnoir-eu_chatnoir-resiliparse__clipped.warc.gz", 0, 1, 1, 1, "cut_off"),
    Row("commoncrawl_whirlwind-python__whirlwind.warc.gz", 1, 4, 4, 4),
    Row("commoncrawl_whirlwind-python__whirlwind.warc.wat.gz", 0, 2, 2, 2),
    Row("commoncrawl_whirlwind-python__whirlwind.warc.wet.gz", 1, 2, 2, 2),
    Row("iipc_webarchive-commons__IAH-urls-wget.warc.gz", 2, 36, 36, 36),
    Row("webrecorder_pywb__dupes.warc.gz", 1, 25, 25, 25),
    Row("webrecorder_pywb__example-wget-1-14.warc.gz", 1, 6, 6, 6),
    Row("webrecorder_pywb__iana.warc.gz", 16, 343, 343, 343),
    Row(
        "webrecorder_warcio__example-bad-non-chunked.warc.gz",
        *(1, 6, 1, 6),
        why="one gzip member holds all records: warcio refuses it after the first",
    ),
    Row(
        "webrecorder_warcio__example-bad.warc.gz.bad",
        *(1, 6, 1, 6),
        why="gzip members at wrong places: warcio refuses the file after the first record",
    ),
    Row("webrecorder_warcio__example-digest.warc", 0, 4, 4, 4),
    Row("webrecorder_warcio__example-iana.org-chunked.warc", 1, 3, 3, 3),
    Row("webrecorder_warcio__example-resource.warc.gz", 1, 3, 3, 3),
    Row("webrecorder_warcio__example-space-in-target-uri.warc.gz", 0, 2, 2, 2),
    Row(
        "webrecorder_warcio__example-trunc.warc",
        *(1, 4, 4, 3),
        why="a length that is two zeros short: fastwarc ends there, warcio warns",
    ),
    Row("webrecorder_warcio__example-wget-bad-target-uri.warc.gz", 1, 6, 6, 6),
    Row(
        "webrecorder_warcio__example-wrong-chunks.warc.gz",
        *(1, 2, 1, 2),
        why="warcio fails at a page whose length is wrong",
    ),
    Row("webrecorder_warcio__example.warc", 1, 6, 6, 6),
    Row("webrecorder_warcio__example.warc.gz", 1, 6, 6, 6),
    Row("webrecorder_warcio__post-test.warc.gz", 0, 6, 6, 6),
)


def read(pieces: Sequence[Piece]) -> tuple[list[Document], Account]:
    account = Account()
    is_named = not pieces[0].name.endswith(".bad")
    config = ReaderConfig(format="auto" if is_named else "warc")
    return list(read_documents(pieces, config, account)), account


def count_by_fastwarc(path: Path) -> int:
    count = 0
    with path.open("rb") as file:
        try:
            for _ in ArchiveIterator(file, parse_http=False):
                count += 1
        except OSError:
            pass
    return count


def test_every_sample_warc_archive_has_an_entry_in_the_expectations_table(shared_data: Path) -> None:
    names = sorted(path.name for path in (shared_data / "warc_asis").iterdir())
    assert names == [row.name for row in ROWS]
    assert all(row.why for row in ROWS if len({row.accounted, row.warcio, row.fastwarc}) > 1)
    assert sum(row.documents for row in ROWS) == 241


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_every_warc_record_is_read_or_counted_however_the_file_is_split(
    shared_data: Path, whole: Whole, cut: Cut, row: Row
) -> None:
    path = shared_data / "warc_asis" / row.name
    [piece] = whole(path)
    documents, account = read([piece])
    assert account.documents == len(documents) == row.documents
    assert " ".join(sorted(account.broken)) == row.broken
    total = sum((account.documents, *account.skipped.values(), *account.broken.values()))
    assert total == row.accounted, account
    assert count_by_fastwarc(path) == row.fastwarc
    chance = random.Random(6)
    for _ in range(5):
        again, other = read(cut(piece, chance.sample(range(1, piece.num_bytes), 3)))
        assert [(d.key, d.text) for d in again] == [(d.key, d.text) for d in documents]
        assert (other.skipped, other.broken, other.noted) == (account.skipped, account.broken, account.noted)


def test_warc_records_with_wrong_digests_are_counted_dropped_or_ignored(
    shared_data: Path, whole: Whole
) -> None:
    pieces = whole(shared_data / "warc_asis" / "webrecorder_warcio__example-wrong-chunks.warc.gz")
    account = Account()
    assert len(list(read_documents(pieces, None, account))) == 1
    assert (account.noted, account.broken) == ({"wrong_digest": 1}, {})
    account = Account()
    assert list(read_documents(pieces, ReaderConfig(digests="drop"), account)) == []
    assert (account.noted, account.broken) == ({}, {"wrong_digest": 1})
    account = Account()
    assert len(list(read_documents(pieces, ReaderConfig(digests="ignore"), account))) == 1
    assert (account.noted, account.broken) == ({}, {})
