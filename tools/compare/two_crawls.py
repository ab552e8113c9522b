"""Two crawls in two runs of ``web``, the second with ``inputs.earlier``, against one run over both.

The first crawl is half of the real pages and the older revisions of the Rust book's chapters. The second is
the other half, the newer revisions, and a quarter of the real pages again. The first run releases its
intermediate results. The one run over both says which documents are copies of each other.

    python -m tools.compare.two_crawls            # about two minutes
"""

import gzip
import html
import json
import shutil
import sys
from collections import Counter
from pathlib import Path

from tools.lib.program import Row, new_parser, new_row, report, shared_data, work_folder
from tools.lib.runs import manifest_checksums, print_versions, run_cli

import tokenmill
from tokenmill.recipes.sample_data.warc import Page, write_file
from tokenmill.run_folder.reading import folders_of


def write_crawls(data: Path, work: Path) -> None:
    """Write the folders ``first`` and ``second`` below ``crawl``."""
    files = sorted(data.glob("crawl-data/**/*.warc.gz"))
    half = len(files) // 2
    revisions = read_revisions(data)
    middle = len(revisions) // 2
    crawls = {"first": (files[:half], revisions[:middle]), "second": (files[half // 2 :], revisions[middle:])}
    for name, (archives, pages) in crawls.items():
        folder = work / "crawl" / name
        folder.mkdir(parents=True)
        for archive in archives:
            shutil.copyfile(archive, folder / archive.name)
        write_file(pages, folder / "revisions.warc.gz", "Revisions of The Rust Programming Language")


def read_revisions(data: Path) -> list[Page]:
    """Return the revisions of the book's chapters as pages, the oldest first."""
    with gzip.open(data / "dedup/rustdocs_labels.jsonl.gz") as file:
        dates = {row["id"]: row["date"] for row in map(json.loads, file) if row["date"]}
    with gzip.open(data / "dedup/rustdocs_docs.jsonl.gz") as file:
        rows = sorted(
            (row for row in map(json.loads, file) if row["id"] in dates), key=lambda row: dates[row["id"]]
        )
    pages = []
    for row in rows:
        body = "".join(f"<p>{html.escape(paragraph)}</p>" for paragraph in row["text"].split("\n\n"))
        page = f"<html><body><article>{body}</article></body></html>".encode()
        pages.append(Page(source="book", url=f"https://book.test/{row['id']}", html=page, seconds=0))
    return pages


def run_web(folder: Path, crawl: Path, *options: str) -> None:
    """Run the recipe on a folder of archives."""
    run_cli("run", "web", "--run-dir", folder, "--executor", "local", f"--set=inputs.crawl={crawl}", *options)


def read_ids(result: str) -> dict[str, str]:
    """Return the cluster of each document, by its id; one without copies is its own cluster."""
    return {each.id: each.metadata.get("cluster_id", each.id) for each in tokenmill.read_documents(result)}


def compare(work: Path) -> list[Row]:
    """Return the rows of the three runs."""
    joint = work / "both"
    clusters = read_ids(f"{joint}:dedup.rejected") | read_ids(f"{joint}:dedup.documents")
    kept = {
        name: Counter(
            clusters[each.id] for each in tokenmill.read_documents(f"{work / name}:dedup.documents")
        )
        for name in ("first", "second")
    }
    total = kept["first"] + kept["second"]
    groups = set(clusters.values())
    dropped = (folders_of(str(work / "second"))["dedup"].manifest() or {})["counters"]
    num_earlier = sum(count for name, count in dropped.items() if name.endswith("duplicate_of_earlier"))
    # A later document may join two that the first run had no reason to join. Finished runs never change.
    num_joined = sum(count - 1 for count in kept["first"].values())
    num_again = sum(min(count, total[group] - 1) for group, count in kept["second"].items())
    tokenizers = [set(manifest_checksums(work / name, "tokenizer").items()) for name in kept]
    return [
        new_row("kept by two runs", total.total(), "documents", peer=len(groups), ok=True),
        new_row("dropped as copies of the first run's", num_earlier, "documents", at_least=1),
        new_row(
            "kept by one run, and without a copy in the two", len(groups - set(total)), "documents", at_most=0
        ),
        new_row("kept by the second run beside another copy", num_again, "documents", at_most=0),
        new_row("kept by the first run, and joined only by a later page", num_joined, "documents", ok=True),
        new_row("files of the tokenizer that differ", len(tokenizers[0] - tokenizers[1]), "", at_most=0),
    ]


def main() -> int:
    """Make the three runs, and compare them."""
    parser = new_parser(__doc__)
    parser.add_argument("--data", type=Path, default=shared_data(), help="has crawl-data and dedup")
    parser.add_argument("--work", type=Path, help="folder to keep the runs in")
    options = parser.parse_args()
    print_versions()
    with work_folder(options.work) as work:
        write_crawls(options.data, work)
        run_web(work / "first", work / "crawl/first", "--release", "--set=jobs.dedup.keep=[documents]")
        # The whole folder, as a user would give it whose folder of archives grows.
        run_web(work / "second", work / "crawl", f"--set=inputs.earlier={work / 'first'}")
        run_web(work / "both", work / "crawl", f"--set=inputs.tokenizer={work / 'first'}:tokenizer.tokenizer")
        rows = compare(work)
    return report("two_crawls", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
