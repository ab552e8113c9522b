"""Connect the ranks of a gang: agree on a network, create the process groups and run a test all-reduce.

A gang is a job whose tasks run at the same time, as the ranks of one distributed program. The training loop,
alignment, evaluation and `tokenmill doctor` call ``connect`` before their first collective.

The ranks meet in a store, which is torch.distributed's key-value store. If all ranks are on one node, the
store is a file that only their user can open, and they connect over loopback. Across nodes:

    rank 0        opens a TCP store on each of its addresses, and publishes the addresses and their port
    other nodes   try every address, and report through one of the stores which addresses they can reach
    rank 0        chooses the address that the most ranks can reach, and closes the other stores
    all ranks     meet in the chosen store, and gloo binds the interface that leads to that store

By this time the executor's roll call has confirmed that all ranks have started. NCCL chooses its own
interface unless the site names one.
"""

import contextlib
import errno
import functools
import os
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from tokenmill.base import system
from tokenmill.base.environment import (
    LOOPBACK_SOCKETS,
    NETWORK_INTERFACE,
    set_defaults,
    unset_defaults,
    user_variable,
    variable,
)
from tokenmill.errors import GangError, NodeError
from tokenmill.executors.gangs.fabric import reporting_transport
from tokenmill.executors.gangs.flight_recorder import start_flight_recorder
from tokenmill.executors.gangs.roll_call import spans_nodes, stop_check
from tokenmill.parallel.addresses import Address, Route, find_routes, list_addresses
from tokenmill.parallel.collectives import FileStore, Store, World, all_reduce
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.rendezvous import store_file, wait_for_ranks
from tokenmill.run_folder.jobs.job import Task, TaskStopped

RENDEZVOUS = "rendezvous"
"""Key under which rank 0 publishes its addresses, with the store's file or port."""
_NO_FILE = "no-file"
"""Key under which a rank reports that it cannot open the store's file, e.g. from a separate container."""
_SECOND_RENDEZVOUS = "rendezvous-port"
"""Key under which rank 0 publishes a TCP port after the rendezvous through a file has failed."""
_OTHER_NODE = "other-node"
"""Key under which ranks on other nodes report to a rank 0 that has only a loopback address."""
_GLOO = "GLOO_SOCKET_IFNAME"
_LOOPBACK = "127.0.0.1"
_ON_THIS_NODE = Address(interface=system.LOOPBACK_INTERFACE, ip=_LOOPBACK)
_MAX_PORTS_TRIED = 20
_REACH_SECONDS = 60.0
"""Time allowed for reaching a store that is already listening.

It is longer than the time for which NFS caches that a file is missing.
"""
_NAME_ONE = "name an interface that connects all nodes (`ip address` lists them) as network_interface: NAME"
_FIX = f"{_NAME_ONE} in the site's file, or without SLURM: export {NETWORK_INTERFACE}=NAME"


def connect(task: Task, mesh: Mesh, device: torch.device, *, timeout_seconds: float) -> World:
    """Connect this rank to the other ranks of its gang.

    Args:
        task: provides the rank, and carries rank 0's address to the other ranks.
        mesh: the grid of ranks.
        device: this rank's device.
        timeout_seconds: how long to wait for the other ranks, here and in every collective.

    Raises:
        GangError: a rank did not join (the message names it), or the test all-reduce is wrong.
        NodeError: this node lacks the configured interface, or has no address that other nodes can reach.
        TaskStopped: a stop was requested before all ranks had joined.
    """
    make_world = functools.partial(
        World, rank=task.rank, mesh=mesh, device=device, timeout_seconds=timeout_seconds
    )
    if mesh.world_size == 1:
        world = make_world(store=None)
        check_sum(world)
        return world
    store, address = _meet(task, _own_addresses(task, device), timeout_seconds)
    _bind_collectives(address)
    reporting: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
    if device.type == "cuda":
        start_flight_recorder(task)
        reporting = reporting_transport(task, spans_nodes=not address.is_loopback)
    try:
        with reporting:
            world = make_world(store=store)
            check_sum(world)  # NCCL connects its links at the first collective
    except GangError as error:
        name = "NCCL_SOCKET_IFNAME" if device.type == "cuda" else _GLOO
        raise GangError(
            error.what,
            where=f"{error.where}; {task.host} at {address}, {name}={variable(name) or 'unset'}",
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
            "the test all-reduce returned a wrong sum",
            where=f"rank {world.rank} of {world.mesh.world_size}, {world.device}",
            expected=f"{world.mesh.world_size} as the sum of 1 over the ranks",
            got=str(total),
            fix="test the nodes' network and GPUs; exclude the faulty node",
        )


