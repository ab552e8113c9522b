"""The sides of the workloads that process data. Each takes its settings, then the bench and the size."""

import gzip
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import pyarrow.parquet as pq
import zstandard
from huggingface_hub import hf_hub_download
from tools.bench.dump.corpus import write_holes
from tools.bench.workloads import inputs
from tools.bench.workloads.runner import SCRIPTS, Bench, Outcome
from tools.lib.meter import Usage
from tools.lib.program import TOKENMILL, shared_data
from tools.lib.runs import job_spec, write_yaml

from tokenmill.alignment.examples import Example, read_file
from tokenmill.tokens.shards import TokenShard

LANGUAGE_MODEL = shared_data().resolve() / "lid/lid.176.ftz"
DUMP_BYTES = 90e12
TOKEN_COPIES = 4
"""Copies of the input in the marginal time of ``tokens``. With one, start-up is a third of the time."""
TWO_WORKERS: dict[str, Any] = {"executor": "processes", "workers": 2}


def fetch_gpt2() -> str:
    """Return the path of GPT-2's tokenizer."""
    return hf_hub_download("openai-community/gpt2", "tokenizer.json")


def read_documents(folder: Path) -> Iterator[dict[str, Any]]:
    """Yield the documents that either side has written to a folder."""
    for path in sorted(folder.glob("*.parquet")):
        yield from pq.read_table(path).to_pylist()
    for path in sorted(folder.glob("*.jsonl.*")):
        opener: Any = gzip.open if path.suffix == ".gz" else zstandard.open
        with opener(path, "rt", encoding="utf-8") as file:
            yield from (row for row in map(orjson.loads, file) if "text" in row)


def count_documents(folder: Path) -> int:
    """Return the number of documents in a folder."""
    return sum(1 for _ in read_documents(folder))


def count_kept(bench: Bench, job: str) -> int:
    """Return the number of documents that a job of our last run has kept."""
    return count_documents(bench.out / "latest" / job / "documents")


def count_tokens(bench: Bench) -> int:
    """Return the number of tokens that our last run has encoded."""
    return sum(TokenShard(str(path)).num_tokens for path in bench.out.glob("jobs/tokens-*/data/**/*.tokens"))


def run_block(bench: Bench, path: Path, blocks: list[dict[str, Any]], **config: Any) -> Usage:
    """Run a recipe whose only job, ``block``, passes an input through some blocks."""
    job = job_spec("tokenmill.data.pipeline.run", {"source": "documents"}, {"blocks": blocks, **config})
    recipe = {"name": "block", "inputs": {"documents": str(path)}, "jobs": {"block": job}}
    return bench.run(write_yaml(bench.folder / "block.yaml", recipe))


def own_examples(num_exchanges: int, has_tools: bool, bench: Bench, size: int) -> Outcome:
    """Run the first job of ``sft``. The result is the numbers of tokens and of learned tokens."""
    sources = {"rows": str(inputs.conversations(bench, size, num_exchanges, has_tools) / "rows.jsonl")}
    sources["tokenizer"] = str(inputs.tiny_model(bench))
    config = {"kind": "conversations", "max_tokens": 32_768}
    job = job_spec("tokenmill.alignment.prepare.run", {name: name for name in sources}, config, over="rows")
    recipe = {"name": "examples", "inputs": sources, "jobs": {"examples": job}}
    usage = bench.run(write_yaml(bench.folder / "examples.yaml", recipe))
    files = bench.out.glob("latest/examples/examples/*.jsonl")
    examples = [Example.parse(line) for path in files for line in read_file(str(path))[1]]
    num_learned = sum(answer.num_scored for example in examples for answer in example.answers)
    return usage, [sum(example.num_tokens for example in examples), num_learned]


def peer_examples(num_exchanges: int, has_tools: bool, bench: Bench, size: int) -> Outcome:
    """Run ``apply_chat_template`` in ``datasets.map``."""
    rows = inputs.conversations(bench, size, num_exchanges, has_tools) / "rows.jsonl"
    usage = bench.run_script("examples", inputs.tiny_model(bench), rows)
    return usage, json.loads(usage.stdout)


def read_table(ending: str, bench: Bench, size: int) -> Outcome:
    """Read a table. The result is its ids and texts."""
    usage = run_block(
        bench, inputs.tickets(bench, size, ending), [{"kind": "where", "condition": "score >= 0"}]
    )
    return usage, {(row["id"], row["text"]) for row in read_documents(bench.out / "latest/block/documents")}


def clean_prose(quotes: str, bench: Bench, size: int) -> Outcome:
    """Run ``documents`` on passages."""
    return bench.run("documents", data=inputs.prose(bench, size, quotes)), count_kept(bench, "dedup")


