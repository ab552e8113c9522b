"""GET requests to web servers: counted, and repeated after the wait that a server asks for.

Sources: RFC 9110, 15.4 (redirects); status.commoncrawl.org (at most one retry a second; its own rate limits
answer with 4xx, S3's with 503).
"""

import http.client
import logging
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from email.message import Message
from urllib.parse import quote, urldefrag, urljoin, urlsplit

import fsspec

from tokenmill.errors import ConfigError, InputError, NetworkError
from tokenmill.storage.network.transport import HttpRoute
from tokenmill.storage.pause import ACTIVE_PAUSES
from tokenmill.storage.retries import Backoff, parse_http_date, read_retry_after

__all__ = ["BROKEN", "Access", "Refusal", "Retries", "WebClient", "seconds_of"]

BROKEN = (OSError, http.client.HTTPException)
"""Errors of a connection."""
_DEADLINE_SECONDS = 360.0
"""Time without progress until a request fails; it outlasts a window of the Hub's rate limits."""
_FIRST_DEADLINE_SECONDS = 30.0
"""The deadline until a host has answered once, so that a wrong address fails early."""
_TIMEOUT_SECONDS = 60.0
_BACKOFF = Backoff(first_seconds=1.0, max_seconds=30.0, factor=1.5, jitter=(1.0, 1.5))
"""The jitter only lengthens a pause, because Common Crawl allows at most one retry a second."""
_MAX_ASKED_SECONDS = 3600.0
"""A request fails at once if the server asks for a longer wait."""
_LOGGED_SECONDS = 8.0
"""Waits from this length on are logged; shorter ones are routine."""
_MAX_REDIRECTS = 10
_REDIRECTS = (301, 302, 303, 307, 308)
_NEVER_SERVED = (501, 505)
_BUSY = (408, 425, 429)
_BUSY_BY_403 = ("data.commoncrawl.org",)
_BLOCKED_SECONDS = 60.0
"""The wait after such a 403: it blocks a client for its rate of requests, so quick retries prolong it."""
_URL_SIGNS = "%/:?@[]!$&'()*+,;=~"
_log = logging.getLogger("tokenmill.storage")


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """A response that a retry would only repeat."""

    url: str
    status: int
    reason: str
    headers: Message


def _plain_error(refusal: Refusal) -> Exception:
    got = f"{refusal.status} {refusal.reason}"
    if refusal.status in (404, 410):
        return FileNotFoundError(got)
    fix = "check the address; if it is a signed one, it may have expired"
    return InputError("the server refuses a request", where=refusal.url, got=got, fix=fix)


@dataclass(frozen=True, kw_only=True)
class Access:
    """Credentials for a service, and the meaning of its refusals."""

    headers: Callable[[str], Mapping[str, str]] = lambda address: {}
    """Headers for a request to an address, which after a redirect may be another service's."""
    error: Callable[[Refusal], Exception] = _plain_error
    """The error to raise."""
    signs_range: Callable[[str], bool] = lambda address: False
    """Whether an address may redirect to one that is signed only for the ``Range`` of the request."""


class WebClient:
    """Requests of one process. Proxies and certificates are those of the environment.

    Attributes:
        cached_commits: URL of a model -> the downloaded commit that is used because the Hub could not be
            asked, so that the process waits for the Hub only once.
    """

    def __init__(self, sleep: Callable[[float], None] = time.sleep) -> None:
        self.sleep = sleep
        self.cached_commits: dict[str, str] = {}
        self._counts: Counter[str] = Counter()
        self._answering: set[str] = set()
        self._not_redirecting: set[str] = set()
        self._lock = threading.Lock()

    def counts(self) -> dict[str, int]:
        """Return the number of requests so far (``get``), and of the ``retries`` among them."""
        with self._lock:
            return dict(self._counts)

    def count(self, kind: str) -> None:
        """Count a request or a retry."""
        with self._lock:
            self._counts[kind] += 1

    def deadline_seconds(self, address: str) -> float:
        """Return the time without progress after which requests to an address are given up.

        Raises:
            ConfigError: the setting is not a number.
        """
        setting = fsspec.config.conf.get("web", {}).get("deadline_seconds", _DEADLINE_SECONDS)
        try:
            seconds = float(setting)
        except ValueError as error:
            raise ConfigError("not a number", where="FSSPEC_WEB_DEADLINE_SECONDS", got=setting) from error
        return seconds if self.has_answered(address) else min(seconds, _FIRST_DEADLINE_SECONDS)

    def has_answered(self, address: str) -> bool:
        """Return whether the host of an address has sent this process any response."""
        return urlsplit(address).netloc in self._answering

    def read(self, address: str, access: Access, url: str) -> tuple[bytes, Message]:
        """Return the body and the headers of a response; raises as ``open``."""
        retries = Retries(self, address, url)
        while True:
            with self.open(address, access, retries, {}) as response:
                try:
                    return response.read(), response.headers
                except BROKEN as error:
                    problem = f"{type(error).__name__}: {error}"
            retries.wait(problem)

    def open(
        self, address: str, access: Access, retries: "Retries", headers: Mapping[str, str]
    ) -> http.client.HTTPResponse:
        """Return a response with its body unread: a success, or 416 for a range beyond the end.

        Raises:
            FileNotFoundError: there is no such file.
            InputError: the request is refused, or the address or the certificate is not valid.
            NetworkError: the server stayed busy or silent until the deadline.
        """
        while True:
            try:
                response = self._follow(address, access, headers, retries)
            except BROKEN as error:
                _raise_if_lasting(error, retries.url)
                retries.wait(f"{type(error).__name__}: {error}")
                continue
            status = response.status
            if 200 <= status < 300 or status == 416:
                return response
            response.close()
            if not _is_busy(status, response.url):
                raise access.error(
                    Refusal(url=retries.url, status=status, reason=response.reason, headers=response.headers)
                )
            problem = f"{status} {response.reason}"
            asked_seconds = read_retry_after(response.headers) or (_BLOCKED_SECONDS if status == 403 else 0.0)
            # A bare 503 of another server is one request's bad luck, and must not stop a thousand tasks.
            is_for_all = asked_seconds > 0 or status == 429 or urlsplit(response.url).hostname in _BUSY_BY_403
            retries.wait(problem, asked_seconds, is_shared=is_for_all)

    def _follow(
        self, address: str, access: Access, headers: Mapping[str, str], retries: "Retries"
    ) -> http.client.HTTPResponse:
        """Follow redirects to the last response; each address gets only its own credentials."""
        for _ in range(_MAX_REDIRECTS):
            retries.last_address = address
            response = self._ask(address, access, headers)
            if response.status not in _REDIRECTS or "Location" not in response.headers:
                return response
            response.close()
            address = urljoin(address, response.headers["Location"])
        raise InputError("the server redirects without end", where=retries.url, fix="check the address")

    def _ask(self, address: str, access: Access, headers: Mapping[str, str]) -> http.client.HTTPResponse:
        """Request one address. One that signs its redirect is asked without a range, so that it signs all."""
        headers = {**headers, **access.headers(address)}
        if "Range" in headers and access.signs_range(address) and address not in self._not_redirecting:
            response = self._send(address, {key: value for key, value in headers.items() if key != "Range"})
            if response.status != 200:
                return response
            response.close()  # unread: it serves the file itself, and only a range is wanted
            self._not_redirecting.add(address)
        return self._send(address, headers)

    def _send(self, address: str, headers: Mapping[str, str]) -> http.client.HTTPResponse:
        url = quote(urldefrag(address).url, safe=_URL_SIGNS)
        route = HttpRoute(url)
        host = urlsplit(address).netloc
        for shared in ACTIVE_PAUSES:
            shared.keep(host, self.sleep)
        self.count("get")
        response = route.send(headers, _TIMEOUT_SECONDS)
        response.url = url
        self._answering.add(host)
        return response


