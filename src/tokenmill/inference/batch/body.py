"""Parse the batch job's requests for a model that runs in this process.

``EngineBackend`` calls this module. It uses the same parser as the server, with the job's config as defaults.
"""

from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.api.bodies import ChatRequest, CompletionRequest
from tokenmill.inference.api.completions import ApiModel, Completions
from tokenmill.inference.api.reading import check_neutral, read_body, without_nulls
from tokenmill.inference.batch.config import BatchConfig
from tokenmill.inference.batch.rows import BatchRequest
from tokenmill.inference.generation.detokenise import whole_text
from tokenmill.inference.generation.sequences import SequenceState
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.tokenizer import Tokenizer


def completions_of(
    asked: BatchRequest,
    tokenizer: Tokenizer,
    config: BatchConfig,
    vocab_size: int,
    max_tokens: int,
    trained_prompt: PromptDefaults | None = None,
) -> Completions:
    """Parse a row's request into ``Completions``, with defaults from the job's config.

    Raises the errors of ``read_body`` and ``Completions``.
    """
    # The request's own fields override the job's sampling options and stop strings.
    fields = {**vars(config.sampling), **without_nulls(asked.body)}
    fields["stop"] = fields.get("stop") or list(config.stops)
    # A limit of 0 tokens means the job's default, unless the request asks only for an echo of its prompt.
    if fields.get("max_completion_tokens") == 0:
        del fields["max_completion_tokens"]
    has_own_limit = "max_tokens" in fields and (fields["max_tokens"] or fields.get("echo"))
    if not has_own_limit:
        fields["max_tokens"] = config.max_new_tokens

    # Validate the request as the server would. A batch job cannot stream its answers.
    body = read_body(ChatRequest, fields) if asked.api == "chat" else read_body(CompletionRequest, fields)
    if body.stream:
        check_neutral("stream", body.stream)
    model = ApiModel(
        name=body.model,
        tokenizer=tokenizer,
        vocab_size=vocab_size,
        max_tokens=max_tokens,
        template_options=config.chat_template_kwargs or {},
        trained_prompt=trained_prompt or PromptDefaults(),
        reads_documents=config.format == "documents",
    )
    try:
        return Completions(body, model, asked.name)
    except RecursionError as error:
        raise InputError("a request is nested too deeply", where="body") from error


def finished_choice(completions: Completions, index: int, sequence: SequenceState) -> dict[str, Any]:
    """Decode a finished sequence, and return it as choice ``index`` of the response."""
    tokenizer = completions.model.tokenizer
    ids = [token for token in sequence.ids if token not in tokenizer.special.stop_ids]
    text = whole_text(tokenizer, ids, completions.body.stops)
    return completions.choice(index, text, sequence.ids, sequence.scores, sequence.finish_reason)
