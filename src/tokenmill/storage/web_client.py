"""An HTTP client for downloads, with redirects, retries and request counters.

``storage.web`` and the Hugging Face Hub modules send their GET requests through it. A failed request is
retried with backoff, or after the wait that the server asks for, until a deadline passes without progress. In
this module an ``address`` is the HTTP URL that is requested, and a ``url`` is the file's name in messages.

Sources: RFC 9110, 15.4 (redirects), and status.commoncrawl.org. Common Crawl allows at most one retry a
second. Its own rate limits respond with 4xx, and those of S3 with 503.
"""

import logging
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import quote, urldefrag, urljoin, urlsplit

import fsspec

from tokenmill.errors import ConfigError, InputError, NetworkError
from tokenmill.storage.network.transport import HttpRoute, InvalidUrlError
from tokenmill.storage.pause import ACTIVE_PAUSES
from tokenmill.storage.retries import Backoff, read_retry_after

if TYPE_CHECKING:
    from tokenmill.storage.network.pools import WebResponse

_DEADLINE_SECONDS = 360.0
"""Time without progress after which a request fails. It outlasts a rate-limit window of the Hub."""
_FIRST_DEADLINE_SECONDS = 30.0
"""The shorter deadline for a host that has never responded, so that a wrong address fails early."""
_TIMEOUT_SECONDS = 60.0
_BACKOFF = Backoff(first_seconds=1.0, max_seconds=30.0, factor=1.5, jitter=(1.0, 1.5))
"""The jitter only lengthens a pause, because Common Crawl allows at most one retry a second."""
_MAX_ASKED_SECONDS = 3600.0
"""A request fails at once if the server asks for a longer wait."""
_MIN_LOGGED_WAIT_SECONDS = 8.0
"""Waits of at least this length are logged. Shorter waits are routine."""
_MAX_REDIRECTS = 10
_REDIRECTS = (301, 302, 303, 307, 308)
_PERMANENT_5XX = (501, 505)
"""The 5xx statuses that are not retried: Not Implemented and HTTP Version Not Supported."""
_TRANSIENT_4XX = (408, 425, 429)
"""The 4xx statuses that are retried: Request Timeout, Too Early and Too Many Requests."""
_BUSY_BY_403 = ("data.commoncrawl.org",)
"""Hosts that report a rate limit with status 403."""
_BLOCKED_SECONDS = 60.0
"""The wait after a rate-limit 403. The host has blocked the client, and quick retries prolong that."""
_SAFE_URL_CHARACTERS = "%/:?@[]!$&'()*+,;=~"
_log = logging.getLogger("tokenmill.storage")


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """An HTTP error response that is not worth retrying, such as 401 or 404."""

    url: str
    status: int
    reason: str
    headers: Mapping[str, str]


def _default_error(refusal: Refusal) -> Exception:
    got = f"{refusal.status} {refusal.reason}"
    if refusal.status in (404, 410):
        return FileNotFoundError(got)
    fix = "check the URL; a signed URL may have expired"
    return InputError("the server refused a request", where=refusal.url, got=got, fix=fix)


@dataclass(frozen=True, kw_only=True)
class Access:
    """The credentials for a web service, and the translation of its error responses."""

    headers: Callable[[str], Mapping[str, str]] = lambda address: {}
    """Returns the headers for an address. After a redirect, the address may be another service's."""
    error: Callable[[Refusal], Exception] = _default_error
    """Returns the exception to raise for a refused request."""
    signs_range: Callable[[str], bool] = lambda address: False
    """Returns whether an address may redirect to a URL that is signed only for the requested range."""