class Retries:
    """The failed tries of one request since it last made progress.

    Attributes:
        url: the file or input, for messages.
        last_address: the address of the last try, which after a redirect may be on another host.
    """

    def __init__(self, client: WebClient, address: str, url: str) -> None:
        self._client = client
        self._address = address
        self.url = url
        self.last_address = address
        self.reset()

    def reset(self) -> None:
        """Forget the failed tries, because the request has made progress."""
        self._num_tries = 0
        self._waited_seconds = 0.0
        self._started = time.monotonic()

    def wait(self, problem: str, asked_seconds: float = 0.0, *, is_shared: bool = False) -> None:
        """Wait before the next try, at least as long as the server has asked; if shared, the whole job does.

        Raises:
            NetworkError: the deadline has passed.
        """
        if not self._num_tries:
            self._started = time.monotonic()  # the caller may have held the response for long
        self._num_tries += 1
        pause = _BACKOFF.pause_seconds(self._num_tries, asked_seconds)
        if is_shared and asked_seconds <= _MAX_ASKED_SECONDS:
            for shared in ACTIVE_PAUSES:
                shared.announce(urlsplit(self.last_address).netloc, pause, problem)
        seconds = max(self._waited_seconds, time.monotonic() - self._started)
        if seconds >= self._client.deadline_seconds(self.last_address) or asked_seconds > _MAX_ASKED_SECONDS:
            asked = f", and to wait {asked_seconds:.0f} s" if asked_seconds else ""
            origin = f" (at {host}, after a redirect)" if (host := self._other_host()) else ""
            last_problem = f"{problem}{asked}{origin}"
            error = NetworkError(
                "a server did not complete a request",
                where=self.url,
                got=f"{self._num_tries} tries in {seconds:.0f} s; the last: {last_problem}",
                fix=self._fix(),
            )
            error.last_problem = last_problem
            raise error
        if pause >= _LOGGED_SECONDS:
            _log.warning("%s: %s; the next try is in %.0f s", self.url, problem, pause)
        self._client.sleep(pause)
        self._waited_seconds += pause
        self._client.count("retries")

    def _other_host(self) -> str:
        """Return the host of the last try if a redirect led there from another one, else an empty text."""
        host = urlsplit(self.last_address).netloc
        return "" if host == urlsplit(self._address).netloc else host

    def _fix(self) -> str:
        if (host := self._other_host()) and not self._client.has_answered(self.last_address):
            return (
                f"allow {host} in the firewall or proxy (the Hub needs huggingface.co and hf.co, with all "
                "subdomains); then the same command, or tokenmill resume RUN"
            )
        return (
            "when the server is back, the same command or tokenmill resume RUN; for nodes without "
            "internet, first tokenmill fetch SOURCE FOLDER"
        )


def seconds_of(date: str) -> float:
    """Return ``retries.parse_http_date(date)``; this is its released name."""
    return parse_http_date(date)


def _is_busy(status: int, address: str) -> bool:
    if status == 403:
        return urlsplit(address).hostname in _BUSY_BY_403
    return status in _BUSY or (status >= 500 and status not in _NEVER_SERVED)


def _raise_if_lasting(error: Exception, url: str) -> None:
    """Raise ``InputError`` for errors of a connection that no retry would change."""
    if isinstance(error, http.client.InvalidURL):
        raise InputError("not a valid address", where=url, got=str(error), fix="check it") from error
    if isinstance(error, ssl.SSLCertVerificationError):
        raise InputError(
            "the server's certificate is not trusted",
            where=url,
            got=str(error),
            fix="export SSL_CERT_FILE=FILE, with the certificates of your site",
        ) from error
