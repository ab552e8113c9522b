"""One POST to a webhook, which counts as delivered only if a request with the message got a status of 2xx.

urllib would answer a redirect with a GET without the message, so redirects are followed here.
"""

import base64
import string
import urllib.error
import urllib.request
from urllib.parse import SplitResult, quote, unquote_to_bytes, urljoin, urlsplit

from tokenmill.errors import ConfigError
from tokenmill.object_store.proxies import hiding_malformed_proxy

__all__: list[str] = []

_MAX_REDIRECTS = 5
_RETRY_STATUS = (408, 425, 429)
"""HTTP statuses that are retried, besides 5xx."""
_MOVED_STATUS = (301, 307, 308)
_AMBIGUOUS_STATUS = (302, 303)
"""These lead to the result of a message that has arrived, but also to the login page of one that has not."""


class RejectionError(Exception):
    """Permanent rejection of a message, which is not retried at once."""


class UnconfirmedError(RejectionError):
    """The answer leaves open whether the message has arrived."""


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *arguments: object, **options: object) -> None:
        return None


def parse_url(url: str) -> SplitResult:
    """Split a webhook's URL, and encode what a request cannot hold as a browser does.

    >>> parse_url("https://chat.example/grün/a b%2F?to=ü#top").geturl()
    'https://chat.example/gr%C3%BCn/a%20b%2F?to=%C3%BC'

    Raises:
        ValueError: it is no URL of HTTP. The message describes it without quoting it.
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
    """Post JSON once; a user and a password in the URL are sent as basic authentication.

    Raises:
        RejectionError: the server does not take the message, or redirects to where it may not be sent.
        OSError, HTTPException: another try may succeed.
    """
    headers = {"Content-Type": "application/json; charset=utf-8", "User-Agent": "tokenmill"}
    if url.username is not None:
        credentials = unquote_to_bytes(f"{url.username}:{url.password or ''}")
        headers["Authorization"] = f"Basic {base64.b64encode(credentials).decode()}"
    opener = urllib.request.build_opener(_NoRedirects)
    for _ in range(_MAX_REDIRECTS + 1):
        url = url._replace(netloc=url.netloc.rpartition("@")[2])
        request = urllib.request.Request(url.geturl(), body, headers)  # noqa: S310 - parse_url checks the scheme
        try:
            with hiding_malformed_proxy(url.scheme), opener.open(request, timeout=timeout_seconds):
                return
        except ConfigError as error:
            raise RejectionError(f"{error.what}; {error.fix}") from error
        except urllib.error.HTTPError as error:
            error.close()
            if error.code >= 500 or error.code in _RETRY_STATUS:
                raise
            url = _follow(url, error)
    raise RejectionError(f"it redirects more than {_MAX_REDIRECTS} times")


def _follow(url: SplitResult, answer: urllib.error.HTTPError) -> SplitResult:
    """Return the URL to which an answer sends the message on, or raise ``RejectionError``."""
    location = answer.headers.get("Location")
    if answer.code not in (*_MOVED_STATUS, *_AMBIGUOUS_STATUS) or not location:
        raise RejectionError(f"it answers {answer.code} {answer.reason}")
    try:
        # http.client has decoded the header's bytes as Latin-1.
        new = parse_url(urljoin(url.geturl(), quote(location, safe=string.punctuation, encoding="latin-1")))
    except ValueError:
        raise RejectionError(f"it answers {answer.code} with an invalid address") from None
    # The new path is as secret as the old one.
    redirect = f"it answers {answer.code} and redirects to {new.scheme}://{new.netloc.rpartition('@')[2]}/…"
    if answer.code in _AMBIGUOUS_STATUS and new.path.rstrip("/") != url.path.rstrip("/"):
        raise UnconfirmedError(f"{redirect}, which does not confirm the message; it may be a login page")
    is_same_server = (new.scheme, new.port) == (url.scheme, url.port)
    is_upgrade = (url.scheme, new.scheme) == ("http", "https")
    if new.hostname != url.hostname or not (is_same_server or is_upgrade):
        raise RejectionError(f"{redirect}; if you trust that server, give its URL to --notify")
    return new
