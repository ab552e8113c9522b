"""Send requests to an S3 object store, with timeouts, retries with jitter, and request counts.

``storage.s3`` and ``storage.files`` make all their requests through ``Client``. A try has one of three
outcomes:

    a response          success, or a permanent error
    a transient error   500, 502, 503, SlowDown and the like. Probably nothing was executed
    no response         reset, timeout, truncated body. The request may still have been executed

s3fs handles connections, credentials and regions. Its own retries, and those of botocore below it, are
switched off: they would hide that a response was lost, which a conditional request has to know.
"""

import asyncio
import contextlib
import functools
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import fsspec

from tokenmill.errors import MissingExtraError, NetworkError, StorageError
from tokenmill.storage.repeats import RepeatedGets
from tokenmill.storage.retries import Backoff, read_retry_after

_BUSY_STATUS = {408, 429, 500, 502, 503, 504}
_BUSY_CODES = {
    "BadDigest",
    "ConditionalRequestConflict",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "Throttling",
    "ThrottlingException",
    "XAmzContentSHA256Mismatch",
}
"""Transient error codes, including those for bodies that were corrupted in transit."""
_CAUSES_OF_403 = {
    "InvalidAccessKeyId": "the access key is unknown to this store; check AWS_ACCESS_KEY_ID and "
    "AWS_ENDPOINT_URL",
    "SignatureDoesNotMatch": "the secret key does not match the access key; check AWS_SECRET_ACCESS_KEY",
    "RequestTimeTooSkewed": "the clock of this machine is wrong",
    "InvalidObjectState": "the object is archived; restore it first",
    "Expired": "the credentials have expired; renew them",
    "kms:": "you may not use the KMS key; ask for the permissions kms:Decrypt and kms:GenerateDataKey",
    "not authorized to perform": "a policy forbids this action; ask the bucket's owner for permission",
    "": "the store does not say why. Possible causes are a wrong key, a policy, a missing object where "
    "s3:ListBucket is not granted, or a Requester Pays bucket (FSSPEC_S3_REQUESTER_PAYS=true)",
}
"""The explanation of a 403 error for each substring of the response. The empty key matches last.

Source: Amazon S3's "Error responses" and "Troubleshoot access denied".
"""
_NO_RESPONSE = {
    "ConnectionError",  # of botocore: endpoint not reached, connection closed, timeouts
    "HTTPClientError",
    "IncompleteReadError",
    "ResponseParserError",
    "ResponseStreamingError",
    "ClientError",  # of aiohttp; botocore's is recognized by its response
    "OSError",
}
"""The names of the exception classes which mean that no complete response arrived."""


@dataclass(frozen=True, kw_only=True)
class Policy:
    """Timeouts and retry policy."""

    deadline_seconds: float = 180.0
    """The seconds after which a request is not tried again."""
    first_deadline_seconds: float = 45.0
    """The deadline that applies until the store has responded once, so that a wrong endpoint fails early."""
    request_seconds: float = 120.0
    """Timeout of one try."""
    connect_seconds: float = 10.0
    """Timeout for connecting."""
    first_wait_seconds: float = 0.1
    """The maximum backoff after the first try.

    It doubles with each try, and the wait is jittered below it.
    """
    most_wait_seconds: float = 10.0
    """Longest backoff between two tries, and the longest wait that Retry-After is granted."""


class RefusedError(StorageError):
    """The store rejected a request permanently, or s3fs could not send it.

    Attributes:
        status: HTTP status; 0 if nothing was sent.
    """

    def __init__(self, url: str, status: int, text: str) -> None:
        no_key = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write ~/.aws/credentials"
        super().__init__(
            "the object store refused a request", where=url, got=text, fix="" if status else no_key
        )
        self.status = status


class _BusyError(Exception):
    """A transient error of the store. ``asked_seconds`` is the wait that its Retry-After asks for."""

    def __init__(self, text: str, asked_seconds: float = 0.0) -> None:
        super().__init__(text)
        self.asked_seconds = asked_seconds


class _LostError(Exception):
    """No complete response: the request may have been executed."""


