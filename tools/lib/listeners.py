"""TCP ports on which a process listens, as the kernel lists them in /proc (proc_pid_net(5))."""

import contextlib
import ipaddress
import os
import struct
from pathlib import Path

_LISTEN = "0A"


def list_listeners(pid: int) -> set[tuple[str, int]]:
    """Return the address and port of each listening socket that a process holds; none if it has ended."""
    held = set()
    lines = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                held.add(os.readlink(descriptor))
        for table in ("tcp", "tcp6"):
            lines += Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]
    rows = (line.split() for line in lines)
    return {_parse_address(row[1]) for row in rows if row[3] == _LISTEN and f"socket:[{row[9]}]" in held}


def _parse_address(text: str) -> tuple[str, int]:
    """Parse ``0100007F:1F40``, whose address consists of 32-bit words in the machine's byte order."""
    address, port = text.split(":")
    words = [int(address[start : start + 8], 16) for start in range(0, len(address), 8)]
    return str(ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))), int(port, 16)
