"""Turn one chat or completions request into sequences to generate, and format the response.

The server and batch jobs create a ``Completions`` object for each request. They submit its ``requests`` to a
batcher, and pass the generated tokens back to get the response or the events of a stream.

Source: OpenAI's API reference (platform.openai.com/docs/api-reference).
"""

import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.errors import InputError
from tokenmill.inference.api.bodies import ChatRequest, CompletionRequest
from tokenmill.inference.api.prompts import check_context, check_token_ids, raw_ids, unprompted_ids
from tokenmill.inference.api.replies import ReplyStream, plan_reply
from tokenmill.inference.api.scores import CompletionScores, chat_scores
from tokenmill.inference.generation.detokenise import StopStrings
from tokenmill.inference.generation.sequences import TextRequest, TokenScore
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.chat.openai_form import finish_reason
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

MAX_ECHOED = 1 << 19
"""Limit on the number of prompt log-probabilities in one response.

The chosen token and each of its alternatives count as one. Sixteen tokens that are echoed without
log-probabilities also count as one.
"""


@dataclass(frozen=True, kw_only=True)
class ApiModel:
    """The properties of a served model that are needed to handle requests."""

    name: str
    tokenizer: Tokenizer
    vocab_size: int
    max_tokens: int
    """Maximum tokens of prompt plus completion."""
    template_options: Mapping[str, Any] = field(default_factory=dict)
    """Defaults of ``chat_template_kwargs``."""
    trained_prompt: PromptDefaults = field(default_factory=PromptDefaults)
    """The system prompt and template options that the model was trained with.

    A request may turn them off, and ``template_options`` override them.
    """
    reads_documents: bool = False
    """Whether prompts are treated as documents, in which special tokens are plain text."""


def _read_chat(body: ChatRequest, model: ApiModel) -> Chat:
    """Return a request's conversation, with the model's default system prompt and template options.

    A null in the request's ``chat_template_kwargs`` removes a default option.
    """
    trained = model.trained_prompt if body.trained_prompt else PromptDefaults()
    chat = body.chat(model.tokenizer.special.chat_template, {**trained.options, **model.template_options})
    return PromptDefaults(system_prompt=trained.system_prompt).apply(chat)


def _tokenize_chat(chat: Chat, body: ChatRequest, model: ApiModel) -> tuple[int, ...]:
    """Render and tokenize a conversation, and check that it fits into the model's context."""
    if body.has_generation_prompt:
        ids = prompt_ids(model.tokenizer, chat, max_tokens=model.max_tokens)
    else:
        ids = unprompted_ids(model.tokenizer, chat, model.max_tokens, is_open=body.continue_final_message)
    check_context(len(ids), model.max_tokens, "messages")
    return ids


@dataclass(frozen=True)
class _Prompt:
    """One tokenized prompt of a request."""

    ids: tuple[int, ...]
    echo: str = ""
    """The prompt's text if the response is to echo it, and otherwise empty."""
    num_hidden: int = 0
    """Number of leading special tokens that the tokenizer added. They are not part of the prompt's text."""


@dataclass(kw_only=True)
class _Choice:
    """The state of one choice of the response while it is generated."""

    prompt: _Prompt
    scores: CompletionScores
    reply: ReplyStream | None
    """The parser of a chat reply. None for a completion request."""
    echoed: dict[str, Any] | None = None
    """Log-probabilities of the prompt."""


