"""Run the UI's web server on the loopback interface, for the command ``tokenmill ui``."""

import contextlib
import errno
import gc
import socket
from collections.abc import Callable, Sequence

import uvicorn

from tokenmill.cli.dashboard.app import make_app
from tokenmill.errors import ConfigError
from tokenmill.storage.confinement import confined_to

_USUAL_PORT = 8750
_YOUNG_OBJECTS = 50_000
"""Allocations between two collections of the youngest generation by Python's garbage collector."""


def serve_runs(
    folders: Sequence[str],
    *,
    token: str,
    port: int | None,
    on_ready: Callable[[int], None],
    allowed_modules: Sequence[str] = (),
) -> None:
    """Serve the runs below ``folders`` until Ctrl-C. Meanwhile, storage access is confined to them.

    Args:
        folders: absolute paths or URLs.
        token: the secret that every request must have.
        port: the port to listen on. None takes the usual one if it is free, and 0 takes any free port.
        on_ready: called with the port once requests can be sent.
        allowed_modules: modules that may be imported to compute the loss of a sample.

    Raises:
        ConfigError: the port cannot be used.
        MissingExtraError: a package is missing.
    """
    app = make_app(folders, token, allowed_modules)
    config = uvicorn.Config(
        app, log_level="error", ws="none", proxy_headers=False, timeout_graceful_shutdown=2
    )
    # Otherwise, while a page reads thousands of records, the garbage collector would scan them and all
    # modules again and again.
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS)
    with _listen(port) as listener, confined_to(folders), contextlib.suppress(KeyboardInterrupt):
        on_ready(listener.getsockname()[1])
        uvicorn.Server(config).run([listener])


def _listen(port: int | None) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", _USUAL_PORT if port is None else port))
    except OSError as error:
        if port is None and error.errno == errno.EADDRINUSE:  # perhaps by a colleague on this login node
            return _listen(0)
        raise ConfigError(
            "the port cannot be used",
            where=f"--port {port}",
            got=str(error),
            fix="pass --port 0 to use any free port",
        ) from error
