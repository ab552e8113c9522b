"""The counts of `tokenmill training-summary`, compared with the tokens that a training's ranks were fed.

    python -m tools.compare.training_summary "CRAWL/*.warc.gz" --language-model lid.176.ftz

The pages of a crawl are extracted and their languages identified. Each keeps its URL, metadata and number of
words, but its words become one word of its own, so that every id names its page. Tiny models are trained on
them. Domains are those of the Public Suffix List, by the package `tld`.
"""

import glob
import io
import json
import os
import random
import string
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import tld
import zstandard
from tools.compare.training_summary.count import count_documents, read_predecessors, sum_by, write_tokenizer
from tools.lib.program import Row, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import (
    PROCESSES,
    driver_environment,
    job_spec,
    output_files,
    print_versions,
    run_cli,
    training_jobs,
    write_yaml,
)

from tokenmill.data.document import Document, DocumentWriter
from tokenmill.run_folder.reading import folders_of

SEQ_LEN = 256
BATCH_SIZE = 16
MAX_WORDS = 2000
PAGE_BYTES = 3000
MIN_SPEED = 5000
MODEL = {"hidden_size": 8, "num_layers": 1, "num_heads": 1, "num_kv_heads": 1, "head_dim": 8}
TRAININGS: dict[str, tuple[float, int, dict[str, Any]]] = {
    "part-of-an-epoch": (0.4, 1, {}),
    "more-than-an-epoch": (1.3, 1, {"packing": "best_fit"}),
    "mixture-in-phases": (0.8, 1, {"mixture": {"a": "0:3 20K:1", "b": "0:1 20K:4"}, "skip_steps": "3-4"}),
    "two-ranks": (0.6, 2, {"packing": "best_fit", "mixture": {"a": 1, "b": 2}}),
}
"""Name -> length in epochs of all pages, data parallel ranks, and options."""
Page = dict[str, Any]


def run_jobs(folder: Path, inputs: Mapping[str, Any], jobs: Mapping[str, Any], *options: str) -> None:
    """Run a recipe."""
    recipe = write_yaml(folder.with_suffix(".yaml"), {"name": folder.name, "inputs": inputs, "jobs": jobs})
    run_cli("run", recipe, "--run-dir", folder, *options, env=driver_environment())


def list_outputs(run: Path, job: str, port: str) -> list[Path]:
    """Return the files of a port, in order."""
    files = output_files(folders_of(str(run))[job])
    return [files[name] for name in sorted(files) if name.startswith(f"{port}/")]


def extract_pages(work: Path, crawl: list[str], language_model: str) -> dict[int, Page]:
    """Return the pages by their numbers, and write them in two files of different sizes."""
    language = {"kind": "language", "languages": [], "model_path": language_model}
    config = {"blocks": [{"kind": "extract", "extractor": "resiliparse"}, language]}
    jobs = {"extract": job_spec("tokenmill.data.pipeline.run", {"source": "crawl"}, config)}
    run_jobs(work / "pages", {"crawl": crawl}, jobs, "--executor", "local")
    pages: dict[int, Page] = {}
    for path in list_outputs(work / "pages", "extract", "documents"):
        with zstandard.ZstdDecompressor().stream_reader(path.open("rb"), read_across_frames=True) as file:
            pages |= enumerate(map(json.loads, io.BufferedReader(file)), len(pages) + 1)
    for number, page in pages.items():
        page["text"] = f"w{number} " * min(MAX_WORDS, max(1, len(page["text"].split())))
    for name, rests in {"a": (0, 1), "b": (2,)}.items():
        lines = [json.dumps(page) + "\n" for number, page in pages.items() if number % 3 in rests]
        (work / f"{name}.jsonl").write_text("".join(lines))
    return pages


def train(work: Path, pages: Mapping[int, Page]) -> None:
    """Tokenize both files, merge them, and run all trainings."""
    write_tokenizer(work / "tokenizer.json", len(pages))
    inputs: dict[str, Any] = {
        "a": str(work / "a.jsonl"),
        "b": str(work / "b.jsonl"),
        "words": str(work / "tokenizer.json"),
    }
    inputs["both"] = [inputs["a"], inputs["b"]]
    jobs = {
        f"tokens-{name}": job_spec(
            "tokenmill.data.tokenize.run",
            {"documents": name, "tokenizer": "words"},
            {"heldout_share": 0.05},
            over="documents",
            target_bytes=300_000,
        )
        for name in ("a", "b", "both")
    }
    merge = {"target_tokens": 40_000, "chunk_tokens": 5000}
    jobs["merge"] = job_spec("tokenmill.tokens.merge.run", {"tokens": "tokens-both.train"}, merge)
    num_tokens = sum(len(page["text"].split()) + 1 for page in pages.values())
    model = MODEL | {"vocab_size": len(pages) + 1, "intermediate_size": 8}
    for name, (epochs, num_ranks, options) in TRAININGS.items():
        config = {"model": model, "seq_len": SEQ_LEN, "batch_size": BATCH_SIZE, "microbatch_size": 4}
        config["num_steps"] = max(5, round(epochs * num_tokens / (SEQ_LEN * BATCH_SIZE)))
        mixed = {"a": "tokens-a.train", "b": "tokens-b.train"}
        jobs[name] = {
            "entry": "tools.compare.training_summary.count.run",
            "inputs": mixed if "mixture" in options else {"tokens": "merge.tokens"},
            "layout": "gang",
            "config": config | options | {"schedule": {"warmup_steps": 1}, "device": "cpu"},
            "resources": {"tasks": num_ranks},
        }
    run_jobs(work / "models", inputs, jobs, *PROCESSES)


