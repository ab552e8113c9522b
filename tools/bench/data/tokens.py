"""Speed of tokenisation against tokenizers on one thread and against the peer; equal ids; speed of merging.

The job is measured whole: it reads JSON lines, encodes, and writes token shards; its check of the fast
encoder is included. ``tokenizers`` is measured twice: while it encodes the same texts, which are in memory,
and, through the peer, in a whole job.
"""

import io
import json
import zlib
from pathlib import Path
from typing import Any

import numpy as np
from tools.bench.data.frame import Bench, Stopwatch, Work, comparison
from tools.lib.corpus import documents
from tools.lib.program import Row, new_row
from tools.lib.tasks import new_task, port
from tools.lib.token_dataset import TokenDataset

from tokenmill.data.tokenize import TokenizeConfig, run
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.merge import ShardMergeConfig
from tokenmill.tokens.merge import run as run_merge
from tokenmill.tokens.shards import ShardOutput, TokenShard
from tokenmill.tokens.tokenizer import Tokenizer, train

VOCAB_SIZE, TRAINING_TEXTS, NUM_SHARDS = 32_000, 1500, 16
CHUNK_TOKENS = 100_000


def rows(bench: Bench) -> list[Row]:
    """Encoding, the whole job, merging."""
    corpus = documents(bench.cache, count=2000 if bench.quick else 8000)
    tokenizer = trained_tokenizer(bench.cache, corpus.path)
    kwargs = {"path": str(corpus.path), "num_bytes": corpus.num_bytes, "tokenizer": str(tokenizer)}
    job, peer = bench.pair("data.tokens", "job", kwargs)
    return [
        *against_tokenizers(bench, kwargs, job),
        bench.compare("tokenisation job, against the peer's", job, peer, at_least=8, aim=10),
        merging(bench),
    ]


def against_tokenizers(bench: Bench, kwargs: dict[str, Any], job: Work) -> list[Row]:
    """The job, and encoding alone, against tokenizers encoding on one thread; all ids the same."""
    exact, encoding = Work("data.tokens", "exact", kwargs), Work("data.tokens", "encoding", kwargs)
    samples: dict[str, list[dict[str, float]]] = {"job": [], "encoding": [], "exact": []}
    for _ in range(bench.rounds):
        for name, work in (("job", job), ("encoding", encoding), ("exact", exact)):
            samples[name].append(bench.measure(work))
    table = [
        comparison(
            "tokenisation job, against tokenizers alone", samples["job"], samples["exact"], at_least=8, aim=10
        ),
        comparison("encoding, against tokenizers", samples["encoding"], samples["exact"], at_least=8, aim=10),
    ]
    digests = {figures["ids_crc32"] for name in samples for figures in samples[name]}
    print(f"{'':<44} checksums of all ids, of all {3 * bench.rounds} runs: {sorted(map(int, digests))}")
    return [*table, new_row("different ids", len(digests) - 1, "runs' checksums", at_most=0)]


def merging(bench: Bench) -> Row:
    """Documents shuffled within shards and all merged, against the peer's two passes for the same.

    Checksums of what is written are part of ours; the peer has none.
    """
    folder, num_tokens = str(bench.folder / "merge"), 1_000_000 if bench.quick else 8_000_000
    bench.measure(Work("data.tokens", "make_shards", {"folder": folder, "num_tokens": num_tokens}))
    return bench.compare(
        "shuffle and merge of token shards, in one task",
        Work("data.tokens", "merge", {"folder": folder}),
        Work("data.tokens_peer", "merge", {"folder": folder, "seed": 0}),
        at_least=1,
        aim=2,
    )


def trained_tokenizer(cache: Path, documents_path: Path) -> Path:
    """A tokenizer of the corpus, made once."""
    path = cache / f"tokenizer-{documents_path.stem}-{VOCAB_SIZE}" / "tokenizer.json"
    if not path.exists():
        with documents_path.open("rb") as file:
            texts = [json.loads(line)["text"] for _, line in zip(range(TRAINING_TEXTS), file, strict=False)]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(train(texts, vocab_size=VOCAB_SIZE).data)
    return path


def task_for(folder: str, **inputs: list[str]) -> Task:
    """An attempt outside of any run."""
    return new_task(folder, f"a{len(list(Path(folder).rglob('*')))}", **inputs)


