"""The server's socket on the loopback, and its loop."""

import contextlib
import errno
import gc
import socket
from collections.abc import Callable, Sequence

import uvicorn

from tokenmill.errors import ConfigError
from tokenmill.storage.confinement import confined_to
from tokenmill.ui.app import make_app

__all__ = ["serve_runs"]

_USUAL_PORT = 8750
_YOUNG_OBJECTS = 50_000


def serve_runs(
    folders: Sequence[str],
    *,
    token: str,
    port: int | None,
    on_ready: Callable[[int], None],
    allowed_modules: Sequence[str] = (),
) -> None:
    """Serve the runs below some folders until Ctrl-C. Meanwhile the process reads no other files.

    Args:
        folders: absolute paths or URLs.
        token: that every request must have.
        port: None for the usual one if it is free; 0 for any.
        on_ready: gets the port once requests can be sent.
        allowed_modules: that may be imported for the loss of a sample.

    Raises:
        ConfigError: the port cannot be used.
        MissingExtraError: a package is missing.
    """
    app = make_app(folders, token, allowed_modules)
    config = uvicorn.Config(
        app, log_level="error", ws="none", proxy_headers=False, timeout_graceful_shutdown=2
    )
    # While a page reads thousands of records, the collector would scan them and all modules again and again.
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS)
    with _listen(port) as listener, confined_to(folders), contextlib.suppress(KeyboardInterrupt):
        on_ready(listener.getsockname()[1])
        uvicorn.Server(config).run([listener])


def _listen(port: int | None) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", _USUAL_PORT if port is None else port))
    except OSError as error:
        if port is None and error.errno == errno.EADDRINUSE:  # a colleague on this login node has it
            return _listen(0)
        raise ConfigError(
            "the port cannot be used", where=f"--port {port}", got=str(error), fix="--port 0 takes a free one"
        ) from error
