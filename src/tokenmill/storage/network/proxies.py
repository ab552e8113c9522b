"""Parse the proxy settings of the environment (``http_proxy``, ``https_proxy``, ``no_proxy``).

``transport`` calls ``find_proxy`` to route a request. Errors never quote the proxy's URL, since any part of
it may be a password.
"""

import base64
import ipaddress
import re
from dataclasses import dataclass, field
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Proxy:
    """An HTTP proxy, parsed from an environment variable."""

    host: str
    port: int
    uses_tls: bool
    headers: dict[str, str] = field(repr=False)
    """The Proxy-Authorization header, if the proxy's URL has a user and a password."""
    secrets: tuple[str, ...] = field(repr=False)
    """The password in its raw, decoded and Basic-auth forms, to be redacted from messages."""


def proxy_error(scheme: str) -> ConfigError:
    """Return the error for an invalid ``http_proxy`` or ``https_proxy`` variable.

    Raise it ``from None``, so that a chained exception cannot reveal the password.
    """
    return ConfigError(
        "the proxy address is invalid",
        where=f"{scheme}_proxy",
        expected="http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT with a percent-encoded password",
        fix=f"export {scheme}_proxy=http://HOST:PORT, or unset it",
    )


def is_this_machine(host: str) -> bool:
    """Return whether a host name refers to the local machine, as ``localhost`` does.

    A proxy would resolve such a name to the proxy's own machine.
    """
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"
    return address.is_loopback or address.is_unspecified


def find_proxy(target: SplitResult) -> Proxy | None:
    """Return the proxy for a URL, or None if none is set or ``no_proxy`` lists the host.

    Raises:
        ConfigError: the proxy's address is invalid.
    """
    url = getproxies().get(target.scheme, "")
    if not url or proxy_bypass(target.netloc):
        return None
    scheme_prefix = re.match(r"([\w+]+:)?//", url)
    uses_tls = url.lower().startswith("https://")
    # The credentials are cut out first: urlsplit would end the host at a / or # in the password.
    prefix_length = scheme_prefix.end() if scheme_prefix else 0
    credentials, _, address = url[prefix_length:].rpartition("@")
    try:
        parts = urlsplit(f"//{address}")
        port = parts.port or (443 if uses_tls else 80)
    except ValueError:
        raise proxy_error(target.scheme) from None
    lacks_slash = not scheme_prefix and url.lower().startswith(("http:/", "https:/"))
    if lacks_slash or not parts.hostname:
        raise proxy_error(target.scheme)
    user, _, password = credentials.partition(":")
    token = base64.b64encode(f"{unquote(user)}:{unquote(password)}".encode()).decode()
    has_login = bool(user and password)
    return Proxy(
        host=parts.hostname,
        port=port,
        uses_tls=uses_tls,
        headers={"Proxy-Authorization": f"Basic {token}"} if has_login else {},
        secrets=(password, unquote(password), token) if has_login else (),
    )
