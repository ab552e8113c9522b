"""Detect a node's fast network (its fabric), and alert if NCCL uses TCP sockets instead.

Such a job would still run, but many times slower. Training jobs start NCCL inside ``reporting_transport``,
and ``tokenmill doctor`` uses the same detection.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tokenmill.errors import GangError
from tokenmill.executors.gangs.nccl_log import NcclLog, capture_nccl_log, read_nccl_settings
from tokenmill.run_folder.jobs.job import Task

TRANSPORT_KEY = "nccl"
"""Key in ``Task.findings`` for NCCL's network, its links, and the name of any unused fabric."""
_PLUGIN_FIX = "put aws-ofi-nccl and libfabric on LD_LIBRARY_PATH, as in the site example_{}"
FABRIC_FIXES = {
    "InfiniBand": "the job needs libibverbs and /dev/infiniband, also in a container",
    "Slingshot": _PLUGIN_FIX.format("slingshot"),
    "EFA": _PLUGIN_FIX.format("efa"),
}
_CHOOSING_SETTINGS = ("NCCL_NET", "NCCL_NET_PLUGIN", "NCCL_IB_DISABLE", "NCCL_IB_HCA", "FI_PROVIDER")
"""The settings with which a user can choose or disable a network. The alert names those that are set."""
_AMAZON_PCI_VENDOR = "0x1d0f"
_ROOT = Path("/")


def find_fabric() -> str:
    """Return the name of this node's fast network; empty if it has none."""
    # A container sees the host's /sys even if it lacks the devices, which is a common cause of sockets.
    if any(_ROOT.glob("sys/class/cxi/cxi*")) or any(_ROOT.glob("dev/cxi[0-9]*")):
        return "Slingshot"
    # Ports without a cable are listed too, and so are many plain Ethernet cards.
    for port in sorted(_ROOT.glob("sys/class/infiniband/*/ports/*")):
        if not _read(port / "state").endswith("ACTIVE"):
            continue
        if _read(port.parents[1] / "device/vendor") == _AMAZON_PCI_VENDOR:
            return "EFA"
        if _read(port / "link_layer") == "InfiniBand":
            return "InfiniBand"
    return ""


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8").strip()
    except OSError:
        return ""


@contextlib.contextmanager
def reporting_transport(task: Task, *, spans_nodes: bool) -> Iterator[None]:
    """Log which transport NCCL chooses in the block, and alert if the node's fast network is unused.

    The block must start NCCL and run a collective.
    """
    with capture_nccl_log() as log:
        try:
            yield
        except (GangError, RuntimeError):  # torch raises RuntimeError
            _log_clues(task, log)
            raise
    transport = log.read()
    task.log.info("%s", transport.describe(spans_nodes=spans_nodes))
    unused_fabric = find_fabric() if spans_nodes and transport.uses_sockets else ""
    task.findings[TRANSPORT_KEY] = {
        "network": transport.network_label if spans_nodes else "",
        "links": list(transport.links),
        "unused_fabric": unused_fabric,
    }
    if not unused_fabric:
        return
    _log_clues(task, log)
    task.findings[TRANSPORT_KEY]["clues"] = [task.redact(clue) for clue in log.clues]
    settings = read_nccl_settings()
    setting_hints = [f"check {name}={settings[name]}" for name in _CHOOSING_SETTINGS if settings.get(name)]
    fix = "; ".join([*setting_hints, FABRIC_FIXES[unused_fabric]])
    text = f"NCCL uses TCP sockets between nodes, although {task.host} has {unused_fabric}: {fix}"
    task.alert("slow_network", text, key=task.attempt, host=task.host, fabric=unused_fabric)


def _log_clues(task: Task, log: NcclLog) -> None:
    log.read()
    for clue in log.clues:
        task.log.info("NCCL's log: %s", clue)
