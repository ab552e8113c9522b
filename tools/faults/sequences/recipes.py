"""The recipes and the made-up input of ``faults/sequences``."""

import json
import random
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tools.lib.releases.recipes import WORDS

TOKENS_PER_STEP = 32
NUM_MARKS = 4
"""The number of pages, and of rows, that have a word of their own by which they are removed and found."""
_TRAINER = {
    "device": "cpu",
    "seq_len": TOKENS_PER_STEP,
    "batch_size": 1,
    "microbatch_size": 1,
    "num_steps": 4,
    "seed": 1,
    "checkpoint_every_steps": 2,
    # With a constant rate, an extended training has the weights of one that was long from the start.
    "schedule": {"shape": "constant", "warmup_steps": 1},
}
_TUNER = {"device": "cpu", "batch_size": 2, "num_steps": 2, "check_general_ability": False}


def _job(entry: str, config: Any = None, **inputs: str) -> dict[str, Any]:
    return {
        "entry": f"tokenmill.{entry}",
        "config": config or {},
        "inputs": inputs,
        "sharding": {"mode": "whole"},
    }


def _gang(entry: str, config: Any, **inputs: str) -> dict[str, Any]:
    return _job(entry, config, **inputs) | {"layout": "gang"}


def _examples(kind: str, rows: str, tokenizer: str) -> dict[str, Any]:
    config = {"kind": kind, "max_tokens": 64, "chat_template": "plain", "heldout_share": 0}
    return _job("alignment.prepare.run", config, rows=rows, tokenizer=tokenizer)


_GROWN = {"checkpoint": "grow.checkpoint", "tokenizer": "preferences.tokenizer"}
_TUNED = {"checkpoint": "dpo.checkpoint", "tokenizer": "preferences.tokenizer"}
_POLICY = _TUNER | {
    "num_samples": 2,
    "max_new_tokens": 2,
    "method": "distill",
    "rewards": [],
}
RECIPES: dict[str, dict[str, Any]] = {
    "corpus": {
        "read": _job("data.pipeline.run", source="pages"),
        "clean": _job("data.pipeline.run", source="read.documents"),
        "tokenizer": _job("data.tokenize.run_train", {"vocab_size": 300}, documents="words"),
        "tokens": _job("data.tokenize.run", documents="clean.documents", tokenizer="tokenizer.tokenizer"),
    },
    # It stores no text, so only the provenance of its tokens can lead a removal to the pair.
    "megatron": {
        "tokens": _job("data.tokenize.run", documents="documents", tokenizer="vocabulary"),
        "export": _job("tokens.megatron.run_export", tokens="tokens.train"),
    },
    "base": {"train": _gang("training.trainer.run", _TRAINER | {"preset": "test"}, tokens="shards")},
    "branch": {
        "train": _gang(
            "training.trainer.run", _TRAINER | {"start": "state"}, tokens="shards", checkpoint="model"
        )
    },
    "adapter": {
        "examples": _examples("conversations", "rows", "vocabulary"),
        "train": _gang(
            "alignment.sft.run",
            _TUNER | {"lora": {"rank": 2, "merge": False}},
            checkpoint="model",
            tokenizer="examples.tokenizer",
            examples="examples.examples",
        ),
    },
    "others": {
        "copy": _job("data.tokenize.run_import", tokenizer="vocabulary"),
        "index": _job("data.text_index.run_index", documents="documents", tokenizer="copy.tokenizer"),
        "merge": _job("tokens.merge.run", tokens="shards"),
        "megatron": _job("tokens.megatron.run_export", {"port": "pairs"}, tokens="shards"),
        "shards-again": _job(
            "tokens.megatron.run_import",
            {"vocab_size": 300, "end_id": 0},
            megatron="megatron.pairs",
        ),
        "encoder": _job("data.trained.encoder_files.run_import", model="export.model"),
        "size": _job("training.planning.sizing.run", {"flops": 1e10, "min_tokens": 1}, tokens="shards"),
        "convert": _job(
            "alignment.adapters.run_merge",
            {"allow_other_base": True},  # a sequence may train the base again after its adapter
            checkpoint="model",
            tokenizer="copy.tokenizer",
            adapter="lora",
        ),
        "export": _job(
            "training.checkpointing.pretrained.run_export",
            checkpoint="convert.checkpoint",
            tokenizer="copy.tokenizer",
        ),
        "import": _job("training.checkpointing.pretrained.run_import", model="export.model"),
        "grow": _job(
            "training.checkpointing.new_tokens.run",
            {"tokens": ["<mill>"]},
            checkpoint="import.checkpoint",
            tokenizer="import.tokenizer",
        ),
        "preferences": _examples("preferences", "pairs", "grow.tokenizer"),
        "reference": _job("alignment.preferences.reference.run", **_GROWN, examples="preferences.examples"),
        "dpo": _gang("alignment.preferences.dpo.run", _TUNER, **_GROWN, examples="reference.examples"),
        "prompts": _examples("prompts", "rows", "grow.tokenizer"),
        "train": _gang(
            "alignment.reinforcement.on_policy.run",
            _POLICY,
            **_TUNED,
            examples="prompts.examples",
            teacher="grow.checkpoint",
        ),
        "evaluate": _job("evaluation.runner.run", **_TUNED, items="items"),
        "board": _job("evaluation.analysis.leaderboard.run", results="evaluate.results"),
        "generate": _job("inference.writing.run", {"prompts": ["the"], "max_new_tokens": 2}, **_TUNED),
    },
}
"""The jobs of each recipe. ``others`` has the roles that the other recipes lack."""
RESULTS = {
    "documents": ("corpus", "clean.documents"),
    "shards": ("corpus", "tokens.train"),
    "vocabulary": ("corpus", "tokenizer.tokenizer"),
    "model": ("base", "train.checkpoint"),
    "lora": ("adapter", "train.adapter"),
}
"""The recipe and the port of each input that is the result of another run."""


