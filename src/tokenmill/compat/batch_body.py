"""Build the engine request and the response for a batch inference row that asks for a single sequence.

Deprecated: use ``tokenmill.inference.batch.body.completions_of``.
"""

import sys
from dataclasses import dataclass, field
from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.api.bodies import CompletionRequest, OpenAIMessage
from tokenmill.inference.batch.body import completions_of, finished_choice
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import BatchRequest
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.tokens.tokenizer import Tokenizer


@dataclass(frozen=True, kw_only=True)
class CompletionBody(CompletionRequest):
    """The fields of a completion request, and the messages of a chat request."""

    messages: list[OpenAIMessage] = field(default_factory=list)


def text_request(asked: BatchRequest, tokenizer: Tokenizer, config: BatchConfig) -> TextRequest:
    """Return the single unconstrained sequence that a row asks for.

    Raises ``InputError`` if the row asks for more, and the errors of ``completions_of``.
    """
    completions = completions_of(asked, tokenizer, config, tokenizer.vocab_size, sys.maxsize)
    if len(completions.requests) > 1 or completions.rule or completions.scored_prompts:
        raise InputError(
            "the request needs more than a single unconstrained sequence",
            where="body",
            fix="use EngineBackend",
        )
    return completions.requests[0]


def response(
    asked: BatchRequest, text: SequenceState, tokenizer: Tokenizer, config: BatchConfig
) -> dict[str, Any]:
    """Return the response body for a finished sequence that ``text_request`` has started."""
    completions = completions_of(asked, tokenizer, config, tokenizer.vocab_size, sys.maxsize)
    return completions.response([finished_choice(completions, 0, text)])