class WebClient:
    """Sends the GET requests of one process, using the environment's proxies and certificates.

    Attributes:
        cached_commits: maps a model's URL to the already downloaded commit that is used because the Hub was
            unreachable. The process then waits for the Hub only once.
    """

    def __init__(self, sleep: Callable[[float], None] = time.sleep) -> None:
        self.sleep = sleep
        self.cached_commits: dict[str, str] = {}
        self._counts: Counter[str] = Counter()
        self._responding_hosts: set[str] = set()
        self._addresses_without_redirect: set[str] = set()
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
        """Return the seconds without progress after which requests to an address are given up.

        Raises:
            ConfigError: the setting is not a number.
        """
        setting = fsspec.config.conf.get("web", {}).get("deadline_seconds", _DEADLINE_SECONDS)
        try:
            seconds = float(setting)
        except ValueError as error:
            raise ConfigError(
                "the deadline is not a number of seconds", where="FSSPEC_WEB_DEADLINE_SECONDS", got=setting
            ) from error
        return seconds if self.has_answered(address) else min(seconds, _FIRST_DEADLINE_SECONDS)

    def has_answered(self, address: str) -> bool:
        """Return whether the host of an address has sent this process any response."""
        return urlsplit(address).netloc in self._responding_hosts

    def read(self, address: str, access: Access, url: str) -> tuple[bytes, Mapping[str, str]]:
        """Download an address, and return the body and the headers.

        Raises the same errors as ``open``.
        """
        retries = Retries(self, address, url)
        while True:
            with self.open(address, access, retries, {}) as response:
                try:
                    return response.read(), response.headers
                except OSError as error:
                    problem = f"{type(error).__name__}: {error}"
            retries.wait(problem)

    def open(
        self, address: str, access: Access, retries: "Retries", headers: Mapping[str, str]
    ) -> "WebResponse":
        """Send a GET with retries, and return the response with its body unread.

        The status is 2xx, or 416 for a range beyond the end of the file.

        Raises:
            FileNotFoundError: there is no such file.
            InputError: the request is refused, or the address or the certificate is not valid.
            NetworkError: the server stayed busy or silent until the deadline.
        """
        while True:
            try:
                response = self._follow(address, access, headers, retries)
            except OSError as error:
                _raise_if_permanent(error, retries.url)
                retries.wait(f"{type(error).__name__}: {error}")
                continue
            status = response.status
            if 200 <= status < 300 or status == 416:
                return response
            response.close()
            if not _is_transient(status, response.url):
                raise access.error(
                    Refusal(url=retries.url, status=status, reason=response.reason, headers=response.headers)
                )
            problem = f"{status} {response.reason}"
            asked_seconds = read_retry_after(response.headers) or (_BLOCKED_SECONDS if status == 403 else 0.0)
            # A rate limit pauses all tasks of the job. A plain 503 from any other server is one request's bad
            # luck, and must not stop a thousand tasks.
            is_rate_limit = (
                asked_seconds > 0 or status == 429 or urlsplit(response.url).hostname in _BUSY_BY_403
            )
            retries.wait(problem, asked_seconds, is_shared=is_rate_limit)

    def _follow(
        self, address: str, access: Access, headers: Mapping[str, str], retries: "Retries"
    ) -> "WebResponse":
        """Follow redirects and return the final response.

        Each address is sent only its own credentials.
        """
        for _ in range(_MAX_REDIRECTS):
            retries.last_address = address
            response = self._ask(address, access, headers)
            if response.status not in _REDIRECTS or "Location" not in response.headers:
                return response
            response.close()
            address = urljoin(address, response.headers["Location"])
        raise InputError("the server redirects too many times", where=retries.url, fix="check the address")

    def _ask(self, address: str, access: Access, headers: Mapping[str, str]) -> "WebResponse":
        """Send a request to one address, without following redirects.

        An address that signs its redirects is first requested without ``Range``, so that the signed URL is
        valid for the whole file.
        """
        headers = {**headers, **access.headers(address)}
        if (
            "Range" in headers
            and access.signs_range(address)
            and address not in self._addresses_without_redirect
        ):
            response = self._send(address, {key: value for key, value in headers.items() if key != "Range"})
            if response.status != 200:
                return response
            response.close()  # no redirect: the server is sending the whole file, but only a range is wanted
            self._addresses_without_redirect.add(address)
        return self._send(address, headers)

    def _send(self, address: str, headers: Mapping[str, str]) -> "WebResponse":
        url = quote(urldefrag(address).url, safe=_SAFE_URL_CHARACTERS)
        route = HttpRoute(url)
        host = urlsplit(address).netloc
        # Wait out any pause that a task of this job has announced for the host.
        for shared_pause in ACTIVE_PAUSES:
            shared_pause.keep(host, self.sleep)
        self.count("get")
        response = route.send(headers, _TIMEOUT_SECONDS)
        self._responding_hosts.add(host)
        return response


