"""Speed of sentence, substring and n-gram deduplication and of decontamination, against the peer.

Sentence deduplication is measured from documents to documents, all three stages; both must leave the same
texts. The peer leaves exact substrings to another program, so those rows have no ratio. Items of an
evaluation set are taken from every tenth document.
"""

import json
import zlib
from itertools import islice
from pathlib import Path

from tools.bench.data.frame import Bench, Stopwatch, Work, comparison
from tools.lib.corpus import documents
from tools.lib.program import Row, new_row
from tools.lib.tasks import new_task, piece_of, port

from tokenmill.data.decontaminate_jobs import DecontaminateJobConfig, NgramIndexConfig, run_index
from tokenmill.data.decontaminate_jobs import run_filter as run_decontaminate
from tokenmill.data.dedup.bloom import BloomConfig, BloomFilterConfig
from tokenmill.data.dedup.bloom import run_filter as run_bloom
from tokenmill.data.dedup.sentences import (
    SentenceFilterConfig,
    SpanRepeatsConfig,
    SpansConfig,
    run_repeats,
    run_spans,
)
from tokenmill.data.dedup.sentences import run_filter as run_sentences
from tokenmill.data.dedup.substrings import (
    SubstringFilterConfig,
    SubstringsConfig,
    SuffixesConfig,
    run_suffixes,
)
from tokenmill.data.dedup.substrings import run_filter as run_substrings
from tokenmill.data.dedup.substrings import run_repeats as run_substring_repeats
from tokenmill.data.readers import read_documents
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.tokenizer import train

ITEM_WORDS = 40
MAX_BYTES_PER_TOKEN = 8
PARTS = 4


def rows(bench: Bench) -> list[Row]:
    """Sentences, substrings, Bloom filter, decontamination."""
    corpus = documents(bench.cache, count=1000 if bench.quick else 3000)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes}
    items = bench.folder / "items.jsonl"
    write_items(corpus.path, items)
    ours, peer = bench.pair("data.dedup", "sentences", kwargs)
    bloom_works = bench.pair("data.dedup", "bloom", kwargs)
    index_works = bench.pair("data.dedup", "decontaminate", {**kwargs, "items": str(items)})
    return [
        *sentence_rows(
            bench, Work(ours.module, ours.function, {**ours.arguments, "numbers_alike": True}), peer
        ),
        bench.compare("Bloom filter of 13-grams", *bloom_works, at_least=20, aim=50),
        bench.compare("decontamination", *index_works, at_least=20, aim=50),
        *substring_rows(bench),
    ]


def sentence_rows(bench: Bench, ours: Work, peer: Work) -> list[Row]:
    """Rate of sentence deduplication; whether both leave the same documents with the same texts."""
    mine, theirs = bench.alternate(ours, peer)
    rate = comparison("sentence deduplication, end to end", mine, theirs, at_least=20, aim=50)
    left = {(figures["left"], figures["checksum"]) for figures in [*mine, *theirs]}
    title = "documents left by sentence deduplication"
    print(f"{title:<44} {mine[0]['left']:.0f}; the same texts in every run: {len(left) == 1}")
    row = new_row(title, mine[0]["left"], "documents", ok=len(left) == 1)
    return [rate, row | ({"peer": theirs[0]["left"]} if theirs else {})]


def substring_rows(bench: Bench) -> list[Row]:
    """Rate of exact substring deduplication over tokens, and bytes of a suffix file per token."""
    corpus = documents(bench.cache, count=1000 if bench.quick else 5000)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes, "folder": str(bench.folder / "ours")}
    figures = [bench.measure(Work("data.dedup", "substrings", kwargs)) for _ in range(bench.rounds)]
    rate = comparison("exact substrings over tokens, end to end", figures, [], at_least=0)
    size = figures[0]["file_bytes"] / figures[0]["tokens"]
    print(f"{'suffix files':<44} {size:>9.2f} bytes a token, at most {MAX_BYTES_PER_TOKEN}")
    return [rate, new_row("suffix files", size, "bytes a token", 2, at_most=MAX_BYTES_PER_TOKEN)]


