"""Tests of reading MediaWiki XML dumps.

Each page must be read exactly once, however the file is compressed or split. Lost pages must be counted.
"""

import bz2
import gzip
import io
import random
import tracemalloc
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from xml.sax.saxutils import escape

import pytest

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.readers import ReaderConfig, format_of, open_piece, read_documents
from tokenmill.data.task_reading import report_reading
from tokenmill.data.wiki.bzip2 import read_blocks
from tokenmill.data.wiki.chunks import open_dump
from tokenmill.data.wiki.pages import WikiPage, read_pages
from tokenmill.data.wiki.site import WikiSite
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.report import collect
from tokenmill.recipes.budget.text import amount_of, reading_of
from tokenmill.run_folder.jobs import plan
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Sharding, Task, Tolerance
from tokenmill.run_folder.listing.locations import files_of_paths

Whole = Callable[..., tuple[Piece, ...]]
Cut = Callable[[Piece, Sequence[int]], list[Piece]]
HEAD = b"""<mediawiki xmlns="http://www.mediawiki.org/xml/export-0.11/" version="0.11" xml:lang="de">
<siteinfo><dbname>dewiki</dbname><base>https://de.wikipedia.org/wiki/Wikipedia:Hauptseite</base>
<namespaces><namespace key="0" /><namespace key="1">Diskussion</namespace></namespaces></siteinfo>
"""
END = b"</mediawiki>\n"


def revision(text: str, number: int = 7, year: int = 2024) -> str:
    return (
        f"<revision><id>{number}</id><timestamp>{year}-01-02T03:04:05Z</timestamp>"
        f"<contributor><id>99</id></contributor><text>{escape(text)}</text></revision>"
    )


def page(number: int, content: str, title: str = "", namespace: str = "<ns>0</ns>") -> bytes:
    title = title or f"P{number}"
    return f"  <page>\n<title>{title}</title>{namespace}<id>{number}</id>{content}</page>\n".encode()


def pages(num_words: int) -> list[bytes]:
    chance = random.Random(0)
    texts = (" ".join(f"é{chance.randrange(99)}<page>" for _ in range(num_words)) for _ in range(30))
    return [page(number, revision(text)) for number, text in enumerate(texts, 1)]


def streams(parts: Iterable[bytes]) -> bytes:
    return b"".join(map(bz2.compress, parts))


PAGES = pages(5)
XML = HEAD + b"".join(PAGES) + END
FILES = {
    "a.xml": lambda: XML,
    "windows.xml": lambda: b"\xef\xbb\xbf<?xml version='1.0'?>\r\n" + XML.replace(b"\n", b"\r\n"),
    "one-line.xml": lambda: XML.replace(b"\n", b"").replace(b"  ", b""),
    "a-multistream.xml.bz2": lambda: streams([HEAD, *PAGES, END]),
    "a1.xml-p1p30.bz2": lambda: bz2.compress(HEAD + b"".join(pages(900)) + END, 1),
    "tags-cut.xml.bz2": lambda: streams(XML.replace(b"page>", b"p\0a\0ge>").split(b"\0")) + bytes(40),
    "a.xml.gz": lambda: gzip.compress(XML),
    "unpacked.xml.bz2": lambda: XML,
    "utf-16.xml.bz2": lambda: bz2.compress(XML.decode().encode("utf-16")),
}


def save(folder: Path, data: bytes, name: str = "a.xml") -> Path:
    (folder / name).write_bytes(data)
    return folder / name


def read_unparsed(pieces: Iterable[Piece], account: Account) -> list[WikiPage]:
    """Pages without their conversion, for which each reading would start a process."""
    found = []
    for planned in pieces:
        with open_piece(planned) as (file, piece):
            source = ReadContext(piece=piece, config=ReaderConfig(), account=account)
            opened = open_dump(file, source)
            found += read_pages(opened[1], source) if opened else []
    return found


