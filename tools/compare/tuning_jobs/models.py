"""Rows and tiny models for tools.compare.tuning_jobs, and what transformers and PEFT make of the results."""

import json
import random
import sys
from collections.abc import Iterable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

sys.modules["fla"] = None  # type: ignore[assignment]  # transformers would use its GPU kernels on a CPU
peft, tokenizers, torch, transformers = map(import_module, ("peft", "tokenizers", "torch", "transformers"))

Conversation = Mapping[str, Any]
SYSTEM = "Sort the ticket."
MAX_NEW_TOKENS = 64
_LABELS = {"late": "shipping", "lost": "shipping", "overpriced": "billing", "broken": "repair"}
_THINGS = ("kettle", "lamp", "radio", "heater", "drill", "toaster", "fan", "clock", "mixer", "phone")
_PAIRS = [
    (f"{start} {thing} is {trouble}.", label)
    for start in ("My", "Hello, the", "Our new")
    for thing in _THINGS
    for trouble, label in _LABELS.items()
]
random.Random(0).shuffle(_PAIRS)
TEST, TRAIN = _PAIRS[:12], _PAIRS[12:]
_PARAMETERS = {"type": "object", "properties": {"team": {"type": "string"}}}
_TOOLS = [{"type": "function", "function": {"name": "notify", "parameters": _PARAMETERS}}]
"""The tool has no description, and the training must not add one."""
_TEAMS = {"shipping": ["shipping"], "repair": ["repair", "billing"], "billing": []}
_TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.content is string %}{{ m.content }}{% else %}"
    "{% for part in m.content %}{{ part.text or '<start_of_image>' }}{% endfor %}{% endif %}<|im_end|>\n"
    "{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_PAD = "<|endoftext|>"
_END = "<|im_end|>"
_IMAGE_TOKENS = {"boi_token": "<start_of_image>", "eoi_token": "<end_of_image>", "image_token": "<image>"}
_SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2}


def make_chats(pairs: Iterable[tuple[str, str]], system: str = "") -> list[Conversation]:
    """Return conversations that end in a label."""
    opening = [{"role": "system", "content": system}] if system else []
    return [
        {"messages": [*opening, {"role": "user", "content": text}, {"role": "assistant", "content": label}]}
        for text, label in pairs
    ]


def make_calls(pairs: Iterable[tuple[str, str]]) -> list[Conversation]:
    """Return conversations that end in one call, in two calls, or in words."""
    rows = make_chats(pairs)
    for row in rows:
        answer = row["messages"][-1]
        if calls := [{"name": "notify", "arguments": {"team": team}} for team in _TEAMS[answer["content"]]]:
            answer |= {"content": "", "tool_calls": [{"type": "function", "function": one} for one in calls]}
    return [{**row, "tools": _TOOLS} for row in rows]


def write_rows(name: str, rows: Iterable[Conversation]) -> None:
    """Write JSON lines."""
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def _make_tokenizer(named: Mapping[str, str]) -> Any:
    made = tokenizers.ByteLevelBPETokenizer()
    texts = [
        *map(json.dumps, make_calls(TRAIN) + make_chats(TRAIN, SYSTEM)),
        *["<tool_call>\n</tool_call>"] * 9,
    ]
    special = [_PAD, "<|im_start|>", _END, *named.values()]
    made.train_from_iterator(texts, vocab_size=512, special_tokens=special, show_progress=False)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer.from_str(made.to_str()),
        eos_token=_END,
        pad_token=_PAD,
        chat_template=_TEMPLATE,
        extra_special_tokens=dict(named),
    )


def write_base(model_type: str, **options: Any) -> None:
    """Write a random chat model to the folder ``base``; ``gemma3`` has an encoder and a processor."""
    torch.manual_seed(0)
    tokenizer = _make_tokenizer(_IMAGE_TOKENS if model_type == "gemma3" else {})
    options |= {
        **_SIZES,
        "vocab_size": len(tokenizer),
        "num_key_value_heads": 2,
        "max_position_embeddings": 1024,
    }
    options |= {"bos_token_id": None, "pad_token_id": 0, "eos_token_id": tokenizer.eos_token_id}
    if model_type == "gemma3":
        ids = {f"{name}_index": tokenizer.convert_tokens_to_ids(text) for name, text in _IMAGE_TOKENS.items()}
        encoder = {**_SIZES, "image_size": 16, "patch_size": 4}
        options = {"text_config": options, "vision_config": encoder, "mm_tokens_per_image": 4, **ids}
        images = transformers.Gemma3ImageProcessorPil(size={"height": 16, "width": 16})
        tokenizer = transformers.Gemma3Processor(images, tokenizer, _TEMPLATE, image_seq_length=4)
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(model_type, **options)
    )
    if model_type == "gemma3":  # zeros would hide the image
        torch.nn.init.normal_(model.model.multi_modal_projector.mm_input_projection_weight, std=0.1)
    model.save_pretrained("base")
    tokenizer.save_pretrained("base")


class Peer:
    """A model as transformers loads it."""

    def __init__(self, folder: str, **options: str) -> None:
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **options)
        self.model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, **options)

    def merge(self, adapter: str) -> None:
        """Merge an adapter with PEFT."""
        self.model = peft.PeftModel.from_pretrained(self.model, adapter).merge_and_unload()

    def encode(self, row: Conversation) -> list[int]:
        """Return the ids of the prompt before a row's last answer."""
        options = {"tools": row.get("tools"), "add_generation_prompt": True, "return_dict": False}
        return list(self.tokenizer.apply_chat_template(row["messages"][:-1], **options))

    def _score(self, ids: Sequence[int]) -> Any:
        return self.model(torch.tensor([ids])).logits[0].detach().log_softmax(-1)

    def score_first_tokens(self) -> Any:
        """Return the log-probabilities [test rows, vocabulary] of the first token of the answers."""
        return torch.stack([self._score(self.encode(row))[-1] for row in make_chats(TEST)])

    def measure_loss(self) -> float:
        """Return the loss per token of the test rows' answers, with their end tokens."""
        losses = []
        for row in make_chats(TEST):
            answer = self.tokenizer.encode(row["messages"][-1]["content"] + self.tokenizer.eos_token)
            scores = self._score(self.encode(row) + answer[:-1])[-len(answer) :]
            losses += [-float(each[token]) for each, token in zip(scores, answer, strict=True)]
        return sum(losses) / len(losses)

    def answer(self, row: Conversation) -> str:
        """Return the greedy answer."""
        ids = self.encode(row)
        [output] = self.model.generate(torch.tensor([ids]), do_sample=False, max_new_tokens=MAX_NEW_TOKENS)
        return str(self.tokenizer.decode(output[len(ids) :], skip_special_tokens=True))
