"""Stand-ins for the inputs of the recipe smollm3-whole: files of real size that take next to no disk."""

import itertools
import json
import random
import string
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from tools.lib.program import ROOT

RECIPE = "smollm3-whole"
_NUM_WORDS = 128_000
_NUM_SPECIAL = 256
_DOCUMENT_BYTES = 45 * 10**12
"""Text for 11 trillion tokens."""
_FILE_BYTES = 2 * 10**9
_ROW_BYTES = {"reasoning": 140 * 10**9, "conversations": 90 * 10**9, "preferences": 4 * 10**9}
"""Rough sizes of SmolTalk2's three parts as text."""


def read_recipe() -> Any:
    """Return the shipped file as plain values."""
    return yaml.safe_load((ROOT / f"configs/recipes/{RECIPE}.yaml").read_text())


def make_inputs(template: str) -> list[str]:
    """Write the inputs into the working folder; return the overrides that name them."""
    recipe = read_recipe()
    _write_tokenizer(Path("tokenizer"), template)
    _write_documents([job.get("config", {}).get("mixture", {}) for job in recipe["jobs"].values()])
    item = {"goal": "Open a jar.", "sol1": "Turn the lid.", "sol2": "Wait.", "label": 0}
    Path("piqa.jsonl").write_text(json.dumps(item) + "\n")
    paths = {"documents": "documents", "tokenizer": "tokenizer", "items": "piqa.jsonl"}
    overrides = [f"inputs.{name}={Path(path).absolute()}" for name, path in paths.items()]
    for name, size in _ROW_BYTES.items():
        folders = [str(Path(name, url.rpartition("=")[2]).absolute()) for url in recipe["inputs"][name]]
        for folder in folders:
            draw = random.Random(Path(folder).name)
            rows = [_make_row(draw, is_pair=name == "preferences") for _ in range(300)]
            _write_sparse(Path(folder), rows, size // len(folders))
        overrides.append(f"inputs.{name}={json.dumps(folders)}")
    return overrides


def _write_tokenizer(folder: Path, template: str) -> None:
    """Write a vocabulary of Llama 3's size, with a merge for every way to split a word, as that has."""
    letters = "Ġ" + string.ascii_lowercase
    longer = ("".join(each) for size in (2, 3, 4) for each in itertools.product(letters, repeat=size))
    words = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *longer][:_NUM_WORDS]
    merges = [(word[:cut], word[cut:]) for word in words for cut in range(1, len(word))]
    tokenizer = Tokenizer(models.BPE({word: number for number, word in enumerate(words)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    special = ["<|begin_of_text|>", "<|end_of_text|>", "<|im_start|>", "<|im_end|>"]
    special += [f"<|reserved_special_token_{number}|>" for number in range(_NUM_SPECIAL - len(special))]
    tokenizer.add_special_tokens(special)
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"eos_token": "<|im_end|>", "chat_template": template}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


def _write_documents(mixtures: Sequence[dict[str, float]]) -> None:
    shares = {name: max(each.get(name, 0) for each in mixtures) for name in itertools.chain(*mixtures)}
    for name, share in shares.items():
        draw = random.Random(name)
        rows = [{"text": _make_text(draw, 400)} for _ in range(40)]
        size = round(_DOCUMENT_BYTES * share / sum(shares.values()))
        _write_sparse(Path("documents", name.partition("/")[2]), rows, size)


def _make_text(draw: random.Random, num_words: int) -> str:
    words = ("the", "and", "sum", "two", "six", "ten", "add", "why", "now", "let", "see", "one")
    return " ".join(draw.choices(words, k=num_words))


def _make_row(draw: random.Random, *, is_pair: bool) -> dict[str, Any]:
    question = {"role": "user", "content": _make_text(draw, 50)}
    return {
        key: [question, {"role": "assistant", "content": _make_text(draw, 1000)}]
        for key in (("chosen", "rejected") if is_pair else ("messages",))
    }


def _write_sparse(folder: Path, rows: Sequence[dict[str, Any]], num_bytes: int) -> None:
    """Write hard links to a file that begins with the rows and ends in a hole."""
    if folder.exists():
        return
    folder.mkdir(parents=True)
    num_files = -(-num_bytes // _FILE_BYTES)
    first = folder / "00000.jsonl"
    with first.open("w") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)
        file.truncate(num_bytes // num_files)
    for number in range(1, num_files):
        (folder / f"{number:05}.jsonl").hardlink_to(first)