@dataclass(kw_only=True)
class Client:
    """An S3 client that uses this process's credentials, and retries and counts its requests."""

    policy: Policy = field(default_factory=Policy)
    sleep: Callable[[float], None] = time.sleep

    def __post_init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._lock = threading.Lock()
        self._filesystem: Any = None
        self._has_answered = False
        self._repeats = RepeatedGets()

    def counts(self) -> dict[str, int]:
        """Return the tries so far by kind (get, put, head, list, delete), and the ``retries`` among them."""
        with self._lock:
            return dict(self._counts)

    def call(
        self,
        kind: str,
        method: str,
        url: str,
        *,
        settle: Callable[[], Any] | None = None,
        check: Callable[[Mapping[str, Any]], str] | None = None,
        **arguments: Any,
    ) -> Any:
        """Send a request with retries and return the response, with its complete body as bytes.

        Args:
            kind: the request counter to increment.
            method: a method of botocore's S3 client, or ``get_range``, a cheaper ``get_object`` with a Range.
            url: the object's URL, for error messages.
            settle: called after a lost response to find out whether the request succeeded. It returns the
                result to use, or None to retry.
            check: returns a description of what is wrong with a response, which causes a retry, or "".
            **arguments: passed to the method.

        Raises:
            FileNotFoundError: the object does not exist.
            PermissionError: the object may not be read or written.
            RefusedError: the store refuses for another reason.
            NetworkError: no try succeeded before the deadline.
        """
        started = time.monotonic()
        tries = 0
        while True:
            self._count(kind, is_retry=tries > 0)
            tries += 1
            try:
                response = self._once(method, url, arguments)
                self._has_answered = True
                problem = check(response) if check else ""
                if not problem:
                    return response
                error: Exception = _BusyError(problem)
            except (_BusyError, _LostError) as caught:
                error = caught
                if isinstance(error, _BusyError):
                    self._has_answered = True
            is_late = self._is_past_deadline(started)
            if not is_late:
                self.sleep(self._pause_seconds(tries, error))
            # A request whose response was lost may have succeeded, so it is checked even after the deadline.
            settled = settle() if settle and isinstance(error, _LostError) else None
            if settled is not None:
                return settled
            if is_late:
                raise _deadline_error(url, tries, time.monotonic() - started, error) from error

    def _count(self, kind: str, *, is_retry: bool) -> None:
        with self._lock:
            self._counts[kind] = self._counts.get(kind, 0) + 1
            if is_retry:
                self._counts["retries"] = self._counts.get("retries", 0) + 1

    def _is_past_deadline(self, started: float) -> bool:
        policy = self.policy
        limit = policy.deadline_seconds if self._has_answered else policy.first_deadline_seconds
        return time.monotonic() - started >= limit

    def _pause_seconds(self, tries: int, error: Exception) -> float:
        policy = self.policy
        backoff = Backoff(
            first_seconds=policy.first_wait_seconds,
            max_seconds=policy.most_wait_seconds,
            max_asked_seconds=policy.most_wait_seconds,  # one long wait would use up the deadline
        )
        return backoff.pause_seconds(tries, error.asked_seconds if isinstance(error, _BusyError) else 0.0)

    def _once(self, method: str, url: str, arguments: Mapping[str, Any]) -> Any:
        """Send a request once, and classify its errors."""
        filesystem = self._connect()
        try:
            return fsspec.asyn.sync(filesystem.loop, self._perform, filesystem, method, arguments)
        except Exception as error:
            _raise_classified(error, url)
            raise

    async def _perform(self, filesystem: Any, method: str, arguments: Mapping[str, Any]) -> Any:
        """Send one request through s3fs's botocore client, within the timeout of a try."""
        async with asyncio.timeout(self.policy.request_seconds):
            await filesystem.set_session()
            client = await filesystem.get_s3(arguments["Bucket"])
            _disable_resends(client)
            if method == "get_range":
                send_get_object = functools.partial(self._send, filesystem, client, "get_object", arguments)
                return await self._repeats.get(client, arguments, send_get_object)
            return await self._send(filesystem, client, method, arguments)

    async def _send(self, filesystem: Any, client: Any, method: str, arguments: Mapping[str, Any]) -> Any:
        """Call a method of the botocore client, and read the whole body of its response."""
        response = await getattr(client, method)(**{**_settings(filesystem, method), **arguments})
        if "Body" in response:
            async with response["Body"] as stream:
                response["Body"] = await stream.read()
            if len(response["Body"]) != response["ContentLength"]:
                raise _LostError(f"{len(response['Body'])} of {response['ContentLength']} bytes")
        return response

    def _connect(self) -> Any:
        with self._lock:
            if self._filesystem is None:
                self._filesystem = _filesystem(self.policy)
                _keep_working_at_exit(self._filesystem.loop)
            return self._filesystem


