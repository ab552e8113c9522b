"""HTTP requests for downloads, endpoints, webhooks and health checks, with proxies and certificates.

``HttpRoute`` neither follows redirects nor retries. Each caller has its own rules for where its credentials
and its request body may be sent, and how often.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import unquote, urljoin, urlsplit

import tokenmill
from tokenmill.storage.network.proxies import find_proxy

if TYPE_CHECKING:
    from tokenmill.storage.network.pools import Pools, WebResponse

_PORTS = {"http": 80, "https": 443}
_MAX_PROBE_REQUESTS = 10


class InvalidUrlError(OSError):
    """A URL is not a valid HTTP URL. The message does not quote it, since it may be a secret."""


class HttpRoute:
    """Sends requests to one URL, through the environment's proxy unless ``is_direct`` is set.

    The connections stay open in ``pools``, which by default are those that the whole process shares.

    Attributes:
        proxy: the proxy, or None if connections go directly to the server.

    Raises:
        InvalidUrlError: the URL is not a valid HTTP URL.
        ConfigError: the proxy's address is invalid.
    """

    def __init__(self, url: str, *, is_direct: bool = False, pools: "Pools | None" = None) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            raise InvalidUrlError("the host or the port is not valid") from None
        if parts.scheme not in _PORTS or not parts.hostname or parts.username is not None:
            raise InvalidUrlError("expected https://HOST/PATH, without a user or password")
        self._host = unquote(parts.hostname)
        if " " in self._host or not self._host.isprintable():
            raise InvalidUrlError("the host or the port is not valid")
        self._port = _PORTS[parts.scheme] if port is None else port
        self._scheme = parts.scheme
        self._url = url
        self._pools = pools
        self.proxy = None if is_direct else find_proxy(parts)
        self._target = parts.path or "/"
        if parts.query:
            self._target += f"?{parts.query}"
        # For http the proxy reads each request. For https it only opens a tunnel to the server.
        if self.proxy and parts.scheme == "http":
            self._target = f"http://{parts.netloc}{self._target}"

    def send(
        self,
        headers: Mapping[str, str],
        timeout_seconds: float,
        body: bytes | None = None,
        *,
        connect_seconds: float | None = None,
    ) -> "WebResponse":
        """Send a GET, or a POST if there is a ``body``, and return the unread response of any status.

        ``timeout_seconds`` limits each wait for the server. ``connect_seconds`` replaces it for connecting.

        Raises:
            OSError: no response has arrived.
        """
        from tokenmill.storage.network import pools  # deferred: most commands send no request

        pool = (self._pools or pools.SHARED_POOLS).find(self._scheme, self._host, self._port, self.proxy)
        raw = pools.send(
            pool,
            self._target,
            {"User-Agent": f"tokenmill/{tokenmill.__version__}", **headers},
            body,
            connect_seconds=connect_seconds or timeout_seconds,
            read_seconds=timeout_seconds,
        )
        return pools.WebResponse(self._url, raw)


def probe_status(url: str, timeout_seconds: float) -> int | None:
    """Return the HTTP status of a GET to a server that a run has started, bypassing any proxy.

    Returns None if the server does not respond.
    """
    headers = {"Connection": "close"}  # an idle connection would occupy a server that has a single thread
    try:
        for _ in range(_MAX_PROBE_REQUESTS):  # a probe carries no secret, so it may follow any redirect
            response = HttpRoute(url, is_direct=True).send(headers, timeout_seconds)
            response.close()
            if response.status // 100 != 3 or "Location" not in response.headers:
                break
            url = urljoin(url, response.headers["Location"])
    except OSError:
        return None
    return response.status
