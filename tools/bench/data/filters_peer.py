"""datatrove's heuristic filters, for tools.bench.data; runs with the peer's Python."""

import json
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

from tools.bench.data.frame import Stopwatch, warmup_text

FILTERS = {
    "gopher_quality": ("gopher_quality_filter", "GopherQualityFilter"),
    "gopher_repetition": ("gopher_repetition_filter", "GopherRepetitionFilter"),
    "c4_quality": ("c4_filters", "C4QualityFilter"),
    "fineweb_quality": ("fineweb_quality_filter", "FineWebQualityFilter"),
}


class LanguageModel:
    """fastText's ``predict`` without its one line that numpy 2 refuses."""

    def __init__(self, path: str) -> None:
        self._model = import_module("fasttext.FastText")._FastText(path).f
        self._array = import_module("numpy").array

    def predict(self, text: str, k: int) -> tuple[tuple[str, ...], Any]:
        """Labels and their scores."""
        predictions = self._model.predict(text + "\n", k, 0.0, "strict")
        return tuple(label for _, label in predictions), self._array([score for score, _ in predictions])


def chain(names: list[str], path: str, num_bytes: int, model: str = "") -> dict[str, float]:
    """Read and filter documents; with several filters, also write those that are kept."""
    reader_type = import_module("datatrove.pipeline.readers").JsonlReader
    writer_type = import_module("datatrove.pipeline.writers.jsonl").JsonlWriter
    blocks: list[Any] = []
    for name in names:
        if name == "language":
            blocks.append(import_module("datatrove.pipeline.filters").LanguageFilter(languages=["en"]))
            vars(blocks[-1].model)["_model"] = LanguageModel(model)
        else:
            module, kind = FILTERS[name]
            more = {"filter_no_terminal_punct": False} if name == "c4_quality" and len(names) > 1 else {}
            blocks.append(getattr(import_module(f"datatrove.pipeline.filters.{module}"), kind)(**more))
    folder = Path(path).parent
    warm = json.dumps({"id": "", "text": warmup_text()}) + "\n"
    with tempfile.TemporaryDirectory() as scratch:
        (Path(scratch) / "warm.jsonl").write_text(warm)
        for block in blocks:
            drain(reader_type(scratch, glob_pattern="warm.jsonl"), [block])
        if len(names) > 1:
            blocks.append(writer_type(scratch, compression=None))
        with Stopwatch() as watch:
            drain(reader_type(str(folder), glob_pattern=Path(path).name), blocks)
    return watch.figures(num_bytes=num_bytes)


def drain(reader: Any, blocks: list[Any]) -> int:
    """Number of documents that reach the end."""
    stream: Any = reader.run(None, 0, 1)
    for block in blocks:
        stream = block.run(stream, 0, 1)
    return sum(1 for _ in stream)
