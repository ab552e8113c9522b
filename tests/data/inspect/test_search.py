import json
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tokenmill.data.document import Document
from tokenmill.data.inspect.search import (
    Hit,
    SearchIndexConfig,
    best,
    make_index,
    pack,
    run,
    search,
    search_folder,
)
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Piece, Task

TEXTS = ["a red fox and a blue bird", "a red bird", "nothing of note <b>", "the fox, the fox, the fox"]


@pytest.fixture
def documents() -> list[Document]:
    return [
        Document(
            id=str(index),
            text=text,
            url=f"http://h{index % 2}.org/{index}",
            metadata={"rejected_by": "block", "reason": "why"} if index == 1 else {},
        )
        for index, text in enumerate(TEXTS)
    ]


@pytest.mark.parametrize(
    ("query", "ids"),
    [
        ("fox", ["3", "0"]),
        ('"red bird"', ["1"]),
        ("red AND fox", ["0"]),
        ("red -fox", ["1"]),
        ("red AND NOT fox", ["1"]),
        ("NOT fox AND red", ["1"]),
        ('red AND NOT ("blue bird" OR zebra)', ["1"]),
        ('"red NOT bird"', []),
        ("'red NOT bird'", []),
        ("blue OR (* NOT fox)", ["0", "1", "2"]),
        ("domain:h1.org AND (fox OR red)", ["3", "1"]),
        ('reason:"block: why"', ["1"]),
        ("id:2", ["2"]),
        ("zebra", []),
    ],
)
def test_queries(documents: list[Document], tmp_path: Path, query: str, ids: list[str]) -> None:
    assert make_index(documents, tmp_path) == 4
    count, hits = search_folder(tmp_path, query, 10)
    assert count == len(ids)
    assert sorted(hit.id for hit in hits) == sorted(ids)
    assert [hit.score for hit in hits] == sorted((hit.score for hit in hits), reverse=True)


def test_what_a_hit_says(documents: list[Document], tmp_path: Path) -> None:
    make_index(documents, tmp_path)
    _, (hit,) = search_folder(tmp_path, "blue", 10)
    assert (hit.id, hit.url, hit.reason) == ("0", "http://h0.org/0", "")
    assert "<b>blue</b>" in hit.snippet
    snippet = search_folder(tmp_path, "note", 1)[1][0].snippet
    assert "&lt;b" in snippet  # the text's own tag is text
    for query in ("((", "host:h0.org"):
        with pytest.raises(ConfigError, match=r"cannot be understood[\s\S]*text, id, url, domain, reason"):
            search_folder(tmp_path, query, 1)


def test_a_hit_in_another_field_shows_how_the_text_begins(documents: list[Document], tmp_path: Path) -> None:
    make_index([*documents, Document(id="long", text="<word> " * 100)], tmp_path)
    for query, start in (
        ("id:2", "nothing of note &lt;b&gt;"),
        ('reason:"block: why"', "a red bird"),
        ("domain:h1.org", "a red bird"),
        ("id:long", "&lt;word&gt; " * 43 + "…"),
    ):
        snippets = [hit.snippet for hit in search_folder(tmp_path, query, 10)[1]]
        assert start in snippets


def test_indexes_of_shards_are_searched_together(
    tmp_path: Path,
    whole: Callable[..., tuple[Piece, ...]],
    make_task: Callable[..., Task],
    port_files: Callable[..., list[Path]],
) -> None:
    urls = []
    for shard in range(2):
        path = tmp_path / f"{shard}.jsonl"
        lines = [{"id": f"{shard}-{index}", "text": text} for index, text in enumerate(TEXTS)]
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        task = make_task("index", shard=shard, documents=whole(path))
        run(SearchIndexConfig(), task)
        assert task.counters.values["index/documents"] == 4
        urls += [str(file) for file in port_files(task, "index") if f"{shard:05d}" in file.name]
    count, hits = search(urls, "fox", 3)
    assert count == 4
    assert [hit.id for hit in hits] == ["0-3", "1-3", "0-0"]


def test_files_that_are_no_index(tmp_path: Path, documents: list[Document]) -> None:
    path = tmp_path / "x.zip"
    path.write_bytes(b"no zip")
    with pytest.raises(FormatError, match="not a search index"):
        search([str(path)], "fox")
    folder = tmp_path / "index"
    folder.mkdir()
    make_index(documents, folder)
    (folder / "tokenmill.json").write_text('{"format": 7}')
    with path.open("wb") as file:
        pack(folder, file)
    with pytest.raises(FormatError, match="another version"):
        search([str(path)], "fox")


def test_best_breaks_ties_by_identity() -> None:
    hits = [
        Hit(score=score, id=name, url="", reason="", snippet="")
        for score, name in ((1, "b"), (1, "a"), (2, "c"))
    ]
    assert [hit.id for hit in best(hits, 2)] == ["c", "a"]


@pytest.mark.parametrize(("num_reloads", "is_left"), [(1, False), (2, False), (1000, True)])
@pytest.mark.parametrize("query", ["fox", "(("])
def test_a_reload_during_the_removal_does_not_fail_a_search(
    documents, tmp_path, monkeypatch, caplog, query, num_reloads, is_left
):
    (tmp_path / "index").mkdir()
    make_index(documents, tmp_path / "index")
    with (tmp_path / "index.zip").open("wb") as file:
        pack(tmp_path / "index", file)
    remove_folder, attempts = os.rmdir, []

    def lock_and_remove(path, **options):
        # Tantivy's thread hits this moment in about one of 2,000 searches on a busy machine.
        attempts.append(path)
        if len(attempts) <= num_reloads:
            Path(path, ".tantivy-meta.lock").touch()
        remove_folder(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path))
        patch.setattr(os, "rmdir", lock_and_remove)
        if query == "fox":
            assert search([str(tmp_path / "index.zip")], query)[0] == 2
        else:
            with pytest.raises(ConfigError, match="cannot be understood"):
                search([str(tmp_path / "index.zip")], query)
    assert Path(attempts[0]).exists() == is_left
    assert (str(attempts[0]) in caplog.text) == is_left
