"""Speed of the heuristic filters against the peer's, each alone and in FineWeb's chain."""

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from tools.bench.data.frame import Bench, Stopwatch, Work, warmup_text
from tools.lib.corpus import documents
from tools.lib.program import Row
from tools.lib.tasks import piece_of

from tokenmill.data.document import Document, DocumentWriter
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.c4_quality import C4Quality, C4QualityConfig
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.readers import read_documents
from tokenmill.data.words import lexicon

NAMES = ("gopher_quality", "gopher_repetition", "c4_quality", "fineweb_quality")
CHAIN = ("gopher_repetition", "gopher_quality", "c4_quality", "fineweb_quality")
QUICK, FULL = 600, 2400
"""Documents."""


def rows(bench: Bench) -> list[Row]:
    """Each filter, and the chain without the language filter, which has a row of its own."""
    corpus = documents(bench.cache, count=QUICK if bench.quick else FULL)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes}
    works = [(f"{name} filter", {"names": [name]}, 60) for name in NAMES]
    whole: dict[str, Any] = {"names": ["language", *CHAIN], "model": str(quickstart_model(bench.cache))}
    result = []
    for title, arguments, aim in [*works, ("FineWeb filter chain, English, with writer", whole, 50)]:
        sides = (
            Work(name, "chain", {**kwargs, **arguments}) for name in ("data.filters", "data.filters_peer")
        )
        result.append(bench.compare(title, *sides, at_least=20, aim=aim))
    return result


def quickstart_model(cache: Path) -> Path:
    """FastText's language model, from the quickstart's archives."""
    from tools.lib.quickstart_input import prepare

    from tokenmill.sample_data.archives import load_sources

    return prepare(load_sources(), cache.parent, None).language_model


def chain(names: list[str], path: str, num_bytes: int, model: str = "") -> dict[str, float]:
    """Read and filter documents; with several filters, also write those that are kept."""
    blocks = [block_of(name, model, in_chain=len(names) > 1) for name in names]
    for block in blocks:
        list(block.run(iter([Document(id="", text=warmup_text())])))
    words = lexicon().words(warmup_text())
    assert len(words) == len(words.hashes)  # FineWeb's filter may not have asked for words
    piece = piece_of(path)
    with tempfile.TemporaryFile() as file, Stopwatch() as watch:
        writer = DocumentWriter(file)
        for document in apply_blocks(blocks, read_documents([piece])):
            if len(names) > 1:
                writer.write(document)
        writer.close()
    return watch.figures(num_bytes=num_bytes)


def apply_blocks(blocks: list[Block], documents: Iterator[Document]) -> Iterator[Document]:
    """The documents that all blocks keep."""
    for block in blocks:
        documents = block.run(documents)
    return documents


def block_of(name: str, model: str, *, in_chain: bool) -> Block:
    """A block with its default settings; in FineWeb's chain lines need no terminal punctuation."""
    factories: dict[str, Callable[[], Block]] = {
        "language": lambda: Language(LanguageConfig(model_path=model)),
        "gopher_quality": lambda: GopherQuality(GopherQualityConfig()),
        "gopher_repetition": lambda: GopherRepetition(GopherRepetitionConfig()),
        "c4_quality": lambda: C4Quality(C4QualityConfig(terminal_punctuation=not in_chain)),
        "fineweb_quality": lambda: FineWebQuality(FineWebQualityConfig()),
    }
    return factories[name]()