@pytest.mark.not_quick
@pytest.mark.parametrize("name", FILES)
def test_each_wiki_page_is_read_exactly_once_wherever_the_dump_is_split(
    tmp_path: Path, whole: Whole, cut: Cut, name: str
) -> None:
    [piece] = whole(save(tmp_path, FILES[name](), name))
    account = Account()
    expected = read_unparsed([piece], account)
    assert [each.fields["id"] for each in expected] == [str(number) for number in range(1, 31)]
    positions = [each.position for each in expected]
    assert positions == sorted(set(positions))
    cuts = [random.Random(seed).sample(range(1, piece.num_bytes), 4) for seed in range(2)]
    if "p1p30" not in name:  # every byte of the head, the first pages and the end
        cuts.append([*range(1, min(700, piece.num_bytes)), *range(piece.num_bytes - 99, piece.num_bytes)])
    for places in cuts:
        assert read_unparsed(cut(piece, places), account) == expected
    assert account.broken == {}


@pytest.mark.parametrize("name", ["a.xml", "a-multistream.xml.bz2", "a1.xml-p1p30.bz2"])
def test_planner_splits_a_wiki_dump_into_parts_that_all_contain_pages(tmp_path: Path, name: str) -> None:
    path = save(tmp_path, FILES[name](), name)
    file = plan.InputFile(url=str(path), name=name, num_bytes=path.stat().st_size)
    parts = plan.cut([file], file.num_bytes // 3 + 1, split_files=True)
    counts = [len(read_unparsed(part, Account())) for part in parts]
    assert (format_of(name), len(counts), sum(counts)) == ("mediawiki", 3, 30)
    assert min(counts) > 3
    assert not plan.is_splittable("a.xml.gz")


@pytest.mark.parametrize("sample", [{}, {"source": 0.5}])
@pytest.mark.parametrize(
    ("config", "is_cut"),
    [({}, False), ({"reader": {"format": "text"}}, False), ({"reader": {"format": "auto"}}, True)],
)
def test_planner_splits_xml_files_only_for_jobs_that_read_them_as_wiki_dumps(
    config: dict, is_cut: bool, sample: dict
) -> None:
    sharding = Sharding(target_bytes=1000, sample=sample)
    job = Job(name="read", entry="x.y", inputs={"source": "files"}, config=config, sharding=sharding)
    shards = plan.make_plan(job, {"source": [plan.InputFile(url="a", name="a.xml", num_bytes=9000)]})
    assert (sum(len(shard.inputs["source"]) for shard in shards) > 1) == is_cut


@pytest.mark.parametrize("name", ["a.xml", "a-multistream.xml.bz2", "a.xml.gz"])
def test_split_wiki_dump_is_read_completely_from_s3(s3_base: str, cut: Cut, name: str) -> None:
    data = FILES[name]()
    url = f"{s3_base}/{name}"
    storage.write_atomic(url, data)
    piece = Piece(url=url, name=name, file_index=0, start=0, end=len(data), num_bytes=len(data))
    account = Account()
    found = read_unparsed(cut(piece, [len(data) // 3, len(data) // 2]), account)
    assert ([int(each.fields["id"]) for each in found], account.broken) == ([*range(1, 31)], {})


def test_size_estimates_treat_xml_as_plain_text_when_it_is_not_read_as_a_wiki_dump() -> None:
    xml, text = ([plan.InputFile(url=name, name=name, num_bytes=10**9)] for name in ("a.xml", "a.txt"))
    assert amount_of(xml, 0, reads_dumps=False) == amount_of(text, 0) != amount_of(xml, 0)
    as_text = reading_of({"a": text}, {}, 0.1)
    assert reading_of({"a": xml}, {}, 0.1, reads_dumps=False) == as_text != reading_of({"a": xml}, {}, 0.1)


def test_extra_content_slots_in_a_wiki_revision_do_not_replace_its_main_text(
    tmp_path: Path, whole: Whole
) -> None:
    content = (
        '<revision><id>7</id><parentid>6</parentid><contributor deleted="deleted" /><origin>7</origin>'
        '<model>wikitext</model><text bytes="4" sha1="a" xml:space="preserve">Main</text>'
        '<content><role>mediainfo</role><origin>5</origin><model>json</model><text bytes="2">{}</text>'
        "</content><sha1>b</sha1></revision>"
    )
    [found] = read_unparsed(whole(save(tmp_path, HEAD + page(1, content) + END)), Account())
    assert found.revision == {"id": "7", "model": "wikitext", "bytes": "4", "text": "Main"}


def test_last_wiki_page_without_closing_tag_is_counted_as_damaged(
    tmp_path: Path, whole: Whole, cut: Cut
) -> None:
    data = XML.replace(b"</page>\n" + END, END)
    account = Account()
    found = read_unparsed(cut(whole(save(tmp_path, data))[0], range(1, len(data), 61)), account)
    assert (len(found), account.broken) == (29, {"xml": 1})


def test_bzip2_block_marker_inside_compressed_data_does_not_split_the_block() -> None:
    """A block lists its bytes in bitmaps of 16, and these bytes make the bitmaps spell a block's mark."""
    text = bytes(64 + bit for bit in range(48) if 0x314159265359 >> (47 - bit) & 1)
    blocks = read_blocks(io.BytesIO(streams([text, b"next"])), 0)
    assert [block.text for block in blocks] == [text, b"next"]


@pytest.mark.not_quick
def test_wiki_reader_yields_articles_with_metadata_and_counts_skipped_pages_by_reason(
    tmp_path: Path, whole: Whole
) -> None:
    # Build a dump with one article, whose newest revision is not the last, and six pages to skip.
    history = (
        revision("Old", 1, 2001) + revision("New <b>text</b><br>An {{odd}}", 3) + revision("Older", 2, 2000)
    )
    content = [
        page(1, history, "Öl &amp; C++"),
        page(2, '<redirect title="A" />' + revision("#WEITERLEITUNG [[A]]")),
        page(3, revision("Talk", year=2020), "Diskussion:A", namespace=""),
        page(4, revision("{{Infobox}}")),
        page(5, revision("x" * 101)),
        page(6, revision("{}").replace("<text>", "<model>json</model><text>")),
        page(7, '<revision><id>1</id><text bytes="5" deleted="deleted" /></revision>'),
    ]
    dump = save(tmp_path, HEAD + b"".join(content) + END)
    index = save(tmp_path, bz2.compress(b"1:1:A"), "dewiki-pages-articles-multistream-index1.txt-p1p7.bz2")

    # Read the dump and its index file. Only the article's newest revision becomes a document.
    account = Account()
    [document] = read_documents(whole(dump, index), ReaderConfig(max_page_bytes=100), account)
    assert (document.id, document.text) == ("dewiki/1", "Öl & C++\nNew text")
    assert document.url == "https://de.wikipedia.org/wiki/%C3%96l_%26_C%2B%2B"
    assert document.metadata == {
        "title": "Öl & C++",
        "wiki_page_id": 1,
        "wiki_revision_id": 3,
        "wiki_namespace": 0,
        "date": "2024-01-02T03:04:05Z",
        "language": "de",
        "licence": "CC-BY-SA-4.0",
        "licence_urls": ["https://creativecommons.org/licenses/by-sa/4.0/"],
        "wiki_lost_inline": ["odd"],
        "wiki_sentences_left_out": 1,
    }

    # The other pages and the index file are counted as skipped. The unknown template is counted too.
    once = ("wiki_redirect", "wiki_namespace_1", "too_large", "wiki_not_wikitext", "description")
    assert account.skipped == dict.fromkeys(once, 1) | {"empty": 2}
    assert account.noted == {"wiki_lost_inline": 1, "wiki_lost_inline_odd": 1, "wiki_sentences_left_out": 1}

    # The extraction block keeps the document and leaves its text unchanged.
    assert Extract(ExtractConfig()).judge(document) is None
    assert document.text == "Öl & C++\nNew text"

    # Selecting namespace 1 yields the talk page, with the licence that applied at its date.
    [talk] = read_documents(whole(dump), ReaderConfig(wiki_namespaces=(1,)))
    assert (talk.text, talk.metadata["licence"]) == ("Diskussion:A\nTalk", "CC-BY-SA-3.0")


def test_unknown_wiki_site_gets_page_urls_but_no_licence() -> None:
    site = WikiSite(main_page="https://wiki.test/index.php?title=Main_Page")
    assert (site.page_url("A b"), site.find_licence("2024")) == ("https://wiki.test/index.php?title=A_b", {})


@pytest.mark.not_quick
def test_wiki_page_over_the_cpu_limit_is_skipped_and_the_next_page_is_still_read(
    tmp_path: Path, whole: Whole
) -> None:
    content = page(1, revision("{{a|[[b|<i>{|\n" * 200_000)) + page(2, revision("Quick."))
    logged = []
    account = Account(on_passed_over=lambda where, what: logged.append(where))
    config = ReaderConfig(max_wiki_cpu_seconds=0.2)
    documents = read_documents(whole(save(tmp_path, HEAD + content + END)), config, account)
    assert [document.text for document in documents] == ["P2\nQuick."]
    assert account.skipped == {"wiki_cpu_limit": 1}
    assert logged[0].endswith("page 'P1'")


@pytest.mark.not_quick
def test_wiki_page_with_long_revision_history_is_read_with_little_memory(
    tmp_path: Path, whole: Whole
) -> None:
    history = "".join(revision("x" * 50_000, number) for number in range(400))
    pieces = whole(save(tmp_path, HEAD + page(1, history) + END))
    tracemalloc.start()
    try:
        [found] = read_unparsed(pieces, Account())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found.revision["id"] == "399"
    assert peak < len(history) / 4


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.xml", XML[:-300]),
        ("a.xml", XML.removesuffix(END)),
        ("a.xml.bz2", streams([HEAD, *PAGES])),
        ("a.xml.bz2", streams([HEAD, *PAGES, END])[:-300]),
        ("a.xml.gz", gzip.compress(XML)[:-50]),
        ("a.xml.gz", gzip.compress(XML[:-300])),
    ],
    ids=range(6),
)
def test_truncated_wiki_dump_is_reported_once_by_the_first_shard(
    tmp_path: Path, whole: Whole, cut: Cut, name: str, data: bytes
) -> None:
    account = Account()
    first, *others = cut(whole(save(tmp_path, data, name))[0], [len(data) // 2])
    read_unparsed([first], account)
    with pytest.raises(FormatError, match="too early"):
        account.check(Job(name="read", entry="x.y"))
    read_unparsed(others, account)
    assert account.broken == {"cut_off": 1}


@pytest.mark.not_quick
@pytest.mark.parametrize("damage", ["block", "mark", "<page>", "</page>", "</title>", "é"])
def test_damaged_wiki_page_is_skipped_and_counted_once_wherever_the_dump_is_split(
    tmp_path: Path, whole: Whole, cut: Cut, damage: str
) -> None:
    if damage in ("block", "mark"):
        middle = bytearray(bz2.compress(PAGES[9]))
        middle[60 if damage == "block" else 5] ^= 1
        data = streams([HEAD, *PAGES[:9]]) + middle + streams([*PAGES[10:], END])
    else:
        data = XML.replace(PAGES[9], PAGES[9].replace(damage.encode(), b"\xff"))
    [piece] = whole(save(tmp_path, data))
    for places in ([], range(1, len(data), 61)):
        account = Account()
        found = read_unparsed(cut(piece, places), account)
        assert [int(each.fields["id"]) for each in found] == [*range(1, 10), *range(11, 31)]
        assert sum(account.broken.values()) == 1


def test_wiki_reader_rejects_foreign_xml_truncated_and_stub_dumps_but_accepts_empty_file(
    tmp_path: Path, whole: Whole
) -> None:
    with pytest.raises(InputError, match="not a MediaWiki dump"):
        list(read_documents(whole(save(tmp_path, b"<feed><doc/></feed>"))))
    for data in (HEAD[:150], bz2.compress(XML)[:-99]):
        with pytest.raises(FormatError, match="damaged or truncated"):
            list(read_documents(whole(save(tmp_path, data))))
    stub = HEAD + page(1, '<revision><id>1</id><text bytes="5" id="8" /></revision>') + END
    with pytest.raises(FormatError, match="pages-articles"):
        list(read_documents(whole(save(tmp_path, stub)), ReaderConfig(on_broken="stop")))
    assert list(read_documents(whole(save(tmp_path, b"")))) == []


@pytest.mark.slow
def test_wikipedia_recipe_runs_end_to_end_on_an_xml_dump_and_removes_the_duplicate(
    tmp_path: Path, whole: Whole
) -> None:
    chance = random.Random(0)
    texts = [" ".join("".join(chance.choices("abcdefgh", k=5)) for _ in range(200)) for _ in range(20)]
    content = [page(number, revision(text)) for number, text in enumerate([*texts, texts[0]], 1)]
    dump = save(tmp_path, streams([HEAD, *content, END]), "dewiki-multistream.xml.bz2")
    settings = [f"inputs.dump={dump}", "jobs.tokenizer.config.vocab_size=300"]
    settings.append(f"jobs.articles.sharding.target_bytes={dump.stat().st_size // 2 + 1}")
    run_recipe(recipes.load_recipe("wikipedia", settings), str(tmp_path / "run"), LocalExecutor())
    assert collect(str(tmp_path / "run"))["totals"]["state"] == "complete"
    [kept] = (tmp_path / "run" / "jobs").glob("dedup-*")
    files = [path for path in kept.rglob("*.jsonl.zst") if "documents" in path.relative_to(kept).parts]
    assert len(list(read_documents(whole(*files)))) == len(texts)


def test_reading_report_lists_sentence_counts_separately_from_document_counts(tmp_path: Path) -> None:
    job = Job(name="articles", entry="tokenmill.data.pipeline.run")
    task = Task(job=job, shard=Shard(index=0, inputs={}), num_shards=1, attempt="a0", job_url=str(tmp_path))
    report_reading(task, Account(documents=1, noted={"wiki_lost_inline": 1, "wiki_sentences_left_out": 5}))
    rows = {figure["unit"]: figure["rows"] for figure in task.report.figures}
    assert rows == {"documents": [["wiki_lost_inline", 1]], "sentences": [["wiki_sentences_left_out", 5]]}


def test_input_with_both_a_dump_and_its_parts_is_refused(tmp_path: Path) -> None:
    for ending in ("1.xml-p1p9.bz2", "2.xml-p10p19.bz2", ".xml.bz2"):
        (tmp_path / f"dewiki-latest-pages-articles{ending}").write_bytes(b"x")
    assert len(files_of_paths([f"{tmp_path}/*.xml-p*"], "dump")) == 2
    with pytest.raises(InputError, match="same wiki dump twice"):
        files_of_paths([f"{tmp_path}/*"], "dump")


def test_losing_most_sentences_to_templates_fails_unless_tolerated(
    tmp_path: Path, whole: Whole, make_task: Callable[..., Task]
) -> None:
    text = "This sentence stays." + "\n\nIt means {{odd}} in words." * 60
    (tmp_path / "a.xml").write_bytes(HEAD + page(1, revision(text)) + END)
    account = Account()
    assert len(list(read_documents(whole(tmp_path / "a.xml"), ReaderConfig(), account))) == 1
    task = make_task("articles")
    with pytest.raises(InputError, match=r"most sentences[\s\S]*articles.tolerance.broken_share=1"):
        report_reading(task, account)
    task.job = Job(name="articles", entry="x.y", tolerance=Tolerance(broken_share=1))
    report_reading(task, account)
