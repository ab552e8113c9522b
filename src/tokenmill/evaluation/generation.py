"""Generate the answers to problems with the local inference engine.

``backend`` calls ``local_generator``, and ``answer_records`` grades the answers. ``remote`` offers the same
kind of function for a served model. Both apply the token limits and stop strings from ``grading.replies``.

A reply may start with reasoning between two marks, such as ``<think>`` and ``</think>``. Stop strings are
ignored inside the reasoning, and such a reply gets a higher token limit.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from tokenmill.evaluation.answer_records import GenerateFn
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.grading.replies import (
    ModelResponse,
    ReplyLimits,
    cut_reply,
    opened_reasoning,
    reply_limits,
)
from tokenmill.evaluation.grading.tool_calls import check_markup, parse_local
from tokenmill.evaluation.scoring import num_shared
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.decoding import Generated, Prompt, StoppingCriteria
from tokenmill.inference.generation.detokenise import new_text, stop_condition
from tokenmill.tokens.chat.formats import REASONING_MARKS
from tokenmill.tokens.chat.messages import Chat, Message, template_options
from tokenmill.tokens.chat.parsing import Reply, prompt_end
from tokenmill.tokens.chat.template import chat_encoder
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.tokens.tokenizer import Tokenizer

_CLOSINGS = {marks.opening.strip(): marks.closing.strip() for marks in REASONING_MARKS.values()}
"""The closing mark for each mark that opens reasoning."""


def group_by_limits(problems: Sequence[Problem]) -> dict[tuple[int, tuple[str, ...]], list[int]]:
    """Group the problems that can share a batch. Returns their indices by (max_new_tokens, stops)."""
    groups: dict[tuple[int, tuple[str, ...]], list[int]] = {}
    for index, problem in enumerate(problems):
        groups.setdefault((problem.max_new_tokens, problem.stops), []).append(index)
    return groups


def local_generator(
    engine: Engine,
    tokenizer: Tokenizer,
    config: GenerativeConfig,
    encode: Callable[[Problem], Prompt] | None = None,
) -> GenerateFn:
    """Return a function that generates answers with a local engine.

    A few-shot prefix that several prompts share is computed once. ``encode``, if given, builds the prompt of
    each problem in place of the default encoding.
    """

    def generate(problems: Sequence[Problem]) -> Iterator[tuple[int, ModelResponse]]:
        # Encode and left-truncate the prompts, and group them by their stopping rules.
        requests_by_rules: dict[_StopRules, list[_Request]] = {}
        for index, problem in enumerate(problems):
            full_prompt = encode(problem) if encode else _encode_prompt(tokenizer, problem, config)
            reply_tokens = min(problem.max_new_tokens, config.max_new_tokens or problem.max_new_tokens)
            # Leave room for the reply, but give the prompt at least half of the context.
            max_prompt_tokens = max(engine.seq_len - reply_tokens, engine.seq_len // 2)
            prompt = _truncate_left(full_prompt, max_prompt_tokens)
            rules = _build_stop_rules(tokenizer, problem, prompt, config)
            num_dropped = len(full_prompt.ids) - len(prompt.ids)
            requests_by_rules.setdefault(rules, []).append(_Request(index, prompt, num_dropped))
        if any(problem.checks_calls for problem in problems):
            check_markup(tokenizer)

        # Generate one group at a time. The engine yields the prompts in the order in which they finish.
        for rules, requests in requests_by_rules.items():
            limits = StoppingCriteria(
                max_new_tokens=min(rules.limits.reasoning_tokens, engine.seq_len - 1),
                stop_ids=tokenizer.special.stop_ids,
                is_over=_ReplyWatcher(rules),
            )
            prompts = [request.prompt for request in requests]
            for position, samples in engine.texts(
                prompts, limits=limits, sampling=config.sampling, num_samples=config.num_samples
            ):
                index, prompt, num_dropped = requests[position]
                response = rules.build_response(samples, engine.seq_len - len(prompt.ids))
                replies = _parse_calls(tokenizer, problems[index], response.texts)
                yield index, replace(response, dropped_tokens=num_dropped, replies=replies)

    return generate


class _Request(NamedTuple):
    """The prompt of one problem, ready for the engine."""

    problem_index: int
    prompt: Prompt
    num_dropped: int
    """Number of tokens that were cut from the start of the prompt."""


def _parse_calls(tokenizer: Tokenizer, problem: Problem, texts: Sequence[str]) -> tuple[Reply, ...]:
    """Parse the tool calls in each sample, if the problem is graded by its tool calls."""
    if problem.chat is None or not problem.checks_calls:
        return ()
    return tuple(parse_local(tokenizer, text, problem.chat.tools) for text in texts)


@dataclass(frozen=True, kw_only=True)
class _StopRules:
    """The rules for where a reply ends. Prompts with equal rules are batched together."""

    tokenizer: Tokenizer
    limits: ReplyLimits
    opening: str
    """The mark that opens reasoning, if the prompt ends with one. Otherwise empty."""
    is_chat: bool

    def decode(self, ids: Sequence[int]) -> tuple[str, bool]:
        """Decode a reply up to its first stop string. Also return whether a stop string was found."""
        full_text = self.opening + new_text(self.tokenizer, ids)
        text = cut_reply(full_text, self.limits.stops, is_chat=self.is_chat)
        return text, text != full_text

    def has_stop_string(self, ids: Sequence[int]) -> bool:
        """Decode the whole reply, and return whether a stop string ends it."""
        _, is_stopped = self.decode(ids)
        return is_stopped

    def build_response(self, samples: Sequence[Generated], room_tokens: int) -> ModelResponse:
        """Build the response from a prompt's samples.

        ``room_tokens`` is the context left after the prompt.
        """
        texts = []
        finish_reasons = []
        for sample in samples:
            text, is_stopped = self.decode(sample.ids)
            texts.append(text)
            if is_stopped or sample.finish_reason == "eos_token":
                finish_reasons.append("stop")
            elif len(sample.ids) >= room_tokens:
                finish_reasons.append("context")
            else:
                finish_reasons.append("length")
        return ModelResponse(
            texts=tuple(texts),
            num_tokens=sum(len(sample.ids) for sample in samples),
            finish_reasons=tuple(finish_reasons),
            ids=tuple(tuple(sample.ids) for sample in samples),
            is_chat=self.is_chat,
            has_template=bool(self.tokenizer.special.chat_template),
        )


def _build_stop_rules(
    tokenizer: Tokenizer, problem: Problem, prompt: Prompt, config: GenerativeConfig
) -> _StopRules:
    is_chat = config.as_chat or problem.chat is not None
    limits = reply_limits(problem, config.max_new_tokens, is_chat=is_chat)
    opening = opened_reasoning(prompt_end(tokenizer, prompt.ids))
    may_reason = bool(opening) or (is_chat and _can_reason(tokenizer))
    if not may_reason:  # use the lower limit, so that the KV cache can be smaller
        limits = replace(limits, reasoning_tokens=limits.answer_tokens)
    return _StopRules(tokenizer=tokenizer, limits=limits, opening=opening, is_chat=is_chat)


def _can_reason(tokenizer: Tokenizer) -> bool:
    """Return whether the chat template or the vocabulary contains reasoning marks."""
    marks = [*filter(None, REASONING_MARKS), *_CLOSINGS, *_CLOSINGS.values()]
    template = tokenizer.special.chat_template
    added_tokens = chat_encoder(tokenizer).added
    return any(mark in template or mark in added_tokens for mark in marks)


class _ReplyState(NamedTuple):
    """The reasoning state of one sequence that is being generated."""

    ids: Sequence[int]
    """The sequence's list of tokens. Holding on to it keeps Python from reusing its ``id``."""
    awaited_closing: str
    """The mark that will close the reasoning, or "" outside reasoning."""
    has_reasoning: bool
    """Whether the reply started with reasoning."""


