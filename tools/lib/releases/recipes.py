"""Small recipes that together write and read the stored formats, and their made-up input.

Entries have the names of the first release that runs the recipe.
"""

import gzip
import json
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

WORDS = "the of and to with that river mill stone wheel grain flour baker town bridge turns grinds old"


@dataclass(frozen=True)
class StoredRun:
    """The jobs of a run, and the first release that has them all."""

    since: str
    jobs: dict[str, Any]


def _job(entry: str, config: Any = None, **inputs: str) -> dict[str, Any]:
    """Return a job of one shard."""
    return {
        "entry": f"tokenmill.{entry}",
        "config": config or {},
        "inputs": inputs,
        "sharding": {"mode": "whole"},
    }


def _by_file(entry: str, config: Any = None, **inputs: str) -> dict[str, Any]:
    """Return a job that is sharded over its first input, with two shards for the made-up texts."""
    return _job(entry, config, **inputs) | {"sharding": {"over": next(iter(inputs)), "target_bytes": 16_000}}


def _by_range(entry: str, config: Any = None, **inputs: str) -> dict[str, Any]:
    return _job(entry, config, **inputs) | {"sharding": {"mode": "count", "count": 2}}


def _gang(entry: str, config: Any, **inputs: str) -> dict[str, Any]:
    return {"entry": f"tokenmill.{entry}", "config": config, "inputs": inputs, "layout": "gang"}


_TEXTS = {"documents": "texts"}
_TOKENIZED = {"documents": "texts", "tokenizer": "tokenizer.tokenizer"}
_TOKENIZER = {"tokenizer": _job("data.tokenize.run_train", {"vocab_size": 300}, **_TEXTS)}
_TOKENS = _TOKENIZER | {"tokens": _by_file("data.tokenize.run", {"heldout_share": 0.2}, **_TOKENIZED)}
_TRAINER = {
    "preset": "test",
    "device": "cpu",
    "seq_len": 64,
    "batch_size": 2,
    "microbatch_size": 2,
    "num_steps": 4,
    "checkpoint_every_steps": 2,
    "schedule": {"peak_learning_rate": 0.003, "warmup_steps": 1},
}
_MODEL = _TOKENS | {"train": _gang("training.trainer.run", _TRAINER, tokens="tokens.train")}
_TUNER = {
    "device": "cpu",
    "batch_size": 2,
    "num_epochs": 1,
    "learning_rate": 0.003,
    "checkpoint_every_steps": 2,
}
_TUNED = {"checkpoint": "sft.checkpoint", "tokenizer": "examples.tokenizer"}
_BLOOM = {"bloom": {"expected_items": 10_000}}
_SIZED_BLOOM = {"bloom": {"expected_items": 0}}

