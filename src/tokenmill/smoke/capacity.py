"""The number of ranks that a smoke test may start on this machine, for recipes and for scripts."""

from tokenmill.base import system

_FEW_RANKS = 4
"""Number of ranks that a smoke test starts without checking the free memory."""
_MAX_RANKS = 16
_RANK_BYTES = 500_000_000
"""Memory of a process that has imported torch and a framework, together with its worker."""


def fits_here(num_ranks: int) -> bool:
    """Return whether this machine has the memory for ``num_ranks`` ranks, and would start them in minutes."""
    if num_ranks <= _FEW_RANKS:
        return True
    available_bytes = system.read_available_bytes()
    if available_bytes is None:  # as on macOS, where half of the memory is assumed to be free
        available_bytes = system.read_physical_bytes() // 2
    return num_ranks <= min(_MAX_RANKS, available_bytes // _RANK_BYTES)
