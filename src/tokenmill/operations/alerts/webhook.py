"""Post a JSON message to a webhook, for ``operations.notify``.

A message counts as delivered only if a request that carried it got a 2xx status. So after a redirect the
message is posted again, whereas a browser would send a GET without it. Redirects to another host are not
followed.
"""

import base64
import string
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, quote, unquote_to_bytes, urljoin, urlsplit

from tokenmill.errors import ConfigError
from tokenmill.storage.network.transport import HttpRoute

if TYPE_CHECKING:
    from tokenmill.storage.network.pools import WebResponse

_MAX_REDIRECTS = 5
_RETRY_STATUS = (408, 425, 429)
"""HTTP statuses that are retried, in addition to all 5xx statuses."""
_MOVED_STATUS = (301, 307, 308)
_AMBIGUOUS_STATUS = (302, 303)
"""Redirects that may lead to the result of a delivered message, or to a login page instead."""


class RejectionError(Exception):
    """The server has rejected a message, so an immediate retry would not help."""


class BusyError(OSError):
    """The server's answer suggests that a retry may succeed. Its ``headers`` may say when to retry."""

    def __init__(self, answer: "WebResponse") -> None:
        super().__init__(f"HTTP Error {answer.status}: {answer.reason}")
        self.headers = answer.headers


class UnconfirmedError(RejectionError):
    """The server's answer does not show whether the message was delivered."""


def parse_url(url: str) -> SplitResult:
    """Split a webhook's URL, and encode spaces and non-ASCII characters as a browser does.

    >>> parse_url("https://chat.example/grün/a b%2F?to=ü#top").geturl()
    'https://chat.example/gr%C3%BCn/a%20b%2F?to=%C3%BC'

    Raises:
        ValueError: it is not an HTTP or HTTPS URL. The message does not quote the URL, which is a secret.
    """
    if not url:
        raise ValueError("nothing: it is empty or not set")
    if not url.isprintable():
        raise ValueError("several lines, or an invisible character")
    try:
        parts = urlsplit(url)
        credentials, at, address = parts.netloc.rpartition("@")
        host = (parts.hostname or "").encode("idna").decode()
        port = "" if parts.port is None else f":{parts.port}"
    except ValueError:
        raise ValueError("a URL with an invalid host or port") from None
    if parts.scheme not in ("http", "https") or not host or " " in host:
        raise ValueError("something else")
    return parts._replace(
        netloc=credentials + at + (address if address.isascii() else host + port),
        path=quote(parts.path, safe=string.punctuation),
        query=quote(parts.query, safe=string.punctuation),
        fragment="",
    )


def post(url: SplitResult, body: bytes, timeout_seconds: float) -> None:
    """Post a JSON body to a webhook, following redirects but without retries.

    A user name and password in the URL are sent as basic authentication.

    Raises:
        RejectionError: the server rejects the message, or redirects to an address that is not trusted.
        OSError: a retry may succeed.
    """
    # Messages are hours apart. A firewall drops an idle connection silently, so that its next use times out.
    headers = {"Content-Type": "application/json; charset=utf-8", "Connection": "close"}
    if url.username is not None:
        credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    for _ in range(_MAX_REDIRECTS + 1):
        url = url._replace(netloc=url.netloc.rpartition("@")[2])
        try:
            route = HttpRoute(url.geturl())
        except ConfigError as error:
            raise RejectionError(f"{error.what}; {error.fix}") from error
        with route.send(headers, timeout_seconds, body) as answer:
            if 200 <= answer.status < 300:
                return
            if answer.status >= 500 or answer.status in _RETRY_STATUS:
                raise BusyError(answer)
            url = _follow(url, answer)
    raise RejectionError(f"it redirects more than {_MAX_REDIRECTS} times")


def _follow(url: SplitResult, answer: "WebResponse") -> SplitResult:
    """Return the URL to which a redirect points, if it is safe to post the message there.

    Raises:
        RejectionError: the answer is no redirect, or the redirect must not be followed.
    """
    location = answer.headers.get("Location")
    if answer.status not in (*_MOVED_STATUS, *_AMBIGUOUS_STATUS) or not location:
        raise RejectionError(f"it responded with {answer.status} {answer.reason}")
    try:
        # The header's bytes were decoded as Latin-1.
        new_url = parse_url(
            urljoin(url.geturl(), quote(location, safe=string.punctuation, encoding="latin-1"))
        )
    except ValueError:
        raise RejectionError(f"it responded with {answer.status} and an invalid address") from None
    # The message leaves out the new path, which is as secret as the old one.
    redirect = f"it responded with {answer.status} and redirects to {new_url.scheme}://{new_url.netloc.rpartition('@')[2]}/…"
    if answer.status in _AMBIGUOUS_STATUS and new_url.path.rstrip("/") != url.path.rstrip("/"):
        raise UnconfirmedError(f"{redirect}, which does not confirm the message; it may be a login page")
    is_same_server = (new_url.scheme, new_url.port) == (url.scheme, url.port)
    is_upgrade = (url.scheme, new_url.scheme) == ("http", "https")
    if new_url.hostname != url.hostname or not (is_same_server or is_upgrade):
        raise RejectionError(f"{redirect}; if you trust that server, pass its URL to --notify")
    return new_url
