"""Tests of compiled URL blocklists: compiling, matching URLs, and reading the memory-mapped file."""

import gzip
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.url_jobs import CompileUrlsConfig, run_compile
from tokenmill.data.url_lists import list_of, name_hash, open_list, read_lines, write_list
from tokenmill.errors import ConfigError, FormatError, InputError, VersionError
from tokenmill.run_folder.jobs.job import Piece, Task

OWN = Path(__file__).parents[2] / "configs/data/url_lists"


@pytest.fixture
def compile_files(make_task: Callable[..., Task], tmp_path: Path) -> Callable[..., str]:
    """Compiles named files to a list."""

    def make(files: dict[str, bytes], **settings: Any) -> str:
        pieces = []
        for index, (name, data) in enumerate(files.items()):
            path = tmp_path / "lists" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
            size = len(data)
            pieces.append(
                Piece(url=str(path), name=name, file_index=index, start=0, end=size, num_bytes=size)
            )
        task = make_task("urls", lists=pieces)
        run_compile(CompileUrlsConfig(**settings), task)
        return str(Path(task.job_url) / str(task.outputs[0]["path"]))

    return make


FILES = {
    "adult/domains": b"# comment\nbad.example\n Listed.NET \n\n",
    "adult/urls.gz": gzip.compress(b"http://www.fine.org/bad/page/\n"),
    "gambling/domains.gz": gzip.compress(b"bets.example\n"),
    "mine.txt": b"own.example\n",
    "hard_words": b"casino\n",
    "soft_words": b"free\nwin\n",
    "substrings": b"pillshop\n",
    "README": b"nothing.example\n",
}


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("http://deep.bad.example/", "domain"),
        ("https://LISTED.net/x", "domain"),
        ("https://bets.example", "domain"),
        ("https://own.example", "domain"),
        ("https://nothing.example", None),
        ("https://fine.org/bad/page", "url"),
        ("https://fine.org/bad/page/2", "url"),
        ("https://fine.org/casino", "hard_word"),
        ("https://fine.org/free-win", "soft_words"),
        ("https://fine.org/free-free", None),
        ("https://fine.org/pill_shop", "substring"),
    ],
)
def test_url_filter_with_compiled_blocklist_returns_the_expected_drop_reason(
    compile_files: Callable[..., str], url: str, reason: str | None
) -> None:
    block = Url(UrlConfig(list_path=compile_files(FILES)))
    assert block.judge(Document(id="a", text="", url=url)) == reason


def test_url_list_compiles_only_selected_categories_and_rejects_unknown_ones(
    compile_files: Callable[..., str],
) -> None:
    found = open_list(compile_files(FILES, categories=("gambling",)))
    assert found.holds("domains", "bets.example")
    assert not found.holds("domains", "bad.example")
    with pytest.raises(
        InputError, match=r"not among the blocklists(.|\n)*expected: adult gambling(.|\n)*got: gamblin"
    ):
        compile_files(FILES, categories=("gambling", "gamblin"))
    with pytest.raises(InputError, match="no blocklist file"):
        compile_files({"README": b"x"})


def test_bundled_url_blocklist_blocks_listed_domains_and_words(compile_files: Callable[..., str]) -> None:
    files = {path.name: path.read_bytes() for path in OWN.iterdir() if path.name != "README.md"}
    block = Url(UrlConfig(list_path=compile_files(files)))
    assert block.judge(Document(id="a", text="", url="https://a.example.com/")) == "domain"
    assert block.judge(Document(id="a", text="", url="https://docs.python.org/3/")) is None
    assert block.judge(Document(id="a", text="", url="https://site.test/casino")) == "hard_word"


