"""Read and set this process's environment variables.

Libraries such as torch are configured through environment variables, for which tokenmill sets defaults. This
module remembers which values are such defaults, so that they can be changed later without ever overriding a
value that the user has set.
"""

import contextlib
import os
import sys
from collections.abc import Iterable, Iterator, Mapping

from tokenmill.base import system

NETWORK_INTERFACE = "TOKENMILL_NETWORK_INTERFACE"
"""Variable that names the interface over which the ranks of a gang connect."""
SITE_BINDS_CORES = "TOKENMILL_SITE_BINDS_CORES"
"""Variable that is set if the site decides on which cores ranks run, so that they do not bind themselves."""
LOOPBACK_SOCKETS = {
    "GLOO_SOCKET_IFNAME": system.LOOPBACK_INTERFACE,
    "NCCL_SOCKET_IFNAME": f"={system.LOOPBACK_INTERFACE}",
}
"""Variables that keep the ports of gloo and NCCL off the network, for ranks that share a node."""
ALLOCATOR_VARIABLES = ("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF")
"""The variables from which torch reads the options of its GPU allocator."""
_defaults: dict[str, str] = {}
"""The values that ``set_defaults`` has set. A later job in the same process may replace them."""


def variable(name: str) -> str:
    """Return the value of an environment variable, or an empty string if it is not set."""
    return os.environ.get(name, "")


def variables() -> dict[str, str]:
    """Return a copy of all environment variables."""
    return dict(os.environ)


def user_variable(name: str) -> str:
    """Return a variable's value, or an empty string if it is unset or is one of tokenmill's defaults."""
    return "" if variable(name) == _defaults.get(name) else variable(name)


def count_free_cores(workers: int = 0) -> int:
    """Return the number of this machine's cores that models may run on.

    The limits are the process's affinity, a container's quota, ``OMP_NUM_THREADS``, and ``workers`` unless it
    is 0.
    """
    limit = variable("OMP_NUM_THREADS").partition(",")[0].strip()
    limits = [system.count_cores(), system.read_core_quota(), workers, int(limit) if limit.isdigit() else 0]
    return min(filter(None, limits))


def read_allocated_bytes() -> int:
    """Return the bytes of memory that SLURM has allocated on this node, or else the node's total."""
    megabytes = int(variable("SLURM_MEM_PER_NODE") or 0)
    if not megabytes:
        megabytes = int(variable("SLURM_MEM_PER_CPU") or 0) * int(variable("SLURM_CPUS_ON_NODE") or 0)
    return megabytes * 2**20 or system.read_physical_bytes()


@contextlib.contextmanager
def use_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable for the duration of the block, for child processes to inherit."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before


def set_variables(values: Mapping[str, str]) -> None:
    """Set environment variables, overwriting any existing values."""
    os.environ.update(values)


def unset_variables(names: Iterable[str]) -> None:
    """Remove variables, if they are set."""
    for name in names:
        os.environ.pop(name, None)


def set_defaults(values: Mapping[str, str]) -> None:
    """Set environment variables, except for any that the user has set."""
    for name, value in values.items():
        if not user_variable(name):
            os.environ[name] = value
            _defaults[name] = value


def unset_defaults(names: Iterable[str]) -> None:
    """Remove environment variables, except for any that the user has set."""
    for name in names:
        if not user_variable(name):
            os.environ.pop(name, None)
            _defaults.pop(name, None)


def use_utf8() -> None:
    """Restart this process in UTF-8 mode if file names and arguments would otherwise be ASCII.

    Python enables UTF-8 mode by itself in the C locale (PEP 540) unless that is turned off, and the mode
    cannot be changed after startup. So this function re-executes the process. The encoding of the process's
    own standard streams is kept, while the tasks that it starts write UTF-8 logs.
    """
    can_restart = sys.argv[0] not in ("", "-", "-c") and "utf8" not in sys._xoptions
    if sys.getfilesystemencoding() == "ascii" and can_restart:
        variables = {"PYTHONIOENCODING": "ascii", **os.environ, "PYTHONUTF8": "1"}
        os.execve(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]], variables)  # noqa: S606
    if "utf" not in variable("PYTHONIOENCODING").lower():
        os.environ.pop("PYTHONIOENCODING", None)  # tasks print into logs, which are read as UTF-8
