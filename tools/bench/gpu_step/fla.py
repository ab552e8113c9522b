"""The FLOPs of the launches of fla-core's kernels, counted from the ``tl.dot`` in their source.

Their matmuls are priced as those of Triton's attention with as many keys as a chunk has positions.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

__all__ = ["fla_work"]


class _Matmuls(NamedTuple):
    """Numbers of matmuls for one head and a chunk of L positions, with keys of K and values of V channels."""

    lkv: float = 0
    llk: float = 0
    llv: float = 0
    lll: float = 0
    is_serial: bool = False
    """A program takes the chunks of a sequence one after the other."""


_MATMULS = {
    "chunk_fwd_kernel_h": _Matmuls(lkv=1, is_serial=True),
    "chunk_fwd_kernel_o": _Matmuls(lkv=1, llk=1, llv=1),
    "chunk_bwd_kernel_dh": _Matmuls(lkv=1, is_serial=True),
    "chunk_bwd_kernel_dqkwg": _Matmuls(lkv=2, llk=2, llv=1),
    "chunk_bwd_kernel_dv": _Matmuls(lkv=1, llk=1, llv=1),
    "chunk_bwd_kernel_dv_local": _Matmuls(llk=1, llv=1),
    # The next two work on the blocks of a triangle, and invert it with three matmuls for each exact one.
    "chunk_gated_delta_rule_fwd_kernel_intra_sub_chunk": _Matmuls(llk=0.375, lll=1),
    "chunk_gated_delta_rule_fwd_kernel_inter_solve": _Matmuls(llk=1, llv=0.75, lll=0.75),
    "chunk_gated_delta_rule_fwd_kernel_wy": _Matmuls(llk=1, llv=1),
    "chunk_gated_delta_rule_fwd_kernel_h_blockdim64": _Matmuls(lkv=2, is_serial=True),
    "chunk_gated_delta_rule_bwd_kernel_dhu_blockdim64": _Matmuls(lkv=3, is_serial=True),
    "chunk_gated_delta_rule_bwd_kernel_wy_dqkg": _Matmuls(lkv=3, llk=4, llv=3),
    "chunk_gated_delta_rule_bwd_kernel_wy": _Matmuls(llk=5, llv=2, lll=2),
}
_WITHOUT_MATMULS = ("l2norm_", "chunk_local_cumsum_")


def fla_work(name: str, named: Mapping[str, Any]) -> dict[str, Any]:
    """Return the work of a launch beyond moving its tensors once, from the kernel's name and arguments."""
    if name.startswith(_WITHOUT_MATMULS):
        return {}
    if name not in _MATMULS:
        raise KeyError(f"fla-core's kernel {name} has no price; count its matmuls in {__file__}")
    matmuls = _MATMULS[name]
    num_rows = named["g"].numel()  # tokens times heads
    chunk = named["BT"]
    key_dim = named["K"]
    value_dim = named.get("V", key_dim)
    with_state = (matmuls.lkv + named.get("USE_DW", 0)) * key_dim * value_dim
    within_chunk = chunk * (matmuls.llk * key_dim + matmuls.llv * value_dim + matmuls.lll * chunk)
    return {
        "kind": "triton",
        "flops": 2 * num_rows * (with_state + within_chunk),
        "head": min(key_dim, value_dim),
        "keys": chunk,
        "turns": math.ceil(named["T"] / chunk) if matmuls.is_serial else 0,
    }