_DOCUMENTS = {
    "list": _job("data.url_jobs.run_compile", lists="lists"),
    "clean": _by_file(
        "data.pipeline.run",
        {"reader": {"input": "documents"}, "blocks": [{"kind": "url", "list_path": "input:lists"}]},
        documents="texts",
        lists="list.lists",
    ),
    "search": _job("data.inspect.search.run", documents="clean.documents"),
    "sample": _job(
        "data.pipeline.run", {"blocks": [{"kind": "sample", "share": 0.5}]}, documents="clean.documents"
    ),
}
_STATISTICS = {
    "tallies": _by_file("data.stats.collect.run", **_TEXTS),
    "summary": _job("data.stats.collect.run_merge", tallies="tallies.tallies"),
    "topics": _job(
        "data.topic_jobs.run_topics", {"shape": {"num_topics": 2, "max_document_share": 0.9}}, **_TEXTS
    ),
    "by_topic": _by_file("data.topic_jobs.run_filter", **_TEXTS, topics="topics.topics"),
}
_MINHASH = {
    "signatures": _by_file("data.dedup.minhash.run_signatures", **_TEXTS),
    "buckets": _by_range("data.dedup.minhash.run_buckets", signatures="signatures.signatures"),
    "clusters": _job(
        "data.dedup.minhash.run_clusters", pairs="buckets.pairs", signatures="signatures.signatures"
    ),
    "unique": _by_file("data.dedup.minhash.run_filter", **_TEXTS, clusters="clusters.clusters"),
    "index": _by_range(
        "data.dedup.minhash.run_index", signatures="signatures.signatures", leaving="clusters.leaving"
    ),
}
_REPEATS = _TOKENIZER | {
    "hashes": _by_file("data.dedup.lines.run_hashes", **_TEXTS),
    "lines": _by_range("data.dedup.lines.run_repeats", hashes="hashes.hashes"),
    "by_lines": _by_file("data.dedup.lines.run_filter", **_TEXTS, repeats="lines.repeats"),
    "suffixes": _by_file("data.dedup.substrings.run_suffixes", **_TOKENIZED),
    "substrings": _by_range("data.dedup.substrings.run_repeats", suffixes="suffixes.suffixes"),
    "by_substrings": _by_file("data.dedup.substrings.run_filter", **_TOKENIZED, repeats="substrings.repeats"),
}
_BLOOM_FILTER = {
    "bloom": _by_file("data.dedup.bloom.run_fill", _BLOOM, **_TEXTS),
    "by_bloom": _by_file(
        "data.dedup.bloom.run_filter", _BLOOM | {"filters": "filters"}, **_TEXTS, filters="bloom.filters"
    ),
}
_NGRAMS = {
    "spans": _by_file("data.dedup.sentences.run_spans", **_TEXTS),
    "sentences": _by_range("data.dedup.sentences.run_repeats", spans="spans.spans"),
    "by_sentences": _by_file("data.dedup.sentences.run_filter", **_TEXTS, repeats="sentences.repeats"),
    "ngrams": _job("data.decontaminate_jobs.run_index", items="items"),
    "by_items": _by_file("data.decontaminate_jobs.run_filter", **_TEXTS, index="ngrams.index"),
}
_TRAINING = _MODEL | {
    "evaluate": _by_range(
        "evaluation.runner.run", items="items", checkpoint="train.checkpoint", tokenizer="tokenizer.tokenizer"
    ),
    "results": _job("evaluation.runner.run_merge", details="evaluate.details"),
}
_ON_THE_FLY = _TOKENIZER | {
    "clean": _job("data.pipeline.run", {"blocks": []}, **_TEXTS),
    "index": _job("data.text_index.run_index", documents="clean.documents", tokenizer="tokenizer.tokenizer"),
    "train": _gang(
        "training.on_the_fly.run",
        {"trainer": _TRAINER},
        tokens="index.train",
        documents="clean.documents",
        tokenizer="tokenizer.tokenizer",
    ),
}
_ALIGNMENT = _MODEL | {
    "examples": _job(
        "alignment.prepare.run",
        {"kind": "conversations", "max_tokens": 64, "chat_template": "plain"},
        rows="chats",
        tokenizer="tokenizer.tokenizer",
    ),
    "sft": _gang(
        "alignment.sft.run",
        _TUNER | {"lora": {"rank": 2}},
        checkpoint="train.checkpoint",
        tokenizer="examples.tokenizer",
        examples="examples.examples",
    ),
    "preferences": _job(
        "alignment.prepare.run",
        {"kind": "preferences", "max_tokens": 64},
        rows="pairs",
        tokenizer="examples.tokenizer",
    ),
    "reference": _by_range("alignment.reference.run", **_TUNED, examples="preferences.examples"),
    "dpo": _gang("alignment.dpo.run", _TUNER, **_TUNED, examples="reference.examples"),
}
_MERGE = {"chunk_tokens": 500, "order": "order"}
_SELECTION = _TOKENS | {
    "histograms": _by_file(
        "data.selection.buckets.run_histograms", {"score": {"key": "score"}}, **_TOKENIZED
    ),
    "plan": _job(
        "data.selection.buckets.run_plan",
        {"num_buckets": 4, "drop_share": 0.25},
        histograms="histograms.histograms",
    ),
    "select": _by_file("data.selection.buckets.run_select", **_TEXTS, plan="plan.plan"),
    "chunks": _job("tokens.merge.run_chunks", _MERGE, tokens="tokens.train"),
    "order": _job("tokens.merge.run_order", _MERGE, chunks="chunks.chunks"),
    "merge": _by_range("tokens.merge.run", _MERGE, tokens="tokens.train", order="order.order"),
    "answers": _job("evaluation.analysis.right_answers.run", items="items", tokenizer="tokenizer.tokenizer"),
    "download": _job("data.pipeline.run", {"blocks": []}, documents="remote"),
}
_CONSENT = {
    "records": _job("data.consent.robots_jobs.run_records", archives="robots"),
    "index": _by_range("data.consent.robots_jobs.run_index", records="records.records"),
    "consent": _by_file(
        "data.pipeline.run",
        {
            "reader": {"input": "documents"},
            "blocks": [{"kind": "robots_txt", "index_files": ["input:index"]}],
        },
        **_TEXTS,
        index="index.index",
    ),
    "count": _by_file("data.dedup.bloom_size.run_count", **_TEXTS),
    "bloom": _by_file("data.dedup.bloom.run_fill", _SIZED_BLOOM, **_TEXTS, counts="count.counts"),
}
RUNS = {
    "documents": StoredRun("0.1", _DOCUMENTS),
    "statistics": StoredRun("0.1", _STATISTICS),
    "minhash": StoredRun("0.1", _MINHASH),
    "repeats": StoredRun("0.1", _REPEATS),
    "bloom": StoredRun("0.1", _BLOOM_FILTER),
    "ngrams": StoredRun("0.1", _NGRAMS),
    "training": StoredRun("0.1", _TRAINING),
    "on-the-fly": StoredRun("0.1", _ON_THE_FLY),
    "alignment": StoredRun("0.2", _ALIGNMENT),
    "selection": StoredRun("0.3", _SELECTION),
    "consent": StoredRun("0.4", _CONSENT),
}


