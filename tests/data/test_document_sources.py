"""Every document records its source, and a run counts documents, drops and tokens by source."""

import csv
import json
import random
from pathlib import Path

import pyarrow.parquet
import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.data.document import SOURCE_KEY, Document, to_line
from tokenmill.data.document_sources import inherit_sources
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents, read_lazily
from tokenmill.data.rows import find_whole_piece, read_rows
from tokenmill.data.writers import WriterConfig, open_writer
from tokenmill.operations.sources import list_source_rows, name_counter
from tokenmill.operations.tables import print_sources
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.listing.input_files import InputFile, short_names
from tokenmill.run_folder.source_names import name_sources
from tokenmill.tokens.shards import open_shards

WORDS = ["river", "stone", "market", "winter", "garden", "engine", "letter", "harbour", "the", "of", "and"]


def command(*words):
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
def tables(tmp_path, monkeypatch):
    """Write 90 distinct articles, and 100 posts with 10 distinct texts and a column named source."""
    monkeypatch.chdir(tmp_path)
    texts = [" ".join(random.Random(seed).choices(WORDS, k=40)) for seed in range(100)]
    lines = (json.dumps({"id": number, "text": texts[number]}) + "\n" for number in range(90))
    Path("news.jsonl").write_text("".join(lines))
    Path("forum.csv").write_text("text,source\n" + "".join(f"{text},phone\n" for text in texts[90:] * 10))


def read_csv(path):
    with open(path, encoding="utf-8-sig") as file:
        return list(csv.DictReader(file))


@pytest.mark.not_quick
def test_cleaned_corpus_has_counts_token_shards_and_a_column_for_each_source(tables):
    data = ["--data", "news.jsonl", "forum.csv", "--executor", "local"]
    options = ["--vocab-size", "300", "--validation-share", "0", "--set", "by_source=true"]
    output = command("run", "documents", *data, *options, "-o", "run", "--output", "corpus.csv")

    rows = json.loads(Path("run/report.json").read_text())["sources"]
    assert [(row["source"], row["documents_in"], row["documents"], row["dropped"]) for row in rows] == [
        ("forum", 100, 10, [["dedup: duplicate", 90]]),
        ("news", 90, 90, []),
    ]
    for row in rows:
        paths = Path("run/latest/tokens/train", row["source"]).glob("*.tokens")
        assert sum(shard.num_tokens for shard in open_shards(list(map(str, paths)))) == row["tokens"]
    assert "forum 100 -> 10 10% kept" in " ".join(output.split())
    assert "By source" in Path("run/report.html").read_text()
    corpus = read_csv("corpus.csv")
    assert {(row["source"], row[SOURCE_KEY]) for row in corpus} == {("phone", "forum"), ("", "news")}

    # The file keeps its sources, and `dedup` keeps exactly its columns.
    command(
        "run", "dedup", "--data", "corpus.csv", "--executor", "local", "-o", "again", "--output", "same.csv"
    )
    assert read_csv("same.csv") == corpus
    assert {document.source for document in tokenmill.read_documents("again")} == {"forum", "news"}

    command("run", "publish", "--data", "run", "--to", "public", "--executor", "local", "-o", "publish")
    published = pyarrow.parquet.read_table("public/data")
    assert published[SOURCE_KEY].to_pylist() == [row[SOURCE_KEY] for row in corpus]


@pytest.mark.not_quick
def test_dedup_counts_the_sources_of_tables_without_adding_a_column(tables):
    data = ["--data", "news.jsonl", "forum.csv", "--executor", "local"]
    command("run", "dedup", *data, "-o", "run", "--output", "unique.csv")
    assert set(read_csv("unique.csv")[0]) == {"id", "text", "source"}
    rows = json.loads(Path("run/report.json").read_text())["sources"]
    assert [(row["source"], row["documents"]) for row in rows] == [("forum", 10), ("news", 90)]


@pytest.mark.parametrize("metadata_keys", [None, ("source",)])
@pytest.mark.parametrize("run_length", [1, 2000])
@pytest.mark.parametrize("file_format", ["documents", "jsonl", "jsonl.gz", "parquet", "arrow"])
def test_source_survives_every_stored_format(tmp_path, file_format, run_length, metadata_keys):
    sources = (["news"] * run_length + ["forum"] * run_length) * (100 if run_length == 1 else 1)
    path = tmp_path / ("a.jsonl.zst" if file_format == "documents" else f"a.{file_format}")
    with path.open("wb") as file:
        writer = open_writer(file, WriterConfig(format=file_format))
        for number, source in enumerate(sources):
            writer.write(Document(str(number), "A text.", metadata={"source": "mine"}, source=source))
        writer.close()
    pieces = [find_whole_piece(str(path))]
    documents = [
        document
        for batch in read_lazily(pieces, ReaderConfig(metadata_keys=metadata_keys), Account())
        for document in batch
    ]
    assert [document.source for document in documents] == sources
    assert all(document.metadata == {"source": "mine"} for document in documents)