class _ThreadsOrCaller(ThreadPoolExecutor):
    """A thread pool that calls the function itself once Python has shut down all thread pools."""

    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Future[Any]:
        with contextlib.suppress(RuntimeError):
            return super().submit(function, *arguments, **keywords)
        future: Future[Any] = Future()
        try:
            future.set_result(function(*arguments, **keywords))
        except Exception as error:  # the future's reader gets the error, as from a thread
            future.set_exception(error)
        return future


@functools.cache
def _keep_working_at_exit(loop: asyncio.AbstractEventLoop) -> None:
    """Let exit handlers send requests, such as the one that releases a command's hold on a checkpoint.

    aiobotocore runs its blocking calls in the loop's thread pool, which Python shuts down before the exit
    handlers run. Every try would then fail like a lost connection, until the deadline.
    """
    loop.set_default_executor(_ThreadsOrCaller(thread_name_prefix="asyncio"))


def _deadline_error(url: str, tries: int, seconds: float, error: Exception) -> NetworkError:
    return NetworkError(
        "the object store did not complete a request",
        where=url,
        expected="an answer before the deadline",
        got=f"{tries} tries in {seconds:.0f} s; last error: {error}",
        fix="check the endpoint (AWS_ENDPOINT_URL) and the network, then tokenmill resume",
    )


def _filesystem(policy: Policy) -> Any:
    """Create an s3fs file system that sends one request per call, and leaves checksums to tokenmill."""
    try:
        cls = fsspec.get_filesystem_class("s3")
    except ImportError as error:
        raise MissingExtraError.of("for s3://", "s3", "s3://") from error
    settings = fsspec.config.conf.get("s3", {})
    config = {
        "connect_timeout": policy.connect_seconds,
        "read_timeout": policy.request_seconds,
        "max_pool_connections": 32,
        "retries": {"total_max_attempts": 1, "mode": "standard"},
        # Use botocore's checksums only where required. rclone sends the checksum of a part as that of the
        # whole object, and older stores refuse checksum trailers.
        "request_checksum_calculation": "when_required",
        "response_checksum_validation": "when_required",
    }
    return cls(
        use_listings_cache=False,
        skip_instance_cache=True,
        **{**settings, "config_kwargs": {**settings.get("config_kwargs", {}), **config}},
    )


def _settings(filesystem: Any, method: str) -> dict[str, Any]:
    """Return the arguments that s3fs would add: requester pays, encryption keys, ACL, storage class."""
    settings = {**filesystem.req_kw, **filesystem.s3_additional_kwargs}
    return {name: value for name, value in settings.items() if name in _parameters(method)}


@functools.cache
def _parameters(method: str) -> frozenset[str]:
    """Return the names of the parameters that a method of the S3 client accepts."""
    import botocore.session

    service = botocore.session.get_session().get_service_model("s3")
    return frozenset(service.operation_model(method.title().replace("_", "")).input_shape.members)


def _disable_resends(client: Any) -> None:
    """Keep aiohttp from resending requests, including conditional PUTs, on closed connections.

    This sets private attributes that s3fs uses too. With a version that lacks them, a resent PUT is refused
    because of its own first try. ``S3Store`` detects that, so only the request count is too low.
    """
    http = getattr(getattr(client, "_endpoint", None), "http_session", None)
    for session in (getattr(http, "_sessions", None) or {}).values():
        if hasattr(session, "_retry_connection"):
            session._retry_connection = False


def _raise_classified(error: Exception, url: str) -> None:
    """Raise the tokenmill error for an error of botocore, aiohttp or the OS. Return for other errors."""
    response = getattr(error, "response", None)
    if isinstance(response, dict):
        metadata = response.get("ResponseMetadata", {})
        status = int(metadata.get("HTTPStatusCode", 0))
        code = str(response.get("Error", {}).get("Code", ""))
        text = f"{status} {code} {response.get('Error', {}).get('Message', '')}".strip()
        if status in _BUSY_STATUS or code in _BUSY_CODES:
            raise _BusyError(text, read_retry_after(metadata.get("HTTPHeaders", {}))) from error
        if status == 404:
            raise FileNotFoundError(code) from error
        if status == 403:
            cause = next(cause for substring, cause in _CAUSES_OF_403.items() if substring in text)
            raise PermissionError(f"{text}: {cause}") from error
        raise RefusedError(url, status, text) from error
    if any(kind.__name__ in _NO_RESPONSE for kind in type(error).__mro__):
        raise _LostError(f"{type(error).__name__}: {error}") from error
    if type(error).__module__.startswith("botocore"):  # no credentials, no region, a wrong parameter
        raise RefusedError(url, 0, f"{type(error).__name__}: {error}") from error
