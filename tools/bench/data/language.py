"""Speed of the language filter against the peer's, and agreement of its labels.

Labels are compared with those of fastText itself: on whole documents, and on labelled sentences if real data
is available.
"""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

from tools.bench.data.filters import quickstart_model
from tools.bench.data.frame import Bench, Stopwatch, Work
from tools.lib.corpus import documents
from tools.lib.program import Row, new_row, shared_data

from tokenmill.data.trained.fasttext_model import _Wrapped, load_text_model

NUM_DOCUMENTS = 8000
"""Enough for the chunk cache to take effect, as in any shard of a real job."""


def rows(bench: Bench) -> list[Row]:
    """Speed, then labels."""
    corpus = documents(bench.cache, count=NUM_DOCUMENTS)
    model = str(quickstart_model(bench.cache))
    kwargs = {"names": ["language"], "path": str(corpus.path), "num_bytes": corpus.num_bytes, "model": model}
    sides = (Work(module, "chain", kwargs) for module in ("data.filters", "data.filters_peer"))
    speed = bench.compare("language filter", *sides, at_least=5, aim=9)
    paths = {"documents": str(corpus.path)}
    shared = shared_data()
    if shared.is_dir():
        paths["labelled sentences"] = str(shared / "lid/lid_labelled.jsonl.gz")
    return [speed, *(labels_row(bench, model, name, path) for name, path in paths.items())]


def labels_row(bench: Bench, model: str, name: str, path: str) -> Row:
    """Share of texts with the label that fastText gives."""
    limit = 2000 if bench.quick else 10**9
    figures = bench.measure(Work("data.language", "labels", {"model": model, "path": path, "limit": limit}))
    share = figures["equal"] / figures["texts"]
    print(
        f"{'same language as fastText, ' + name:<44} {share:.4%} of {figures['texts']:,.0f}; "
        f"scores differ by at most {figures['largest_difference']:.1e}"
    )
    work, difference = f"same language as fastText, {name}", figures["largest_difference"]
    return new_row(work, share, "share of texts", 6, largest_difference=difference, at_least=0.995)


def labels(model: str, path: str, limit: int) -> dict[str, float]:
    """Number of texts with fastText's label, and the largest difference of scores."""
    ours, oracle = load_text_model(model), _Wrapped(model)
    count = equal = 0
    largest = 0.0
    with Stopwatch() as watch:
        for text in texts(Path(path)):
            if count == limit:
                break
            (label, score), (expected, expected_score) = ours.best(text), oracle.best(text)
            count += 1
            equal += label == expected
            largest = max(largest, abs(score - expected_score))
    return watch.figures(texts=count, equal=equal, largest_difference=largest)


def texts(path: Path) -> Iterator[str]:
    """Texts of JSON lines."""
    with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
        for line in file:
            yield json.loads(line)["text"]