class Completions:
    """The state of one chat or completions request, from its prompts to its response.

    Args:
        body: the request.
        model: the model.
        name: the name of a line in a batch file. It seeds the sampling, and makes the response's id and
            timestamp reproducible.

    Raises:
        InputError: the request is invalid, or a prompt does not fit. Errors of ``prompt_ids`` propagate.

    Attributes:
        requests: one engine request for each choice. The caller must still attach ``rule`` to them.
        rule: the output constraint of all choices, if any.
        generates: False if the prompts are only echoed.
        problems: the problems found in finished replies, as ``Reply.problems`` names them.
    """

    def __init__(self, body: ChatRequest | CompletionRequest, model: ApiModel, name: str = "") -> None:
        self.body = body
        self.model = model
        self._is_chat = isinstance(body, ChatRequest)
        self._head = {  # the fields that the response and its stream events share
            "id": f"{'chatcmpl' if self._is_chat else 'cmpl'}-{name or uuid.uuid4().hex}",
            "object": "chat.completion" if self._is_chat else "text_completion",
            "created": 0 if name else int(time.time()),
            "model": model.name,
        }
        self.problems: list[str] = []
        self.generates = body.max_new_tokens != 0
        self._num_generated = 0
        self._echoes = isinstance(body, CompletionRequest) and body.echo
        if isinstance(body, ChatRequest):
            chat = _read_chat(body, model)
            ids = _tokenize_chat(chat, body, model)
            self._prompts = [_Prompt(ids)]
            plan = plan_reply(model.tokenizer, body, chat, ids)
        else:
            self._prompts = _tokenize_prompts(body, model)
            plan = None
        self.rule = plan.rule if plan else body.rule()
        self.requests = [*self._requests(name)]
        # Each prompt has ``body.n`` consecutive choices.
        self._choices = [
            _Choice(
                prompt=self._prompts[index // body.n],
                scores=CompletionScores(model.tokenizer),
                reply=ReplyStream(plan, f"{self._head['id']}/{index}") if plan else None,
            )
            for index in range(len(self.requests))
        ]

    def _requests(self, name: str) -> Iterator[TextRequest]:
        """Yield the engine request of each choice."""
        body = self.body
        tokenizer = self.model.tokenizer
        sampling = body.sampling()
        penalties = body.penalties()
        check_token_ids(penalties.bias, self.model.vocab_size, "logit_bias")
        stop_ids = tokenizer.special.stop_ids
        stop_strings = StopStrings(tokenizer, body.stops)
        if body.ignore_eos:
            if self.rule is not None:
                raise InputError(
                    "ignore_eos cannot be combined with a structured output",
                    where="ignore_eos",
                    fix="omit it",
                )
            stop_ids = ()
        if self.scored_prompts:  # the EOS token needs a log-probability too, so treat it like a stop string
            stop_strings = StopStrings(tokenizer, body.stops, stop_ids)
            stop_ids = ()
        for index in range(body.num_sequences):
            prompt_index, sample = divmod(index, body.n)
            ids = self._prompts[prompt_index].ids
            available_tokens = self.model.max_tokens - len(ids)
            # The first choice of a batch line has the line's name. Any other choice is named by the index of
            # its prompt's first choice, and by its own number among that prompt's samples.
            first_index = index - sample
            request_name = name if name and index == 0 else f"{name}{first_index}/{sample}"
            yield TextRequest(
                name=request_name,
                ids=ids,
                max_new_tokens=min(body.max_new_tokens or available_tokens, available_tokens),
                sampling=sampling,
                penalties=penalties or None,
                stop_ids=stop_ids,
                is_over=stop_strings,
                num_top=body.num_top,
            )

    @property
    def scored_prompts(self) -> list[tuple[int, ...]]:
        """The prompts that the caller must score, with ``add_prompt_scores``, before any output."""
        if not self._echoes or self.body.num_top is None:
            return []
        return [prompt.ids for prompt in self._prompts]

    def add_prompt_scores(self, number: int, scores: Sequence[TokenScore]) -> None:
        """Record the log-probabilities of ``scored_prompts[number]``, from its second token on."""
        for choice in self._choices[number * self.body.n : (number + 1) * self.body.n]:
            prompt = choice.prompt
            # The first token has no log-probability, since nothing precedes it.
            choice.echoed = choice.scores.add(prompt.ids, [None, *scores], num_hidden=prompt.num_hidden)

    def first_deltas(self) -> Iterator[dict[str, Any]]:
        """Yield the first delta of each choice in a stream: the assistant's role, or the echoed prompt."""
        if not (self._is_chat or self._echoes):
            return
        for index, choice in enumerate(self._choices):
            content: dict[str, Any]
            if self._is_chat:
                content = {"delta": {"role": "assistant", "content": ""}}
            else:
                content = {"text": choice.prompt.echo}
            yield {"index": index, **content, "logprobs": choice.echoed, "finish_reason": None}

    def delta(
        self, index: int, text: str, ids: Sequence[int], scores: Sequence[TokenScore], reason: str
    ) -> dict[str, Any]:
        """Return the stream delta of choice ``index`` for newly generated tokens.

        ``reason`` is the engine's finish reason, which is empty until the last delta.
        """
        choice = self._choices[index]
        self._num_generated += len(ids)
        is_last = bool(reason)
        content = choice.reply.add(text, is_last=is_last) if choice.reply else {"text": text}
        if choice.reply and is_last:
            self.problems += choice.reply.problems
        logprobs = None
        if scores and self._is_chat:
            logprobs = chat_scores(self.model.tokenizer, ids, scores)
        elif scores:
            logprobs = choice.scores.add(ids, scores)
        # The chat API nests the new content under "delta", and the completions API does not.
        content_fields = {"delta": content} if self._is_chat else content
        return {
            "index": index,
            **content_fields,
            "logprobs": logprobs,
            "finish_reason": finish_reason(reason, has_calls="tool_calls" in content),
        }

    def choice(
        self, index: int, text: str, ids: Sequence[int], scores: Sequence[TokenScore], reason: str
    ) -> dict[str, Any]:
        """Return the complete choice ``index`` of a response that is not streamed."""
        # Treat the whole output as one delta, then convert that delta into a complete choice.
        result = self.delta(index, text, ids, scores, reason)
        choice = self._choices[index]
        if choice.reply:
            del result["delta"]
            return {**result, "message": {**choice.reply.message, "refusal": None}}
        if choice.echoed:
            generated_logprobs = result["logprobs"] or {}
            result["logprobs"] = {
                key: prompt_values + generated_logprobs.get(key, [])
                for key, prompt_values in choice.echoed.items()
            }
        return {**result, "text": choice.prompt.echo + text}

    @property
    def usage(self) -> dict[str, int]:
        """The ``usage`` object of the response, with the tokens counted so far."""
        num_prompt_tokens = sum(len(prompt.ids) for prompt in self._prompts)
        return {
            "prompt_tokens": num_prompt_tokens,
            "completion_tokens": self._num_generated,
            "total_tokens": num_prompt_tokens + self._num_generated,
        }

    def response(self, choices: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Return the body of a response that is not streamed."""
        return {**self._head, "choices": choices, "usage": self.usage}

    def chunk(self, delta: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return the stream event for a delta, or for None the final event with the token usage."""
        event: dict[str, Any] = dict(self._head)
        if self._is_chat:
            event["object"] = "chat.completion.chunk"
        if delta is None:
            return {**event, "choices": [], "usage": self.usage}
        event["choices"] = [delta]
        if self.body.counts_usage:
            event["usage"] = None  # only the final event has the counts
        return event


def _tokenize_prompts(body: CompletionRequest, model: ApiModel) -> list[_Prompt]:
    """Tokenize the prompts of a completion request, and check that echoing them stays in ``MAX_ECHOED``."""
    # The cost of an echoed token is in the unit of MAX_ECHOED. Each of the n choices repeats the token.
    cost_per_choice = 1 / 16 if body.logprobs is None else 1 + body.logprobs
    cost_per_token = body.n * cost_per_choice if body.echo else 0
    prompts = []
    num_echoed = 0.0
    for raw_prompt in body.prompts:
        prompt = _tokenize_prompt(raw_prompt, body, model)
        prompts.append(prompt)
        num_echoed += len(prompt.ids) * cost_per_token
        if num_echoed > MAX_ECHOED:
            raise InputError(
                "the response would be too large",
                where="echo",
                expected=f"at most {MAX_ECHOED:,} for prompt tokens * n * (1 + logprobs)",
                fix="send fewer prompts at once",
            )
    return prompts


def _tokenize_prompt(prompt: str | Sequence[int], body: CompletionRequest, model: ApiModel) -> _Prompt:
    """Convert one prompt, a text or a list of token ids, and check that it fits into the context."""
    tokenizer = model.tokenizer
    if not isinstance(prompt, str):
        check_context(len(prompt), model.max_tokens, "prompt")
        check_token_ids(prompt, model.vocab_size, "prompt")
        return _Prompt(tuple(prompt), echo=tokenizer.decode(prompt) if body.echo else "")
    if model.reads_documents or not prompt:
        ids = prompt_ids(tokenizer, prompt, max_tokens=model.max_tokens)
    else:
        ids = raw_ids(tokenizer, prompt, model.max_tokens, adds_begin=body.add_special_tokens)
    check_context(len(ids), model.max_tokens, "prompt")
    num_bos_tokens = len(tokenizer.special.begin) if body.add_special_tokens else 0
    num_hidden = num_bos_tokens if prompt else len(ids)  # all tokens of an empty prompt are added ones
    return _Prompt(ids, echo=prompt if body.echo else "", num_hidden=num_hidden)