def list_inputs(recipe: str) -> list[str]:
    """Return the names of a recipe's inputs."""
    if recipe == "publish":
        return ["documents"]
    sources = {source for job in RECIPES[recipe].values() for source in job["inputs"].values()}
    return sorted(source for source in sources if "." not in source)


def name_mark(number: int) -> str:
    """Return the word of a page, or from ``NUM_MARKS`` on of a row. Each of its letters is one token."""
    return f"QZXJ{chr(ord('A') + number)}VK"


def make_text(generator: random.Random, num_words: int) -> str:
    """Return some words."""
    return " ".join(generator.choices(WORDS.split(), k=num_words))


def append_rows(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    """Add rows to a file of JSON lines."""
    with path.open("a", encoding="utf-8") as file:
        file.writelines(f"{json.dumps(row)}\n" for row in rows)


def write_project(folder: Path) -> None:
    """Write the recipes and their input into a folder."""
    generator = random.Random(0)
    for name, jobs in RECIPES.items():
        inputs = {key: None if key in RESULTS else f"{key}.jsonl" for key in list_inputs(name)}
        (folder / f"{name}.yaml").write_text(json.dumps({"name": name, "inputs": inputs, "jobs": jobs}))
    append_rows(folder / "words.jsonl", [{"text": make_text(generator, 2000)}])
    append_rows(
        folder / "items.jsonl",
        [{"task": "a", "id": "1", "query": "the", "choices": ["mill", "of"], "gold": 0}],
    )
    for number in range(3 * NUM_MARKS):
        has_mark = number < NUM_MARKS
        text = f"{make_text(generator, 40)} {name_mark(number) if has_mark else 'old'}"
        address = {"url": f"https://site{number}.example/page"}
        # Every second page has datatrove's layout.
        append_rows(
            folder / "pages.jsonl",
            [{"id": f"page{number}", "text": text, **({"metadata": address} if number % 2 else address)}],
        )
        prompt = f"{make_text(generator, 2)} {name_mark(NUM_MARKS + number) if has_mark else number}"
        append_rows(folder / "rows.jsonl", [{"prompt": prompt, "completion": "mill"}])
        append_rows(folder / "pairs.jsonl", [{"prompt": prompt, "chosen": "mill", "rejected": "town"}])
