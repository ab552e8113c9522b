"""The part of ``verdicts`` that transformers computes: the tiny base model, and the right answers."""

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tokenizers
import torch
import transformers
from tools.compare.verdicts.rows import Item, draw_pretraining

_START = "<|im_start|>"
_END = "<|im_end|>"
_IGNORED = -100
_NUM_STEPS = 400
_BATCH_SIZE = 32


def _write_prompt(item: Item) -> str:
    return f"{_START}user\n{item.question}{_END}\n{_START}assistant\n"


def _predict(model: Any, tokenizer: Any, items: Sequence[Item]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return logits (rows, vocabulary, positions) and targets (rows, positions) of the right answers."""
    prompts = tokenizer([_write_prompt(each) for each in items], add_special_tokens=False).input_ids
    answers = tokenizer([each.right + _END for each in items], add_special_tokens=False).input_ids
    pairs = list(zip(prompts, answers, strict=True))
    pad = torch.nn.utils.rnn.pad_sequence  # at the end, which causal attention hides from the rest
    ids = pad([torch.tensor(prompt + answer[:-1]) for prompt, answer in pairs], batch_first=True)
    hidden = model.model(ids, use_cache=False).last_hidden_state
    places = pad([torch.arange(len(answer)) + len(prompt) - 1 for prompt, answer in pairs], batch_first=True)
    logits = model.lm_head(hidden.take_along_dim(places[..., None], dim=1))
    targets = pad([torch.tensor(each) for each in answers], batch_first=True, padding_value=_IGNORED)
    return logits.transpose(1, 2), targets


def pretrain(folder: Path) -> None:
    """Write a tiny Llama that knows half of the task, as a Hugging Face folder."""
    rng = random.Random(0)
    torch.manual_seed(0)
    texts = [f"user\n{each.question}\nassistant\n{each.right}" for each in draw_pretraining(2000, rng)]
    trained = tokenizers.ByteLevelBPETokenizer()
    trained.train_from_iterator(texts, vocab_size=1000, special_tokens=[_START, _END], show_progress=False)
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(trained.to_str()), eos_token=_END
    )
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=4,
        initializer_range=0.1,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    model = transformers.LlamaForCausalLM(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, _NUM_STEPS)
    for _ in range(_NUM_STEPS):
        logits, targets = _predict(model, tokenizer, draw_pretraining(_BATCH_SIZE, rng))
        torch.nn.functional.cross_entropy(logits, targets).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


@torch.no_grad()
def measure_right(folder: Path, tokenizer: Any, items: Sequence[Item], *, is_sampled: bool) -> float:
    """Return the share of a model's answers that are exactly right, and end there.

    One forward pass suffices: a greedy answer is right if each right token has the highest logit, and a
    sampled one with the product of their probabilities.
    """
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    logits, targets = _predict(model, tokenizer, items)
    if is_sampled:
        losses = torch.nn.functional.cross_entropy(logits, targets, reduction="none")
        return float((-losses.sum(1)).exp().mean())
    return float(((logits.argmax(1) == targets) | (targets == _IGNORED)).all(1).float().mean())
