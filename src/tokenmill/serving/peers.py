"""Find the account behind a connection from this machine, in Linux's tables of TCP sockets.

Every account on a login node can connect to a loopback port. The client's end of such a connection is a
socket on the same machine, so the tables name its owner. The socket of an SSH tunnel belongs to the account
that has logged in. A row looks like this (proc_net(5)), where the addresses are hexadecimal::

    sl  local_address rem_address   st tx_queue:rx_queue tr:when     retrnsmt uid  timeout inode
    3:  0100007F:D2F0 0100007F:1F40 01 00000000:00000000 00:00000000 00000000 1000 0       81234
"""

import contextlib
import ipaddress
import os
import struct

from tokenmill.base.system import IPV4_SOCKET_TABLE, IPV6_SOCKET_TABLE

Address = tuple[str, int]
"""An IP address and a port."""
_UID_COLUMN = 7
_INODE_COLUMN = 9
_MAX_READS = 3
"""Linux may skip a row if other sockets close while the table is read, so a miss is checked again."""


def can_identify_peers() -> bool:
    """Return whether this system lists the owners of its sockets."""
    return os.access(IPV4_SOCKET_TABLE, os.R_OK)


def find_peer_uid(client: Address, server: Address) -> int | None:
    """Return the user id of a connection's client, or None if it has no open socket on this machine."""
    try:
        ip_version = ipaddress.ip_address(client[0]).version
    except ValueError:  # a client in this process, as in tests, has a name instead
        return os.geteuid()
    if ip_version == 6:
        rows = {IPV6_SOCKET_TABLE: f" {_encode(client)} {_encode(server)} "}
    else:  # a client such as Java's reaches an IPv4 address through an IPv6 socket
        mapped_client, mapped_server = ((f"::ffff:{host}", port) for host, port in (client, server))
        rows = {
            IPV4_SOCKET_TABLE: f" {_encode(client)} {_encode(server)} ",
            IPV6_SOCKET_TABLE: f" {_encode(mapped_client)} {_encode(mapped_server)} ",
        }
    for _ in range(_MAX_READS):
        for table, addresses in rows.items():
            uid = _read_uid(table, addresses)
            if uid is not None:
                return uid
    return None


def _read_uid(table: str, addresses: str) -> int | None:
    """Return the owner of the open socket whose row has these local and remote addresses, if there is one."""
    # A kernel without IPv6 has no table for it.
    with contextlib.suppress(FileNotFoundError), open(table, encoding="ascii") as lines:
        for columns in (line.split() for line in lines if addresses in line):
            if columns[_INODE_COLUMN] != "0":  # a closed socket has no inode, and may be listed as root's
                return int(columns[_UID_COLUMN])
    return None


def _encode(address: Address) -> str:
    """Return an address as the tables spell it: 32-bit words in the machine's byte order, then the port."""
    host, port = address
    words = struct.iter_unpack("=I", ipaddress.ip_address(host).packed)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"