def write_recipe(folder: Path, name: str, web_url: str) -> None:
    """Write ``recipe.yaml`` and its input into a folder, which a server offers at ``web_url``."""
    _write_input(folder)
    paths = {stem: str(folder / f"{stem}.jsonl") for stem in ("items", "chats", "pairs")}
    paths["texts"] = str(folder / "texts-*.jsonl")
    paths["lists"] = str(folder / "lists")
    paths["robots"] = str(folder / "robots.warc.gz")
    paths["remote"] = f"{web_url}/texts-0.jsonl"
    jobs = RUNS[name].jobs
    used = {source for job in jobs.values() for source in job["inputs"].values()}
    inputs = {key: path for key, path in paths.items() if key in used}
    (folder / "recipe.yaml").write_text(json.dumps({"name": name, "inputs": inputs, "jobs": jobs}, indent=1))


def _write_input(folder: Path) -> None:
    generator = random.Random(0)
    words = WORDS.split()
    texts = []
    for _ in range(40):
        vocabulary = generator.sample(words, 7)  # topics need words that most documents lack
        texts.append(
            "\n".join(" ".join(generator.choices(vocabulary, k=14)).capitalize() + "." for _ in range(6))
        )
    documents = [
        {
            "id": str(number),
            "text": text,
            "url": f"https://site{number % 5}.example/{number}",
            "score": number / 50,
        }
        for number, text in enumerate([*texts, *texts[:8]])
    ]
    files: dict[str, list[Any]] = {
        "texts-0": documents[:24],
        "texts-1": documents[24:],
        "items": [
            {
                "task": "mills",
                "id": str(number),
                "query": text.split("\n")[0],
                "choices": [" the", " wheel"],
                "gold": 0,
            }
            for number, text in enumerate(texts[10:14])
        ],
        "chats": [{"prompt": word, "completion": f"the {word}"} for word in words[:8]],
        "pairs": [{"prompt": word, "chosen": f"the {word}", "rejected": "old"} for word in words[:8]],
    }
    for stem, rows in files.items():
        (folder / f"{stem}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "lists/adult").mkdir(parents=True)
    (folder / "lists/adult/domains").write_text("site1.example\n")
    response = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\n\r\nUser-agent: GPTBot\nDisallow: /\n"
    head = (
        "WARC/1.0\r\nWARC-Type: response\r\nWARC-Target-URI: https://site2.example/robots.txt\r\n"
        "WARC-Date: 2024-01-01T00:00:00Z\r\nWARC-Record-ID: <urn:uuid:1>\r\n"
        f"Content-Type: application/http; msgtype=response\r\nContent-Length: {len(response)}\r\n\r\n"
    )
    (folder / "robots.warc.gz").write_bytes(gzip.compress(f"{head}{response}\r\n\r\n".encode()))
