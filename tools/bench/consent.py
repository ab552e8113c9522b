"""Measure the cost of recording opt-outs, and of an index of robots.txt.

    python -m tools.bench.consent --crawl FOLDER_OF_WARC_FILES --sites 200000

recording: CPU time of reading the signals of all pages, as a share of that of the recipe web on them.
index: on made-up robots.txt files of 30 rules; a third of the sites have rules of their own.

Results:

Recording opt-outs takes 0.16 ms a page, or 2.6 % of `web` on 1,215 pages. Indexing robots.txt for 200,000
made-up sites takes 0.13 ms and 56 bytes a record, and a look-up takes 0.04 ms (one 2 GHz Xeon core).
"""

import gzip
import subprocess
import sys
import time
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tools.lib.program import TOKENMILL, Row, new_parser, new_row, report, shared_data, work_folder

from tokenmill.data.consent.signals import read_signals
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.reading import folders_of


def run(recipe: str, folder: Path, *settings: str) -> dict[str, Any]:
    """Run a recipe in one process; returns the manifest of each job."""
    options = [word for text in settings for word in ("--set", text)]
    command = [TOKENMILL, "run", recipe, "--run-dir", str(folder), "--executor", "local", *options]
    subprocess.run(command, check=True, stdout=sys.stderr)
    return {name: job.manifest() for name, job in folders_of(str(folder)).items()}


def measure_recording(crawl: Path, model: Path, work: Path) -> list[Row]:
    """Time the signals within the reader, where a page is in the processor's cache as it is in a job."""
    for name in ("warm-up", "web"):  # the first run may compile kernels
        jobs = run("web", work / name, f"inputs.crawl={crawl}/**/*.warc.gz", f"inputs.language_model={model}")
    times = []

    def timed(*arguments: Any) -> Any:
        started = time.process_time()
        found = read_signals(*arguments)
        times.append(time.process_time() - started)
        return found

    shards = folders_of(str(work / "web"))["extract"].plan()
    with patch("tokenmill.data.formats.reading.read_signals", timed):
        pages = sum(1 for shard in shards for _ in read_documents(shard.inputs["source"]))
    share = sum(times) / sum(job["cpu_seconds"] for job in jobs.values())
    return [
        new_row("recording", 1e3 * sum(times) / pages, "ms a page", 3, pages=pages),
        new_row("recording in web", 100 * share, "% of the CPU time", 2, at_most=4),
    ]


def write_sites(work: Path, num_sites: int) -> None:
    """Write a robots.txt and a document for each site; every tenth refuses GPTBot."""
    with (work / "robots.warc.gz").open("wb") as archive, (work / "pages.jsonl").open("w") as pages:
        for site in range(num_sites):
            rules = "".join(f"Disallow: /{site % 3 or site}/part-{rule}/*.php\n" for rule in range(30))
            rules += "" if site % 10 else "User-agent: GPTBot\nDisallow: /\n"
            body = f"HTTP/1.1 200 OK\r\n\r\nUser-agent: *\n{rules}Sitemap: https://{site}.test/map.xml"
            head = f"WARC/1.0\r\nWARC-Type: response\r\nWARC-Target-URI: https://{site}.test/robots.txt"
            archive.write(
                gzip.compress(f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}\r\n\r\n".encode(), 1)
            )
            pages.write(f'{{"text": "a", "url": "https://{site}.test/a", "opt_outs": []}}\n')


def measure_index(num_sites: int, work: Path) -> list[Row]:
    """Build an index and look up every site."""
    write_sites(work, num_sites)
    jobs = run(
        "consent",
        work / "index",
        f"inputs.documents={work}/pages.jsonl",
        f"inputs.robots_txt={work}/robots.warc.gz",
    )
    counters = jobs["consent"]["counters"]
    seconds = jobs["robots_records"]["cpu_seconds"] + jobs["robots_index"]["cpu_seconds"]
    size = sum(output["bytes"] for output in jobs["robots_index"]["outputs"])
    dropped = counters["consent/dropped/robots_txt"]
    return [
        new_row("building the index", 1e3 * seconds / num_sites, "ms a record", 3),
        new_row("size of the index", size / num_sites, "bytes a site", 0),
        new_row("look-up", 1e3 * counters["robots_txt/seconds"] / num_sites, "ms a document", 3),
        new_row("dropped", dropped, "documents", ok=dropped == len(range(0, num_sites, 10))),
    ]


def main() -> int:
    """Measure, and print the rows."""
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=("recording", "index"))
    parser.add_argument("--crawl", type=Path, default=shared_data() / "crawl-data")
    parser.add_argument("--language-model", type=Path, default=shared_data() / "lid/lid.176.ftz")
    parser.add_argument("--sites", type=int, default=20_000)
    parser.add_argument("--work", type=Path, help="folder that is kept")
    arguments = parser.parse_args()
    with work_folder(arguments.work) as work:
        rows = (
            []
            if arguments.only == "index"
            else measure_recording(arguments.crawl, arguments.language_model, work)
        )
        rows += [] if arguments.only == "recording" else measure_index(arguments.sites, work)
    return report("consent", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
