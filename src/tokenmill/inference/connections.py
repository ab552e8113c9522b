"""HTTP connections of an ``Endpoint``."""

import base64
import ipaddress
import socket
from dataclasses import dataclass, field
from email.message import Message
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from tokenmill.executors.secrets import credentials_in
from tokenmill.object_store.proxies import proxy_error

__all__ = ["ConnectionPool"]

_CONNECT_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class _Proxy:
    """A proxy that the environment names."""

    host: str
    port: int
    uses_tls: bool
    headers: dict[str, str] = field(repr=False)
    """Proxy-Authorization, if its URL has a user and a password."""
    secrets: tuple[str, ...] = field(repr=False)


def _is_this_machine(host: str) -> bool:
    """Return whether a host name means the caller's machine, which a proxy would take for its own."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def _find_proxy(target: SplitResult) -> _Proxy | None:
    """Return the proxy for a URL, with the credentials that urllib would send; None if there is none.

    Raises:
        ConfigError: the proxy's address is invalid.
    """
    is_direct = _is_this_machine(target.hostname or "") or proxy_bypass(target.netloc)
    url = "" if is_direct else getproxies().get(target.scheme, "")
    if not url:
        return None
    # The credentials are cut out first: urlsplit would end the host at a / or # in the password.
    credentials = credentials_in(f"{target.scheme}_proxy", url)
    address = url.replace(f"{credentials}@", "", 1)
    try:
        parts = urlsplit(address if "//" in address else f"//{address}")
        port = parts.port or (443 if parts.scheme == "https" else 80)
    except ValueError:
        raise proxy_error(target.scheme) from None
    user, _, password = credentials.partition(":")
    token = base64.b64encode(f"{unquote(user)}:{unquote(password)}".encode()).decode()
    has_login = bool(user and password)
    return _Proxy(
        host=parts.hostname or "",
        port=port,
        uses_tls=parts.scheme == "https",
        headers={"Proxy-Authorization": f"Basic {token}"} if has_login else {},
        secrets=(password, unquote(password), token) if has_login else (),
    )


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
    """Keep-alive connection pool for one URL; uses the environment's proxy, except for loopback.

    With ``socket_path`` the requests for a URL of localhost go to that Unix socket.

    Attributes:
        secrets: the proxy's password in the forms that messages must not show.

    Raises:
        ConfigError: the proxy's address is invalid.
    """

    def __init__(self, url: str, key: str, timeout_seconds: float, *, socket_path: str = "") -> None:
        self._socket_path = socket_path
        self._parts = urlsplit(url)
        self._timeout_seconds = timeout_seconds
        self._headers = {"Content-Type": "application/json", "User-Agent": "tokenmill"}
        if key:
            self._headers["Authorization"] = f"Bearer {key}"
        self._proxy = _find_proxy(self._parts)
        self.secrets = self._proxy.secrets if self._proxy else ()
        self._target = self._parts.path
        # For http the proxy reads each request. For https it only opens a tunnel, and the requests within
        # go to the server, which must not get the proxy's credentials.
        if self._proxy and self._parts.scheme == "http":
            self._target = url
            self._headers |= self._proxy.headers
        self._idle: list[HTTPConnection] = []

    def post(self, body: bytes) -> tuple[int, Message, bytes]:
        """Post a body, and return status, headers and body of the response; raises as ``http.client``."""
        return self._send("POST", body)

    def get(self) -> tuple[int, Message, bytes]:
        """Return status, headers and body of the response to a GET; raises as ``http.client``."""
        return self._send("GET", None)

    def _send(self, method: str, body: bytes | None) -> tuple[int, Message, bytes]:
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._new()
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
            connection.request(method, self._target, body, self._headers)
            response = connection.getresponse()
        except ConnectionError:
            if is_new:
                raise
            connection.close()  # the server closed the idle connection, which is not a failure
            return self._send_on(connection, method, body)
        return response.status, response.headers, response.read()

    def _new(self) -> HTTPConnection:
        if self._socket_path:
            return _UnixConnection(self._socket_path)
        host = self._parts.hostname or ""
        is_https = self._parts.scheme == "https"
        if self._proxy is None:
            kind = HTTPSConnection if is_https else HTTPConnection
            return kind(host, self._parts.port, timeout=_CONNECT_SECONDS)
        kind = HTTPSConnection if is_https or self._proxy.uses_tls else HTTPConnection
        connection = kind(self._proxy.host, self._proxy.port, timeout=_CONNECT_SECONDS)
        if is_https:
            connection.set_tunnel(host, self._parts.port, dict(self._proxy.headers))
        return connection

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()
