"""The URLs that `tokenmill samples` names, compared with what a training's ranks were fed; and their cost.

    python -m tools.compare.provenance "CRAWL/*.warc.gz"

Twenty garbage pages, each full of a word of its own, join the first file of a crawl. It is tokenized,
shuffled, merged and trained on, in two layouts and with either packing. The words in the ids that the ranks
were fed say which pages a step had. The cost is measured on the pages of all files.

Results:

The provenance of crawled pages adds 2.5 % to the bytes, and CPU time within the noise (two Zen 5 cores).
"""

import glob
import json
import random
import re
import statistics
import string
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tokenizers
from tools.lib.program import Row, new_parser, new_row, report, timed_row, work_folder
from tools.lib.runs import (
    PROCESSES,
    driver_environment,
    job_spec,
    print_versions,
    run_cli,
    training_jobs,
    write_yaml,
)

import tokenmill
from tokenmill.data import tokenize
from tokenmill.recipes.sample_data.warc import Page, pack
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder

WORDS = {f"qzx{letter}jv": f"https://garbage.example/{letter}" for letter in string.ascii_lowercase[:20]}
LAYOUTS = {"dp2": {}, "pp2": {"pp": 2}}
NUM_STEPS = 50
TRAINER = {"preset": "test", "seq_len": 128, "batch_size": 32, "microbatch_size": 8, "num_steps": NUM_STEPS}
MIN_TOKENS = 24
"""A shorter piece of a page need not hold its word."""
NUM_TIMINGS = 31
MAX_COST = 1.05


def plant_pages(folder: Path) -> Path:
    """Write a WARC file of the garbage pages."""
    chance = random.Random(0)
    pages = []
    for word, url in WORDS.items():
        text = " ".join(f"{word} {''.join(chance.choices(string.ascii_uppercase, k=5))}" for _ in range(150))
        html = f"<html><body><article><p>{text}</p></article></body></html>"
        pages.append(Page(url=url, html=html.encode(), seconds=1_700_000_000, source="garbage"))
    return pack(pages, folder, num_files=1, about="garbage")[0]


def data_jobs(vocab_size: int) -> dict[str, Any]:
    """Return the jobs from a crawl to merged shards."""
    blocks = {"blocks": [{"kind": "extract", "extractor": "resiliparse"}]}
    jobs = training_jobs("extract.documents", vocab_size, 0.0, {})
    merge = {"target_tokens": 100_000, "chunk_tokens": 5000}
    return {
        "extract": job_spec("tokenmill.data.pipeline.run", {"source": "crawl"}, blocks),
        "tokenizer": jobs["tokenizer"],
        "tokens": jobs["tokens"],
        "merge": job_spec("tokenmill.tokens.merge.run", {"tokens": "tokens.train"}, merge),
    }


def run_jobs(folder: Path, crawl: list[str], jobs: dict[str, Any]) -> tokenmill.Run:
    """Run jobs on a crawl."""
    recipe = write_yaml(
        folder.with_suffix(".yaml"), {"name": "provenance", "inputs": {"crawl": crawl}, "jobs": jobs}
    )
    run_cli("run", recipe, "--run-dir", folder, *PROCESSES, env=driver_environment())
    return tokenmill.open_run(folder)


def compare_urls(run: tokenmill.Run, job: str) -> Row:
    """Return how many of the pages the command names at all of their steps; it must name them at no other."""
    [path] = [
        each for each in run.outputs("tokenizer", "tokenizer") if Path(each).name.startswith("tokenizer.")
    ]
    tokenizer = tokenizers.Tokenizer.from_file(path)
    fed = set()
    for file in Path(run.jobs[job].folder).glob("fed-*.jsonl"):
        for step, line in enumerate(file.read_text().splitlines(), 1):
            text = " ".join(tokenizer.decode_batch(json.loads(line)))
            fed |= {(step, WORDS[word]) for word in re.findall("|".join(WORDS), text)}
    named: dict[tuple[int, str], int] = defaultdict(int)
    for shown in json.loads(run_cli("samples", run.path, f"1-{NUM_STEPS}", "--job", job, "--json"))["steps"]:
        for document in (each for sample in shown["samples"] for each in sample["documents"]):
            key = (shown["step"], document["url"])
            named[key] = max(named[key], document["num_tokens"])
    wrong = {key for key, size in named.items() if key[1] in WORDS.values() and size >= MIN_TOKENS} - fed
    found = {url for _, url in fed} - {url for _, url in wrong | (fed - named.keys())}
    return new_row(f"{job}, at {len(fed)} places", len(found), "pages named rightly", at_least=len(WORDS))


def find_pages(work: Path, crawl: list[str]) -> Iterator[Row]:
    """Train in every way on the first file and the garbage."""
    jobs = data_jobs(1024)
    jobs["tokens"]["sharding"] = {"over": "documents", "target_bytes": 100_000}
    for layout, parallel in LAYOUTS.items():
        for packing in ("cut", "best_fit"):
            jobs[f"{layout}-{packing}"] = {
                "entry": "tools.compare.provenance.entry.run",
                "inputs": {"tokens": "merge.tokens"},
                "layout": "gang",
                "config": TRAINER
                | {"parallel": parallel, "packing": packing, "schedule": {"warmup_steps": 5}},
                "resources": {"tasks": 2},
            }
    run = run_jobs(work / "planted", [crawl[0], str(plant_pages(work))], jobs)
    yield from (compare_urls(run, job) for job in jobs if "-" in job)


def measure_cost(work: Path, crawl: list[str], num_timings: int) -> Iterator[Row]:
    """Tokenize in this process, with and without provenance in turn."""
    folder = JobFolder(run_jobs(work / "cost", crawl, data_jobs(32_768)).jobs["tokens"].folder)

    def tokenize_once(*, provenance: bool) -> tuple[float, int]:
        with work_folder() as output:
            task = Task(
                job=folder.job, shard=folder.plan()[0], num_shards=1, attempt="a", job_url=str(output)
            )
            began = time.process_time()
            tokenize.run(tokenize.TokenizeConfig(provenance=provenance), task)
            return time.process_time() - began, sum(each.stat().st_size for each in output.rglob("*.tokens"))

    tokenize_once(provenance=True)  # a warm-up, since only the first call pays for imports and loading
    pairs = [(tokenize_once(provenance=True), tokenize_once(provenance=False)) for _ in range(num_timings)]
    time_ratio = statistics.median(new / old for (new, _), (old, _) in pairs)
    size_ratio = statistics.median(new / old for (_, new), (_, old) in pairs)
    unit = "times as much with provenance"
    yield timed_row("CPU time of tokenization", time_ratio, unit, 3, at_most=MAX_COST)
    yield new_row("bytes of the shards", size_ratio, unit, 3, at_most=MAX_COST)


def main() -> int:
    """Find the pages, and measure the cost."""
    parser = new_parser(__doc__)
    parser.add_argument("crawl", help="a pattern of WARC files, of which the first has about 150 pages")
    parser.add_argument("--work", type=Path, help="a folder that keeps the runs")
    parser.add_argument("--timings", type=int, default=NUM_TIMINGS, help="of the cost (%(default)s)")
    options = parser.parse_args()
    if not (crawl := sorted(glob.glob(options.crawl))):
        parser.error(f"no file matches {options.crawl}")
    print_versions()
    with work_folder(options.work) as work:
        rows = [*find_pages(work, crawl), *measure_cost(work, crawl, options.timings)]
    return report("compare/provenance", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
