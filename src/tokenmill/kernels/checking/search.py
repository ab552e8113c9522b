"""The search for the fast paths that make a computation differ from plain mode.

The first-step check runs this search after a mismatch. It starts in plain mode, with all fast paths off, and
turns them back on in groups. A group that brings the mismatch back is split in half, and each half is tried.
This finds several faulty paths, including one that is used only when another is off. It also means that the
combination of paths that stays on has been measured.
"""

import traceback
from collections.abc import Callable, Collection, Mapping, Sequence

from tokenmill.kernels.checking.fast_paths import FAST_PATHS, FastPath, is_off, off_now, turned_off

_CLEARED_SHARE = 0.75
"""Fraction of the original mismatch that a pass must stay below to count as agreeing.

Without this margin, a fault right at the tolerance would pass, and the correct kernel whose rounding tips it
over the tolerance would be blamed.
"""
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
"""The fast path to suspect for an error in a function, class, module or package.

The first matching entry counts.
"""


def find_faulty(
    measure: Callable[[], float], used: Collection[FastPath], excess: float
) -> tuple[FastPath, ...]:
    """Return the fast paths that must be turned off to remove a mismatch with plain mode.

    Returns an empty tuple if the fast paths do not explain the mismatch. That happens if plain mode differs
    from itself, or if the mismatch does not occur again.

    Args:
        measure: runs the computation with the fast paths that are on, and returns its deviation from plain
            mode in multiples of the tolerance. It returns NaN or infinity for a failure. The result must be
            the same on all ranks.
        used: the fast paths that any rank took in the pass with the mismatch.
        excess: the result of ``measure`` for that pass.
    """
    # Not ``min``, because the limit must be 1 if ``excess`` is NaN.
    limit = _CLEARED_SHARE * excess if _CLEARED_SHARE * excess < 1 else 1.0
    candidates = [name for name in FAST_PATHS if name not in off_now()]
    suspects = set(candidates)  # these stay off until a pass shows that they are correct

    def agrees_with(names: Sequence[FastPath]) -> bool:
        """Return whether the result matches plain mode with ``names`` and all cleared paths on."""
        with turned_off(suspects.difference(names)):
            return measure() <= limit

    def clear(names: Sequence[FastPath]) -> None:
        """Remove the correct paths among ``names`` from the suspects, by bisection."""
        if not names or agrees_with(names):
            suspects.difference_update(names)
        elif len(names) > 1:
            middle = len(names) // 2
            clear(names[:middle])
            clear(names[middle:])

    if not agrees_with(()):  # plain mode differs from itself
        return ()
    # Try the paths that were used first. The others may only come into use when a faulty path is off.
    clear([name for name in candidates if name in used])
    clear([name for name in candidates if name not in used])
    return tuple(name for name in candidates if name in suspects)


def find_suspect(error: Exception) -> FastPath | None:
    """Return the fast path to blame for an error, judging by the innermost matching traceback frame.

    Fast paths that are off are skipped. Returns None if no frame belongs to a fast path that is on.
    """
    for frame, _ in reversed(list(traceback.walk_tb(error.__traceback__))):
        module = frame.f_globals.get("__name__")
        if module == "torch._dynamo.eval_frame":  # wraps activation recomputation even without compilation
            continue
        for prefix, name in _PATH_OF_CODE.items():
            if f"{module}.{frame.f_code.co_qualname}.".startswith(f"{prefix}.") and not is_off(name):
                return name
    return None
