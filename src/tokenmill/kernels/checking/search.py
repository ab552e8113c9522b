"""The search for the fast paths that make a computation differ from plain mode.

It begins in plain mode and turns fast paths on again, half of the remaining ones at a time. So it finds
several faulty ones, also one that only takes over from another, and has measured what it leaves on.
"""

import traceback
from collections.abc import Callable, Collection, Mapping, Sequence

from tokenmill.kernels.checking.fast_paths import FAST_PATHS, FastPath, is_off, off_now, turned_off

__all__: list[str] = []

_CLEARED_SHARE = 0.75
"""A pass must come this far below the mismatch. Otherwise a fault just at the tolerance would pass, and the
sound kernel whose rounding tips it over would be blamed."""
_PATH_OF_CODE: Mapping[str, FastPath] = {
    "tokenmill.kernels.grouped_mm.grouped_mm_torch": "torch_grouped_mm",
    "tokenmill.kernels.grouped_mm._ZeroIdleGradients": "torch_grouped_mm",
    **{f"tokenmill.kernels.{name}": name for name in FAST_PATHS if name != "attention"},
    "tokenmill.kernels.flash": "attention",
    "tokenmill.kernels.paged_flash": "paged_attention",
    "tokenmill.inference.gpu.graphs": "cuda_graphs",
    "tokenmill.kernels.packed_products": "quantized_matmul",
    "tokenmill.kernels.packed_triton": "quantized_matmul",
    "tokenmill.kernels.matmuls.fp8": "fp8_cast",
    "tokenmill.kernels.matmuls.wide": "wide_matmul",
    "tokenmill.kernels.libraries.flash_versions": "flash_library",
    "tokenmill.parallel.linear": "fused_accumulation",
    "fla": "fla",
    "torch._dynamo": "compile",
    "torch._inductor": "compile",
}
"""Function, class, module or package -> the fast path suspected of an error in it; the first match counts."""


def find_faulty(
    measure: Callable[[], float], used: Collection[FastPath], excess: float
) -> tuple[FastPath, ...]:
    """Return the fast paths without which a mismatch is gone; none if they do not explain it.

    That is so if plain mode differs from itself, or if the mismatch does not come again.

    Args:
        measure: computes with the fast paths that are on, and returns the deviation from plain mode in
            multiples of its tolerance; NaN or infinity for a failure. It must be the same on all ranks.
        used: the fast paths that any rank took in the mismatch.
        excess: what ``measure`` returned for the mismatch.
    """
    limit = _CLEARED_SHARE * excess if _CLEARED_SHARE * excess < 1 else 1.0
    candidates = [name for name in FAST_PATHS if name not in off_now()]
    off = set(candidates)

    def agrees_with(names: Sequence[FastPath]) -> bool:
        with turned_off(off.difference(names)):
            return measure() <= limit

    def clear(names: Sequence[FastPath]) -> None:
        if not names or agrees_with(names):
            off.difference_update(names)
        elif len(names) > 1:
            clear(names[: len(names) // 2])
            clear(names[len(names) // 2 :])

    if not agrees_with(()):
        return ()
    clear([name for name in candidates if name in used])
    clear([name for name in candidates if name not in used])
    return tuple(name for name in candidates if name in off)


def find_suspect(error: Exception) -> FastPath | None:
    """Return the innermost fast path in an error's traceback that is still on."""
    for frame, _ in reversed(list(traceback.walk_tb(error.__traceback__))):
        module = frame.f_globals.get("__name__")
        if module == "torch._dynamo.eval_frame":  # torch wraps recomputation in it, compiled or not
            continue
        for prefix, name in _PATH_OF_CODE.items():
            if f"{module}.{frame.f_code.co_qualname}.".startswith(f"{prefix}.") and not is_off(name):
                return name
    return None
