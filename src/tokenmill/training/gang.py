"""Rendezvous of a gang: its ranks agree on a network, connect, and run a test all-reduce.

    rank 0        opens a store on a free port, and publishes the port with all its addresses
    other nodes   try every address, and count in the store those that they reach
    all ranks     take the address that most reach; gloo binds the interface that leads to it

The executor's roll call has already seen all ranks. NCCL chooses its own interface unless the site names one.
"""

import functools
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from tokenmill.environment import NETWORK_INTERFACE, set_defaults, user_variable, variable
from tokenmill.errors import GangError, NodeError
from tokenmill.executors.gangs.flight_recorder import start_flight_recorder
from tokenmill.executors.job import Task, TaskStopped
from tokenmill.parallel.addresses import Address, Route, find_routes, list_addresses
from tokenmill.parallel.collectives import Store, World, all_reduce
from tokenmill.parallel.devices import choose_device
from tokenmill.parallel.mesh import Mesh

__all__ = ["RENDEZVOUS", "check_sum", "choose_device", "connect"]

RENDEZVOUS = "rendezvous"
"""Key under which rank 0 publishes its addresses and port."""
_OTHER_NODE = "other-node"
"""Key by which ranks of other nodes report to a rank 0 that has no address for them."""
_GLOO = "GLOO_SOCKET_IFNAME"
_LOOPBACK = "127.0.0.1"
_REACH_SECONDS = 60.0
"""Time to reach a store that listens already; it outlasts NFS's cache of missing names."""
_NAME_ONE = "name an interface that connects all nodes (`ip address` lists them) as network_interface: NAME"
_FIX = f"{_NAME_ONE} in the site's file, or without SLURM: export {NETWORK_INTERFACE}=NAME"


def connect(task: Task, mesh: Mesh, device: torch.device, *, timeout_seconds: float) -> World:
    """Connect this rank to the others of its gang.

    Args:
        task: provides the rank and passes on the address.
        mesh: the grid of ranks.
        device: this rank's device.
        timeout_seconds: how long to wait for the others, here and in every collective.

    Raises:
        GangError: a rank did not join (the message names it), or the test all-reduce is wrong.
        NodeError: this node lacks the interface that was named, or any address that others could reach.
        TaskStopped: a stop was requested before all ranks had joined.
    """
    make_world = functools.partial(
        World, rank=task.rank, mesh=mesh, device=device, timeout_seconds=timeout_seconds
    )
    if mesh.world_size == 1:
        world = make_world(store=None)
        check_sum(world)
        return world
    store, own = _meet(task, _own_addresses(task, device), timeout_seconds)
    set_defaults({_GLOO: variable(NETWORK_INTERFACE) or own.interface})
    if named := variable(NETWORK_INTERFACE):
        set_defaults({"NCCL_SOCKET_IFNAME": f"={named}"})  # without the sign, a prefix of names
    if device.type == "cuda":
        start_flight_recorder(task)
    try:
        world = make_world(store=store)
        check_sum(world)
    except GangError as error:
        name = "NCCL_SOCKET_IFNAME" if device.type == "cuda" else _GLOO
        raise GangError(
            error.what,
            where=f"{error.where}; {task.host} at {own}, {name}={variable(name) or 'unset'}",
            expected=error.expected,
            got=error.got,
            fix=f"{error.fix}; if all ranks fail to connect, {_FIX}",
        ) from error
    return world


def check_sum(world: World) -> None:
    """All-reduce a 1 on the compute device, so that a broken network fails here and not in the loss.

    Raises:
        GangError: the sum is not the number of ranks, or a rank is lost.
    """
    total = int(all_reduce(torch.ones(1, device=world.device), world.everyone).item())
    if total != world.mesh.world_size:
        raise GangError(
            "the ranks do not add up",
            where=f"rank {world.rank} of {world.mesh.world_size}, {world.device}",
            expected=f"{world.mesh.world_size} as the sum of 1 over the ranks",
            got=str(total),
            fix="test the nodes' network and GPUs; exclude the faulty node",
        )


