"""Classify the failed requests to an endpoint, in the same way for evaluation, judges and batch jobs.

    kind        causes                                  consequence
    transient   overload, rate limit, broken response   the request is sent again
    prompt      content filter, context length          the caller counts a refusal, and tolerates a share
    account     key, credit, URL path, unknown status   the job ends, since every request would fail

The transient statuses and ``x-should-retry`` follow the Python clients of OpenAI and Anthropic. Providers do
not share error codes, so some cases can be recognized only by the text of the error.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from tokenmill.errors import InputError
from tokenmill.storage.retries import read_retry_after

REFUSES_REQUEST = "the endpoint refused a request"
MAX_JUDGE_REFUSED_SHARE = 0.2
"""Largest share of prompts that a judge model may refuse.

It is higher than the share that an evaluation tolerates, because a judge's refusals are left out and not
scored as wrong.
"""
_TRANSIENT_STATUSES = (408, 409, 425, 429)
"""The statuses below 500 that are retried. All statuses from 500 on are retried too.

A 429 is never treated as final, because Alibaba and Google word a rate limit like a lack of credit.
"""
_PROMPT_STATUSES = (400, 413, 422, 451)
_FIXES = {
    401: "name the file of the key in the recipe (secrets: {NAME: FILE}) and set key_variable: NAME; "
    "for tokenmill evaluate, --api-key-file FILE",
    402: "add credit to the account or raise its spending limit, then start again",
    403: "use a key that has access to this model",
    404: "check model, api and base_url; base_url must end before /completions, as in "
    "http://localhost:8000/v1",
    407: "set the proxy's login, percent-encoded: export https_proxy=http://USER:PASSWORD@HOST:PORT, and "
    "the same for http_proxy",
    429: "check the account's quota and credit, or lower endpoint.num_connections, then start again",
}
_SERVER_FIX = "check that the server is running and that base_url is right, then start again"
_PROMPT_FIX = "fix the problem that the server reports"
_UNUSUAL_STATUSES = (
    (400, "pass a valid API key|Incorrect API key", 401),  # Google, xAI
    (400, "credit balance is too low|reached your specified .{0,20}usage limits", 402),  # Anthropic
    (403, "input was flagged", 400),  # OpenRouter
)
"""Errors that a provider sends with an unusual status.

Each entry has the status that is sent, a pattern of the error's text, and the status that other providers
use.
"""
_FAILED_FINISHES = ("error", "abort", "insufficient_system_resource")  # OpenRouter, vLLM, DeepSeek
_FILTERED = "content_filter"
_PROMPT_CODES = (_FILTERED, "context_length_exceeded")
_TUNNEL_NEEDS_LOGIN = "Tunnel connection failed: 407"
"""urllib3 gives the status of a refused CONNECT only in the text of an OSError."""
_FIELD_REJECTIONS = (
    r"\b(unsupported|unknown|unrecognized) (parameter|value|name|field)s?\W+FIELD",  # OpenAI, Google
    r"\bunrecognized request arguments? supplied: (\w+, )*FIELD",  # OpenAI, Azure
    r"\bnot support(ed on this model:| parameters?| the)?\W+FIELD",  # xAI
    r"FIELD\W*( type| of type \S+)? is (not supported|unsupported|unavailable|deprecated)",  # Groq, DeepSeek
    r"FIELD\W* cannot both be",  # Anthropic, which names top_p second
    r"FIELD(: Extra inputs are not permitted|\.[\w.]+: Field required)",  # Mistral, Anthropic
    r"\binvalid FIELD: only",  # Moonshot
)
"""Patterns of errors that reject a request field. FIELD is replaced by the field's name.

The name alone proves nothing: the error for a long prompt mentions ``max_tokens`` too.
"""


@dataclass(frozen=True, kw_only=True)
class EndpointFault:
    """The reason why a request has no answer."""

    kind: Literal["transient", "prompt", "account"]
    message: str
    """The HTTP status and the server's error message."""
    fix: str = _SERVER_FIX
    pause_seconds: float = 0.0
    """The time that the server asks the client to wait before a retry, in seconds."""
    may_retry: bool = True
    """False if the server forbids a retry."""
    may_be_of_prompt: bool = False
    """Whether this transient fault counts as a refused prompt if it persists through all retries.

    An overload never does.
    """
    response: dict[str, Any] | None = None
    """The full response, if the fault shows only in its finish reason."""

    def rejects_field(self, name: str) -> bool:
        """Return whether the error says that the server does not support the request field ``name``."""
        spelling = "[_ ]?".join(map(re.escape, name.split("_")))  # also topP and "response format"
        pattern = "|".join(_FIELD_REJECTIONS).replace("FIELD", rf"\b{spelling}\b")
        return bool(re.search(pattern, self.message, re.IGNORECASE))

    @property
    def rejects_echo(self) -> bool:
        """Whether the error mentions echo or log-probabilities, so the server cannot score a prompt."""
        return bool(re.search("echo|logprob", self.message, re.IGNORECASE))

    @property
    def is_too_long(self) -> bool:
        """Whether the error is about length, so that a request for fewer new tokens may be accepted."""
        return bool(re.search("token|length|context", self.message, re.IGNORECASE))

    @property
    def is_truncation(self) -> bool:
        """Whether hidden reasoning has used up the token limit, which OpenAI can report with status 400."""
        return "Could not finish the message because max_tokens" in self.message


