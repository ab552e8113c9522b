"""Round trip of a small random model of every family; for tools.compare.pretrained.

transformers makes the models ──► a run imports, writes text with and exports each ──► transformers reads them

Fused attention, the default of both programs, is compared with fused attention, and eager with eager. The two
round differently: transformers' own scores of Gemma 3 differ between them by more than the limit. The last
columns show that, without a limit.

``gradients`` is the largest difference from those of transformers in float32, as a share of the tensor's
largest value where that exceeds one. ``layouts`` is that between two ranks and one process, in float64.
"""

import contextlib
import json
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

import numpy as np
import torch
import yaml
from tools.lib import parity_runs
from tools.lib.manual_pages import list_written_pages
from tools.lib.program import ROOT, Row, new_row
from tools.lib.ranks import Ranks, succeeded
from tools.lib.runs import job_spec, run_cli

from tokenmill.kernels import attention
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.tokenizer import train

PEER = Path(__file__).with_name("families_peer.py")
FORMS = ("safetensors", "divided", "pytorch")
ACROSS = ("our default to their eager", "their default to their eager")
LAYOUTS = ("fsdp", "tp+sp", "pp-1f1b", "cp-zigzag")
LIMITS = {"scores": 1e-5, "gradients": 1e-4, "layouts": 1e-12}
"""Last word of a column -> its limit; all others must be zero."""
NUM_PROMPT, NUM_NEW = 8, 16
TEXTS = ("A text, with a number: 2026.", "Grüße\n\n  x = 1", "")