class Retries:
    """The retry state of one request: its failed tries since it last made progress.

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
        """Sleep before the next try, for at least the ``asked_seconds`` that the server requested.

        With ``is_shared``, the other tasks of the job pause their requests to the host too.

        Raises:
            NetworkError: the deadline has passed, or the server asks for a wait of over an hour.
        """
        if not self._num_tries:
            self._started = time.monotonic()  # the caller may have held the response for long
        self._num_tries += 1
        pause_seconds = _BACKOFF.pause_seconds(self._num_tries, asked_seconds)
        asks_too_much = asked_seconds > _MAX_ASKED_SECONDS
        if is_shared and not asks_too_much:
            for shared_pause in ACTIVE_PAUSES:
                shared_pause.announce(urlsplit(self.last_address).netloc, pause_seconds, problem)
        elapsed_seconds = max(self._waited_seconds, time.monotonic() - self._started)
        if elapsed_seconds >= self._client.deadline_seconds(self.last_address) or asks_too_much:
            raise self._build_error(problem, asked_seconds, elapsed_seconds)
        if pause_seconds >= _MIN_LOGGED_WAIT_SECONDS:
            _log.warning("%s: %s; retrying in %.0f s", self.url, problem, pause_seconds)
        self._client.sleep(pause_seconds)
        self._waited_seconds += pause_seconds
        self._client.count("retries")

    def _build_error(self, problem: str, asked_seconds: float, elapsed_seconds: float) -> NetworkError:
        """Build the error with which a request gives up."""
        asked = f", and asked to wait {asked_seconds:.0f} s" if asked_seconds else ""
        host = self._redirected_host()
        origin = f" (at {host}, after a redirect)" if host else ""
        last_problem = f"{problem}{asked}{origin}"
        error = NetworkError(
            "a server did not complete a request",
            where=self.url,
            got=f"{self._num_tries} tries in {elapsed_seconds:.0f} s; last error: {last_problem}",
            fix=self._suggest_fix(),
        )
        error.last_problem = last_problem
        return error

    def _redirected_host(self) -> str:
        """Return the host of the last try if a redirect led to a different host, or else ""."""
        host = urlsplit(self.last_address).netloc
        return "" if host == urlsplit(self._address).netloc else host

    def _suggest_fix(self) -> str:
        host = self._redirected_host()
        if host and not self._client.has_answered(self.last_address):
            return (
                f"allow {host} in the firewall or proxy (the Hub needs huggingface.co and hf.co, with all "
                "subdomains); then run the same command again, or tokenmill resume RUN"
            )
        return (
            "when the server is reachable again, repeat the command or run tokenmill resume RUN; if the "
            "nodes have no internet access, first run tokenmill fetch SOURCE FOLDER"
        )


def _is_transient(status: int, address: str) -> bool:
    """Return whether a status means a temporary failure, so that the request should be retried."""
    if status == 403:
        return urlsplit(address).hostname in _BUSY_BY_403
    return status in _TRANSIENT_4XX or (status >= 500 and status not in _PERMANENT_5XX)


def _raise_if_permanent(error: Exception, url: str) -> None:
    """Raise ``InputError`` if a connection error is permanent: a bad URL or an untrusted certificate."""
    if isinstance(error, InvalidUrlError):
        raise InputError("the URL is not valid", where=url, got=str(error), fix="check the URL") from error
    if isinstance(error, ssl.SSLCertVerificationError):
        raise InputError(
            "the server's certificate is not trusted",
            where=url,
            got=str(error),
            fix="export SSL_CERT_FILE=FILE, with the certificates of your site",
        ) from error
