"""Adapt chat completions to the Python client of TGI (Text Generation Inference).

That client cannot read OpenAI's format. It needs a fingerprint, a role and ``tool_calls`` in every delta, and
a stream without ``[DONE]``. ``openai_api`` uses this format only for that client: OpenAI's package, for
example, would join the repeated roles into one word.

Source: text-generation 0.7.0 on PyPI, ``client.py`` and ``types.py``.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill import __version__

FINGERPRINT = {"system_fingerprint": f"tokenmill-{__version__}"}
_ALWAYS_SENT = {
    "repetition_penalty",
    "logit_bias",
    "top_logprobs",
    "n",
    "tools",
    "tool_choice",
    "frequency_penalty",
    "presence_penalty",
    "logprobs",
    "max_tokens",
    "seed",
    "temperature",
    "top_p",
}
"""The request keys that TGI's client sends even if the user has not set them."""


def is_from_tgi_client(body: Mapping[str, Any]) -> bool:
    """Return whether a chat request comes from TGI's Python client.

    The client has no header of its own, but it sends every option. The model name "tgi" is not enough, since
    TGI's manual also uses that name with OpenAI's package.
    """
    return body.get("model") == "tgi" and body.keys() >= _ALWAYS_SENT


def convert_chunk(chunk: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Convert a chunk of OpenAI's stream into TGI's events, each of which holds at most one tool call."""
    for choice in chunk["choices"]:
        # The last event carries the rest of the choice, and None if there is no tool call.
        *earlier_calls, last_call = choice["delta"].get("tool_calls") or [None]
        choices = [{"index": choice["index"], "delta": {"tool_calls": call}} for call in earlier_calls]
        choices.append({**choice, "delta": {**choice["delta"], "tool_calls": last_call}})
        for tgi_choice in choices:
            tgi_choice["delta"]["role"] = "assistant"
            yield {**chunk, **FINGERPRINT, "choices": [tgi_choice]}
