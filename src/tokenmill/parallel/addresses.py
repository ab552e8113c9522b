"""List this node's IP addresses, and find out which addresses of another node it can reach.

The ranks of a multi-node job use this module to connect to each other. They do not rely on host names. Debian
and Ubuntu resolve a node's own name to 127.0.1.1, and a SLURM cluster with NodeAddr works even if names do
not resolve on other nodes.
"""

import contextlib
import ipaddress
import queue
import socket
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from tokenmill.base import system

_CONNECT_SECONDS = 5.0
_GRACE_SECONDS = 0.5
"""Time to wait for the other addresses once one has answered. A firewall may drop their packets."""


@dataclass(frozen=True, kw_only=True)
class Address:
    """An IP address of this node."""

    interface: str
    ip: str

    @property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address, which only this node can reach."""
        return ipaddress.ip_address(self.ip).is_loopback

    def __str__(self) -> str:
        return f"{self.ip} ({self.interface})"


@dataclass(frozen=True, kw_only=True)
class Route:
    """The result of trying to connect to one address of another node."""

    target: str
    """IP address of the other node."""
    source: str = ""
    """The local IP address from which the connection was made. Empty if the connection failed."""
    problem: str = ""


def list_addresses() -> list[Address]:
    """Return the addresses of all interfaces that have a link.

    IPv4 comes before IPv6. Within each, the addresses to which the node's host name resolves come first.
    """
    addresses = [
        Address(interface=interface, ip=ip)
        for interface, ip in system.list_interface_ips()
        if not _needs_scope(ip)
    ]
    host_name_ips = _resolve_own_name()
    return sorted(addresses, key=lambda address: (":" in address.ip, address.ip not in host_name_ips))


def _needs_scope(ip: str) -> bool:
    """Return whether an address is a link-local IPv6 address, which is valid only with its interface."""
    address = ipaddress.ip_address(ip)
    return address.version == 6 and address.is_link_local


def _resolve_own_name() -> set[str]:
    """Return the IP addresses to which this node's host name resolves. The set is empty if it fails."""
    with contextlib.suppress(OSError):
        return {str(row[4][0]) for row in socket.getaddrinfo(socket.gethostname(), None)}
    return set()


def find_routes(targets: Sequence[str], port: int) -> list[Route]:
    """Try to connect to ``port`` at all target addresses in parallel, and return the results in order."""
    answers = queue.SimpleQueue[Route]()
    for target in targets:
        threading.Thread(
            target=lambda ip: answers.put(_connect(ip, port)), args=[target], daemon=True
        ).start()
    routes = {target: Route(target=target, problem="no answer") for target in targets}
    deadline = time.monotonic() + _CONNECT_SECONDS
    with contextlib.suppress(queue.Empty):
        for _ in targets:
            route = answers.get(timeout=max(0.0, deadline - time.monotonic()))
            routes[route.target] = route
            if route.source:
                deadline = min(deadline, time.monotonic() + _GRACE_SECONDS)
    return list(routes.values())


def _connect(target: str, port: int) -> Route:
    try:
        with socket.create_connection((target, port), _CONNECT_SECONDS) as connection:
            return Route(target=target, source=connection.getsockname()[0])
    except OSError as error:
        return Route(target=target, problem=error.strerror or "no answer")