def score_perplexity(is_own: bool, bench: Bench, size: int) -> Outcome:
    """Score passages with KenLM."""
    rows = inputs.prose(bench, size, "original") / "rows.jsonl"
    model = str(inputs.trigrams(bench) / "model.arpa")
    if is_own:
        return run_block(bench, rows, [{"kind": "perplexity", "model_path": model}]), count_kept(
            bench, "block"
        )
    return bench.run_script("perplexity", model, rows), count_documents(bench.out)


def read_pdf(is_own: bool, bench: Bench, size: int) -> Outcome:
    """Read PDF files, in our case with all of ``documents``. The result is the number of letters."""
    folder = inputs.pdf_files(bench, size, inputs.debian_package(bench, "r-doc-pdf"))
    usage = bench.run("documents", data=folder) if is_own else bench.run_script("pdf", *folder.iterdir())
    documents = read_documents(bench.out / "latest/clean/documents" if is_own else bench.out)
    return usage, sum(sum(map(str.isalpha, row["text"])) for row in documents)


def tokenize(
    length: str, ending: str, is_own: bool, bench: Bench, size: int, *, is_whole: bool = False
) -> Outcome:
    """Tokenize a corpus. The result is the number of tokens.

    A whole command has two workers and one copy of the corpus, and otherwise one process reads several.
    """

    def copies(folder: Path, corpus: Path) -> None:
        for path in corpus.iterdir():
            for number in range(TOKEN_COPIES):
                (folder / f"{number}-{path.name}").hardlink_to(path)

    folder = inputs.corpus(bench, size, length, ending, 10)
    if not is_whole:
        folder = inputs.stored(copies)(bench, folder)
    if is_own:
        options = TWO_WORKERS if is_whole else {}
        return bench.run("tokens", data=folder, tokenizer=fetch_gpt2(), **options), count_tokens(bench)
    usage = bench.run_script("tokens", fetch_gpt2(), *sorted(folder.iterdir()))
    return usage, (bench.out / "tokens.bin").stat().st_size // 2


def deduplicate(
    length: str, ending: str, is_own: bool, bench: Bench, size: int, *, is_whole: bool = False
) -> Outcome:
    """Deduplicate a corpus of which a tenth is near copies. A whole command has two workers."""
    folder = inputs.corpus(bench, size, length, ending, 10)
    if is_own:
        options = TWO_WORKERS if is_whole else {}
        return bench.run("dedup", data=folder, **options), count_kept(bench, "dedup")
    return bench.run_script("dedup", *sorted(folder.iterdir()), peer="daft"), count_documents(bench.out)


def run_huge_rows(recipe: str, bench: Bench, size: int) -> Outcome:
    """Run ``tokens`` or ``dedup`` on rows of 10 MB. The result is the number of tokens or of kept rows."""
    folder = inputs.huge_rows(bench, size)
    if recipe == "tokens":
        return bench.run("tokens", data=folder, tokenizer=fetch_gpt2(), **TWO_WORKERS), count_tokens(bench)
    return bench.run("dedup", data=folder, **TWO_WORKERS), count_kept(bench, "dedup")


def encode(library: str, is_gpt2: bool, bench: Bench, size: int) -> Outcome:
    """Encode passages in memory, with --tokenizer or with GPT-2's. The result is a checksum of the ids."""
    tokenizer = fetch_gpt2() if is_gpt2 or not bench.tokenizer else bench.tokenizer
    rows = inputs.prose(bench, size, "original") / "rows.jsonl"
    usage = bench.measure(sys.executable, SCRIPTS / "encode.py", library, tokenizer, rows)
    return usage, int(usage.stdout)


def check_copies(copy_every: int, bench: Bench, size: int) -> Outcome:
    """Run ``dedup``, which compares the texts of the candidates."""
    usage = bench.run("dedup", data=inputs.corpus(bench, size, "long", "jsonl", copy_every))
    return usage, count_kept(bench, "dedup")


def decontaminate(is_on: bool, bench: Bench, size: int) -> Outcome:
    """Run ``documents`` with or without an evaluation set."""
    folder = inputs.exam(bench, size)
    options = {"evaluation_sets": folder / "exam.jsonl"} if is_on else {}
    usage = bench.run("documents", data=folder / "rows.jsonl", **options)
    return usage, count_kept(bench, "decontaminate" if is_on else "dedup")


def filter_rows(is_on: bool, bench: Bench, size: int) -> Outcome:
    """Run ``dedup`` with or without a function that keeps every row."""
    (bench.folder / "rules.py").write_text("def judge(document):\n    return bool(document.text)\n")
    options = {"filter": "rules.py:judge"} if is_on else {}
    return bench.run("dedup", data=inputs.tickets(bench, size, "csv"), **options), count_kept(bench, "dedup")


