"""The small models of tools.compare.lifecycle, and the text that they are trained on.

Every family of the product's table is a case. It has the options of compare/pretrained, or the defaults of
transformers if it has none there. Sizes are multiples of 32, so that every quantization has whole blocks.
"""

import json
import random
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from tools.compare.pretrained import families

from tokenmill.models.huggingface.family_table import FAMILIES
from tokenmill.models.huggingface.variants import TEXT_TYPES
from tokenmill.tokens.tokenizer import train

DTYPES = ("float32", "bfloat16")
SIZES: Mapping[str, Any] = {
    "vocab_size": 384,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
_HEADS = {"head_dim": 16}
_EXPERTS = {"moe_intermediate_size": 32}
_THREE = {"num_hidden_layers": 3}
_GEMMA = {**_HEADS, "query_pre_attn_scalar": 16}
_GEMMA4 = {**_HEADS, "global_head_dim": 32}
_QWEN3_5 = {**_THREE, "head_dim": 32}
_LATENT = {
    **_EXPERTS,
    "kv_lora_rank": 32,
    "q_lora_rank": 32,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 32,
    "v_head_dim": 16,
}
_CHANGES: Mapping[str, Mapping[str, Any]] = {
    "mistral": {"sliding_window": None},
    "ministral3": _HEADS,
    "qwen3": {"head_dim": 32},
    "qwen3_moe": {**_HEADS, **_EXPERTS},
    "smollm3": {"no_rope_layer_interval": 4, "num_hidden_layers": 4},
    "olmo3": {"num_hidden_layers": 4, "layer_types": None},
    "glm4": _HEADS,
    "gemma2": _GEMMA,
    "gemma3_text": _GEMMA,
    "gpt_oss": _HEADS,
    "deepseek_v3": _LATENT,
    "glm4_moe": _EXPERTS,
    "glm4_moe_lite": _LATENT,
    "seed_oss": {"head_dim": 32},
    "gemma4_text": {**_GEMMA4, "hidden_size_per_layer_input": 32},
    "gemma4_text-experts": {**_GEMMA4, **_THREE, **_EXPERTS},
    "gemma4_unified_text": {**_GEMMA4, **_THREE},
    "qwen3_5_text": {**_QWEN3_5, "linear_num_value_heads": 16},
    "qwen3_5_moe_text": {**_QWEN3_5, **_EXPERTS, "shared_expert_intermediate_size": 32},
    "mamba2": {"head_dim": 16, "chunk_size": 16},
}
"""Case -> options that replace those of compare/pretrained, to fit ``SIZES`` or published models."""
_VARIANTS: Mapping[str, Mapping[str, Any]] = {
    "mistral-window": {"sliding_window": 16},
    "gemma4_text-experts": {},
}
"""Further cases, FAMILY-NAME, for published models that allow other steps than the rest of their family."""

_ENCODER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_QWEN_ENCODER = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "patch_size": 2}
_WRAPPERS: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "mistral3": ("ministral3", {"vision_config": _ENCODER}),
    "qwen3_5": ("qwen3_5_text", {"vision_config": {**_QWEN_ENCODER, "out_hidden_size": 64}}),
    "qwen3_5_moe": ("qwen3_5_moe_text", {"vision_config": {**_QWEN_ENCODER, "out_hidden_size": 64}}),
    "qwen2_5_vl": ("qwen2", {"vision_config": {**_QWEN_ENCODER, "out_hidden_size": 64}}),
    "qwen3_vl": ("qwen3", {"vision_config": {**_QWEN_ENCODER, "out_hidden_size": 64}}),
    "gemma3": ("gemma3_text", {"vision_config": {**_ENCODER, "image_size": 32, "patch_size": 2}}),
    "gemma4": (
        "gemma4_text",
        {
            "vision_config": {**_ENCODER, "num_key_value_heads": 2, "position_embedding_size": 4},
            "audio_config": {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2},
        },
    ),
    "gemma4_unified": (
        "gemma4_unified_text",
        {
            "vision_config": {
                "patch_size": 2,
                "mm_embed_dim": 16,
                "mm_posemb_size": 4,
                "output_proj_dims": 16,
            },
            "audio_config": {"audio_embed_dim": 16},
        },
    ),
}
"""``model_type`` of a multimodal model -> the case of its decoder, and the options of its encoders."""
_SECTIONS: Mapping[str, Sequence[int]] = {"qwen2_5_vl": [4, 2, 2], "qwen3_vl": [8, 4, 4]}
"""Multimodal models whose decoder has a class of its own -> the sections of its RoPE."""