def _own_addresses(task: Task, device: torch.device) -> list[Address]:
    """Return this node's addresses, with those of the interfaces in GLOO_SOCKET_IFNAME first.

    If the site names a network interface, only that interface and loopback are included. GLOO_SOCKET_IFNAME
    counts only on the CPU.
    """
    addresses = list_addresses()
    site_interface = variable(NETWORK_INTERFACE)
    gloo_interfaces = user_variable(_GLOO).split(",") if device.type == "cpu" else []
    for name in filter(None, [site_interface, *gloo_interfaces]):
        if all(address.interface != name for address in addresses):
            setting = "network_interface" if name == site_interface else _GLOO
            raise NodeError(
                "this node lacks the network interface that was configured",
                where=f"node {task.host}, {setting}",
                expected=f"{name}, with a link and an address",
                got=", ".join(map(str, addresses)) or "no address",
                fix=f"have the node's link repaired; if the name is wrong, change or remove {setting}",
            )
    kept = [
        address for address in addresses if site_interface in ("", address.interface) or address.is_loopback
    ]
    return sorted(kept, key=lambda address: address.interface not in gloo_interfaces)


def _bind_collectives(address: Address) -> None:
    """Set the interfaces on which gloo and NCCL listen."""
    unset_defaults(LOOPBACK_SOCKETS)  # an earlier job of this process may have set them
    site_interface = variable(NETWORK_INTERFACE)
    if address.is_loopback:
        set_defaults(LOOPBACK_SOCKETS)
    elif site_interface:
        # The leading "=" asks NCCL for an exact match. Without it, the name is a prefix of interface names.
        set_defaults({_GLOO: site_interface, "NCCL_SOCKET_IFNAME": f"={site_interface}"})
    else:
        set_defaults({_GLOO: address.interface})


class _FileNotSharedError(Exception):
    """A rank cannot open the store's file, so the gang needs a port."""


def _meet(task: Task, addresses: Sequence[Address], timeout_seconds: float) -> tuple[Store, Address]:
    """Wait for all ranks, and return the store and the address at which other ranks reach this rank."""
    meet = _lead if task.rank == 0 else _follow
    store, source = meet(task, addresses, timeout_seconds)
    if source == _LOOPBACK:
        return store, _ON_THIS_NODE
    # If the site names an interface, the kernel may still have connected from a different one. Then
    # ``source`` is not among ``addresses``, and the first external address is used.
    external = [address for address in addresses if not address.is_loopback]
    return store, next((address for address in external if address.ip == source), external[0])


def _external_ips(addresses: Sequence[Address]) -> list[str]:
    return [address.ip for address in addresses if not address.is_loopback]


def _lead(task: Task, addresses: Sequence[Address], timeout_seconds: float) -> tuple[Store, str]:
    """Hold the rendezvous as rank 0; return the store and this rank's IP address."""
    ips = _external_ips(addresses)
    node = {"host": socket.gethostname(), "addresses": ips}
    key = RENDEZVOUS
    # On a single node, try a file store first. Otherwise, or if that fails, use TCP stores.
    if not spans_nodes(task):
        with store_file() as path:
            store = FileStore(path, timeout_seconds=timeout_seconds)
            task.publish(key, {**node, "path": path})
            if _meet_in_file(task, store, timeout_seconds):
                return store, _LOOPBACK
        task.log.info("a rank cannot open %s, so the rendezvous uses a TCP port instead", path)
        key = _SECOND_RENDEZVOUS
    stores = _open_stores(task, ips, timeout_seconds)
    task.publish(key, {**node, "port": stores[_LOOPBACK].port})
    chosen = _choose_address(task, stores, timeout_seconds)
    # Announce the choice in every store, since each rank is waiting in just one of them. The counter holds
    # the position of the address, counted from 1, because 0 means that there is no choice yet.
    for address_store in stores.values():
        address_store.count("chosen", 1 + [_LOOPBACK, *ips].index(chosen))
    stores[chosen].meet(0, task.world_size, timeout_seconds=timeout_seconds)
    return stores[chosen], chosen  # the other stores close with their last reference