def find_domain(url: str) -> str:
    """Return the name under a suffix of ICANN, in ASCII; empty for a host without a dot.

    For a made-up suffix it is the last two labels.
    """
    found = tld.get_fld(url, fail_silently=True, search_private=False)
    name = found or ".".join(url.split("/")[2].lower().split(".")[-2:])
    return name.encode("idna").decode() if "." in name else ""


def find_month(date: str) -> str:
    """Return the year and month of a date; empty if there is no such month."""
    try:
        time.strptime(date[:7], "%Y-%m")
    except ValueError:
        return ""
    return date[:7]


def compare(run: Path, job: str, pages: Mapping[int, Page]) -> Iterator[Row]:
    """Compare the summary of a training with what it was fed."""
    folder = folders_of(str(run))[job]
    predecessors: dict[int, int] = {}
    for source in folder.job.inputs.values():
        predecessors |= read_predecessors(list_outputs(run, *source.split(".")))
    files = list(Path(folder.url).glob("fed-*.jsonl"))
    rows = [row for file in files for line in file.read_text().splitlines() for row in json.loads(line)]
    fed = count_documents(rows, predecessors)
    facts = json.loads(run_cli("training-summary", run, "--job", job, "--all-domains", "--json", "--quiet"))
    epochs = " and ".join(f"{each['epochs']:.2f}" for each in facts["stages"][0]["inputs"])
    label = f"{job} ({len(files)} ranks, {epochs} epochs)" if files[1:] else f"{job} ({epochs} epochs)"
    for unit, expected in {"tokens": fed.total(), "documents": len(fed)}.items():
        yield new_row(label, facts[unit], unit, peer=expected, ok=facts[unit] == expected)
    tables: dict[str, tuple[Any, Callable[[Any], str]]] = {
        "domains": (facts["domains"]["largest"], lambda page: find_domain(page["url"])),
        "languages": (facts["languages"], lambda page: page["metadata"]["language"]),
        "months": (facts["months"], lambda page: find_month(page["metadata"]["date"])),
    }
    for unit, (counted, name_of) in tables.items():
        sums = sum_by(fed, {number: name_of(page) for number, page in pages.items()})
        if unit == "domains":
            sums.pop("", None)  # the list of the largest has no row for unknown ones
        num_equal = len(counted.items() & sums.items())
        yield new_row(label, num_equal, f"{unit} with equal tokens", peer=len(sums), ok=counted == sums)


def measure_speed(work: Path, pages: Mapping[int, Page], num_documents: int) -> Iterator[Row]:
    """Time the summary of an epoch over many documents, each of a domain of its own.

    They have few tokens, to keep the training short; a page's worth of text is in their metadata instead.
    """
    chance = random.Random(0)
    words = ["".join(chance.choices(string.ascii_lowercase, k=6)) for _ in range(5000)]
    fillers = [" ".join(chance.choices(words, k=PAGE_BYTES // 7)) for _ in range(1000)]
    with (work / "many.jsonl.zst").open("wb") as file:
        writer = DocumentWriter(file, level=1)
        for number in range(num_documents):
            metadata = pages[1 + number % len(pages)]["metadata"] | {"filler": fillers[number % 1000]}
            writer.write(Document(str(number), "w1 w2", f"https://www.site{number}.org/page", metadata))
        writer.close()
    write_tokenizer(work / "two-words.json", 2)
    config = {"model": MODEL | {"vocab_size": 3, "intermediate_size": 8}, "seq_len": 64, "batch_size": 256}
    config |= {"microbatch_size": 256, "num_steps": 3 * num_documents // (64 * 256) + 1}
    jobs = training_jobs("many", 0, 0.0, config | {"schedule": {"warmup_steps": 1}, "device": "cpu"})
    del jobs["tokenizer"]
    jobs["tokens"]["inputs"]["tokenizer"] = "words"
    jobs["merge"] = job_spec("tokenmill.tokens.merge.run", {"tokens": "tokens.train"})
    jobs["train"]["inputs"]["tokens"] = "merge.tokens"
    inputs = {"many": str(work / "many.jsonl.zst"), "words": str(work / "two-words.json")}
    run_jobs(work / "speed", inputs, jobs, "--executor", "local")
    before = os.times()
    facts = json.loads(run_cli("training-summary", work / "speed", "--json", "--quiet"))
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    label = f"{facts['documents']:,} documents of {PAGE_BYTES:,} bytes"
    yield timed_row(label, facts["documents"] / seconds, "documents per CPU second", 0, at_least=MIN_SPEED)


def main() -> int:
    """Train, and compare."""
    parser = new_parser(__doc__)
    parser.add_argument("crawl", help="a pattern of WARC files with some hundred pages")
    parser.add_argument("--language-model", default="", help="lid.176.ftz; else it is downloaded")
    parser.add_argument("--work", type=Path, help="a folder that keeps the runs")
    parser.add_argument("--speed", type=int, metavar="N", help="instead, time a summary of N documents")
    options = parser.parse_args()
    if not (crawl := sorted(glob.glob(options.crawl))):
        parser.error(f"no file matches {options.crawl}")
    print_versions()
    with work_folder(options.work) as work:
        pages = extract_pages(work, crawl, options.language_model)
        if options.speed:
            rows = list(measure_speed(work, pages, options.speed))
        else:
            train(work, pages)
            rows = [row for job in TRAININGS for row in compare(work / "models", job, pages)]
    return report("compare/training_summary", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