def test_stored_row_is_read_as_a_row_without_its_source(tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_text('{"text": "A text.", "score": 1}\n')
    (document,) = read_documents([find_whole_piece(str(path))], None, Account(keeps_rows=lambda: True))
    document.source = "news"
    path.write_bytes(to_line(document))
    assert [row.values for row in read_rows([find_whole_piece(str(path))])] == [
        {"text": "A text.", "score": 1}
    ]


def test_documents_that_a_block_builds_inherit_the_source():
    def rebuild(batches):
        buffered = [document for batch in batches for document in batch]
        yield [Document(document.id, "new") for document in buffered]
        yield [Document("another", "new")]

    batches = iter([[Document("a", "", source="news")], [Document("b", "", source="forum")]])
    sources = [document.source for batch in inherit_sources(rebuild, batches) for document in batch]
    assert sources == ["news", "forum", "forum"]


MANY = [f"/in/corpus/{number}.jsonl" for number in range(3000)]
WARCS = [f"/in/crawl/170794747334{n}.0/warc/CC-MAIN-2024022021-0000{n}.warc.gz" for n in range(5)]


@pytest.mark.parametrize(
    ("paths", "urls", "expected"),
    [
        (["/in/news.csv"], ["/in/news.csv"], {"news"}),
        (["/in/wiki/train.jsonl"], ["/in/wiki/train.jsonl"], {"wiki"}),
        (["/in/news-2023.csv", "/in/news-2024.csv"], None, {"news-2023", "news-2024"}),
        (["/in/a/news.csv", "/in/b/news.csv"], None, {"a-news", "b-news"}),
        (["/in"], ["/in/faq.jsonl", "/in/wiki/a.pdf", "/in/a.pdf", "/in/b.html"], {"faq", "wiki", "in"}),
        (["/in"], ["/in/c4-00000.json.gz", "/in/c4-00001.json.gz", "/in/part-0.csv"], {"c4", "in"}),
        (["/in/set"], ["/in/set/README.md", "/in/set/data/train-00000-of-00001.parquet"], {"set"}),
        (["/in"], ["/in/ann@mail.org/a.eml", "/in/bob@mail.org/a.eml"], {"mailbox"}),
        (["https://u:secret@a.test/x.csv", "https://u:secret@b.test/x.csv"], None, {"x", "x-2"}),
        (["/in/corpus"], MANY[:101], {"corpus"}),
        (MANY, None, {"corpus"}),
        (["/in"], [f"/in/{number}/a.pdf" for number in range(2001)], {"in"}),
        (["/in/crawl"], WARCS, {"crawl"}),
        (WARCS, None, {"crawl"}),
    ],
)
def test_sources_are_the_few_parts_that_a_user_would_name(paths, urls, expected):
    files = [InputFile(url=url, name=name, num_bytes=1) for url, name in short_names(urls or paths).items()]
    named = name_sources(Source(paths=tuple(paths)), files, lambda entry: list(entry.paths), by_source=False)
    assert {file.source_name for file in named} == expected


def test_source_names_hold_no_address_and_no_login(monkeypatch):
    def name(path, urls, *, by_source):
        files = [InputFile(url=url, name=name, num_bytes=1) for url, name in short_names(urls).items()]
        named = name_sources(Source(paths=(path,)), files, lambda _: urls, by_source=by_source)
        return [file.source_name for file in named]

    mails = ["/in/ann@mail.org/a.eml", "/in/bob@mail.org/a.eml"]
    assert name("/in", mails, by_source=True) == ["mailbox-1", "mailbox-2"]
    monkeypatch.setenv("HOME", "/users/ann")
    assert name("/users/ann/train.jsonl", ["/users/ann/train.jsonl"], by_source=False) == ["home"]


def job(name, parent, **counts):
    """Return a report's entry for a job, given the documents that it read and kept of each source."""
    counters = {}
    for source, (read, kept) in counts.items():
        counters |= {name_counter(source, "read"): read, name_counter(source, "kept"): kept}
        if kept < read:
            counters[name_counter(source, f"rejected/{name}/bad")] = read - kept
    return {"name": name, "state": "complete", "config": {}, "inputs": {"in": parent}, "counters": counters}


def test_counts_follow_each_path_of_the_documents():
    jobs = [
        job("clean", "files", news=(10, 8), forum=(5, 0)),
        job("strict", "clean.documents", news=(8, 1)),
        job("lax", "clean.documents", news=(8, 7)),
    ]
    rows = [
        (row["job"], row["source"], row["documents_in"], row["documents"]) for row in list_source_rows(jobs)
    ]
    assert rows == [
        ("strict", "news", 10, 1),
        ("strict", "forum", 5, 0),
        ("lax", "forum", 5, 0),
        ("lax", "news", 10, 7),
    ]


def test_small_source_that_loses_most_rows_is_printed_among_many_large_ones(capsys):
    large = {f"large{number}": (1000, 990) for number in range(50)}
    print_sources(list_source_rows([job("dedup", "files", **large, chats=(500, 74))]))
    output = " ".join(capsys.readouterr().out.split())
    assert "chats 500 -> 74 15% kept -426 dedup: bad" in output
    assert "39 more sources" in output


def test_remainder_of_one_reason_is_named(capsys):
    jobs = [job("clean", "files", news=(10, 7), forum=(5, 0)), job("dedup", "clean.documents", news=(7, 6))]
    print_sources(list_source_rows(jobs))
    assert "-3 clean: bad, -1 dedup: bad" in capsys.readouterr().out


@pytest.mark.not_quick
def test_fine_tuning_reads_the_final_documents_of_a_run(tables):
    command(
        "run", "documents", "--data", "news.jsonl", "--vocab-size", "300", "--executor", "local", "-o", "run"
    )
    Path("recipe.yaml").write_text(
        "name: examples\ninputs: {rows: run, tokenizer: 'run:tokenizer.tokenizer'}\njobs:\n"
        "  examples: {entry: tokenmill.alignment.prepare.run, inputs: {rows: rows, tokenizer: tokenizer}}\n"
    )
    assert "run:dedup.documents" in command("plan", "recipe.yaml", "--show-recipe")
