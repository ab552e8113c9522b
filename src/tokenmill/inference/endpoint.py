"""Client of an OpenAI-compatible HTTP API: the operations of ``Engine``, on strings instead of tokens.

    texts ──▶ Endpoint ══ a few connections, kept open ══▶ POST {base_url}/completions
                 ▲                                                  │
                 └── retry ◀── transient error, lost connection ────┴──▶ scores, texts

The server owns the tokenizer, so context and continuation are sent as one string and the echoed tokens are
aligned with it. One more token is generated and dropped: to some servers, 0 new tokens mean no limit.

``text_offset`` is not used: vLLM counts the BOS token in it, SGLang returns -1. Token strings are
concatenated instead. If they do not reproduce the prompt, because decoding lost spaces or partial characters,
the context is also sent alone, and the common prefix of both responses counts as context.
"""

import bisect
import itertools
import json
import logging
import math
import operator
import re
import ssl
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from http.client import HTTPException
from typing import Any, Self, TypeVar

from tokenmill.environment import variable
from tokenmill.errors import ConfigError, EndpointError, InputError
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.connections import ConnectionPool
from tokenmill.inference.generation.sampling import SamplingConfig, uniform
from tokenmill.object_store.retries import Backoff, read_retry_after
from tokenmill.run_folder.secrets import Redactor
from tokenmill.telemetry import Counters, Number
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.openai_form import openai_request
from tokenmill.values import check_range

__all__ = [
    "MAX_STOPS",
    "Clock",
    "Endpoint",
    "GeneratedText",
    "TextPrompt",
    "TextScore",
    "TextScoreRequest",
    "sampling_fields",
]

InputT = TypeVar("InputT")
ResultT = TypeVar("ResultT")

_PATHS = {"completions": "/completions", "chat": "/chat/completions"}
_RETRY_STATUSES = (408, 425, 429, 500, 502, 503, 504)
"""Transient HTTP errors."""
_CONFIG_FIXES = {
    401: "name the file of the key in the recipe (secrets: {NAME: FILE}) and set key_variable: NAME; "
    "for tokenmill evaluate, --api-key-file FILE",
    403: "use a key that may ask this model",
    404: "check model, api, and base_url: it ends before /completions, as http://localhost:8000/v1 does",
    407: "give the proxy's login, percent-encoded: export https_proxy=http://USER:PASSWORD@HOST:PORT, and "
    "http_proxy alike",
}
"""HTTP errors caused by the config, with their fixes."""
_TUNNEL_NEEDS_LOGIN = "Tunnel connection failed: 407"
"""``http.client`` gives the status of a refused CONNECT only in the text of an OSError."""
_ADDRESS = re.compile(r"https?://([^][\s/@?#:]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[^\s?#]*)?")
"""A valid base_url; it has no query, and no password, which would appear in messages."""
_MAX_PORT = 65535
_BACKOFF = Backoff(first_seconds=0.5, max_seconds=60.0)
REFUSED = "refused"
"""Finish reason of a prompt that the server has refused."""
REFUSES_REQUEST = "the endpoint refuses a request"
MAX_STOPS = 4
"""Some servers reject more stop strings; ``generate`` applies all of them to the response."""
_MAX_QUOTED_CHARS = 400
"""Limit on server output quoted in a message."""
_MODELS_TIMEOUT_SECONDS = 10.0  # the list of models only serves a warning

_log = logging.getLogger("tokenmill.endpoint")


class _TransientError(Exception):
    """Retryable failure; ``pause`` is the delay in seconds that the server asks for."""

    def __init__(self, text: str, pause: float = 0.0) -> None:
        super().__init__(f"{text}, not before {pause:.0f} s" if pause else text)
        self.pause = pause


@dataclass(frozen=True, kw_only=True)
class Clock:
    """Time source for retries, in seconds."""

    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep


SYSTEM_CLOCK = Clock()