def job(path: str, num_bytes: int, tokenizer: str, folder: str) -> dict[str, float]:
    """The whole job, after a warm-up."""
    first = Path(folder) / "first.jsonl"
    first.parent.mkdir(parents=True, exist_ok=True)
    first.write_text(json.dumps({"text": "The first wörds."}) + "\n", encoding="utf-8")
    config = TokenizeConfig(heldout_share=0.0)
    run(config, task_for(folder, documents=[str(first)], tokenizer=[tokenizer]))
    task = task_for(folder, documents=[path], tokenizer=[tokenizer])
    with Stopwatch() as watch:
        run(config, task)
    shard = TokenShard(str(port(task, "train")[0]))
    shard.verify()
    ids = shard.ids[shard.ids != shard.end_id]
    assert shard.num_tokens - len(ids) == len(shard)
    return watch.figures(num_bytes=num_bytes, ids_crc32=zlib.crc32(ids.astype("<u4").tobytes()))


def encoding(path: str, num_bytes: int, tokenizer: str) -> dict[str, float]:
    """Our encoder alone."""
    texts, encoder = _texts(path), Tokenizer.load(tokenizer)
    encoder.encode("The first wörds.")
    with Stopwatch() as watch:
        encoded = [encoder.encode_flat(texts[start : start + 256]) for start in range(0, len(texts), 256)]
    crc = 0
    for part in encoded:
        crc = zlib.crc32(part.ids.astype("<u4").tobytes(), crc)
    return watch.figures(num_bytes=num_bytes, ids_crc32=crc)


def exact(path: str, num_bytes: int, tokenizer: str) -> dict[str, float]:
    """Encoding by the package tokenizers, on one thread."""
    import tokenizers

    texts, encoder = _texts(path), tokenizers.Tokenizer.from_file(tokenizer)
    encoder.encode_special_tokens = True
    encoder.encode("The first wörds.")
    with Stopwatch() as watch:
        encoded = [
            encoder.encode_batch_fast(texts[start : start + 256], add_special_tokens=False)
            for start in range(0, len(texts), 256)
        ]
    crc = 0
    for batch in encoded:
        for item in batch:
            crc = zlib.crc32(np.array(item.ids, dtype="<u4").tobytes(), crc)
    return watch.figures(num_bytes=num_bytes, ids_crc32=crc)


def _texts(path: str) -> list[str]:
    with open(path, "rb") as file:
        return [json.loads(line)["text"] for line in file]


def make_shards(folder: str, num_tokens: int) -> dict[str, float]:
    """Shards of random ids, of lengths as documents have them, in our format and in the peer's."""
    rng = np.random.default_rng(0)
    for name in ("ours", "peer"):
        (Path(folder) / name).mkdir(parents=True, exist_ok=True)
    for number in range(NUM_SHARDS):
        lengths = np.minimum(100_000, rng.lognormal(6.0, 1.2, num_tokens // 800)).astype(np.int64) + 2
        ids, ends = rng.integers(1, VOCAB_SIZE, int(lengths.sum())), np.cumsum(lengths)
        ids[ends - 1] = 0
        buffer = io.BytesIO()
        output = ShardOutput(buffer, vocab_size=VOCAB_SIZE, tokenizer_sha256="00" * 32, end_id=0)
        output.add(ids, ends)
        output.close()
        (Path(folder) / "ours" / f"{number:05d}.tokens").write_bytes(buffer.getvalue())
        (Path(folder) / "peer" / f"{number:05d}.ds").write_bytes(ids.astype("<u2").tobytes())
        (Path(folder) / "peer" / f"{number:05d}.ds.index").write_bytes(ends.astype("<u8").tobytes())
    return Stopwatch().figures(num_bytes=0)


def merge(folder: str) -> dict[str, float]:
    """Our merge, in one task."""
    paths = sorted(map(str, (Path(folder) / "ours").glob("*.tokens")))
    target = Path(folder) / "merged"
    target.mkdir(exist_ok=True)
    task = task_for(str(target), tokens=paths)
    with Stopwatch() as watch:
        run_merge(ShardMergeConfig(chunk_tokens=CHUNK_TOKENS), task)
    merged = TokenDataset([TokenShard(f"{target}/{output['path']}") for output in task.outputs])
    before = TokenDataset([TokenShard(path) for path in paths])
    assert len(merged) == len(before)
    return watch.figures(num_bytes=sum(shard.ids.nbytes for shard in merged.shards))