def _follow(task: Task, addresses: Sequence[Address], timeout_seconds: float) -> tuple[Store, str]:
    """Join the rendezvous of rank 0; return the store and this rank's IP address."""
    leader = _wait_for_address(task, RENDEZVOUS, timeout_seconds)
    # If rank 0 offers a file store, try it. If any rank cannot open the file, rank 0 publishes a port.
    if "path" in leader:
        store = None
        if _is_own_node(leader, addresses):
            with contextlib.suppress(OSError):
                store = FileStore(leader["path"], timeout_seconds=timeout_seconds)
        if store is None:
            task.publish(_NO_FILE, {"host": task.host})
        elif _meet_in_file(task, store, timeout_seconds):
            return store, _LOOPBACK
        leader = _wait_for_address(task, _SECOND_RENDEZVOUS, timeout_seconds)
    return _follow_on_port(task, addresses, leader, timeout_seconds)


def _is_own_node(leader: Mapping[str, Any], addresses: Sequence[Address]) -> bool:
    """Return whether rank 0, which has published the record ``leader``, runs on this node."""
    return (leader["host"], set(leader["addresses"])) == (socket.gethostname(), set(_external_ips(addresses)))


def _meet_in_file(task: Task, store: Store, timeout_seconds: float) -> bool:
    """Wait for all ranks in the file store, and return False if a rank cannot open the file."""
    check_stop = stop_check(task.stop_requested)  # unlike a port, a file does not show that rank 0 has ended

    def check() -> None:
        check_stop()
        # A rank that cannot open the file reports this through the task. Rank 0 relays the report through the
        # store, so that all ranks that are waiting there give up.
        if task.rank == 0 and task.published(_NO_FILE):
            store.count(_NO_FILE, 1)
        if store.count(_NO_FILE):
            raise _FileNotSharedError

    try:
        store.meet(task.rank, task.world_size, timeout_seconds=timeout_seconds, check=check)
    except _FileNotSharedError:
        return False
    return True


def _open_stores(task: Task, ips: Sequence[str], timeout_seconds: float) -> dict[str, Store]:
    """Open a TCP store on loopback and on each IP address, all with the same port.

    Returns the stores by IP address. An address that cannot be bound is left out with a warning.
    """
    listen = functools.partial(
        Store, world_size=task.world_size, is_server=True, is_private=True, timeout_seconds=timeout_seconds
    )
    # The kernel picks a port that is free on loopback. Try again if it is taken on another address.
    for _ in range(_MAX_PORTS_TRIED):
        stores = {_LOOPBACK: listen(host=_LOOPBACK, port=0)}
        errors = {}
        for ip in dict.fromkeys(ips):
            try:
                stores[ip] = listen(host=ip, port=stores[_LOOPBACK].port)
            except OSError as error:
                errors[ip] = error.errno or 0
        if errno.EADDRINUSE not in errors.values():
            break
    for ip, error_number in errors.items():  # for example, an IPv6 address that is still tentative
        task.log.warning("the rendezvous cannot listen on %s: %s", ip, os.strerror(error_number))
    return stores


def _choose_address(task: Task, stores: Mapping[str, Store], timeout_seconds: float) -> str:
    """Wait for all ranks, and return the IP address of rank 0 that the most ranks can reach.

    Returns the loopback address if all ranks are on this node.
    """

    def count(key: str) -> int:
        return sum(store.count(key) for store in stores.values())

    def check_reachable() -> None:
        if len(stores) == 1 and task.published(_OTHER_NODE):
            raise _no_address_error(task)

    stores[_LOOPBACK].arrive(0)
    wait_for_ranks(count, 0, task.world_size, timeout_seconds=timeout_seconds, check=check_reachable)
    return max(stores, key=lambda ip: count(f"reached/{ip}"))


