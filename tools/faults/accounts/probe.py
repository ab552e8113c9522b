"""Attempts of the second account; it runs on a host of the cluster, and prints its result as JSON."""

import contextlib
import http.client
import json
import os
import socket
import sys
import tempfile
from pathlib import Path

_SECONDS = 60


def connect(ip: str, port: str, route: str) -> str:
    """Return ``closed``, ``key`` or ``open``; without an HTTP ``route`` nothing is sent."""
    try:
        socket.create_connection((ip, int(port)), _SECONDS).close()
    except ConnectionRefusedError:
        return "closed"
    if not route:
        return "open"
    with contextlib.closing(http.client.HTTPConnection(ip, int(port), timeout=_SECONDS)) as connection:
        connection.request("GET", route)
        return "key" if connection.getresponse().status in (401, 403) else "open"


def read(*paths: str) -> list[str]:
    """Return the files that this account can read."""
    readable = []
    for path in paths:
        with contextlib.suppress(PermissionError):
            Path(path).read_bytes()
            readable.append(path)
    return readable


def change(*paths: str) -> list[str]:
    """Return the files that this account could write or replace; none is changed."""
    changeable = []
    for path in paths:
        with contextlib.suppress(PermissionError):
            if not os.access(path, os.W_OK):
                tempfile.NamedTemporaryFile(dir=Path(path).parent).close()
            changeable.append(path)
    return changeable


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