_BOS, _START, _END = "<bos>", "<|im_start|>", "<|im_end|>"
_TEMPLATE = (
    "{% for message in messages %}"
    "<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
_REJECTED = "no no no"


@dataclass(frozen=True, kw_only=True)
class Case:
    """A small model, as transformers is asked to make it."""

    name: str
    model_type: str
    """That of its decoder."""
    options: Mapping[str, Any]
    wrapper: str = ""
    """``model_type`` of the multimodal model around the decoder; empty: there is none."""
    encoders: Mapping[str, Any] = field(default_factory=dict)


def _decoder_case(name: str) -> Case:
    model_type = name.partition("-")[0]
    _, options = families.FAMILIES.get(name) or families.FAMILIES.get(model_type) or ("", {})
    changes = {**_CHANGES.get(name, {}), **_VARIANTS.get(name, {})}
    return Case(name=name, model_type=model_type, options={**SIZES, **options, **changes})


def list_cases() -> dict[str, Case]:
    """Return a case for every family and every multimodal model that the product reads, by name.

    Raises:
        LookupError: a multimodal model has no entry here.
    """
    if missing := sorted(TEXT_TYPES.keys() - _WRAPPERS.keys()):
        raise LookupError(
            f"no small model of {', '.join(missing)}: add its decoder and the options of small encoders to "
            "_WRAPPERS in tools/compare/lifecycle/cases.py"
        )
    cases = {name: _decoder_case(name) for name in (*FAMILIES, *_VARIANTS)}
    for name, (decoder, encoders) in _WRAPPERS.items():
        text = cases[decoder]
        if name in _SECTIONS:
            rope = {"rope_type": "default", "mrope_section": _SECTIONS[name]}
            text = replace(text, model_type=f"{name}_text", options={**text.options, "rope_parameters": rope})
        cases[name] = replace(text, name=name, wrapper=name, encoders=encoders)
    return dict(sorted(cases.items()))


@dataclass(frozen=True, kw_only=True)
class Material:
    """Inputs of all cases: a folder with tokenizer and rows, and the text that scores are taken on."""

    folder: Path
    text: str
    ids: list[int]
    end_id: int
    pairs: list[list[int]]
    """Ids of a conversation with its chosen answer, then with its rejected one, for some of DPO's pairs."""


def _write_rows(path: Path, rows: Iterable[Mapping[str, Any]]) -> None:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_material(folder: Path) -> Material:
    """Write a tokenizer, documents, conversations and preferences, always of the same made-up words."""
    draw = random.Random(0)
    words = ["".join(draw.choices("aeioubdklmnrst", k=draw.randint(2, 6))) for _ in range(200)]

    def sentence(length: int) -> str:
        return " ".join(draw.choices(words, k=length))

    documents = [sentence(20) for _ in range(100)]
    tokenizer = train(documents, vocab_size=SIZES["vocab_size"], special_tokens=(_END, _START, _BOS))
    (folder / "tokenizer").mkdir(parents=True)
    (folder / "tokenizer/tokenizer.json").write_bytes(tokenizer.data)
    special = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": _BOS, "eos_token": _END}
    (folder / "tokenizer/tokenizer_config.json").write_text(
        json.dumps(special | {"chat_template": _TEMPLATE})
    )
    turns = [(sentence(3), sentence(2 + number % 4)) for number in range(8)]
    _write_rows(
        folder / "documents.jsonl", ({"id": str(n), "text": text} for n, text in enumerate(documents))
    )
    _write_rows(folder / "conversations.jsonl", ({"prompt": a, "completion": b} for a, b in turns))
    preferences = [
        {
            "prompt": [{"role": "user", "content": prompt}],
            "chosen": [{"role": "assistant", "content": answer}],
            "rejected": [{"role": "assistant", "content": _REJECTED}],
        }
        for prompt, answer in turns
    ]
    _write_rows(folder / "preferences.jsonl", preferences)
    pairs = [
        tokenizer.backend().encode(f"{_START}user\n{prompt}{_END}\n{_START}assistant\n{answer}{_END}").ids
        for prompt, chosen in turns[:4]
        for answer in (chosen, _REJECTED)
    ]
    text = sentence(100)
    return Material(
        folder=folder, text=text, ids=tokenizer.encode(text)[:64], end_id=tokenizer.end_id, pairs=pairs
    )