@dataclass(frozen=True, kw_only=True)
class TextScoreRequest:
    """Context and continuations to score."""

    context: str
    """May be empty if the server prepends a BOS token."""
    continuations: tuple[str, ...]
    """Texts to score, none of them empty."""
    name: str = ""
    """Name for messages, for example that of an item."""


@dataclass(frozen=True, kw_only=True)
class TextScore:
    """Score of a continuation."""

    logprob: float
    """Log-probability in nats."""
    is_greedy: bool | None
    """Whether greedy decoding would produce it; None if the server does not report that."""
    num_tokens: int
    """Tokens that were scored."""
    is_straddling: bool
    """True if the first of them begins in the context."""


@dataclass(frozen=True, kw_only=True)
class TextPrompt:
    """Prompt to continue."""

    name: str
    """Name that seeds the sampling; unique."""
    text: str
    """The text; a user's turn if the API is chat."""
    chat: Chat | None = field(default=None, hash=False)
    """A conversation that a chat API gets in place of the text."""


@dataclass(frozen=True, kw_only=True)
class GeneratedText:
    """A generated continuation."""

    text: str
    """Generated text without the stop string; may be empty."""
    finish_reason: str
    """As reported by the server: stop, length, content_filter, ..."""
    reasoning: str = ""
    """Reasoning that the server reports apart from the text."""
    refusal: str = ""
    """Status and message of the server, if the finish reason is ``REFUSED``."""
    tool_calls: tuple[Any, ...] = field(default=(), hash=False)
    """The calls of a chat API's message as the server has sent them, so they may be malformed."""


