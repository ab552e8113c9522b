"""Builds torchrun's environment variables (RANK, MASTER_ADDR, …) for the ranks of a submitted script.

``mapping.script`` calls this module on every rank. On a single node, MASTER_ADDR is the loopback address.
With several nodes, rank 0 publishes its addresses, and a rank on another node tests them and publishes the
first that it can reach.
"""

import contextlib
import random
import re
import socket
import time
from collections.abc import Mapping
from typing import Any

from tokenmill.base.environment import LOOPBACK_SOCKETS, NETWORK_INTERFACE, user_variable, variable
from tokenmill.errors import GangError, JobError
from tokenmill.executors.gangs.roll_call import START_SECONDS, list_nodes_of_ranks, spans_nodes, stop_check
from tokenmill.parallel.addresses import find_routes, list_addresses
from tokenmill.run_folder.jobs.job import Task

_LOOPBACK = "127.0.0.1"
_PORTS = range(20_000, 29_000)
"""Candidates for MASTER_PORT: below torchrun's defaults, and below Linux's ephemeral ports."""
_MAX_PORTS_TRIED = 100
_POLL_SECONDS = 0.1
_TORCHRUN_NAME = re.compile(r"((LOCAL|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|ROLE_NAME|TORCHELASTIC_\w+")


def find_rank_variables(task: Task) -> dict[str, str]:
    """Return torchrun's variables for this rank.

    All ranks must call this, because they agree on an address.
    """
    nodes = list_nodes_of_ranks(task)
    distinct_nodes = list(dict.fromkeys(nodes))
    address, port = _agree_on_address(task, nodes)
    values = {
        "RANK": task.rank,
        "WORLD_SIZE": task.world_size,
        "LOCAL_RANK": nodes[: task.rank].count(task.host),
        "LOCAL_WORLD_SIZE": nodes.count(task.host),
        "GROUP_RANK": distinct_nodes.index(task.host),
        "GROUP_WORLD_SIZE": len(distinct_nodes),
        "ROLE_NAME": "default",
        "ROLE_RANK": task.rank,
        "ROLE_WORLD_SIZE": task.world_size,
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": task.job.name,
        # Rank 0 itself opens the store, even when the job's executor is torchrun.
        "TORCHELASTIC_USE_AGENT_STORE": False,
    }
    interfaces = _choose_interfaces(address, port)
    values |= {name: value for name, value in interfaces.items() if not user_variable(name)}
    return {name: str(value) for name, value in values.items()}


def omit_torchrun_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Remove the variables by which a script detects torchrun. MASTER_ADDR and MASTER_PORT stay."""
    return {name: value for name, value in environment.items() if not _TORCHRUN_NAME.fullmatch(name)}


def find_free_port() -> int:
    """Return a free port, chosen at random because other jobs may share the node."""
    for port in random.SystemRandom().sample(_PORTS, _MAX_PORTS_TRIED):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise JobError(
        "no free port was found for MASTER_PORT", where=socket.gethostname(), expected=f"one in {_PORTS}"
    )


def _agree_on_address(task: Task, nodes: list[str]) -> tuple[str, int]:
    """Return the address and port of rank 0 on which all ranks have agreed."""
    if not spans_nodes(task):
        if task.rank == 0:
            task.publish("master", {"address": _LOOPBACK, "port": find_free_port()})
    elif task.rank == 0:
        _offer_addresses(task)
    else:
        first_remote_rank = next(rank for rank, node in enumerate(nodes) if node != nodes[0])
        if task.rank == first_remote_rank:
            _try_addresses(task, nodes[0])
    master = _wait_for(task, "master")
    return master["address"], master["port"]


def _offer_addresses(task: Task) -> None:
    """Publish rank 0's addresses, and listen on a probe port until another rank has chosen one."""
    chosen_interface = variable(NETWORK_INTERFACE)
    ips = [
        address.ip
        for address in list_addresses()
        if chosen_interface in ("", address.interface) and not address.is_loopback
    ]
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    with socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6) as probe:
        task.publish("offer", {"addresses": ips, "probe": probe.getsockname()[1], "port": find_free_port()})
        _wait_for(task, "master")


def _try_addresses(task: Task, first_node: str) -> None:
    """Test the addresses that rank 0 offers, and publish the first one that this node can reach."""
    offer = _wait_for(task, "offer")
    routes = find_routes(offer["addresses"], offer["probe"])
    reached = [route.target for route in routes if route.source]
    if not reached:
        raise JobError(
            f"{task.host} cannot reach {first_node}",
            got=", ".join(f"{route.target}: {route.problem}" for route in routes)
            or f"{first_node} has no network address",
            fix="name an interface that connects all nodes as `network_interface: NAME` in the site's file",
        )
    task.publish("master", {"address": reached[0], "port": offer["port"]})


def _wait_for(task: Task, key: str) -> dict[str, Any]:
    """Wait until a rank has published ``key``, and return its value."""
    raise_if_stopped = stop_check(task.stop_requested)
    for _ in range(round(START_SECONDS / _POLL_SECONDS)):
        if value := task.published(key):
            return value
        raise_if_stopped()
        time.sleep(_POLL_SECONDS)
    raise GangError(
        "timed out: the ranks did not agree on an address for MASTER_ADDR",
        fix="read the logs of the other ranks",
    )


def _choose_interfaces(address: str, port: int) -> dict[str, str]:
    """Return the variables that select the network interface for Gloo and NCCL.

    By default Gloo listens on the address of the host name, which is a loopback address on Debian.
    """
    if address == _LOOPBACK:
        return LOOPBACK_SOCKETS
    if chosen_interface := variable(NETWORK_INTERFACE):
        return {"GLOO_SOCKET_IFNAME": chosen_interface, "NCCL_SOCKET_IFNAME": f"={chosen_interface}"}
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((address, port))  # this sends nothing, and only chooses the route
        own_ip = probe.getsockname()[0]
    names = [candidate.interface for candidate in list_addresses() if candidate.ip == own_ip]
    return {"GLOO_SOCKET_IFNAME": names[0]} if names else {}
