"""Input of tools.compare.evaluation_layouts: rows of benchmarks, examples, and documents to train on.

folder of published rows ──make_input──> items/  every so many a row, in files that can be cut
                                         shots/  rows that are asked with fixed examples before them
                                         documents.jsonl  the text of further rows
"""

import gzip
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tools.lib.program import shared_data
from tools.lib.quickstart_input import prepare

from tokenmill.errors import InputError
from tokenmill.recipes.sample_data.archives import load_sources

SUITE = shared_data() / "eval/suite"
ASKS: Mapping[str, Mapping[str, Any]] = {
    "hellaswag": {"formulation": "cloze", "num_shots": 0},
    "winogrande": {"formulation": "cloze", "num_shots": 0},
    "piqa": {"formulation": "cloze", "num_shots": 3},
    "arc_easy": {"formulation": "letters", "num_shots": 3},
    "openbookqa": {"formulation": "letters", "num_shots": 3},
}
"""Benchmark -> how it is asked."""
_DOCUMENTS = 2000
"""Rows of each file that the model and its tokenizer learn from."""


@dataclass(frozen=True, kw_only=True)
class Input:
    """Input files of the recipe."""

    items: Path
    """Folder of rows."""
    shots: Path
    """Folder of examples; empty if the rows are prepared items."""
    documents: Path
    """Text to learn from."""
    num_items: int
    """Rows in ``items``."""

    @property
    def num_bytes(self) -> int:
        """Bytes of all rows."""
        return sum(path.stat().st_size for path in self.items.iterdir())

    @property
    def has_shots(self) -> bool:
        """Whether there are examples."""
        return any(self.shots.iterdir())


def rows_folder(folder: Path | None, cache: Path) -> Path:
    """Folder of benchmark rows: the user's, the one next to this checkout, or the quickstart's."""
    if folder or SUITE.is_dir():
        return folder or SUITE
    return prepare(load_sources(), cache, None).items.parent


def make_input(source: Path, folder: Path, num_items: int) -> Input:
    """Write the input below a folder.

    Args:
        source: folder with a file of rows for each benchmark, or with prepared items.
        folder: where to write.
        num_items: rows of each file.

    Raises:
        InputError: there are no rows.
    """
    made = [folder / name for name in ("items", "shots")]
    for path in made:
        path.mkdir(parents=True)
    benchmarks = dict(_files(source))
    if not benchmarks:
        raise InputError("there are no benchmarks", where=str(source), expected=", ".join(ASKS))
    texts: list[str] = []
    for name, lines in benchmarks.items():
        num_shots = ASKS.get(name, {"num_shots": 0})["num_shots"]
        shots, rest = lines[:num_shots], lines[num_shots:]
        chosen = rest[:: max(1, len(rest) // num_items)][:num_items]
        _write(made[0] / f"{name}.jsonl", chosen)
        if shots:
            _write(made[1] / f"{name}.jsonl", shots)
        texts += ["\n".join(_words(json.loads(line))) for line in lines[:_DOCUMENTS]]
    documents = [json.dumps({"id": str(number), "text": text}) for number, text in enumerate(texts)]
    _write(folder / "documents.jsonl", documents)
    return Input(
        items=made[0],
        shots=made[1],
        documents=folder / "documents.jsonl",
        num_items=sum(len(path.read_text().splitlines()) for path in made[0].iterdir()),
    )


def _files(source: Path) -> Iterator[tuple[str, list[str]]]:
    for path in sorted(source.iterdir()):
        name = path.name.partition(".")[0]
        if ".jsonl" in path.name and name in (*ASKS, "items"):
            data = path.read_bytes()
            text = (gzip.decompress(data) if path.suffix == ".gz" else data).decode()
            yield name, [line for line in text.split("\n") if line.strip()]


def _write(path: Path, lines: Sequence[str]) -> None:
    path.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def _words(value: Any) -> Iterator[str]:
    """All text of a row."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, (list, dict)):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _words(each)