class Endpoint:
    """A served model; to be closed after use, by ``close`` or ``with``.

    It sends ``key`` as the API key unless the config has a ``key_variable``.

    Attributes:
        counters: under ``endpoint/``: ``requests`` sent, ``retries`` among them, ``waited_seconds`` before
            those, ``prompt_tokens`` and ``completion_tokens`` as billed, ``straddling`` continuations.

    Raises:
        ConfigError: a value of the config is invalid, or there is no key.
    """

    def __init__(self, config: EndpointConfig, clock: Clock = SYSTEM_CLOCK, *, key: str = "") -> None:
        check_endpoint(config)
        self.config = config
        self.counters = Counters()
        self._key = _key(config.key_variable) or key
        self._url = config.base_url.rstrip("/") + _PATHS[config.api]
        self._connections = ConnectionPool(self._url, self._key, config.timeout_seconds)
        self._redactor = Redactor([self._key, *self._connections.secrets])
        self._clock = clock
        self._lock = threading.Lock()
        self._is_cancelled = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        self._connections.close()

    def loglikelihood(self, requests: Sequence[TextScoreRequest]) -> list[tuple[TextScore, ...]]:
        """Return the scores of each request's continuations, in the order given.

        The continuations of one context are sent in turn, to benefit from the server's prefix cache.

        Raises:
            ConfigError: the API is chat, or the server refuses the key or the model.
            InputError: the server rejects a text, or returns no log-probabilities.
            EndpointError: the server does not answer.
        """
        if self.config.api != "completions":
            raise ConfigError(
                "a chat API gives no log-probabilities of a prompt",
                where="api",
                expected="completions",
                got=self.config.api,
                fix="use this endpoint for generative tasks only",
            )
        named = [(request.name or f"request {index}", request) for index, request in enumerate(requests)]
        for name, request in named:
            if not all(request.continuations):
                raise InputError("a continuation without text", where=name)
        scores = self._map(self._scores, named)
        self._count("straddling", sum(score.is_straddling for group in scores for score in group))
        return scores

    def _scores(self, named: tuple[str, TextScoreRequest]) -> tuple[TextScore, ...]:
        name, request = named
        context = request.context
        scores = []
        context_tokens: list[str] | None = None
        for index, continuation in enumerate(request.continuations):
            echo = self._echo(f"{name}, continuation {index}", context + continuation)
            boundary = _boundary(echo.tokens, context + continuation, len(context))
            if boundary is None:
                if context_tokens is None:
                    context_tokens = self._echo(f"{name}, context", context).tokens if context else []
                boundary = _boundary_after(echo.tokens, context_tokens)
            scores.append(echo.score(*boundary))
        return tuple(scores)

    def _echo(self, name: str, text: str) -> "_Echo":
        """Ask the server for the tokens and log-probabilities of a text."""
        body = {"prompt": text, "max_tokens": 1, "temperature": 0, "echo": True, "logprobs": 1}
        where = f"{self._url}, {name}"
        try:
            choice, num_new = self._complete(name, body)
        except InputError as error:
            if re.search("echo|logprob", error.got, re.IGNORECASE):
                raise _unscorable(where, error.got) from error
            raise
        echoed = choice.get("logprobs") or {}
        tokens = echoed.get("tokens") or []
        logprobs = echoed.get("token_logprobs") or []
        num = len(tokens) - num_new
        if num < 1 or len(logprobs) != len(tokens) or not str(choice.get("text")).startswith(text):
            raise _unscorable(where, "an answer without the prompt")
        tops = echoed.get("top_logprobs") or [None] * num
        return _Echo(where, tokens[:num], logprobs[:num], tops[:num])

    def generate(
        self,
        prompts: Sequence[TextPrompt],
        *,
        max_new_tokens: int,
        sampling: SamplingConfig,
        num_samples: int = 1,
        stops: Sequence[str] = (),
        chat_template_kwargs: Mapping[str, Any] | None = None,
        may_refuse: bool = False,
    ) -> list[tuple[GeneratedText, ...]]:
        """Generate continuations of each prompt, in the order given.

        A server may have penalties and limits of its own: vLLM takes them from the model's
        ``generation_config.json`` unless it was started with ``--generation-config vllm``, and so does
        ``tokenmill serve`` without ``--no-generation-config``.

        Args:
            prompts: texts to continue.
            max_new_tokens: maximum tokens of a continuation.
            sampling: sampling options; not every server honours the seed.
            num_samples: continuations per prompt, a request each, because not every server gives several at
                once. At temperature 0 they are equal, and one is asked for.
            stops: stop strings.
            chat_template_kwargs: variables of the server's chat template.
            may_refuse: a prompt that the server refuses gets an empty text, with the reason.

        Raises:
            ConfigError: a value is out of range, or the server refuses the key or the model.
            InputError: the server refuses a prompt, or its answer holds no text.
            EndpointError: the server does not answer.
        """
        sampling.check()
        check_range({"max_new_tokens": max_new_tokens, "num_samples": num_samples}, above=0)
        num_drawn = num_samples if sampling.temperature else 1
        body: dict[str, Any] = {"max_tokens": max_new_tokens, "temperature": sampling.temperature}
        if stops:
            body["stop"] = list(stops[:MAX_STOPS])
        if chat_template_kwargs:
            body["chat_template_kwargs"] = dict(chat_template_kwargs)

        def generate_one(item: tuple[TextPrompt, int]) -> GeneratedText:
            prompt, sample = item
            name = f"{prompt.name}/{sample}"
            try:
                choice, _ = self._complete(
                    name, self._with_prompt(body, prompt) | sampling_fields(sampling, name)
                )
            except InputError as error:
                if not may_refuse or error.what != REFUSES_REQUEST:
                    raise
                return GeneratedText(text="", finish_reason=REFUSED, refusal=error.got)
            return _apply_stops(self._parse_choice(name, choice), stops)

        texts = self._map(generate_one, list(itertools.product(prompts, range(num_drawn))))
        starts = range(0, len(texts), num_drawn)
        return [tuple(texts[start : start + num_drawn]) * (num_samples // num_drawn) for start in starts]

    def find_applied_defaults(self, sampling: SamplingConfig) -> dict[str, Any]:
        """Return the server's sampling defaults that change the texts of ``generate`` with these options.

        ``tokenmill serve`` lists its defaults in ``/models``. For a server that does not, or that does not
        answer, the result is empty; the requests for texts then report what is wrong.
        """
        url = f"{self.config.base_url.rstrip('/')}/models"
        connections = ConnectionPool(url, self._key, _MODELS_TIMEOUT_SECONDS)
        try:
            [card] = json.loads(connections.get()[2])["data"]
            defaults = dict(card["sampling_defaults"])
        except (OSError, HTTPException, ValueError, LookupError, TypeError):
            return {}
        finally:
            connections.close()
        # Requests state temperature and top_p themselves, and top_k does not change greedy decoding.
        neutral: dict[str, tuple[int, ...]] = {"repetition_penalty": (1,)}
        if sampling.temperature and not sampling.top_k:
            neutral["top_k"] = (0, -1)
        return {
            key: defaults[key] for key in neutral if key in defaults and defaults[key] not in neutral[key]
        }

    def answer(self, name: str, body: Mapping[str, Any]) -> dict[str, Any]:
        """Send an arbitrary request and return the whole response; thread-safe.

        Args:
            name: for messages.
            body: the request; without ``model`` it goes to that of the config.

        Raises what ``generate`` raises.
        """
        answer = self._post_with_retries(name, json.dumps({"model": self.config.model, **body}).encode())
        if not isinstance(answer, dict):
            raise self._unexpected(name, "one choice", "0 choices", answer)
        usage = answer.get("usage") or {}
        for kind in ("prompt_tokens", "completion_tokens"):
            self._count(kind, usage.get(kind) or 0)
        return answer

    def give_up(self) -> None:
        """Stop the retries of requests that run in other threads."""
        self._is_cancelled = True

    def _with_prompt(self, body: dict[str, Any], prompt: TextPrompt) -> dict[str, Any]:
        if self.config.api != "chat":
            return body | {"prompt": prompt.text}
        if prompt.chat is None:
            return body | {"messages": [{"role": "user", "content": prompt.text}]}
        return body | openai_request(prompt.chat, body.get("chat_template_kwargs", {}))

    def _parse_choice(self, name: str, choice: Mapping[str, Any]) -> GeneratedText:
        message = choice.get("message") if self.config.api == "chat" else choice
        calls = (message.get("tool_calls") if isinstance(message, dict) else None) or []
        absent = None if calls else 0  # some servers leave out the content beside calls
        text = message.get("text", message.get("content", absent)) if isinstance(message, dict) else 0
        if not isinstance(text, str | None):
            raise self._unexpected(name, "a text", "none", choice)
        assert isinstance(message, dict)
        reasoning = str(message.get("reasoning") or message.get("reasoning_content") or "")
        return GeneratedText(
            text=text or "",
            finish_reason=str(choice.get("finish_reason") or ""),
            reasoning=reasoning,
            tool_calls=tuple(calls) if isinstance(calls, list) else (calls,),
        )

    def _map(self, work: Callable[[InputT], ResultT], items: Sequence[InputT]) -> list[ResultT]:
        """Map concurrently, keeping the order."""
        self._is_cancelled = False
        with ThreadPoolExecutor(self.config.num_connections) as pool:
            try:
                return list(pool.map(work, items))
            except BaseException:
                self._is_cancelled = True  # else an interrupt would wait for the retries of all the others
                raise

    def _complete(self, name: str, body: Mapping[str, Any]) -> tuple[dict[str, Any], int]:
        """Send a request; return its one choice, and how many tokens were generated for it."""
        answer = self.answer(name, body)
        choices = answer.get("choices")
        valid = [choice for choice in choices if choice] if isinstance(choices, list) else []
        if len(valid) != 1:
            raise self._unexpected(name, "one choice", f"{len(valid)} choices", answer)
        num_new = (answer.get("usage") or {}).get("completion_tokens")
        return valid[0], 1 if num_new is None else num_new

    def _unexpected(self, name: str, expected: str, got: str, answer: Any) -> InputError:
        return InputError(
            "unexpected response from the endpoint",
            where=f"{self._url}, {name}",
            expected=expected,
            got=f"{got}: {self._redactor.text(json.dumps(answer))[:_MAX_QUOTED_CHARS]}",
        )

    def _post_with_retries(self, name: str, body: bytes) -> Any:
        """Post a request, retrying transient failures with backoff."""
        config = self.config
        began = self._clock.now()
        for tries in itertools.count(1):
            self._count("requests")
            try:
                return self._post_once(name, body)
            except _TransientError as error:
                # The name seeds the jitter: requests differ in their pauses, and a repeated run does not.
                pause = _BACKOFF.pause_seconds(tries, error.pause, uniform=uniform(0, name, tries))
                seconds = self._clock.now() - began
                if tries > config.num_retries or seconds + pause > config.total_seconds or self._is_cancelled:
                    raise EndpointError(
                        "the endpoint does not answer",
                        where=f"{self._url}, {name}",
                        got=f"{tries} tries in {seconds:.0f} s; the last: {error}",
                        fix="check that the server runs and that base_url is right, then start again",
                    ) from error
                _log.warning("%s: %s; again in %.1f s", name, error, pause)
            self._clock.sleep(pause)
            self._count("retries")
            self._count("waited_seconds", pause)
        raise AssertionError("unreachable")

    def _post_once(self, name: str, body: bytes) -> Any:
        try:
            status, headers, data = self._connections.post(body)
        except ssl.SSLCertVerificationError as error:
            raise ConfigError(
                "the endpoint's certificate is not trusted",
                where=self._url,
                got=error.verify_message,
                fix="name the file of the authority's certificate in the variable SSL_CERT_FILE",
            ) from error
        except (OSError, HTTPException) as error:
            # The cause is left out, because its text may quote a proxy that repeats the password.
            message = self._redactor.text(f"{type(error).__name__}: {error}")
            if str(error).startswith(_TUNNEL_NEEDS_LOGIN):
                raise ConfigError(
                    "the proxy refuses a request", where=self._url, got=message, fix=_CONFIG_FIXES[407]
                ) from None
            raise _TransientError(message) from None
        if status != 200:
            message = f"{status} {self._redactor.text(_message(data))}".strip()[:_MAX_QUOTED_CHARS]
            if status in _RETRY_STATUSES:
                raise _TransientError(message, read_retry_after(headers))
            error_type = ConfigError if status in _CONFIG_FIXES else InputError
            fix = _CONFIG_FIXES.get(status, "change what the server complains about")
            raise error_type(REFUSES_REQUEST, where=f"{self._url}, {name}", got=message, fix=fix)
        try:
            return json.loads(data)
        except ValueError as error:
            raise _TransientError("an answer that is not JSON") from error

    def _count(self, name: str, value: Number = 1) -> None:
        with self._lock:
            self.counters.add(f"endpoint/{name}", value)


@dataclass(frozen=True)
class _Echo:
    """Echoed prompt, as the server tokenised it."""

    where: str
    tokens: list[str]
    logprobs: list[float | None]
    tops: list[dict[str, float] | None]
    """Top log-probabilities at each position."""

    def score(self, first: int, is_straddling: bool) -> TextScore:
        """Return the score of the tokens from index ``first`` on."""
        logprobs = [math.nan if value is None else value for value in self.logprobs[first:]]
        for index, logprob in enumerate(logprobs, start=first):
            # the first token of all has none, unless the server puts another before it
            fix = (
                "check the served model" if index else "begin the context with the token that ends documents"
            )
            if not math.isfinite(logprob):
                raise InputError(
                    "the endpoint gives no log-probability of a token",
                    where=self.where,
                    got=f"{self.logprobs[index]} for token {index}, {self.tokens[index]!r}",
                    fix=fix,
                )
        tops = [max(top.values()) for top in self.tops[first:] if top]
        is_known = len(tops) == len(logprobs)
        return TextScore(
            logprob=math.fsum(logprobs),
            is_greedy=all(map(operator.ge, logprobs, tops)) if is_known else None,
            num_tokens=len(logprobs),
            is_straddling=is_straddling,
        )


def check_endpoint(config: EndpointConfig) -> None:
    """Raise ConfigError for an invalid address, API or limit."""
    address = _ADDRESS.fullmatch(config.base_url)
    if not config.base_url.isascii() or not address or int(address["port"] or 0) > _MAX_PORT:
        raise ConfigError(
            "invalid address of an endpoint",
            where="base_url",
            expected="http://HOST:PORT/v1 or https://..., without password and query",
        )
    if config.api not in _PATHS:
        raise ConfigError("unknown API", where="api", expected=" or ".join(_PATHS), got=config.api)
    check_range(config, "num_connections", "timeout_seconds", above=0)


def _key(name: str) -> str:
    """Return the value of the variable that holds the key; no message ever shows it."""
    key = variable(name).strip() if name else ""
    if name and not (key and key.isascii() and key.isprintable()):
        raise ConfigError(
            "there is no key for the endpoint",
            where=f"key_variable: {name}",
            expected="a variable with one line of letters, digits and signs",
            got="something else" if key else "a variable that is not set",
            fix=f"write the key into a file and name it in the recipe: secrets: {{{name}: FILE}}",
        )
    return key


def _unscorable(where: str, got: str) -> InputError:
    return InputError(
        "the endpoint gives no log-probabilities of a prompt",
        where=where,
        expected="echo and logprobs at once, as vLLM and SGLang give them",
        got=got,
        fix="use this endpoint for generative tasks only",
    )


def _boundary(tokens: Sequence[str], text: str, border: int) -> tuple[int, bool] | None:
    """Find the first token that extends past a character offset, and whether it straddles it.

    Returns:
        None if the tokens, without a possible BOS token, do not reproduce the text.

    >>> _boundary(["<s>", "a", " b", "c"], "a bc", border=1)
    (2, False)
    >>> _boundary(["a b", "c"], "a bc", border=1)
    (0, True)
    """
    for skipped in (0, 1):
        if "".join(tokens[skipped:]) == text:
            bounds = [0, *itertools.accumulate(map(len, tokens[skipped:]))]
            index = bisect.bisect_left(bounds, border)
            is_straddling = bounds[index] > border
            return skipped + index - is_straddling, is_straddling
    return None


def _boundary_after(tokens: Sequence[str], before: Sequence[str]) -> tuple[int, bool]:
    """Find the first token that differs from the context's own, and whether it replaces one of them.

    >>> _boundary_after(["Is", "it", "true"], before=["Is", "i"])
    (1, True)
    """
    shared = itertools.takewhile(lambda pair: pair[0] == pair[1], zip(tokens, before, strict=False))
    first = min(sum(1 for _ in shared), len(tokens) - 1)
    return first, first < len(before)


def sampling_fields(sampling: SamplingConfig, name: str) -> dict[str, Any]:
    """Return the sampling fields of a request; top_k and min_p only if set, as some servers reject them."""
    if not sampling.temperature:
        return {}
    seed = int(uniform(sampling.seed, name, 0) * (1 << 31))
    top_k = {"top_k": sampling.top_k} if sampling.top_k else {}
    min_p = {"min_p": sampling.min_p} if sampling.min_p else {}
    return {"top_p": sampling.top_p, "seed": seed, **top_k, **min_p}


def _apply_stops(generated: GeneratedText, stops: Sequence[str]) -> GeneratedText:
    """Cut a generated text at its first stop string."""
    ends = [generated.text.find(stop) for stop in stops if stop in generated.text]
    return replace(generated, text=generated.text[: min(ends)], finish_reason="stop") if ends else generated


def _message(data: bytes) -> str:
    """Extract the error message of a response, wherever its JSON holds it.

    >>> _message(b'{"error": {"message": "too long", "code": 400}}')
    'too long'
    """
    text = data.decode(errors="replace")
    try:
        content = json.loads(text)
    except ValueError:
        return text
    for key in ("error", "detail", "message"):
        if isinstance(content, dict):
            content = content.get(key, content)
    return content if isinstance(content, str) else json.dumps(content)
