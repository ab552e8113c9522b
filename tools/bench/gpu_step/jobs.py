"""The jobs of bench/gpu_step, as recipes and overrides."""

import json
from dataclasses import dataclass
from typing import Any

__all__ = ["JOBS", "StepJob"]


@dataclass(frozen=True)
class StepJob:
    """A training, and the tokens/s that each of its GPUs must reach."""

    recipe: str
    overrides: tuple[str, ...] = ()
    at_least: int = 0
    stock: str = ""
    """A kernel of torch that is not used in place of ours because it would slow this job."""


def _settings(num_gpus: int, **config: Any) -> tuple[str, ...]:
    own = (f"jobs.train.config.{key}={json.dumps(value)}" for key, value in config.items())
    return (f"jobs.train.resources.tasks={num_gpus}", *own)


_QWEN = {"qk_norm": "head", "tied_embeddings": False, "num_kv_heads": 4}
_QWEN3_MOE = _QWEN | {
    "vocab_size": 151_936,
    "hidden_size": 2048,
    "num_layers": 48,
    "num_heads": 32,
    "head_dim": 128,
    "intermediate_size": 6144,
    "experts": {"num_experts": 128, "num_active": 8, "intermediate_size": 768, "balance_loss": 0.001},
}
_HYBRID = _QWEN | {
    "vocab_size": 248_320,
    "hidden_size": 4096,
    "num_layers": 32,
    "num_heads": 16,
    "head_dim": 256,
    "rope_dim": 64,
    "intermediate_size": 12_288,
    "attention_gate": True,
    "norm_adds_one": True,
    "delta_net": {"num_heads": 32, "num_key_heads": 16},
    "attention_layers": list(range(3, 32, 4)),
}
_GEMMA_2 = {
    "vocab_size": 256_000,
    "hidden_size": 2304,
    "num_layers": 26,
    "num_heads": 8,
    "num_kv_heads": 4,
    "head_dim": 256,
    "intermediate_size": 9216,
    "attention_soft_cap": 50.0,
}
"""The sizes and the soft cap of Gemma 2 2B, with Llama's blocks."""
_MOE_STEP = {"seq_len": 4096, "microbatch_size": 2, "batch_size": 128, "parallel": {"ep": 8}}
_HYBRID_STEP = {"seq_len": 4096, "batch_size": 16, "parallel": {}}
_MAMBA_STEP = {"seq_len": 2048, "microbatch_size": 16, "batch_size": 256, "parallel": {}}
_LONG_STEP = {"seq_len": 65_536, "batch_size": 1, "mask_documents": True, "parallel": {"cp": 8}}

JOBS = {
    "moe-30b": StepJob("llama-8b", _settings(32, model=_QWEN3_MOE, vocab_size=0, **_MOE_STEP), 8000),
    "hybrid-9b": StepJob("llama-8b", _settings(8, model=_HYBRID, vocab_size=0, **_HYBRID_STEP), 6300),
    "mamba2-130m": StepJob(
        "llama-8b", _settings(8, preset="mamba2-130m", vocab_size=50_288, **_MAMBA_STEP), 110_000, "RMSNorm"
    ),
    "llama-8b-65k": StepJob("llama-8b", _settings(8, **_LONG_STEP), 3300),
    "soft-cap-65k": StepJob(
        "llama-8b", _settings(8, model=_GEMMA_2, vocab_size=0, **_LONG_STEP), stock="FlexAttention"
    ),
    "llama-32b": StepJob("llama-32b", _settings(64, batch_size=256), 2280),
    "llama-8b": StepJob("llama-8b", at_least=9950),
    "sft-8b": StepJob("sft", at_least=10_400),
    "llama-1.2b": StepJob("llama-1.2b"),
    "llama-70b": StepJob("llama-70b"),
    "smollm3": StepJob("smollm3"),
    "long-context": StepJob("long-context", _settings(8, batch_size=4)),
}
"""The first three have two microbatches a step; llama-32b and long-context have a quarter of their batch."""
