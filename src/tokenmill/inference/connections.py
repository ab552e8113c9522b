"""A pool of keep-alive HTTP connections to an OpenAI-compatible server.

``inference.endpoint`` sends its requests through this pool, and ``vllm_server`` uses it for a vLLM server.
"""

from collections.abc import Mapping
from urllib.parse import urlsplit

from tokenmill.storage.network.proxies import is_this_machine
from tokenmill.storage.network.transport import HttpRoute

_CONNECT_SECONDS = 30.0


class ConnectionPool:
    """A pool of keep-alive connections to one URL, which uses the environment's proxy except for loopback.

    With ``socket_path``, the requests for a localhost URL go to that Unix socket.

    Attributes:
        secrets: the proxy's password in the forms that messages must not show.

    Raises:
        ConfigError: the proxy's address is invalid.
    """

    def __init__(self, url: str, key: str, timeout_seconds: float, *, socket_path: str = "") -> None:
        from tokenmill.storage.network.pools import Pools  # deferred: most commands send no request

        self._pools = Pools(socket_path)
        self._route = HttpRoute(
            url, is_direct=is_this_machine(urlsplit(url).hostname or ""), pools=self._pools
        )
        self._timeout_seconds = timeout_seconds
        self._headers = {"Content-Type": "application/json"}
        if key:
            self._headers["Authorization"] = f"Bearer {key}"
        self.secrets = self._route.proxy.secrets if self._route.proxy else ()

    def post(self, body: bytes) -> tuple[int, Mapping[str, str], bytes]:
        """Send a POST request, and return the response's status, headers and body.

        Raises ``OSError`` if no complete response arrives.
        """
        return self._send(body)

    def get(self) -> tuple[int, Mapping[str, str], bytes]:
        """Send a GET request, and return the response's status, headers and body.

        Raises ``OSError`` if no complete response arrives.
        """
        return self._send(None)

    def _send(self, body: bytes | None) -> tuple[int, Mapping[str, str], bytes]:
        with self._route.send(
            self._headers, self._timeout_seconds, body, connect_seconds=_CONNECT_SECONDS
        ) as response:
            return response.status, response.headers, response.read()

    def close(self) -> None:
        """Close the idle connections."""
        self._pools.close()