def _follow_on_port(
    task: Task, addresses: Sequence[Address], leader: Mapping[str, Any], timeout_seconds: float
) -> tuple[Store, str]:
    """Report which addresses of rank 0 this rank can reach, and join the store that rank 0 chooses."""
    open_store = functools.partial(
        Store,
        port=leader["port"],
        world_size=task.world_size,
        is_server=False,
        timeout_seconds=timeout_seconds,
    )
    reach_seconds = min(timeout_seconds, _REACH_SECONDS)
    routes = [] if _is_own_node(leader, addresses) else _reach(task, addresses, leader, reach_seconds)
    source_by_target = {route.target: route.source for route in routes}
    # Report through the first store that can be reached, or over loopback on rank 0's own node.
    first_target = next(iter(source_by_target), _LOOPBACK)
    store = open_store(host=first_target)
    for target in source_by_target:
        store.count(f"reached/{target}", 1)
    store.arrive(task.rank)
    # Move to the store that rank 0 chooses.
    position = _wait_for_choice(task, store, timeout_seconds)
    chosen = [_LOOPBACK, *leader["addresses"]][position - 1]
    if routes and chosen not in source_by_target:  # try again: the chosen address may just have answered late
        late_routes = _reach(task, addresses, {**leader, "addresses": [chosen]}, reach_seconds)
        source_by_target[chosen] = late_routes[0].source
    if chosen != first_target:
        store = open_store(host=chosen)
    store.meet(task.rank, task.world_size, timeout_seconds=timeout_seconds)
    return store, source_by_target.get(chosen, chosen)


def _wait_for_choice(task: Task, store: Store, timeout_seconds: float) -> int:
    """Return the position of the address that rank 0 has chosen, counted from 1."""
    deadline = time.monotonic() + timeout_seconds
    while not (number := store.count("chosen")):
        if time.monotonic() > deadline:
            raise GangError(
                "not all ranks joined the rendezvous in time",
                where=f"rank {task.rank} of {task.world_size}",
                expected=f"all ranks within {timeout_seconds:g} s",
                fix="check the log of rank 0, which names the missing ranks",
            )
        time.sleep(0.02)
    return number


def _reach(
    task: Task, addresses: Sequence[Address], leader: Mapping[str, Any], seconds: float
) -> list[Route]:
    """Return the working routes from this node to the stores of rank 0, which is on another node.

    Retries for ``seconds`` until at least one route works.
    """
    if all(address.is_loopback for address in addresses):
        raise _no_address_error(task)
    if not leader["addresses"]:
        task.publish(_OTHER_NODE, {"host": task.host})
    # Every node may have the same address on a local bridge such as docker0, so prefer the addresses that
    # this node does not have too.
    shared = [ip for ip in leader["addresses"] if any(address.ip == ip for address in addresses)]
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
                where=f"rank {task.rank} on {task.host}, which has {', '.join(map(str, addresses))}",
                expected=f"a connection to port {leader['port']} of {leader['host']} within {seconds:g} s",
                got="; ".join(f"{route.target}: {route.problem}" for route in routes) or "it has no address",
                fix=f"check the log of rank 0, and that no firewall blocks traffic between the nodes; {_FIX}",
            )
        time.sleep(min(1.0, seconds / 5))


def _no_address_error(task: Task) -> NodeError:
    return NodeError(
        "this node has no address that other nodes could reach",
        where=f"node {task.host}, rank {task.rank}",
        names_rank=True,
        expected="an interface with a link and an address",
        got="loopback only",
        fix="have the node's link repaired; a container needs the network of its host (--network=host)",
    )


def _wait_for_address(task: Task, key: str, timeout_seconds: float) -> dict[str, Any]:
    """Poll until rank 0 has published its address under ``key``, and return the published record."""
    deadline = time.monotonic() + timeout_seconds
    pause = 0.02
    while (address := task.published(key)) is None:
        if task.stop_requested():
            raise TaskStopped
        if time.monotonic() > deadline:
            raise GangError(
                "rank 0 did not publish the address of the rendezvous",
                where=f"rank {task.rank} of {task.world_size}, attempt {task.attempt}",
                expected=f"an address within {timeout_seconds:g} s",
                fix="check the log of rank 0",
            )
        time.sleep(pause)
        pause = min(1.0, pause * 1.5)  # back off to spare the shared file system
    return address