def remove_pii(is_on: bool, bench: Bench, size: int) -> Outcome:
    """Run ``documents`` with or without --remove-pii. The result counts all rows and the addresses."""
    options = {"remove_pii": True} if is_on else {}
    usage = bench.run("documents", data=inputs.tickets(bench, size, "csv"), **options)
    rows = list(read_documents(bench.out / "latest" / ("pii" if is_on else "dedup") / "documents"))
    return usage, [len(rows), sum("@mail.org" in str(row) for row in rows)]


def tokenize_sources(is_on: bool, bench: Bench, size: int) -> Outcome:
    """Run ``tokens`` on ten files, as ten sources with separate shards or as one source."""
    folder = inputs.corpus(bench, size, "short", "jsonl", 10)
    options = (
        {"data": sorted(folder.iterdir()), "overrides": {"by_source": True}} if is_on else {"data": folder}
    )
    return bench.run("tokens", tokenizer=fetch_gpt2(), **options), count_tokens(bench)


def own_crawl(recipe: str, bench: Bench, size: int, *, is_mixed: bool = True, **options: Any) -> Outcome:
    """Turn WARC files into tokens. The result is the numbers of tokens and of documents."""
    files = inputs.obtain_crawl(bench, size, is_mixed=is_mixed)
    usage = bench.run(recipe, data=files, tokenizer=fetch_gpt2(), language_model=LANGUAGE_MODEL, **options)
    return usage, [count_tokens(bench), count_kept(bench, "clean")]


def keep_pages(bench: Bench, size: int, **options: Any) -> Outcome:
    """Run ``fineweb``. The result is the ids and texts that it has kept."""
    usage, _ = own_crawl("fineweb", bench, size, **options)
    return usage, {(row["id"], row["text"]) for row in read_documents(bench.out / "latest/clean/documents")}


def _count_datatrove_outputs(bench: Bench) -> list[int]:
    num_tokens = sum(path.stat().st_size for path in bench.out.glob("tokens/*.ds")) // 2
    return [num_tokens, count_documents(bench.out / "clean")]


def datatrove_crawl(bench: Bench, size: int) -> Outcome:
    """Run FineWeb's steps in datatrove, without its executor."""
    script = [bench.peers / "datatrove/bin/python", SCRIPTS / "crawl_peer.py"]
    usage = bench.measure(*script, bench.out, LANGUAGE_MODEL, fetch_gpt2(), *inputs.obtain_crawl(bench, size))
    return usage, _count_datatrove_outputs(bench)


def plain_crawl(bench: Bench, size: int) -> Outcome:
    """Run a script with Resiliparse and simpler filters."""
    usage = bench.run_script(
        "web", fetch_gpt2(), LANGUAGE_MODEL, *inputs.obtain_crawl(bench, size), peer="daft"
    )
    return usage, [(bench.out / "tokens.bin").stat().st_size // 2, count_documents(bench.out)]


def run_datatrove_script(is_own: bool, bench: Bench, size: int) -> Outcome:
    """Run an unchanged script of datatrove, with ``tokenmill datatrove`` or with Python."""
    script = SCRIPTS / "fineweb_peer.py"
    start = [TOKENMILL, "datatrove", script, "--run-dir", bench.out / "run", "--"]
    arguments = [bench.out, LANGUAGE_MODEL, fetch_gpt2(), inputs.obtain_crawl(bench, size)[0].parent, "*.gz"]
    usage = bench.measure(*(start if is_own else [sys.executable, script]), *arguments)
    return usage, _count_datatrove_outputs(bench)


def plan_dump(recipe: str) -> float:
    """Return the core-hours that ``tokenmill plan`` estimates for a whole dump."""
    with tempfile.TemporaryDirectory() as name:
        holes = write_holes(Path(name, "dump"), ".warc.gz", DUMP_BYTES)
        command = [TOKENMILL, "plan", recipe, "--data", str(holes), "--run-dir", f"{name}/run", "--json"]
        done = subprocess.run(command, capture_output=True, check=True)
    return float(json.loads(done.stdout)["typical_core_hours"])


def planned_crawl(recipe: str, bench: Bench, size: int) -> Outcome:
    """Return the share of a dump's planned time that falls to some pages. The result is the dump's hours."""
    num_bytes = sum(path.stat().st_size for path in inputs.obtain_crawl(bench, size, is_mixed=False))
    core_hours = plan_dump(recipe)
    return Usage(cpu_seconds=core_hours * 3600 * num_bytes / DUMP_BYTES), round(core_hours)