@pytest.mark.not_quick
def test_url_list_with_millions_of_domains_is_compact_and_memory_mapped(tmp_path: Path) -> None:
    hashes = np.sort(np.random.default_rng(1).integers(0, 2**64, 4_500_000, np.uint64, endpoint=False))
    hashes[1000] = name_hash("bad.example")
    hashes.sort()
    path = tmp_path / "urls.list"
    with path.open("wb") as file:
        write_list(file, {"domains": hashes, "urls": hashes[:0]}, {})
    assert path.stat().st_size < 37_000_000
    del hashes
    found = open_list(str(path))
    assert found.holds("domains", "bad.example")
    assert not any(found.holds("domains", f"site{index}.example") for index in range(1000))
    assert not found.hashes["domains"].flags.owndata, "the pages are the file's"


def test_opening_missing_damaged_or_wrong_version_url_list_raises(tmp_path: Path) -> None:
    path = tmp_path / "urls.list"
    with pytest.raises(InputError, match="missing"):
        open_list(str(path))
    hashes = list_of(["a.example"], ["b.example/c"]).hashes
    with path.open("wb") as file:
        write_list(file, hashes, {"hard_words": {"x"}})
    data = path.read_bytes()
    storage.write_atomic("memory://lists/urls.list", data)
    assert open_list("memory://lists/urls.list").holds("urls", "b.example/c")
    for broken in (b"text", data[:-1], data[:-3] + b"xyz", data[:40]):
        path.write_bytes(broken)
        with pytest.raises(FormatError, match=r"not a compiled|damaged"):
            open_list(str(path))
    path.write_bytes(data[:8] + b"\x02" + data[9:])
    with pytest.raises(VersionError, match="another version"):
        open_list(str(path))


def test_domain_name_hash_fits_an_unsigned_64_bit_array() -> None:
    assert array("Q", [name_hash("a")])[0] == name_hash("a")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_url_list_text_file_is_read_with_different_encodings_and_line_endings(
    tmp_path: Path, encoding: str, end: str
) -> None:
    path = tmp_path / "domains.txt"
    path.write_bytes(end.join(["first.example", "# a comment", "", "Second.example "]).encode(encoding))
    assert list(read_lines(str(path))) == ["first.example", "second.example"]


def test_invalid_url_list_entries_raise_unless_skip_invalid_is_set(compile_files):
    files = {"mine.txt": b"# sites\n\n*.a.test\nb.test, c.test\n"}
    with pytest.raises(ConfigError, match=r"(?s)mine.txt, line 4.*skip_invalid=true"):
        compile_files(files)
    found = open_list(compile_files(files, skip_invalid=True))
    assert found.holds("domains", "a.test")
    assert found.counted == {"domains": ["a.test"], "urls": []}


def test_url_list_file_of_unknown_name_raises_unless_skip_invalid_is_set(compile_files):
    extras = ("adult/usage", "adult/very_restrictive_expression", "global_usage", "cc-by-sa-4-0.pdf")
    files = {**dict.fromkeys(("mine.txt", *extras), b"own.example\n"), "more.csv": b"other.example\n"}
    with pytest.raises(InputError, match=r"(?s)1 file, such as more\.csv.*skip_invalid=true"):
        compile_files(files)
    compile_files(files, skip_invalid=True)


def test_url_list_compiled_by_an_earlier_release_still_blocks_its_entries(tmp_path):
    typed = {"domains": "bücher.test", "urls": "a.test:8080/my%20page"}
    with (tmp_path / "list").open("wb") as file:
        write_list(file, {kind: np.array([name_hash(text)], np.uint64) for kind, text in typed.items()}, {})
    block = Url(UrlConfig(list_path=str(tmp_path / "list")))
    assert all(block.judge(Document(id="a", text="", url=f"http://{text}/")) for text in typed.values())


def test_urls_txt_accepts_both_page_urls_and_bare_domains(compile_files):
    lines = b"https://www.a.test/cv # asked in May\nb.test\n"
    with pytest.raises(ConfigError, match=r"(?s)named urls.txt.*block nothing"):
        compile_files({"takedowns.txt": lines})
    found = open_list(compile_files({"urls.txt": lines}))
    assert found.holds("urls", "a.test/cv")
    assert found.counted == {"domains": ["b.test"], "urls": ["a.test/cv"]}
