"""The Bloom filter of 13-grams within paragraphs, against Dolma's deduper, on the text of the crawl's pages.

Both read the same JSON lines into a filter for the same number of items and rate. We write the documents
that are left; Dolma writes only the spans to remove, and its mixer, which removes them, is not counted.

Dolma's words include punctuation and keep their case, so the two differ on paragraphs near the threshold.
Decisions are compared on paragraphs of several n-grams, in the documents that we do not drop as a whole.
"""

import json
from pathlib import Path

from tools.bench.data.crawl import crawl_files
from tools.bench.data.dedup import fresh, warm_file
from tools.bench.data.frame import Bench, Stopwatch, comparison
from tools.lib.corpus import pages_of
from tools.lib.program import Row, format_row, new_row
from tools.lib.tasks import new_task, piece_of, port

from tokenmill.data.dedup.bloom import BloomConfig, BloomFilterConfig, run_filter
from tokenmill.data.readers import read_documents
from tokenmill.data.text.plain import plain

SETTINGS = {
    "expected_items": 20_000_000,
    "false_positive_rate": 0.01,
    "ngram_words": 13,
    "duplicate_threshold": 0.8,
}
MIN_SPEEDUP, MIN_AGREEMENT = 2, 0.98
MIN_COMPARED_WORDS = 20


def rows(bench: Bench) -> list[Row]:
    """Speedup, and the share of equal decisions."""
    path = bench.folder / "documents/pages.jsonl"  # Dolma wants that name of the folder
    path.parent.mkdir()
    pages = (page for file in crawl_files(bench) for page in pages_of(file))
    texts = [plain(text) for _, text in pages if text]
    path.write_text("".join(json.dumps({"id": str(n), "text": text}) + "\n" for n, text in enumerate(texts)))
    arguments = {"path": str(path), "num_bytes": sum(len(text.encode()) for text in texts), **SETTINGS}
    print(f"{len(texts):,} documents, {arguments['num_bytes'] / 1e6:.1f} MB of text", flush=True)
    our_work, peer_work = bench.pair("data.bloom", "paragraphs", arguments)
    ours, theirs = [], []
    for _ in range(bench.rounds):
        ours.append(bench.measure(our_work))
        if bench.dolma_python:
            theirs.append(bench.measure(peer_work, python=bench.dolma_python))
    speed = comparison("Bloom filter of paragraphs, beside Dolma", ours, theirs, at_least=MIN_SPEEDUP)
    return [speed, agreement_row(bench, texts)] if theirs else [speed]


def agreement_row(bench: Bench, texts: list[str]) -> Row:
    """Compare the outputs of the last round."""
    kept = json.loads((bench.folder / "ours/kept.json").read_text())
    decisions = []
    for line in (bench.folder / "attributes/bloom/pages.jsonl").read_text().splitlines():
        row = json.loads(line)
        if row["id"] in kept:
            starts = {start for start, _, _ in row["attributes"].get("duplicates", ())}
            decisions += pair_decisions(texts[int(row["id"])], kept[row["id"]], starts)
    counts = {
        "removed_by_both": decisions.count((True, True)),
        "only_by_us": decisions.count((True, False)),
        "only_by_dolma": decisions.count((False, True)),
    }
    share = 1 - (counts["only_by_us"] + counts["only_by_dolma"]) / len(decisions)
    unit = f"of {len(decisions):,} paragraphs"
    row = new_row("decisions of the Bloom filter that equal Dolma's", share, unit, 4, at_least=MIN_AGREEMENT)
    print(f"{format_row(row)}; {counts}")
    return row | counts


def pair_decisions(text: str, kept: str, starts: set[int]) -> list[tuple[bool, bool]]:
    """Return whether we, and whether Dolma, removed each long paragraph; its spans begin at ``starts``."""
    remaining = kept.split("\n")[::-1]
    decisions = []
    start = 0
    for line in text.split("\n"):
        is_kept = remaining[-1:] == [line]
        if is_kept:
            remaining.pop()
        if sum(map(str.isalpha, line.split())) >= MIN_COMPARED_WORDS:
            decisions.append((not is_kept, start in starts))
        start += len(line) + 1
    return decisions


def paragraphs(path: str, num_bytes: int, folder: str, **settings: float) -> dict[str, float]:
    """Filter the documents, and leave the kept texts in ``kept.json``."""
    directory = fresh(folder)
    config = BloomFilterConfig(bloom=BloomConfig(unit="paragraphs", **settings))
    warm = warm_file(directory)
    with warm.open("a") as file:  # lines that take the other ways to their words
        for text in ("smile 😀 " * 20, "河流" * 20, "blank at the end \r\n" * 20):
            file.write(json.dumps({"id": text[0], "text": text}) + "\n")
    run_filter(config, new_task(directory / "warm", documents=[warm]))
    with Stopwatch() as watch:
        done = new_task(directory / "bloom", documents=[Path(path)])
        run_filter(config, done)
    kept = read_documents(tuple(map(piece_of, port(done, "documents"))))
    Path(folder, "kept.json").write_text(json.dumps({document.id: document.text for document in kept}))
    return watch.figures(num_bytes=num_bytes)