def write_items(path: Path, items: Path) -> None:
    """An evaluation set of which every item is the middle of some document."""
    with path.open() as file, items.open("w") as sink:
        for line in islice(file, 0, None, 10):
            words = json.loads(line)["text"].split()
            start = max(0, (len(words) - ITEM_WORDS) // 2)
            sink.write(json.dumps({"text": " ".join(words[start : start + ITEM_WORDS])}) + "\n")


def warm_file(folder: Path) -> Path:
    """Two documents to compile the kernels with."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "warm.jsonl"
    text = "One sentence of words. " * 30 + "And then, an end of it comes. Of course it does. So be it."
    path.write_text((json.dumps({"id": "a", "text": text}) + "\n") * 2)
    return path


def summarize_kept(done: Task) -> dict[str, float]:
    """Number and checksum of the documents that a job leaves."""
    pieces = tuple(piece_of(path) for path in port(done, "documents"))
    texts = [(document.id, document.text) for document in read_documents(pieces)]
    return {"left": len(texts), "checksum": zlib.crc32(repr(texts).encode())}


def sentence_chain(folder: Path, path: Path, config: SpansConfig) -> Task:
    """The three jobs; the last task."""
    first = new_task(folder / "spans", documents=[path])
    run_spans(config, first)
    second = new_task(folder / "repeats", spans=port(first, "spans"))
    run_repeats(SpanRepeatsConfig(), second)
    last = new_task(folder / "filter", documents=[path], repeats=port(second, "repeats"))
    run_sentences(SentenceFilterConfig(), last)
    return last


def sentences(path: str, num_bytes: int, folder: str, numbers_alike: bool = False) -> dict[str, float]:
    """Sentence deduplication; the peer takes sentences that differ in numbers alone for the same one."""
    directory, config = fresh(folder), SpansConfig(numbers_alike=numbers_alike)
    sentence_chain(directory / "warm", warm_file(directory), config)
    with Stopwatch() as watch:
        done = sentence_chain(directory / "sentences", Path(path), config)
    return watch.figures(num_bytes=num_bytes, **summarize_kept(done))


def bloom(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """A Bloom filter of 13-grams."""
    directory = fresh(folder)
    config = BloomFilterConfig(bloom=BloomConfig(expected_items=10_000_000, false_positive_rate=0.01))
    run_bloom(config, new_task(directory / "warm", documents=[warm_file(directory)]))
    with Stopwatch() as watch:
        done = new_task(directory / "bloom", documents=[Path(path)])
        run_bloom(config, done)
    items = done.counters.values["bloom/items"]
    return watch.figures(num_bytes=num_bytes, items=float(items), **summarize_kept(done))


def index_of(folder: Path, items: Path) -> list[Path]:
    """An n-gram index of some items."""
    done = new_task(folder / "index", items=[items])
    run_index(NgramIndexConfig(ngram_words=12), done)  # the peer's rule
    return port(done, "index")


def decontaminate(path: str, num_bytes: int, folder: str, items: str) -> dict[str, float]:
    """Decontamination; the index is made before."""
    directory = fresh(folder)
    warm = warm_file(directory)
    run_decontaminate(
        DecontaminateJobConfig(),
        new_task(directory / "warm", documents=[warm], index=index_of(directory, warm)),
    )
    index = index_of(directory / "real", Path(items))
    with Stopwatch() as watch:
        done = new_task(directory / "decontaminate", documents=[Path(path)], index=index)
        run_decontaminate(DecontaminateJobConfig(), done)
    return watch.figures(num_bytes=num_bytes, **summarize_kept(done))


def substring_chain(folder: Path, path: Path, tokenizer: Path) -> tuple[Task, Task]:
    """The three jobs, the second in parts; the first and the last task."""
    first = new_task(folder / "suffixes", documents=[path], tokenizer=[tokenizer])
    run_suffixes(SuffixesConfig(), first)
    repeats: list[Path] = []
    for part in range(PARTS):
        second = new_task(folder / f"repeats{part}", suffixes=port(first, "suffixes"))
        second.num_shards, second.shard = PARTS, type(second.shard)(index=part, inputs=second.shard.inputs)
        run_substring_repeats(SubstringsConfig(), second)
        repeats += port(second, "repeats")
    last = new_task(folder / "filter", documents=[path], tokenizer=[tokenizer], repeats=repeats)
    run_substrings(SubstringFilterConfig(), last)
    return first, last


def substrings(path: str, num_bytes: int, folder: str) -> dict[str, float]:
    """Exact substrings over the ids of a tokenizer that is trained before."""
    directory = fresh(folder)
    warm = warm_file(directory)
    with open(path) as file:
        texts = [json.loads(line)["text"] for line in islice(file, 300)]
    tokenizer = directory / "tokenizer.json"
    tokenizer.write_bytes(train(texts, vocab_size=8192).data)
    substring_chain(directory / "warm", warm, tokenizer)
    with Stopwatch() as watch:
        first, last = substring_chain(directory / "substrings", Path(path), tokenizer)
    file_bytes = sum(item["bytes"] for item in first.outputs)
    tokens = float(first.counters.values["suffixes/units"])
    return watch.figures(num_bytes=num_bytes, file_bytes=file_bytes, tokens=tokens, **summarize_kept(last))


def fresh(folder: str) -> Path:
    """An unused subfolder."""
    directory = Path(folder)
    directory.mkdir(parents=True, exist_ok=True)
    return directory / f"run{len(list(directory.iterdir()))}"
