"""Tests of reading Wikimedia Enterprise HTML dumps.

Each article must be read exactly once, however the dump is stored. Lost articles must be counted.
"""

import gzip
import io
import json
import tarfile
from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.api.training_summary.routes import InputRoute, list_routes
from tokenmill.backends.local import LocalExecutor
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.executors.control.driver import run_recipe
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick  # the extractor is compiled
CONFIG = ReaderConfig(format="mediawiki")
HTML = """<!DOCTYPE html><html><head><title>Été</title></head><body><section>
<div class="hatnote">Voir Hiver.</div><table class="infobox_v2"><tr><td>Pays</td></tr></table>
<p>Il fait <span data-mw='{"wt":"<math>"}'>14 °C</span><sup class="mw-ref reference">[1]</sup> en été.</p>
<figure><figcaption>Photo</figcaption></figure></section><section><h2><span>Mois</span></h2><ul><li>juin
<span class="mwe-math-mathml-inline" style="display: none;"><math alttext="x^2"></math></span></li></ul>
<table><tr><th>a</th><th>b</th></tr><tr><td>1</td><td><a href="./B"><sup>3</sup>He</a></td></tr></table>
</section>
<section><h2><span>Voir aussi</span></h2><ul><li>Hiver</li></ul></section></body></html>"""
TEXT = "Été\nIl fait 14 °C en été.\nMois\n- juin $x^2$\n| a | b |\n|---|---|\n| 1 | ^{3}He |"


def record(number: int, html: object = HTML, **fields: object) -> bytes:
    usual = {
        "name": "Été",
        "identifier": number,
        "url": "https://fr.wikinews.org/wiki/A",
        "version": {"identifier": 7},
        "in_language": {"identifier": "fr"},
        "is_part_of": {"identifier": "frwikinews"},
        "redirects": [{"name": "Ete"}],
        "license": [{"identifier": "CC-BY-2.5", "url": "https://a.test"}],
        "article_body": {"html": html},
    }
    return json.dumps(usual | fields).encode() + b"\n"


def archive(*members: bytes) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for number, content in enumerate(members):
            member = tarfile.TarInfo(f"frwiki_{number}.ndjson")
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


LINES = record(1) + record(2)
TAR = archive(record(1).strip(), record(2))
SECOND = TAR.index(b"frwiki_1")
FILES = {
    "a.ndjson": LINES,
    "windows.ndjson": b"\xef\xbb\xbf" + LINES.replace(b"\n", b"\r\n"),
    "utf-16.ndjson": LINES.decode().encode("utf-16"),
    "array.json": b"[" + record(1) + b"," + record(2) + b"]",
    "a.ndjson.gz": gzip.compress(LINES),
    "a.tar": TAR,
    "a.json.tar.gz": gzip.compress(TAR),
}
DAMAGED = {
    "within gzip": gzip.compress(TAR)[:-60],
    "without checksum": gzip.compress(TAR)[:-8],
    "within a member": TAR[: SECOND + 600],
    "between members": TAR[:SECOND],
    "header": TAR.replace(b"frwiki_1", b"frwiki_2"),
}


@pytest.mark.parametrize("name", FILES)
def test_each_article_of_a_wiki_html_dump_is_read_exactly_once_with_metadata(
    tmp_path: Path, whole, cut, name: str
) -> None:
    (tmp_path / name).write_bytes(FILES[name])
    account = Account()
    documents = list(read_documents(cut(whole(tmp_path / name)[0], [9, 400]), CONFIG, account))
    assert [(each.id, each.text) for each in documents] == [("frwikinews/1", TEXT), ("frwikinews/2", TEXT)]
    wanted = {"licence": "CC-BY-2.5", "language": "fr", "wiki_revision_id": 7}
    assert wanted.items() <= documents[0].metadata.items()
    assert (documents[0].url, account.broken) == ("https://fr.wikinews.org/wiki/A", {})


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_wiki_html_archive_is_counted_as_a_truncated_file(tmp_path: Path, whole, name: str) -> None:
    (tmp_path / "a.tar.gz").write_bytes(DAMAGED[name])
    account = Account()
    list(read_documents(whole(tmp_path / "a.tar.gz"), CONFIG, account))
    assert account.broken == {"cut_off": 1}


def test_wiki_html_reader_counts_skipped_broken_and_duplicate_records(tmp_path: Path, whole) -> None:
    skipped = {
        "wiki_namespace_14": record(3, namespace={"identifier": 14}),
        "wiki_redirect": record(4, '<link rel="mw:PageProp/redirect" href="./A"/>'),
        "wiki_deleted": record(5, None, event={"type": "delete"}),
        "empty": record(6, "<section></section>"),
        "wiki_not_parsed": record(7, " "),
    }
    (tmp_path / "a.ndjson").write_bytes(
        b"".join([LINES, record(1), *skipped.values(), record(8, []), b"3\n"])
    )
    account = Account()
    list(read_documents(whole(tmp_path / "a.ndjson"), CONFIG, account))
    assert (account.skipped, account.broken) == (dict.fromkeys(skipped, 1), {"wiki_no_html": 2})
    assert account.noted["duplicate_id_in_shard"] == 1


@pytest.mark.parametrize(
    "name", ["frwiki-2026-12-01-p1p99.xml.bz2", "dewiki-NS0-20240101-ENTERPRISE-HTML.json.tar.gz"]
)
def test_wikimedia_dump_file_names_are_recognised_as_public_sources(name: str) -> None:
    assert InputRoute(name=name).is_public
    assert not InputRoute(name="teamwiki-2026-12-01.xml").is_public


def test_only_the_newest_revision_of_a_page_in_an_archive_is_read(tmp_path: Path, whole) -> None:
    revisions = [record(1, version={"identifier": number}) for number in (8, 10, 9)]
    (tmp_path / "a.tar").write_bytes(archive(*revisions, record(2)))
    documents = read_documents(whole(tmp_path / "a.tar"), CONFIG)
    assert [document.metadata["wiki_revision_id"] for document in documents] == [10, 7]


@pytest.mark.slow
def test_wikipedia_recipe_reads_and_deduplicates_a_folder_of_html_dumps(tmp_path: Path, whole) -> None:
    page = "<p>" + " ".join(f"Voici la phrase numéro {number} du texte." for number in range(60))
    (tmp_path / "wiki").mkdir()
    (tmp_path / "wiki/SHA256SUMS").write_text("0")
    content = archive(record(1, page), record(2, page + " Fin."))
    (tmp_path / "wiki/frwiki_namespace_0.tar.gz").write_bytes(gzip.compress(content))
    settings = [f"inputs.dump={tmp_path}/wiki", "vocab_size=270", "heldout_share=0"]
    run_recipe(recipes.load_recipe("wikipedia", settings), str(tmp_path / "run"), LocalExecutor())
    dedup = folders_of(str(tmp_path / "run"))["dedup"]
    assert len(list(read_documents(whole(*Path(dedup.url).glob("data/documents/*.zst"))))) == 1
    assert [(route.name, route.is_public) for route in list_routes(dedup, "documents")] == [("wiki", True)]
