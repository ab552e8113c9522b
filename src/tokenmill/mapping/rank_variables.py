"""The variables that torchrun would give a rank, and the address at which the ranks of a script meet."""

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

__all__: list[str] = []

_LOOPBACK = "127.0.0.1"
_PORTS = range(20_000, 29_000)
"""Below torchrun's defaults, and below the ports that Linux may give to a connection at any moment."""
_MAX_PORTS_TRIED = 100
_POLL_SECONDS = 0.1
_TORCHRUN_NAME = re.compile(r"((LOCAL|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|ROLE_NAME|TORCHELASTIC_\w+")


def find_rank_variables(task: Task) -> dict[str, str]:
    """Return the variables of this rank. All ranks must call this, since they agree on an address."""
    nodes = list_nodes_of_ranks(task)
    distinct = list(dict.fromkeys(nodes))
    address, port = _agree_on_address(task, nodes)
    values = {
        "RANK": task.rank,
        "WORLD_SIZE": task.world_size,
        "LOCAL_RANK": nodes[: task.rank].count(task.host),
        "LOCAL_WORLD_SIZE": nodes.count(task.host),
        "GROUP_RANK": distinct.index(task.host),
        "GROUP_WORLD_SIZE": len(distinct),
        "ROLE_NAME": "default",
        "ROLE_RANK": task.rank,
        "ROLE_WORLD_SIZE": task.world_size,
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": task.job.name,
        "TORCHELASTIC_USE_AGENT_STORE": False,  # rank 0 opens the store, also under the executor torchrun
    }
    interfaces = _choose_interfaces(address, port)
    values |= {name: value for name, value in interfaces.items() if not user_variable(name)}
    return {name: str(value) for name, value in values.items()}


def omit_torchrun_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which no script finds torchrun. The ranks' address stays in it."""
    return {name: value for name, value in environment.items() if not _TORCHRUN_NAME.fullmatch(name)}


def find_free_port() -> int:
    """Return a port on which nothing listens; it is random, since other jobs may share the node."""
    for port in random.SystemRandom().sample(_PORTS, _MAX_PORTS_TRIED):
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            return port
    raise JobError("no port is free", where=socket.gethostname(), expected=f"one in {_PORTS}")


def _agree_on_address(task: Task, nodes: list[str]) -> tuple[str, int]:
    """Rank 0 offers its addresses, and a rank of another node reports the first that it reaches."""
    if not spans_nodes(task):
        if task.rank == 0:
            task.publish("master", {"address": _LOOPBACK, "port": find_free_port()})
    elif task.rank == 0:
        _offer_addresses(task)
    elif task.rank == next(rank for rank, node in enumerate(nodes) if node != nodes[0]):
        _try_addresses(task, nodes[0])
    master = _wait_for(task, "master")
    return master["address"], master["port"]


def _offer_addresses(task: Task) -> None:
    named = variable(NETWORK_INTERFACE)
    ips = [each.ip for each in list_addresses() if named in ("", each.interface) and not each.is_loopback]
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    with socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6) as probe:
        task.publish("offer", {"addresses": ips, "probe": probe.getsockname()[1], "port": find_free_port()})
        _wait_for(task, "master")


def _try_addresses(task: Task, first_node: str) -> None:
    offer = _wait_for(task, "offer")
    routes = find_routes(offer["addresses"], offer["probe"])
    reached = [route.target for route in routes if route.source]
    if not reached:
        raise JobError(
            f"{task.host} cannot reach {first_node}",
            got=", ".join(f"{route.target}: {route.problem}" for route in routes) or "it has no address",
            fix="name an interface that connects all nodes as `network_interface: NAME` in the site's file",
        )
    task.publish("master", {"address": reached[0], "port": offer["port"]})


def _wait_for(task: Task, key: str) -> dict[str, Any]:
    check = stop_check(task.stop_requested)
    for _ in range(round(START_SECONDS / _POLL_SECONDS)):
        if value := task.published(key):
            return value
        check()
        time.sleep(_POLL_SECONDS)
    raise GangError("the ranks did not agree on an address", fix="read the logs of the other ranks")


def _choose_interfaces(address: str, port: int) -> dict[str, str]:
    """Gloo would listen on the address of the host name, which is a loopback address on Debian."""
    if address == _LOOPBACK:
        return LOOPBACK_SOCKETS
    if named := variable(NETWORK_INTERFACE):
        return {"GLOO_SOCKET_IFNAME": named, "NCCL_SOCKET_IFNAME": f"={named}"}
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((address, port))  # this sends nothing, and only chooses the route
        own_ip = probe.getsockname()[0]
    names = [each.interface for each in list_addresses() if each.ip == own_ip]
    return {"GLOO_SOCKET_IFNAME": names[0]} if names else {}
