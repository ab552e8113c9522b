"""The peer's side of data_dedup: datatrove, stage after stage in one process."""

import json
import shutil
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
from datatrove.pipeline.decont.n_grams import NGramsDecontFilter
from datatrove.pipeline.dedup.bloom_filter import BloomFilterConfig, SingleBloomFilter
from datatrove.pipeline.dedup.sentence_dedup import (
    SentDedupConfig,
    SentenceDedupFilter,
    SentenceDedupSignature,
    SentenceFindDedups,
)
from datatrove.pipeline.readers import JsonlReader
from datatrove.utils.text import ngrams, simplify_text
from tools.bench.data.frame import Stopwatch

WARM = "A sentence. Another one, and then one more."


def reader(path: str) -> Iterator[Any]:
    """Documents of a file."""
    result: Iterator[Any] = JsonlReader(str(Path(path).parent), glob_pattern=Path(path).name).run()
    return result


def summarize_kept(documents: Iterable[Any]) -> dict[str, float]:
    """Number and checksum of documents."""
    texts = [(document.id, document.text) for document in documents]
    return {"left": len(texts), "checksum": zlib.crc32(repr(texts).encode())}


def sentences(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """Sentence deduplication; copies of texts shorter than a span, which it leaves, are then taken out."""
    shutil.rmtree(folder, ignore_errors=True)
    config, directory = SentDedupConfig(), Path(folder)
    first = SentenceDedupSignature(str(directory / "1"), config=config)
    last = SentenceDedupFilter(str(directory / "2"), config=config)
    first.tokenizer.sent_tokenize(WARM)
    with Stopwatch() as watch:
        first.run(reader(path))
        SentenceFindDedups(str(directory / "1"), str(directory / "2"), config=config).run()
        kept = list(last.run(reader(path)))
    texts = [document.text for document in kept]
    first = [document for index, document in enumerate(kept) if texts.index(document.text) == index]
    return watch.figures(num_bytes=num_bytes, **summarize_kept(first))


def bloom(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """A Bloom filter of 13-grams."""
    config = BloomFilterConfig(m_bytes=12_000_000, expected_elements=10_000_000)
    block = SingleBloomFilter(folder, config)
    block.tokenizer.word_tokenize(WARM)
    with Stopwatch() as watch:
        kept = list(block.run(reader(path)))
    return watch.figures(num_bytes=num_bytes, **summarize_kept(kept))


def decontaminate(path: str, num_bytes: int, folder: str, items: str) -> dict[str, float]:
    """Decontamination; the index is made before, as the peer's indexer makes it."""
    shutil.rmtree(folder, ignore_errors=True)
    directory = Path(folder)
    directory.mkdir(parents=True)
    block = NGramsDecontFilter(str(directory))
    size, config = block.config.n_grams, block.config
    hashes = {
        block.hash_func(" ".join(words))
        for line in Path(items).read_text().splitlines()
        for words in ngrams(
            block.tokenizer.word_tokenize(simplify_text(json.loads(line)["text"], config.norm_config)), size
        )
    }
    np.array(list(hashes), config.hash_config.np_descr).tofile(directory / "items.index.hashes")
    block.load_index_hashes()
    with Stopwatch() as watch:
        kept = list(block.run(reader(path)))
    return watch.figures(num_bytes=num_bytes, **summarize_kept(kept))