class _ReplyWatcher:
    """A stop condition for the engine that ignores stop strings inside reasoning.

    In most steps it decodes only the last few tokens of a sequence.
    """

    def __init__(self, rules: _StopRules) -> None:
        self._rules = rules
        self._tail_has_stop = stop_condition(rules.tokenizer, rules.limits.stops)
        self._tail_has_closing = {
            mark: stop_condition(rules.tokenizer, [mark]) for mark in _CLOSINGS.values()
        }
        # A sequence passes the same list of tokens in every step, so the list's `id` identifies it.
        self._states: dict[int, _ReplyState] = {}

    def __call__(self, ids: Sequence[int]) -> bool:
        _, awaited_closing, has_reasoning = self._states.get(id(ids)) or self._infer_state(ids)
        if awaited_closing:  # inside the reasoning
            if not self._tail_has_closing[awaited_closing](ids):
                return False
            self._states[id(ids)] = _ReplyState(ids, awaited_closing="", has_reasoning=True)
            return self._rules.has_stop_string(ids)
        if not has_reasoning and len(ids) >= self._rules.limits.answer_tokens:
            return True
        # The cheap check of the last tokens comes first, and the whole reply must confirm it.
        return self._tail_has_stop(ids) and self._rules.has_stop_string(ids)

    def _infer_state(self, ids: Sequence[int]) -> _ReplyState:
        """Work out the state of a sequence from its first tokens.

        The state is stored as soon as the tokens show whether the reply starts with reasoning.
        """
        text = (self._rules.opening + new_text(self._rules.tokenizer, ids)).lstrip()
        closing = next((mark for opening, mark in _CLOSINGS.items() if text.startswith(opening)), "")
        has_reasoning = bool(closing)
        is_inside_reasoning = has_reasoning and closing not in text
        state = _ReplyState(ids, closing if is_inside_reasoning else "", has_reasoning)
        # A text such as "<thi" may still become an opening mark.
        is_undecided = not has_reasoning and any(opening.startswith(text) for opening in _CLOSINGS)
        if not is_undecided:
            self._states[id(ids)] = state
        return state


def _encode_prompt(tokenizer: Tokenizer, problem: Problem, config: GenerativeConfig) -> Prompt:
    """Tokenize a problem's prompt, with the chat template if it is a conversation or ``as_chat`` is set."""
    if problem.chat is not None:
        options = {**template_options(config.chat_template_kwargs), **problem.chat.options}
        ids = prompt_ids(tokenizer, replace(problem.chat, options=options))
        return Prompt(name=f"{problem.task}/{problem.id}", ids=ids)
    text = problem.prefix + problem.query
    chat = Chat((Message("user", text),), options=template_options(config.chat_template_kwargs))
    ids = prompt_ids(tokenizer, chat if config.as_chat else text)
    shared = num_shared(tokenizer, problem.prefix, ids, as_chat=config.as_chat)
    return Prompt(name=f"{problem.task}/{problem.id}", ids=ids, num_shared=shared)


def _truncate_left(prompt: Prompt, max_len: int) -> Prompt:
    return prompt if len(prompt.ids) <= max_len else Prompt(name=prompt.name, ids=prompt.ids[-max_len:])
