"""Named switches for tokenmill's fast paths.

A *fast path* is an optimisation that has a simpler fallback, such as a Triton kernel or CUDA graphs. A
process with all fast paths off is in *plain mode*, the baseline of the first-step check.

Kernels call ``is_on`` each time they run, so a switch can be flipped on a model that is already built. Flip
switches only between steps, because activation recomputation must repeat its forward pass exactly. Flip them
on all ranks alike, because some fast paths change the communication. The switches are global to the process,
because backward passes run in another thread.

Inference has an exception: a ``PagedModel`` reads ``compile`` and ``cpu_kernels`` to choose its decoder when
it is built.

>>> with turned_off(["rope"]), recording_use() as used:
...     is_on("rope"), is_on("norm")
(False, True)
>>> used
{'norm'}
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Literal, get_args

import torch

FastPath = Literal[
    "norm", "rope", "swiglu", "cross_entropy", "attention", "attention_merge", "paged_attention",
    "grouped_mm", "convolution", "ssd", "quantized_matmul", "fp8_cast", "fla", "flash_library",
    "torch_grouped_mm", "wide_matmul", "adamw", "fused_accumulation", "direct_gather", "batched_collectives",
    "overlap", "cuda_graphs", "compile", "cpu_kernels",
]  # fmt: skip

TRITON_PATHS: Mapping[FastPath, str] = MappingProxyType(
    {
        "norm": "the RMSNorm kernel",
        "rope": "the RoPE kernel",
        "swiglu": "the SwiGLU kernel",
        "cross_entropy": "the cross-entropy kernel",
        "attention": "the attention kernel for soft caps and spans",
        "attention_merge": "the merge kernel of ring attention",
        "paged_attention": "the paged attention kernel",
        "grouped_mm": "the grouped matmul kernel",
        "convolution": "the causal convolution kernel",
        "ssd": "the Mamba-2 kernel",
        "quantized_matmul": "the kernel for quantized weights",
        "fp8_cast": "the FP8 cast kernel",
        "fla": "fla-core's scan",
    }
)
"""The fast paths that ``triton: false`` turns off."""

FAST_PATHS: Mapping[FastPath, str] = MappingProxyType(
    {
        **TRITON_PATHS,
        "flash_library": "FlashAttention-3 or 4",
        "torch_grouped_mm": "torch's grouped matmul",
        "wide_matmul": "torch's matmul into float32",
        "adamw": "fused AdamW",
        "fused_accumulation": "gradient accumulation inside matmuls",
        "direct_gather": "the gathering of weights in place",
        "batched_collectives": "the coalescing of collectives",
        "overlap": "the overlap of communication and computation",
        "cuda_graphs": "the replay of CUDA graphs",
        "compile": "torch.compile",
        "cpu_kernels": "the set of CPU kernels",
    }
)
"""Every fast path, with the description that messages use for it."""

_Reason = Literal["job", "block", "plain", "triton"]
# The fast paths that are off, by reason: ``turn_off`` ("job"), ``turned_off`` ("block"), and the options
# ``plain`` and ``triton``. When one reason ends, the paths that another reason turned off stay off.
_off: dict[_Reason, frozenset[FastPath]] = dict.fromkeys(get_args(_Reason), frozenset())
# With an entry for each path, torch.compile guards only the switches that a graph has read.
_is_on = dict.fromkeys(FAST_PATHS, True)
_recordings: list[set[FastPath]] = []


def is_on(name: FastPath) -> bool:
    """Return whether a fast path may be taken, and if so, record that it was used.

    Because of the recording, call this after all other conditions for the fast path.
    """
    if not _is_on[name]:
        return False
    if not torch.compiler.is_compiling():
        for used in _recordings:
            used.add(name)
    return True


def is_off(name: FastPath) -> bool:
    """Return whether a fast path is off, without recording a use."""
    return not _is_on[name]


def off_now() -> frozenset[FastPath]:
    """Return the fast paths that are off, for whatever reason."""
    return _off["job"] | _off["block"] | _off["plain"] | _off["triton"]


def turn_off(names: Iterable[FastPath]) -> None:
    """Turn off fast paths until the enclosing ``job_scope`` ends, or else for the whole process."""
    _set_off_paths("job", _off["job"].union(names))


def undo_turn_off() -> None:
    """Undo the calls of ``turn_off`` that earlier jobs made in this process.

    The ranks of a job must agree on the fast paths, and ranks in other processes have not seen those calls.
    """
    _set_off_paths("job", frozenset())


@contextlib.contextmanager
def turned_off(names: Iterable[FastPath]) -> Iterator[None]:
    """Turn off more fast paths inside a ``with`` block. Pass ``FAST_PATHS`` to get plain mode."""
    with _restoring("block"):
        _set_off_paths("block", _off["block"].union(names))
        yield


@contextlib.contextmanager
def job_scope(*, plain: bool = False, triton: bool = True) -> Iterator[None]:
    """Apply a job's ``plain`` and ``triton`` options inside a ``with`` block.

    Earlier calls of ``turn_off`` do not apply inside the block, and those made inside it end with it.
    """
    with _restoring("job"), _restoring("plain"), _restoring("triton"):
        undo_turn_off()
        set_plain(plain=plain)
        allow_triton(is_allowed=triton)
        yield


def set_plain(*, plain: bool) -> None:
    """Set the option ``plain`` for this process. Paths disabled by ``turn_off`` stay off."""
    _set_off_paths("plain", frozenset(FAST_PATHS if plain else ()))


def in_plain_mode() -> bool:
    """Return whether every fast path is off."""
    return not any(_is_on.values())


def allow_triton(*, is_allowed: bool) -> bool:
    """Set the option ``triton`` of this process, and return its former value."""
    was_allowed = not _off["triton"]
    _set_off_paths("triton", frozenset(() if is_allowed else TRITON_PATHS))
    return was_allowed


@contextlib.contextmanager
def recording_use() -> Iterator[set[FastPath]]:
    """Yield a set that collects the fast paths which this rank takes within the block."""
    _recordings.append(set())
    try:
        yield _recordings[-1]
    finally:
        _recordings.pop()


@contextlib.contextmanager
def _restoring(reason: _Reason) -> Iterator[None]:
    """Restore the fast paths that are off for one reason when the ``with`` block ends."""
    before = _off[reason]
    try:
        yield
    finally:
        _set_off_paths(reason, before)


def _set_off_paths(reason: _Reason, names: frozenset[FastPath]) -> None:
    """Replace the set of fast paths that are off for one reason, and update the switches."""
    assert names <= FAST_PATHS.keys(), f"no such fast paths: {sorted(names - FAST_PATHS.keys())}"
    _off[reason] = names
    off = off_now()
    _is_on.update({name: name not in off for name in FAST_PATHS})
