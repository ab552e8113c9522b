"""Every Triton kernel of tokenmill with the outputs that a trial spoils, and the jobs that launch it."""

import ast
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

__all__ = ["JOBS", "SETUPS", "TARGETS", "Setup", "Target", "find_kernels"]

JOBS = ("pretraining", "sft", "serving")
_TRAINING = JOBS[:1]
_LEARNING = JOBS[:2]
_SERVING = JOBS[2:]


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A tiny model, and the options under which its jobs take certain kernels."""

    model: Mapping[str, Any] = field(default_factory=dict)
    options: Mapping[str, Any] = field(default_factory=dict)
    seq_len: int = 12
    dtype: str = "float32"
    """That of the trials; float32 allows a small fault, and a close comparison with plain mode."""
    min_ranks: int = 1


_EXPERTS = {"num_experts": 4, "num_active": 2, "intermediate_size": 32}
_MAMBA = {"intermediate_size": 0, "mamba": {"num_heads": 2, "head_dim": 32, "state_size": 16}}
_DELTA_NET = {"num_heads": 2, "num_key_heads": 1, "key_dim": 16, "value_dim": 16}
_SMOLLM2 = {"hidden_size": 576, "num_heads": 9, "num_kv_heads": 3, "head_dim": 64, "tied_embeddings": True}
SETUPS: Mapping[str, Setup] = {
    "dense": Setup(),
    "soft cap": Setup(model={"attention_soft_cap": 5.0}),
    "experts": Setup(model={"experts": _EXPERTS}, dtype="bfloat16"),  # torch's grouped matmul takes no other
    "odd experts": Setup(model={"experts": _EXPERTS | {"intermediate_size": 28}}),  # nor this width
    "Mamba-2": Setup(model=_MAMBA),
    "two chunks": Setup(model=_MAMBA, seq_len=72),
    "DeltaNet": Setup(model={"delta_net": _DELTA_NET}),
    "int4": Setup(options={"weights": "int4"}),
    "QLoRA": Setup(options={"nf4": True, "lora": {"rank": 4}}),
    "FP8": Setup(options={"fp8": True}, dtype="bfloat16"),
    "ring": Setup(options={"parallel": {"cp": 2}}, min_ranks=2),
    "SmolLM2": Setup(model=_SMOLLM2),
    "SmolLM2 with LoRA": Setup(model=_SMOLLM2, options={"lora": {"rank": 16}}),
}
SOUND_FAMILIES: Mapping[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    "dense": (("dense", "soft cap"), JOBS),
    "expert": (("experts", "odd experts"), JOBS),
    "recurrent": (("Mamba-2", "DeltaNet"), JOBS),
    "FP8": (("FP8",), _TRAINING),
    "QLoRA": (("QLoRA",), ("sft",)),
    "int4": (("int4",), _SERVING),
}
"""Family -> the setups that must raise no alarm with sound kernels, and the jobs that run them."""


@dataclass(frozen=True)
class Target:
    """A kernel in one direction."""

    kernel: str
    """Its module and function."""
    direction: str
    """The pass whose launches are spoiled: ``forward`` or ``backward``."""
    outputs: str
    """Names of the arguments that are spoiled."""
    path: str
    """The fast path that a job must name."""
    setup: str
    jobs: tuple[str, ...] = JOBS
    row_dim: int = -2
    """The dim of the outputs whose last index is the last row."""


def _backward(kernel: str, outputs: str, path: str, setup: str, row_dim: int = -2) -> Target:
    return Target(kernel, "backward", outputs, path, setup, _LEARNING, row_dim)


TARGETS = (
    Target("norm._forward_kernel", "forward", "normed", "norm", "dense"),
    _backward("norm._backward_kernel", "grad_inputs", "norm", "dense"),
    Target("rope._rotate_kernel", "forward", "outputs", "rope", "dense"),
    _backward("rope._rotate_kernel", "outputs", "rope", "dense"),
    Target("swiglu._forward_kernel", "forward", "outputs", "swiglu", "dense"),
    _backward("swiglu._backward_kernel", "grad_gate", "swiglu", "dense"),
    Target("swiglu._scaled_forward_kernel", "forward", "outputs", "swiglu", "odd experts"),
    _backward("swiglu._scaled_backward_kernel", "grad_gate", "swiglu", "odd experts"),
    Target("cross_entropy._statistics_kernel", "forward", "found", "cross_entropy", "dense", _LEARNING, -1),
    Target("cross_entropy._gradient_kernel", "forward", "scores", "cross_entropy", "dense", _LEARNING),
    Target("flash._forward_kernel", "forward", "out", "attention", "soft cap"),
    _backward("flash._delta_kernel", "delta", "attention", "soft cap", -1),
    _backward("flash._keys_kernel", "grad_key grad_value", "attention", "soft cap"),
    _backward("flash._queries_kernel", "grad_query", "attention", "soft cap"),
    Target("attention_merge._merge_kernel", "forward", "out", "attention_merge", "ring", _LEARNING),
    Target("paged_flash._part_kernel", "forward", "outs", "paged_attention", "dense", _SERVING, 0),
    Target("paged_flash._merge_kernel", "forward", "out", "paged_attention", "dense", _SERVING, 0),
    Target("grouped_mm._product_kernel", "forward", "outputs", "grouped_mm", "odd experts"),
    _backward("grouped_mm._product_kernel", "outputs", "grouped_mm", "odd experts"),
    _backward("grouped_mm._weight_kernel", "grad_weight", "grouped_mm", "odd experts"),
    _backward("grouped_mm._zero_idle_kernel", "grad", "torch_grouped_mm", "experts", 0),
    Target("convolution._forward_kernel", "forward", "y", "convolution", "Mamba-2"),
    _backward("convolution._taps_kernel", "grad_total", "convolution", "Mamba-2"),
    _backward("convolution._inputs_kernel", "grad_x", "convolution", "Mamba-2"),
    Target("ssd._states_kernel", "forward", "states", "ssd", "two chunks"),
    Target("ssd._scan_kernel", "forward", "y", "ssd", "Mamba-2", JOBS, 1),
    Target("packed_triton.matmul_kernel", "forward", "outputs", "quantized_matmul", "int4", _SERVING),
    Target("packed_triton.vector_kernel", "forward", "outputs", "quantized_matmul", "int4", _SERVING),
    Target("packed_triton.unpack_kernel", "forward", "outputs", "quantized_matmul", "QLoRA", ("sft",)),
    Target("packed_triton.unpack_kernel", "backward", "outputs", "quantized_matmul", "QLoRA", ("sft",)),
    Target("fp8._quantize_kernel", "forward", "values", "fp8_cast", "FP8", _TRAINING),
    Target("fp8._quantize_kernel", "backward", "values", "fp8_cast", "FP8", _TRAINING),
)


def find_kernels(folder: Path) -> dict[str, list[str]]:
    """Return the arguments of each Triton function below a folder that no other one calls, by its name."""
    kernels = {}
    for path in folder.rglob("*.py"):
        if "jit" not in (text := path.read_text()):
            continue
        functions = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.FunctionDef)]
        functions = [each for each in functions if any(map(_is_triton, each.decorator_list))]
        called = {node.id for each in functions for node in ast.walk(each) if isinstance(node, ast.Name)}
        for function in (each for each in functions if each.name not in called):
            kernels[f"{path.stem}.{function.name}"] = [each.arg for each in function.args.args]
    return kernels


def _is_triton(decorator: ast.expr) -> bool:
    return ast.unparse(decorator).partition("(")[0] in ("jit", "triton.jit")