_SIZES = {
    "vocab_size": 384,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
_KINDS = ["sliding_attention", "sliding_attention", "full_attention"]
_WINDOW = {"sliding_window": 8, "layer_types": _KINDS}
_EXPERTS = {"num_experts_per_tok": 2}
_ROUTED = {**_EXPERTS, "n_routed_experts": 8, "moe_intermediate_size": 16}
_LATENT = {
    "num_key_value_heads": 4,
    "kv_lora_rank": 12,
    "q_lora_rank": 10,
    "qk_rope_head_dim": 4,
    "qk_nope_head_dim": 6,
    "v_head_dim": 8,
}
_DELTA_NET = {
    "head_dim": 16,
    "layer_types": ["linear_attention", "full_attention", "linear_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 6,
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
}
_GEMMA4 = {**_WINDOW, "head_dim": 8, "global_head_dim": 16, "final_logit_softcapping": 30.0}
_GEMMA4_LARGE = {**_GEMMA4, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
FAMILIES: Mapping[str, tuple[str, Mapping[str, Any]]] = {
    "llama": ("Llama", {}),
    "mistral": ("Mistral", {"sliding_window": 16}),
    "ministral3": (
        "Ministral3",
        {
            "head_dim": 8,
            "rope_parameters": {
                "rope_type": "yarn",
                "rope_theta": 500.0,
                "factor": 32.0,
                "original_max_position_embeddings": 8,
                "mscale": 1.0,
                "mscale_all_dim": 1.0,
                "llama_4_scaling_beta": 0.1,
            },
        },
    ),
    "mixtral": ("Mixtral", {**_EXPERTS, "num_local_experts": 4}),
    "qwen2": ("Qwen2", {"tie_word_embeddings": True}),
    "qwen3": ("Qwen3", {"head_dim": 12}),
    "qwen3_moe": (
        "Qwen3Moe",
        {**_EXPERTS, "num_experts": 4, "moe_intermediate_size": 16, "head_dim": 8, "norm_topk_prob": True},
    ),
    "smollm3": ("SmolLM3", {"no_rope_layer_interval": 2}),
    "smollm3-as-published": ("SmolLM3", {"no_rope_layer_interval": 4, "num_hidden_layers": 5}),
    "granite": (
        "Granite",
        {"embedding_multiplier": 12.0, "residual_multiplier": 0.22, "logits_scaling": 3.0},
    ),
    "olmo2": ("Olmo2", {}),
    "olmo3": ("Olmo3", _WINDOW),
    "phi3": ("Phi3", {"partial_rotary_factor": 0.5}),
    "glm4": ("Glm4", {"head_dim": 8}),
    "gemma2": ("Gemma2", {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 8}),
    "gemma3_text": (
        "Gemma3",
        {"head_dim": 8, "query_pre_attn_scalar": 8, "sliding_window": 8, "num_hidden_layers": 6},
    ),
    "gpt_oss": ("GptOss", {**_EXPERTS, "num_local_experts": 4, "head_dim": 8, "sliding_window": 8}),
    "deepseek_v3": (
        "DeepseekV3",
        {
            **_ROUTED,
            **_LATENT,
            "n_group": 4,
            "topk_group": 2,
            "first_k_dense_replace": 1,
            "scoring_func": "sigmoid",
        },
    ),
    "gemma4_text": (
        "Gemma4",
        {
            **_GEMMA4,
            "num_hidden_layers": 6,
            "layer_types": _KINDS * 2,
            "num_kv_shared_layers": 3,
            "use_double_wide_mlp": True,
            "hidden_size_per_layer_input": 8,
            "vocab_size_per_layer_input": _SIZES["vocab_size"],
        },
    ),
    "gemma4_text-experts": (
        "Gemma4",
        {
            **_GEMMA4_LARGE,
            "hidden_size_per_layer_input": 0,
            "enable_moe_block": True,
            "num_experts": 4,
            "top_k_experts": 2,
            "moe_intermediate_size": 16,
        },
    ),
    "gemma4_unified_text": ("Gemma4Unified", _GEMMA4_LARGE),
    "gpt2": ("GPT2", {}),
    "gpt_neox": ("GPTNeoX", {}),
    "qwen3_5_text": ("Qwen3_5", {**_DELTA_NET, "tie_word_embeddings": True}),
    "qwen3_5_moe_text": (
        "Qwen3_5Moe",
        {
            **_DELTA_NET,
            **_EXPERTS,
            "num_experts": 4,
            "moe_intermediate_size": 16,
            "shared_expert_intermediate_size": 24,
        },
    ),
    "glm4_moe": ("Glm4Moe", {**_ROUTED, "head_dim": 16, "attention_bias": True, "use_qk_norm": True}),
    "glm4_moe_lite": ("Glm4MoeLite", {**_ROUTED, **_LATENT}),
    "minimax_m2": ("MiniMaxM2", {**_EXPERTS, "num_local_experts": 4, "head_dim": 16, "rotary_dim": 8}),
    "seed_oss": ("SeedOss", {"head_dim": 16}),
    "mamba2": (
        "Mamba2",
        {"num_heads": 8, "head_dim": 8, "state_size": 16, "n_groups": 1, "intermediate_size": 64},
    ),
}
"""Family -> class of transformers, and options beside the sizes."""


LOST_IN_GGUF: Mapping[str, Mapping[str, Any]] = {
    "mistral": {"sliding_window": 16},
    "smollm3": {"no_rope_layers": (1,)},  # llama.cpp b11434 always takes every fourth block
}
"""Options that llama.cpp lacks, and that are therefore missing from its files."""
WITHOUT_GGUF = (
    *("gemma4_text", "gemma4_text-experts", "gemma4_unified_text", "gpt2", "gpt_neox"),
    *("glm4_moe", "glm4_moe_lite", "minimax_m2", "seed_oss"),
)
"""Families whose files from llama.cpp's converter are not compared: the manual does not promise them."""


def options_of(family: str) -> dict[str, Any]:
    """Everything that the configuration of a family's small model is made with."""
    return {**_SIZES, **FAMILIES[family][1]}


def difference(ours: Any, theirs: Any) -> float:
    """Largest difference of two arrays of scores."""
    return float(np.abs(ours - theirs).max())


def run(*command: str | Path) -> str:
    """Last line that a program prints; its errors are shown."""
    done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip().rpartition("\n")[2]


def write_job(folder: Path, names: Sequence[str]) -> None:
    """Write what the peer is asked: models, a tokenizer, ids."""
    pages = [path.read_text(encoding="utf-8") for path in list_written_pages(ROOT / "docs")]
    tokenizer = train(pages, vocab_size=_SIZES["vocab_size"])
    (folder / "tokenizer").mkdir()
    for name, data in {"tokenizer.json": tokenizer.data, **tokenizer.companions()}.items():
        (folder / "tokenizer" / name).write_bytes(data)
    generator = torch.Generator().manual_seed(0)
    job = {
        "families": {name: (FAMILIES[name][0], options_of(name)) for name in names},
        "ids": torch.randint(tokenizer.vocab_size, (2, 40), generator=generator).tolist(),
        "num_prompt": NUM_PROMPT,
        "num_new": NUM_NEW,
        "end_id": tokenizer.end_id,
        "texts": TEXTS,
        "text_ids": [tokenizer.encode(text) for text in TEXTS],
    }
    (folder / "job.json").write_text(json.dumps(job))


def export_all(folder: Path, names: Sequence[str]) -> None:
    """Import and export every model by one run, as a user would."""
    jobs: dict[str, Any] = {}
    for name in names:
        ports = {port: f"import-{name}.{port}" for port in ("checkpoint", "tokenizer")}
        config = {"dtype": "float32"}
        jobs[f"import-{name}"] = job_spec(
            "tokenmill.training.checkpointing.pretrained.run_import", {"model": name}
        )
        jobs[f"export-{name}"] = job_spec(
            "tokenmill.training.checkpointing.pretrained.run_export", ports, config
        )
    inputs = {name: str(folder / "theirs" / name / "safetensors") for name in names}
    (folder / "recipe.yaml").write_text(yaml.safe_dump({"name": "families", "inputs": inputs, "jobs": jobs}))
    run_cli("run", folder / "recipe.yaml", "--executor", "local", "--run-dir", folder / "run", "--quiet")
    (folder / "exports").mkdir()
    for name in names:
        (folder / "exports" / name).symlink_to(folder / "run" / "latest" / f"export-{name}" / "model")


@torch.no_grad()
def own_scores(path: Path, job: Mapping[str, Any]) -> dict[str, Any]:
    """Scores and greedy text of a folder, computed here; also scores by eager attention and in float64."""
    is_packed = path.name == "gguf"
    source = GgufModel(str(path / "model.gguf")) if is_packed else HfModel(str(path))
    lost = LOST_IN_GGUF.get(path.parent.name, {}) if is_packed else {}
    model = Transformer.from_tensors(replace(source.config, **lost), dict(source.tensors())).eval()
    text = job["ids"][0][:NUM_PROMPT]
    for _ in range(NUM_NEW):
        text = [*text, int(model.logits(model(torch.tensor([text]))[:, -1]).argmax())]
    logits = model.logits(model(torch.tensor(job["ids"]))).numpy()
    with patch.object(attention, "attention_fused", attention.attention_reference):
        eager = model.logits(model(torch.tensor(job["ids"]))).numpy()
    with patch.object(torch.Tensor, "float", torch.Tensor.double):
        exact = model.double().logits(model(torch.tensor(job["ids"]))).numpy()
    return {"logits": logits, "greedy": np.array(text[NUM_PROMPT:]), "eager": eager, "exact": exact}


def compare(peers: Sequence[str], folder: Path, llama_cpp: str = "", only: Sequence[str] = ()) -> list[Row]:
    """Rows of all families; prints a table with a line for each.

    Args:
        peers: Pythons with transformers; the first one makes the models.
        folder: an empty one.
        llama_cpp: checkout whose converter makes GGUF files of them; empty: there are none.
        only: the families to compare; empty: all.
    """
    names = only or list(FAMILIES)
    write_job(folder, names)
    versions = [run(peers[0], PEER, folder, "make")]
    if llama_cpp:
        directories = [folder / "theirs" / name for name in names if name not in WITHOUT_GGUF]
        versions.append(run(peers[0], PEER.with_name("families_gguf.py"), llama_cpp, *directories))
    job = json.loads((folder / "job.json").read_text())
    export_all(folder, names)
    table = {name: {**_of_forms(folder, name, job), **_of_export(folder, name)} for name in names}
    with contextlib.closing(Ranks(2)) as ranks:
        for name, cells in table.items():
            cells.update(_of_gradients(folder, name, job) | _of_layouts(folder, name, ranks))
    for peer in peers:
        version = run(peer, PEER, folder, "read")
        versions.append(version)
        answers = json.loads((folder / "read.json").read_text())
        for name, cells in table.items():
            if name not in answers:
                print(f"{version} does not know {name}")
                continue
            theirs, again = np.load(folder / "theirs" / name / "scores.npz"), np.load(folder / f"{name}.npz")
            label = version.partition(",")[0]
            cells[f"{label}: scores"] = difference(again["logits"], theirs["logits"])
            wrong = sum(
                one != other for one, other in zip(answers[name]["ids"], job["text_ids"], strict=True)
            )
            cells[f"{label}: ids, ends"] = wrong + sum(end != job["end_id"] for end in answers[name]["ends"])
    print("; ".join(dict.fromkeys(versions)))
    columns = sorted(next(iter(table.values())), key=lambda column: column in ACROSS)
    print("  ".join(["family".ljust(20), *columns]))
    for name, cells in table.items():
        texts = [f"{cells.get(column, np.nan):>{len(column)}.2g}" for column in columns]
        print("  ".join([f"{name:<20}", *texts]))
    return [
        new_row(f"{name}, {column}", value, "", at_most=LIMITS.get(column.split()[-1], 0))
        for name, cells in table.items()
        for column, value in cells.items()
        if column not in ACROSS
    ]


def _of_forms(folder: Path, name: str, job: Mapping[str, Any]) -> dict[str, float]:
    """Largest difference of scores by form, and greedy tokens that differ."""
    directory, cells, wrong = folder / "theirs" / name, {}, 0
    theirs = np.load(directory / "scores.npz")
    for form in (*FORMS, "gguf") if (directory / "gguf").exists() else FORMS:
        ours = own_scores(directory / form, job)
        cells[f"{form}: scores"] = difference(ours["logits"], theirs["logits"])
        if form == FORMS[0]:
            cells["eager: scores"] = difference(ours["eager"], theirs["eager"])
            cells["in float64: scores"] = difference(ours["exact"], theirs["exact"])
            for column, scores in zip(ACROSS, (ours, theirs), strict=True):
                cells[column] = difference(scores["logits"], theirs["eager"])
        wrong += int((ours["greedy"] != theirs["greedy"]).sum())
    return {**cells, "greedy": wrong}


def _of_gradients(folder: Path, name: str, job: Mapping[str, Any]) -> dict[str, float]:
    """Largest difference of the gradients of the mean loss."""
    source, ids = HfModel(str(folder / "theirs" / name / "safetensors")), torch.tensor(job["ids"])
    model = Transformer.from_tensors(source.config, dict(source.tensors()))
    torch.autograd.backward(model.loss(model(ids[:, :-1]), ids[:, 1:]) / ids[:, 1:].numel())
    theirs = dict(HfModel(str(folder / "theirs" / name / "gradients")).tensors())
    errors = (
        float(
            (cast("torch.Tensor", value.grad) - theirs[key]).abs().max()
            / theirs[key].abs().max().clamp(min=1)
        )
        for key, value in model.named_parameters()
    )
    return {"gradients": parity_runs.largest(errors)}


def _of_layouts(folder: Path, name: str, ranks: Ranks) -> dict[str, float]:
    """Largest relative difference of a training step's gradients in ``LAYOUTS`` from those of one process."""
    config = HfModel(str(folder / "theirs" / name / "safetensors")).config
    want, errors = parity_runs.alone(config, 1), []
    for case in map(parity_runs.TWO_RANKS.__getitem__, LAYOUTS):
        traces = succeeded(ranks.run(parity_runs.train, config, case.parallel, 1, mesh=case.mesh))
        errors.append(parity_runs.compare(traces, want).gradients)
    return {"layouts": parity_runs.largest(errors)}


def _of_export(folder: Path, name: str) -> dict[str, float]:
    """Tensors that import and export have changed."""
    one, other = (
        dict(HfModel(str(path)).tensors())
        for path in (folder / "theirs" / name / "safetensors", folder / "exports" / name)
    )
    return {"changed": sum(not torch.equal(other[key], value) for key, value in one.items())}
