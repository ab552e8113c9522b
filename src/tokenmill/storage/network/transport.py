"""HTTP connections for downloads, endpoints, webhooks and health checks, with proxies and certificates.

``HttpRoute`` neither follows redirects nor retries. Each caller has its own rules for where its credentials
and its request body may be sent, and how often.
"""

import functools
import ssl
from collections.abc import Mapping
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection, InvalidURL
from urllib.parse import unquote, urljoin, urlsplit

import tokenmill
from tokenmill.storage.network.proxies import find_proxy

_PORTS = {"http": 80, "https": 443}
_MAX_PROBE_REQUESTS = 10


class HttpRoute:
    """Opens connections to one URL, through the environment's proxy unless ``is_direct`` is set.

    Attributes:
        proxy: the proxy, or None if connections go directly to the server.
        target: the request target, as it appears in the first line of a request.
        headers: the headers that every request must carry.

    Raises:
        InvalidURL: the URL is not a valid HTTP URL. The message does not quote it, since it may be a secret.
        ConfigError: the proxy's address is invalid.
    """

    def __init__(self, url: str, *, is_direct: bool = False) -> None:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            raise InvalidURL("the host or the port is not valid") from None
        if parts.scheme not in _PORTS or not parts.hostname or parts.username is not None:
            raise InvalidURL("expected https://HOST/PATH, without a user or password")
        self._host = unquote(parts.hostname)
        self._port = _PORTS[parts.scheme] if port is None else port
        self._is_https = parts.scheme == "https"
        self.proxy = None if is_direct else find_proxy(parts)
        self.headers = {"User-Agent": f"tokenmill/{tokenmill.__version__}"}
        self.target = parts.path or "/"
        if parts.query:
            self.target += f"?{parts.query}"
        # For http the proxy reads each request. For https it only opens a tunnel, and the requests within
        # go to the server, which must not get the proxy's credentials.
        if self.proxy and not self._is_https:
            self.target = f"http://{parts.netloc}{self.target}"
            self.headers |= self.proxy.headers

    def make_connection(self, timeout_seconds: float) -> HTTPConnection:
        """Return a connection that is not open yet."""
        proxy = self.proxy
        if proxy is None:
            return _make_connection(self._host, self._port, timeout_seconds, uses_tls=self._is_https)
        uses_tls = self._is_https or proxy.uses_tls
        connection = _make_connection(proxy.host, proxy.port, timeout_seconds, uses_tls=uses_tls)
        if self._is_https:
            connection.set_tunnel(self._host, self._port, dict(proxy.headers))
        return connection

    def send(
        self, headers: Mapping[str, str], timeout_seconds: float, body: bytes | None = None
    ) -> HTTPResponse:
        """Send a GET, or a POST if there is a ``body``, and return the unread response of any status.

        The request has a connection of its own, which ends when the response is closed.

        Raises:
            OSError, HTTPException: no response has arrived.
        """
        connection = self.make_connection(timeout_seconds)
        method = "GET" if body is None else "POST"
        try:
            connection.request(method, self.target, body, {**self.headers, **headers, "Connection": "close"})
            return connection.getresponse()
        finally:
            # The response's file keeps the socket open. Closing the connection would close the response too.
            if connection.sock is not None:
                connection.sock.close()


def probe_status(url: str, timeout_seconds: float) -> int | None:
    """Return the HTTP status of a GET to a server that a run has started, bypassing any proxy.

    Returns None if the server does not respond.
    """
    try:
        for _ in range(_MAX_PROBE_REQUESTS):  # a probe carries no secret, so it may follow any redirect
            response = HttpRoute(url, is_direct=True).send({}, timeout_seconds)
            response.close()
            if response.status // 100 != 3 or "Location" not in response.headers:
                break
            url = urljoin(url, response.headers["Location"])
    except (OSError, HTTPException):
        return None
    return response.status


def _make_connection(host: str, port: int, timeout_seconds: float, *, uses_tls: bool) -> HTTPConnection:
    if not uses_tls:
        return HTTPConnection(host, port, timeout=timeout_seconds)
    return HTTPSConnection(
        host, port, timeout=timeout_seconds, context=_load_tls(ssl.get_default_verify_paths())
    )


@functools.cache
def _load_tls(_paths: ssl.DefaultVerifyPaths) -> ssl.SSLContext:
    """Return a TLS context with the trusted certificates.

    Loading them is slow, so the context is cached for each value of SSL_CERT_FILE and SSL_CERT_DIR.
    """
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context
