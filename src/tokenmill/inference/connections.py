"""A pool of keep-alive HTTP connections to an OpenAI-compatible server.

``inference.endpoint`` sends its requests through this pool, and ``vllm_server`` uses it for a vLLM server.
"""

import socket
from email.message import Message
from http.client import HTTPConnection
from urllib.parse import urlsplit

from tokenmill.storage.network.proxies import is_this_machine
from tokenmill.storage.network.transport import HttpRoute

_CONNECT_SECONDS = 30.0


class _UnixConnection(HTTPConnection):
    """HTTP over a Unix socket."""

    def __init__(self, path: str) -> None:
        super().__init__("localhost")
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(_CONNECT_SECONDS)
        self.sock.connect(self._path)


class ConnectionPool:
    """A pool of keep-alive connections to one URL, which uses the environment's proxy except for loopback.

    With ``socket_path``, the requests for a localhost URL go to that Unix socket.

    Attributes:
        secrets: the proxy's password in the forms that messages must not show.

    Raises:
        ConfigError: the proxy's address is invalid.
    """

    def __init__(self, url: str, key: str, timeout_seconds: float, *, socket_path: str = "") -> None:
        self._socket_path = socket_path
        self._route = HttpRoute(url, is_direct=is_this_machine(urlsplit(url).hostname or ""))
        self._timeout_seconds = timeout_seconds
        self._headers = {"Content-Type": "application/json", **self._route.headers}
        if key:
            self._headers["Authorization"] = f"Bearer {key}"
        self.secrets = self._route.proxy.secrets if self._route.proxy else ()
        self._idle: list[HTTPConnection] = []

    def post(self, body: bytes) -> tuple[int, Message, bytes]:
        """Send a POST request, and return the response's status, headers and body.

        Raises the same errors as ``http.client``.
        """
        return self._send("POST", body)

    def get(self) -> tuple[int, Message, bytes]:
        """Send a GET request, and return the response's status, headers and body.

        Raises the same errors as ``http.client``.
        """
        return self._send("GET", None)

    def _send(self, method: str, body: bytes | None) -> tuple[int, Message, bytes]:
        """Send a request on an idle or a new connection, and return the connection to the pool.

        A connection that was closed after an error connects again when it is next used.
        """
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._make_connection()
        try:
            return self._send_on(connection, method, body)
        except BaseException:
            connection.close()
            raise
        finally:
            self._idle.append(connection)

    def _send_on(
        self, connection: HTTPConnection, method: str, body: bytes | None
    ) -> tuple[int, Message, bytes]:
        is_new = connection.sock is None
        if is_new:
            connection.connect()
            connection.sock.settimeout(self._timeout_seconds)
        try:
            connection.request(method, self._route.target, body, self._headers)
            response = connection.getresponse()
        except ConnectionError:
            if is_new:
                raise
            connection.close()  # the server closed the idle connection, which is not a failure
            return self._send_on(connection, method, body)
        return response.status, response.headers, response.read()

    def _make_connection(self) -> HTTPConnection:
        if self._socket_path:
            return _UnixConnection(self._socket_path)
        return self._route.make_connection(_CONNECT_SECONDS)

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()
