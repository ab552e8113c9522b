"""Keep-alive connections, which urllib3 opens and pools. ``transport`` imports this module on first use.

urllib3 is told not to retry, follow redirects or decompress, and it reads neither ``~/.netrc`` nor the proxy
variables. Its errors are raised as the ``OSError`` that caused them, whose text does not quote the URL.
"""

import contextlib
import functools
import os
import socket
import ssl
from collections.abc import Iterator, Mapping
from typing import Any, Self

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection

from tokenmill.storage.network.proxies import Proxy

_MAX_IDLE_CONNECTIONS = 1024
"""Connections that are kept for one server. No more are opened than there are concurrent requests."""
_MAX_DRAINED_BYTES = 1 << 14
"""If at most this many bytes of a body are unread, they are discarded and the connection is reused."""


class WebResponse:
    """A response whose body is not read yet. Use it as a context manager, or close it.

    Attributes:
        url: the URL that was requested.
        headers: the headers, by names in any case.
    """

    def __init__(self, url: str, raw: urllib3.BaseHTTPResponse) -> None:
        self.url = url
        self.status = raw.status
        self.reason = raw.reason or ""
        self.headers: Mapping[str, str] = raw.headers
        self._raw = raw

    def read(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes of the body as they were sent, or by default all of them.

        Raises:
            OSError: the connection broke, or ended before the announced length.
        """
        with _as_os_error():
            return self._raw.read(max_bytes, decode_content=False)

    def close(self) -> None:
        """Keep the connection for the next request, or end it if much of the body is unread."""
        num_unread_bytes = self._raw.length_remaining
        if num_unread_bytes is not None and num_unread_bytes <= _MAX_DRAINED_BYTES:
            with contextlib.suppress(OSError):
                self.read()
        self._release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        else:  # an interrupt must not wait for the server
            self._release()

    def _release(self) -> None:
        self._raw.close()
        self._raw.release_conn()


class _StaleConnectionError(ConnectionError):
    """The server closed an idle connection just as it was reused."""


class _Connection(HTTPConnection):
    """A connection that raises ``_StaleConnectionError`` if the server closed it while it was idle."""

    _has_answered = False

    def connect(self) -> None:
        self._has_answered = False
        super().connect()

    def getresponse(self) -> urllib3.HTTPResponse:  # type: ignore[override]
        try:
            response = super().getresponse()
        except ConnectionError as error:
            if self._has_answered:
                raise _StaleConnectionError from error
            raise
        self._has_answered = True
        return response


class _TlsConnection(_Connection, HTTPSConnection):
    """The same connection over TLS."""


class _UnixConnection(_Connection):
    """HTTP over a Unix socket."""

    def __init__(self, *arguments: Any, socket_path: str, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._socket_path = socket_path

    def connect(self) -> None:
        self._has_answered = False
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._socket_path)


class _Pool(urllib3.HTTPConnectionPool):
    ConnectionCls = _Connection


class _TlsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = _TlsConnection


class _UnixPool(urllib3.HTTPConnectionPool):
    ConnectionCls = _UnixConnection


class Pools:
    """The open connections to any servers, for all threads. With ``socket_path``, all lead to that socket."""

    def __init__(self, socket_path: str = "") -> None:
        self._socket_path = socket_path
        self._managers: dict[object, urllib3.PoolManager] = {}

    def find(self, scheme: str, host: str, port: int, proxy: Proxy | None) -> urllib3.HTTPConnectionPool:
        """Return the pool of connections to a server. Raises ``OSError`` if the host is not valid."""
        uses_tls = scheme == "https" or (proxy is not None and proxy.uses_tls)
        tls = _load_tls(ssl.get_default_verify_paths()) if uses_tls else None
        proxy_key = (proxy.host, proxy.port, proxy.secrets) if proxy else None
        # A forked process must not use the sockets of its parent, whose responses it would take.
        key = (os.getpid(), scheme, proxy_key, tls)
        with _as_os_error():
            manager = self._managers.get(key)
            if manager is None:
                manager = self._managers.setdefault(key, self._make_manager(scheme, proxy, tls))
            return manager.connection_from_host(host, port, scheme)

    def close(self) -> None:
        """End the idle connections. A later request opens new ones."""
        for manager in list(self._managers.values()):
            manager.clear()

    def _make_manager(
        self, scheme: str, proxy: Proxy | None, tls: ssl.SSLContext | None
    ) -> urllib3.PoolManager:
        options: dict[str, Any] = {"maxsize": _MAX_IDLE_CONNECTIONS, "ssl_context": tls}
        if proxy is None:
            manager = urllib3.PoolManager(**options)
        else:
            # As in Python's own client, a tunnel is requested without TLS, whatever the proxy's scheme is.
            proxy_scheme = "https" if proxy.uses_tls and scheme == "http" else "http"
            host = f"[{proxy.host}]" if ":" in proxy.host else proxy.host
            address = f"{proxy_scheme}://{host}:{proxy.port}"
            manager = urllib3.ProxyManager(
                address, proxy_headers=proxy.headers, proxy_ssl_context=tls, **options
            )
        classes: dict[str, Any] = {"http": _Pool, "https": _TlsPool}
        if self._socket_path:
            classes["http"] = functools.partial(_UnixPool, socket_path=self._socket_path)
        manager.pool_classes_by_scheme = classes
        return manager


SHARED_POOLS = Pools()
"""The default pools, for requests whose caller passes none."""


def send(
    pool: urllib3.HTTPConnectionPool,
    target: str,
    headers: Mapping[str, str],
    body: bytes | None,
    *,
    connect_seconds: float,
    read_seconds: float,
) -> urllib3.BaseHTTPResponse:
    """Send a GET, or a POST if there is a ``body``. Raises ``OSError`` if no response arrives."""
    while True:
        # Retry if the server has closed an idle connection. The pool drops it, and finally opens a new one.
        with contextlib.suppress(_StaleConnectionError), _as_os_error():
            return pool.urlopen(
                "GET" if body is None else "POST",
                target,
                body,
                headers,
                timeout=urllib3.Timeout(connect=connect_seconds, read=read_seconds),
                retries=False,
                redirect=False,
                assert_same_host=False,
                preload_content=False,
                decode_content=False,
            )


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    """Replace an error of urllib3 by the ``OSError`` that caused it, or else by a ``ConnectionError``."""
    try:
        yield
    except urllib3.exceptions.HTTPError as error:
        cause: BaseException = error
        while not isinstance(cause, OSError):
            inner = next((part for part in cause.args if isinstance(part, Exception)), cause.__cause__)
            if inner is None:
                raise ConnectionError(repr(cause)) from None
            cause = inner
        raise cause from None


@functools.cache
def _load_tls(_paths: ssl.DefaultVerifyPaths) -> ssl.SSLContext:
    """Return a TLS context with the trusted certificates.

    Loading them is slow, so the context is cached for each value of SSL_CERT_FILE and SSL_CERT_DIR.
    """
    return ssl.create_default_context()
