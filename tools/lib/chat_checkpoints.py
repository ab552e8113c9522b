"""Random checkpoints with a chat template and the record of a fine-tuning, and commands on them."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import tokenizers
import torch
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.tokens.tokenizer import Tokenizer, train
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.pretrained_config import files_of

SPECIAL = ["<|begin|>", "<|im_start|>", "<|im_end|>", "<|head|>", "<|body|>"]
_TEXTS = (
    "When do you close?",
    'Is 1 < 2 & "é" a letter?',
    "ChatML with a default system prompt",
    "headers after a begin token",
    "the system prompt within the first turn",
)
"""The tokenizer learns its merges from these."""


def tokenmill(*words: object, lines: Sequence[str] = ()) -> str:
    """Run a command in this process, and return what it prints."""
    done = CliRunner().invoke(app, list(map(str, words)), input="\n".join(lines))
    if done.exit_code:
        raise RuntimeError(done.output)
    return done.stdout


def write_model(folder: Path, template: str, system: str, variables: Mapping[str, Any]) -> Tokenizer:
    """Write a checkpoint with its tokenizer. It generates only letters, so its answers are valid text."""
    backend = tokenizers.Tokenizer.from_str(train(list(_TEXTS) * 3, vocab_size=320).data.decode())
    backend.add_special_tokens(SPECIAL)
    options = {"chat_template": template, "eos_token": "<|im_end|>", "bos_token": "<|begin|>"}
    files = {
        "tokenizer_config.json": json.dumps(options | {"add_bos_token": "bos_token" in template}).encode()
    }
    tokenizer = Tokenizer(backend.to_str().encode(), files=files)
    sizes = replace(preset("micro", tokenizer.vocab_size), num_layers=2, intermediate_size=512)
    sizes = replace(sizes, tied_embeddings=False)
    torch.manual_seed(0)
    weights = {
        name: each + 0.06 * torch.randn(each.shape) for name, each in Transformer(sizes).state_dict().items()
    }
    texts = [tokenizer.decode([index]) for index in range(tokenizer.vocab_size)]
    weights["head.weight"] *= torch.tensor([text.isascii() and text.isalpha() for text in texts])[:, None]
    extra = {
        "config": {"seq_len": 512},
        "tuning": {"system_prompt": system, "chat_template_kwargs": variables},
    }
    state = State(step=0, consumed_tokens=0, model=asdict(sizes), extra=extra)
    write_checkpoint(
        str(folder / "checkpoint"),
        ((f"model.{name}", each) for name, each in weights.items()),
        state,
        1 << 30,
    )
    (folder / "tokenizer").mkdir()
    for name, data in files_of(tokenizer).items():
        (folder / "tokenizer" / name).write_bytes(data)
    return tokenizer