def _own_addresses(task: Task, device: torch.device) -> list[Address]:
    """Addresses of this node; if the site names an interface, only those of it and of loopback."""
    addresses = list_addresses()
    named = variable(NETWORK_INTERFACE)
    of_gloo = user_variable(_GLOO).split(",") if device.type == "cpu" else []
    for name in filter(None, [named, *of_gloo]):
        if all(address.interface != name for address in addresses):
            setting = "network_interface" if name == named else _GLOO
            raise NodeError(
                "this node lacks the network interface that was named",
                where=f"node {task.host}, {setting}",
                expected=f"{name}, with a link and an address",
                got=", ".join(map(str, addresses)) or "no address",
                fix=f"have the node's link repaired; if the name is wrong, change or remove {setting}",
            )
    kept = [address for address in addresses if named in ("", address.interface) or address.is_loopback]
    return sorted(kept, key=lambda address: address.interface not in of_gloo)


def _meet(task: Task, own: Sequence[Address], timeout_seconds: float) -> tuple[Store, Address]:
    """The store, once all ranks have reached it, and the address at which the others reach this rank."""
    open_store = functools.partial(Store, world_size=task.world_size, timeout_seconds=timeout_seconds)
    ips = [address.ip for address in own if not address.is_loopback]
    routes: list[Route] = []
    if task.rank == 0:
        store = open_store(host="0.0.0.0", port=0, is_server=True)  # noqa: S104 - other nodes must reach it
        task.publish(RENDEZVOUS, {"host": socket.gethostname(), "addresses": ips, "port": store.port})
    else:
        leader = _wait_for_address(task, timeout_seconds)
        if (leader["host"], set(leader["addresses"])) != (socket.gethostname(), set(ips)):
            routes = _reach(task, own, leader, min(timeout_seconds, _REACH_SECONDS))
        store = open_store(
            host=routes[0].target if routes else _LOOPBACK, port=leader["port"], is_server=False
        )
    for route in routes:
        store.count(f"reached/{route.target}", 1)

    def check_reachable() -> None:
        if task.rank == 0 and not ips and task.published(_OTHER_NODE):
            raise _no_address_error(task)

    store.meet(task.rank, task.world_size, timeout_seconds=timeout_seconds, check=check_reachable)
    sources = {route.target: route.source for route in routes} or {ip: ip for ip in ips}
    counts = {target: store.count(f"reached/{target}") for target in sources}
    if not any(counts.values()):  # all ranks are on this node
        return store, Address(interface="lo", ip=_LOOPBACK)
    source = sources[max(counts, key=counts.__getitem__)]
    # with a named interface the kernel may have sent from another one
    others = [address for address in own if not address.is_loopback]
    return store, next((address for address in others if address.ip == source), others[0])


def _reach(task: Task, own: Sequence[Address], leader: Mapping[str, Any], seconds: float) -> list[Route]:
    """The routes from this node to the store on another one."""
    if all(address.is_loopback for address in own):
        raise _no_address_error(task)
    if not leader["addresses"]:
        task.publish(_OTHER_NODE, {"host": task.host})
    # every node may have the same address on a bridge of its own, such as docker0
    shared = [ip for ip in leader["addresses"] if any(address.ip == ip for address in own)]
    targets = [ip for ip in leader["addresses"] if ip not in shared] or shared
    deadline = time.monotonic() + seconds
    while True:
        routes = find_routes(targets, leader["port"])
        if reached := [route for route in routes if route.source]:
            return reached
        if task.stop_requested():
            raise TaskStopped
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 cannot be reached",
                where=f"rank {task.rank} on {task.host}, which has {', '.join(map(str, own))}",
                expected=f"a connection to port {leader['port']} of {leader['host']} within {seconds:g} s",
                got="; ".join(f"{route.target}: {route.problem}" for route in routes) or "it has no address",
                fix=f"check the log of rank 0, and that no firewall is between the nodes; {_FIX}",
            )
        time.sleep(min(1.0, seconds / 5))


def _no_address_error(task: Task) -> NodeError:
    return NodeError(
        "this node has no address that other nodes could reach",
        where=f"node {task.host}, rank {task.rank}",
        expected="an interface with a link and an address",
        got="loopback only",
        fix="have the node's link repaired; a container needs the network of its host (--network=host)",
    )


def _wait_for_address(task: Task, timeout_seconds: float) -> dict[str, Any]:
    deadline, pause = time.monotonic() + timeout_seconds, 0.02
    while (address := task.published(RENDEZVOUS)) is None:
        if task.stop_requested():
            raise TaskStopped
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 did not publish where it listens",
                where=f"rank {task.rank} of {task.world_size}, attempt {task.attempt}",
                expected=f"an address within {timeout_seconds:g} s",
                fix="check the log of rank 0",
            )
        time.sleep(pause)
        pause = min(1.0, pause * 1.5)  # back off to spare the shared file system
    return address
