"""Send requests to an endpoint, with its API key, retries and counters.

``Endpoint`` posts every request through a ``RequestSender``, which retries transient faults with exponential
backoff.
"""

import itertools
import json
import logging
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from tokenmill.base.environment import variable
from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, EndpointError
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.connections import ConnectionPool
from tokenmill.inference.endpoint.faults import (
    REFUSES_REQUEST,
    EndpointFault,
    classify_connection_error,
    read_response,
)
from tokenmill.inference.generation.sampling import uniform
from tokenmill.run_folder.reporting.telemetry import Counters, Number
from tokenmill.run_folder.secrets import Redactor
from tokenmill.storage.retries import Backoff

_PATHS = {"completions": "/completions", "chat": "/chat/completions"}
_ADDRESS = re.compile(r"https?://([^][\s/@?#:]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[^\s?#]*)?")
"""Matches a valid ``base_url``. It has no query, and no password, which would appear in messages."""
_MAX_PORT = 65535
_BACKOFF = Backoff(first_seconds=0.5, max_seconds=60.0)
_MAX_QUOTED_CHARS = 400
"""Limit on server output quoted in a message."""
_MODELS_TIMEOUT_SECONDS = 10.0  # short, because a missing answer from /models is not an error

_log = logging.getLogger("tokenmill.endpoint")


@dataclass(frozen=True, kw_only=True)
class Clock:
    """Time source for retries, in seconds."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep


SYSTEM_CLOCK = Clock()


class RequestSender:
    """Posts requests from any thread, and retries those with transient faults.

    Attributes:
        is_cancelled: set it to end the retries of all threads.
    """

    def __init__(self, config: EndpointConfig, clock: Clock, key: str) -> None:
        check_endpoint(config)
        self.url = config.base_url.rstrip("/") + _PATHS[config.api]
        self.counters = Counters()
        self.is_cancelled = False
        self._config = config
        self._key = _key(config.key_variable) or key
        self._connections = ConnectionPool(self.url, self._key, config.timeout_seconds)
        self._redactor = Redactor([self._key, *self._connections.secrets])
        self._clock = clock
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close the connections."""
        self._connections.close()

    def post(self, name: str, body: Mapping[str, Any]) -> Any:
        """Post a request, retrying transient faults, and return the parsed JSON of the response.

        If the server refuses only this prompt, an ``EndpointFault`` is returned instead.

        Raises:
            ConfigError: the fault would affect every request, such as a wrong key or URL path. An
                unreachable host counts as a transient fault instead.
            EndpointError: a transient fault persists through all retries.
        """
        config = self._config
        data = json.dumps(body).encode()
        where = f"{self.url}, {name}"
        started_at = self._clock.now()
        for tries in itertools.count(1):
            result = self._post_once(data)
            if not isinstance(result, EndpointFault):
                return result
            fault = replace(result, message=self.quote(result.message))
            if fault.kind == "prompt":
                return fault
            if fault.kind == "account":
                raise ConfigError(REFUSES_REQUEST, where=where, got=fault.message, fix=fault.fix)
            retry_after_note = f", retry after {fault.pause_seconds:.0f} s" if fault.pause_seconds else ""
            # The name seeds the jitter, so different requests pause differently but a rerun is reproducible.
            pause = _BACKOFF.pause_seconds(tries, fault.pause_seconds, uniform=uniform(0, name, tries))
            elapsed_seconds = self._clock.now() - started_at
            is_last = tries > config.num_retries or elapsed_seconds + pause > config.total_seconds
            if is_last and fault.may_be_of_prompt:  # the server is up, and fails on this prompt every time
                return replace(fault, kind="prompt")
            if is_last or self.is_cancelled or not fault.may_retry:
                got = f"{tries} tries in {elapsed_seconds:.0f} s; the last: {fault.message}{retry_after_note}"
                raise EndpointError("the endpoint does not answer", where=where, got=got, fix=fault.fix)
            _log.warning("%s: %s%s; retrying in %.1f s", name, fault.message, retry_after_note, pause)
            self._clock.sleep(pause)
            self.count("retries")
            self.count("waited_seconds", pause)
        raise AssertionError("unreachable")

    def _post_once(self, body: bytes) -> Any:
        self.count("requests")
        try:
            result = read_response(*self._connections.post(body))
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(
                "the endpoint's certificate is not trusted",
                where=self.url,
                got=error.verify_message,
                fix="set the variable SSL_CERT_FILE to the file with the CA certificate",
            ) from error
        except OSError as error:
            return classify_connection_error(error)
        billed = result.response if isinstance(result, EndpointFault) else result
        if isinstance(billed, dict):
            for kind in ("prompt_tokens", "completion_tokens"):
                self.count(kind, (billed.get("usage") or {}).get(kind) or 0)
        return result

    def fetch_model_card(self) -> dict[str, Any] | None:
        """Return the model's entry in ``/models``. A server with one model may list it under any name.

        Returns an empty dict if the server has no such entry, and None if the server cannot be reached.
        """
        url = f"{self._config.base_url.rstrip('/')}/models"
        connections = ConnectionPool(url, self._key, _MODELS_TIMEOUT_SECONDS)
        try:
            cards = [dict(card) for card in json.loads(connections.get()[2])["data"]]
        except OSError:
            return None
        except (ValueError, LookupError, TypeError):
            return {}
        finally:
            connections.close()
        if len(cards) == 1:
            return cards[0]
        names = (self._config.model, f"{self._config.model}:latest")  # Ollama adds the default tag
        return next((card for card in cards if card.get("id") in names), {})

    def quote(self, text: str) -> str:
        """Prepare server output for a message: shorten it, and redact the key and any proxy password."""
        return self._redactor.text(text)[:_MAX_QUOTED_CHARS]

    def count(self, name: str, value: Number = 1) -> None:
        """Add to a counter of the endpoint."""
        with self._lock:
            self.counters.add(f"endpoint/{name}", value)


def check_endpoint(config: EndpointConfig) -> None:
    """Raise ConfigError for an invalid address, API or limit."""
    address = _ADDRESS.fullmatch(config.base_url)
    if not config.base_url.isascii() or not address or int(address["port"] or 0) > _MAX_PORT:
        raise ConfigError(
            "the endpoint's URL is invalid",
            where="base_url",
            expected="http://HOST:PORT/v1 or https://..., without password and query",
        )
    if config.api not in _PATHS:
        raise ConfigError("unknown API", where="api", expected=" or ".join(_PATHS), got=config.api)
    check_range(config, "num_connections", "timeout_seconds", above=0)


def _key(name: str) -> str:
    """Read the API key from the environment variable ``name``. No error message shows the key."""
    key = variable(name).strip() if name else ""
    if name and not (key and key.isascii() and key.isprintable()):
        raise ConfigError(
            "the endpoint's API key is missing or invalid",
            where=f"key_variable: {name}",
            expected="an environment variable with one line of printable ASCII characters",
            got="a value with other characters" if key else "a variable that is not set",
            fix=f"write the key into a file and name it in the recipe: secrets: {{{name}: FILE}}",
        )
    return key