def read_response(status: int, headers: Mapping[str, str], data: bytes) -> Any:
    """Return the parsed JSON of a successful response, or else an ``EndpointFault``.

    >>> read_response(200, {}, b'{"error": {"code": 502, "message": "Bad gateway"}}').kind
    'transient'
    """
    try:
        content = json.loads(data)
    except ValueError:
        if status == 200:
            return EndpointFault(kind="transient", message="a response that is not JSON")
        content = data.decode(errors="replace")
    fault = _find_inner_fault(content) if status == 200 else _classify(status, _read_error_text(content))
    if fault is None:
        return content
    advice = headers.get("x-should-retry")
    kind = "transient" if advice == "true" else fault.kind
    return replace(fault, kind=kind, may_retry=advice != "false", pause_seconds=read_retry_after(headers))


def classify_connection_error(error: Exception) -> EndpointFault:
    """Return the fault of a request that got no response."""
    message = f"{type(error).__name__}: {error}"
    if str(error).startswith(_TUNNEL_NEEDS_LOGIN):
        return EndpointFault(kind="account", message=message, fix=_FIXES[407])
    return EndpointFault(kind="transient", message=message)


def _classify(status: int, words: str) -> EndpointFault:
    message = f"{status} {words}".strip()
    for sent_status, pattern, usual_status in _UNUSUAL_STATUSES:
        if status == sent_status and re.search(pattern, words):
            status = usual_status
    if status >= 500 or status in _TRANSIENT_STATUSES:
        return EndpointFault(kind="transient", message=message, fix=_FIXES.get(status, _SERVER_FIX))
    if status in _PROMPT_STATUSES:
        return EndpointFault(kind="prompt", message=message, fix=_PROMPT_FIX)
    return EndpointFault(kind="account", message=message, fix=_FIXES.get(status, _FIXES[404]))


def _find_inner_fault(content: Any) -> EndpointFault | None:
    """Find an error inside a response with status 200.

    A gateway sends that status before the model has started, so it reports later errors in the body.
    """
    if not isinstance(content, dict):
        return None
    choices = list_choices(content)
    errors = filter(None, (holder.get("error") for holder in (content, *choices)))
    for error in errors:
        code = str(error.get("code")) if isinstance(error, dict) else ""
        if re.fullmatch("[45][0-9][0-9]", code):
            return _classify(int(code), _read_error_text(error))
        if not choices:
            message = f"200 {_read_error_text(error)}"
            fault = EndpointFault(kind="transient", message=message)
            return replace(fault, kind="prompt", fix=_PROMPT_FIX) if code in _PROMPT_CODES else fault
    for choice in choices:
        reason = str(choice.get("finish_reason"))
        message = f"the reply has the finish reason {reason}"
        if reason in _FAILED_FINISHES:
            return EndpointFault(
                kind="transient", message=message, response=content, may_be_of_prompt=reason == "error"
            )
        if reason.startswith(_FILTERED):  # a category may follow
            return EndpointFault(kind="prompt", message=message, response=content)
    return None


def list_choices(response: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the choices of a response, without malformed ones."""
    choices = response.get("choices")
    if not isinstance(choices, list):
        return []
    return [choice for choice in choices if choice and isinstance(choice, dict)]


def _read_error_text(content: Any) -> str:
    """Extract the error message of a response, wherever its JSON holds it.

    >>> _read_error_text([{"error": {"message": "too long", "code": 400}}])
    'too long'
    """
    match content:
        case [_, *_]:
            return "; ".join(map(_read_error_text, content))
        case {"loc": [*path], "msg": words}:  # pydantic; its "input" may repeat the whole request
            return f"{'.'.join(map(str, path))}: {words}"
        case {"message": words, "metadata": {"raw": raw}}:  # OpenRouter, with its provider's response
            return f"{words}: {_read_error_text(raw)}"
        case {"error": str(title), "message": str(words)}:
            return f"{title}: {words}"
        case {"error": inner} | {"detail": inner} | {"message": inner} if inner:
            return _read_error_text(inner)
    return content if isinstance(content, str) else json.dumps(content)


def check_refused_share(
    num_refused: int, num_prompts: int, max_share: float, *, where: str, got: str, way_out: str
) -> None:
    """Raise InputError if the endpoint has refused more than ``max_share`` of the prompts.

    ``way_out`` tells the user how to accept that many refusals.
    """
    if num_refused > max_share * num_prompts:
        raise InputError(
            "the endpoint refused too many requests",
            where=where,
            expected=f"a share of at most {max_share:.3g} of {num_prompts:,} prompts",
            got=got,
            fix=f"{_PROMPT_FIX} (endpoint.extra_body sets or drops a field); or {way_out}",
        )
