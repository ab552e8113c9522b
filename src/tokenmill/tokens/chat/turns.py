"""Find the tokens of the assistant's turns in a rendered conversation, to build loss masks.

A turn's tokens are those that the chat template adds for the message, up to the token that ends it. They are
exactly what the model has to generate. They are found by comparing the rendered prompt with the rendered
prompt and answer, so the template needs no ``{% generation %}`` blocks. Fine-tuning and multi-turn
reinforcement learning use this module.

Rendering the conversation again for each turn takes quadratic time. So if a template only appends (see
``prefixes``), all turns are located in one rendering and one encoding of the conversation.
"""

import bisect
import functools
import itertools
import operator
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from tokenmill.errors import FormatError, InputError
from tokenmill.tokens.chat.dialect import PROBE_CALLS
from tokenmill.tokens.chat.formats import ReasoningMarks, reasoning_marks
from tokenmill.tokens.chat.messages import Chat, ChatError, Message
from tokenmill.tokens.chat.template import GENERATION_MARK, ChatEncoder, Prefixes, chat_encoder
from tokenmill.tokens.tokenizer import Tokenizer

_MAX_OPENING_TOKENS = 4
"""Maximum tokens at the end of a prompt that the finished conversation may lack.

Reasoning marks such as ``<think>`` may be missing too, however long they are.
"""
_INLINE = re.compile(r"\s*(?:<think>)?(.*?)</think>(.*)", re.DOTALL)
"""Splits a content with inline ``<think>`` reasoning into the reasoning and the answer."""
_MARK = "probe_end_of_turn"
_QUESTION = Message("user", "Hello.")


def last_turn(tokenizer: Tokenizer, chat: Chat) -> tuple[list[int], list[int]]:
    """Return the prompt ids and the answer ids of a conversation that ends with an assistant message.

    Reasoning that the template drops or cuts is put back. Raises the same errors as ``prompt_ids``.
    """
    encoder = chat_encoder(tokenizer)
    special = tokenizer.special
    marks = reasoning_marks(special.chat_template)
    prompt = encoder.render(chat.first(-1))
    rendered = encoder.render(chat, is_prompt=False)
    prompt_ids = encoder.fast_ids(prompt)
    ids = encoder.fast_ids(rendered)
    # A token may span the end of the prompt, and then belongs to the answer.
    start = num_shared(prompt_ids, ids)
    unrendered = _lost_reasoning(encoder, chat, rendered)  # the answer, if the template drops its reasoning
    # Some templates change the prompt once it is answered: Mistral's drops the system message, and gpt-oss's
    # drops earlier reasoning. Then render the answer separately, and append it to the real prompt.
    if unrendered or not _is_opening(tokenizer, prompt_ids[start:], marks):
        if unrendered:
            answer_chat = replace(chat, messages=(replace(unrendered, reasoning=""),))
            prompt, reasoning = _with_reasoning(encoder, prompt, unrendered.reasoning, marks)
            rendered = prompt + reasoning + answer_text(tokenizer, answer_chat)
        else:
            replaced_ending, answer = _split(tokenizer, replace(chat, messages=(chat.messages[-1],)))
            rendered = prompt.removesuffix(replaced_ending) + answer
        prompt_ids = encoder.fast_ids(prompt)
        ids = encoder.fast_ids(rendered)
        start = num_shared(prompt_ids, ids)
    if not start:  # the answer's first token needs a token before it
        ids = [*special.prefix, *ids]
        start = len(special.prefix)
    # The answer ends with its first stop token. If the template writes none, add one.
    end = next((index for index in range(start, len(ids)) if ids[index] in special.stop_ids), None)
    has_calls = bool(chat.messages[-1].tool_calls)
    answer_ids = [*ids[start:], _closing_id(tokenizer, has_calls)] if end is None else ids[start : end + 1]
    if len(answer_ids) < 2:
        raise ChatError("the chat template renders the answer as empty", reason="no_labels")
    return ids[:start], answer_ids


def learned_sequences(
    tokenizer: Tokenizer, chat: Chat, places: Sequence[int]
) -> list[tuple[list[int], list[int]]]:
    """Return token sequences with loss masks that train on the assistant messages with indices ``places``.

    Usually one sequence covers all turns. But some templates rewrite earlier turns, to drop their reasoning.
    Such turns get sequences of their own, which come before the last. Raises the same errors as
    ``prompt_ids``.
    """
    sequences: list[tuple[list[int], list[int]]] = []
    last_place = max(places, default=0)
    whole_ids, spans = _locate_turns(tokenizer, chat.first(last_place + 1), places)
    if last_place in spans:
        whole_mask = [0] * spans[last_place].stop
        for span in spans.values():
            whole_mask[span.start : span.stop] = [1] * len(span)
        sequences.append((whole_ids[: len(whole_mask)], whole_mask))
        places = [index for index in places if index not in spans]
    # Go from the last turn to the first. A turn that is a prefix of a later sequence only extends its mask.
    for index in sorted(places, reverse=True):
        prompt, answer = last_turn(tokenizer, chat.first(index + 1))
        start = len(prompt)
        end = start + len(answer)
        # Compare the answer first, because it is short and rules out most sequences.
        masks = (mask for ids, mask in sequences if ids[start:end] == answer and ids[:start] == prompt)
        mask = next(masks, None)
        if mask is None:
            mask = [0] * end
            sequences.append(([*prompt, *answer], mask))
        mask[start:end] = [1] * len(answer)
    return sequences[::-1]


def whole_sequence(tokenizer: Tokenizer, chat: Chat, first: int) -> tuple[list[int], list[int]]:
    """Return the template's ids unchanged, with a loss mask that covers all messages from ``first`` on."""
    encoder = chat_encoder(tokenizer)
    ids = encoder.fast_ids(encoder.render(chat, is_prompt=False))
    prompt = encoder.fast_ids(encoder.render(chat.first(first))) if first else []
    start = max(1, num_shared(prompt, ids))
    if start >= len(ids):
        raise ChatError("the chat template renders the answer as empty", reason="no_labels")
    if not _is_opening(tokenizer, prompt[start:], reasoning_marks(tokenizer.special.chat_template)):
        raise ChatError(
            "the chat template rewrites the prompt once an answer follows it, so it needs loss_on: assistant",
            reason="template",
        )
    return ids, [0] * start + [1] * (len(ids) - start)


def marked_sequence(tokenizer: Tokenizer, chat: Chat, first: int) -> tuple[list[int], list[int]]:
    """Return the ids of ``whole_sequence``, with the loss mask limited to ``generation`` blocks."""
    ids, whole_mask = whole_sequence(tokenizer, chat, first)
    encoder = chat_encoder(tokenizer)
    parts = encoder.render(chat, is_prompt=False, is_marked=True).split(GENERATION_MARK)
    ends = encoder.token_ends("".join(parts))
    if len(ends) != len(ids):  # the marks have changed the result of a filter such as trim
        raise ChatError(
            "the chat template edits the text of a {% generation %} block, so it needs loss_on: assistant",
            reason="template",
        )
    # The marks alternately open and close a block. Train on the tokens that overlap each block.
    borders = list(itertools.accumulate(map(len, parts)))
    mask = [0] * len(ids)
    for start, end in zip(borders[::2], borders[1::2], strict=False):
        tokens = slice(bisect.bisect_right(ends, start), bisect.bisect_left(ends, end) + 1)
        mask[tokens] = whole_mask[tokens]
    if not any(mask):
        raise ChatError(
            "the chat template marks no answer with {% generation %}, so it needs loss_on: assistant",
            reason="template",
        )
    return ids, mask


def find_unstopped_ending(tokenizer: Tokenizer) -> str | None:
    """Return the text that the template writes after an answer, if no stop token follows the answer.

    Returns None if a stop token follows, or if the template fails. Without one, ``last_turn`` adds a stop
    token, so that a turn is never a prefix of the longer conversation.
    """
    chat = Chat((_QUESTION, Message("assistant", _MARK)))
    try:
        encoder = chat_encoder(tokenizer)
        texts = [encoder.render(chat, is_prompt=False), encoder.render(chat.then(_QUESTION))]
    except (InputError, FormatError):  # the rows will show whether the template suits them
        return None
    ending, following = (encoder.ids(text.rpartition(_MARK)[2]) for text in texts)
    if {*ending, *following} & set(tokenizer.special.stop_ids):
        return None
    return tokenizer.decode(ending).strip()


def ids_after_turn(
    tokenizer: Tokenizer, chat: Chat, new: Sequence[Message], last_id: int | None = None
) -> list[int]:
    """Return the ids to append after a sampled turn: the new messages and the generation prompt.

    The sampled ids are not encoded again, so they stay exactly as they were sampled.

    Args:
        tokenizer: the model's tokenizer.
        chat: the conversation, which ends with the sampled message.
        new: tool results, or a user message.
        last_id: the turn's last id. Unless it is a stop id, the result begins with one.

    Raises:
        InputError, FormatError: as for ``prompt_ids``.
    """
    encoder = chat_encoder(tokenizer)
    special = tokenizer.special
    # Replace the sampled text with a marker, and take what the template writes after the marker.
    calls = tuple(replace(call, arguments={"key": _MARK}) for call in chat.messages[-1].tool_calls)
    marked = chat.first(-1).then(Message("assistant", "" if calls else _MARK, tool_calls=calls))
    finished = encoder.render(marked, is_prompt=False)
    longer = encoder.render(marked.then(*new))
    num_marks = finished.count(_MARK)
    if not 0 < num_marks <= longer.count(_MARK):
        raise ChatError("the chat template drops the assistant's turn", reason="template_without_tools")
    finished_ids = encoder.ids(finished.split(_MARK, num_marks)[-1])
    continued_ids = encoder.ids(longer.split(_MARK, num_marks)[-1])
    has_stopped = last_id in special.stop_ids
    stop_index = next((index for index, token in enumerate(finished_ids) if token in special.stop_ids), None)
    if stop_index is None:  # in GLM the next role's token ends a turn
        new_ids = continued_ids[num_shared(finished_ids, continued_ids) :]
        return new_ids[1:] if has_stopped and new_ids[:1] == [last_id] else new_ids
    # Cut by position, because gpt-oss ends a turn with a different token once the conversation continues.
    return continued_ids[stop_index + 1 :] if has_stopped else continued_ids[stop_index:]


def answer_text(tokenizer: Tokenizer, chat: Chat) -> str:
    """Render the single assistant message in ``chat``, without an empty reasoning block."""
    encoder = chat_encoder(tokenizer)
    marks = reasoning_marks(tokenizer.special.chat_template)
    opening, closing = _patterns(encoder, marks)
    return re.sub(rf"\A\s*(?:{opening})?\s*{closing}\s*", "", _split(tokenizer, chat)[1])


def num_shared(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Return the length of the common prefix of two sequences."""
    differences = itertools.compress(itertools.count(), map(operator.ne, one, other))
    return next(differences, min(len(one), len(other)))


def _locate_turns(
    tokenizer: Tokenizer, chat: Chat, places: Sequence[int]
) -> tuple[list[int], dict[int, range]]:
    """Render and encode a conversation once, and return its ids and the range of each answer in them.

    An answer gets a range only if ``last_turn`` would return just that range, and the ids before it. This is
    known without encoding the turn, because the text after a special token cannot change the ids before it.
    """
    encoder = chat_encoder(tokenizer)
    prefixes = encoder.render_prefixes(chat)
    if prefixes is None:
        return [], {}
    text = prefixes.text
    ids = encoder.fast_ids(text)
    specials = encoder.locate_special(text, ids)
    if specials is None:
        return [], {}
    special_ends = [end for _, _, end in specials]
    end_by_index = {index: end for index, _, end in specials}
    stop_ids = set(tokenizer.special.stop_ids)
    stops = [index for index in end_by_index if ids[index] in stop_ids]
    marks = reasoning_marks(tokenizer.special.chat_template)

    spans = {}
    for place in _keep_rendered_reasoning(encoder, chat, prefixes, places):
        prompt = prefixes.find(place, is_prompt=True)
        finished = prefixes.find(place + 1, is_prompt=False)
        if prompt is None or finished is None:
            continue
        # Encode the prompt from the last special token that the text has too. A token that spans the prompt's
        # end belongs to the answer.
        shared_end, opening = _compare_prompt(text, *prompt)
        num_before = bisect.bisect_right(special_ends, shared_end)
        header_index, header_start, _ = specials[num_before - 1] if num_before else (0, 0, 0)
        header = _encode_header(encoder, text[header_start:shared_end] + opening)
        num_kept = num_shared(header, ids[header_index : header_index + len(header)])
        start = header_index + num_kept
        num_earlier_stops = bisect.bisect_left(stops, start)
        if (
            not start
            or num_earlier_stops == len(stops)
            or not _is_opening(tokenizer, header[num_kept:], marks)
        ):
            continue
        # Up to its stop token, the answer must be written as it is when no message follows.
        stop = stops[num_earlier_stops]
        offset, answer = finished
        is_first_stop = stop_ids.isdisjoint(ids[start:stop])  # a stop token need not be a special token
        if stop > start and is_first_stop and answer.startswith(text[offset : end_by_index[stop]]):
            spans[place] = range(start, stop + 1)
    return ids, spans


def _compare_prompt(text: str, offset: int, rest: str) -> tuple[int, str]:
    """Return how many characters the prompt ``text[:offset] + rest`` shares with ``text``, and what follows.

    DeepSeek R1's prompt ends with ``<think>``, which the finished conversation lacks.
    """
    if text.startswith(rest, offset):
        return offset + len(rest), ""
    length = num_shared(rest, text[offset : offset + len(rest)])
    return offset + length, rest[length:]


@functools.lru_cache(maxsize=8)
def _encode_header(encoder: ChatEncoder, text: str) -> tuple[int, ...]:
    """Encode the end of a prompt, which most templates write alike in every turn."""
    return tuple(encoder.fast_ids(text))


def _keep_rendered_reasoning(
    encoder: ChatEncoder, chat: Chat, prefixes: Prefixes, places: Sequence[int]
) -> list[int]:
    """Return ``places`` without the answers whose reasoning the template might drop.

    This is the test of ``_lost_reasoning`` for all answers at once. Each reasoning gets a mark of its own.
    """
    marks = {place: f"{_MARK}_{place}_" for place in places}
    marked = {place: _mark_reasoning(chat.messages[place], mark) for place, mark in marks.items()}
    if not any(marked.values()):
        return list(places)
    messages = tuple(marked.get(index) or message for index, message in enumerate(chat.messages))
    changed = None if _MARK in prefixes.text else encoder.render_prefixes(replace(chat, messages=messages))

    def shows_mark(place: int) -> bool:
        finished = changed.find(place + 1, is_prompt=False) if changed else None
        return finished is not None and marks[place] in finished[1]

    return [place for place in places if marked[place] is None or shows_mark(place)]


def _mark_reasoning(message: Message, mark: str) -> Message | None:
    """Return a message with ``mark`` at the end of its reasoning, or None if it has no reasoning."""
    if message.reasoning:
        return replace(message, reasoning=message.reasoning + mark)
    inline = _INLINE.match(message.content) if "</think>" in message.content else None
    if not inline or not inline[1].strip():
        return None
    return replace(message, content=message.content.replace("</think>", f"{mark}</think>", 1))


def _split(tokenizer: Tokenizer, chat: Chat) -> tuple[str, str]:
    """Render the single assistant message in ``chat`` as the answer to a dummy question.

    Returns the end of the generation prompt that the answer replaces, which is often "", and the answer's
    text.
    """
    encoder = chat_encoder(tokenizer)
    marks = reasoning_marks(tokenizer.special.chat_template)
    question = replace(chat, messages=(_QUESTION,))
    prompt = encoder.render(question)
    whole = encoder.render(question.then(*chat.messages), is_prompt=False)
    if whole.startswith(prompt):
        return "", whole[len(prompt) :]
    num_shared_ids = num_shared(encoder.ids(prompt), encoder.ids(whole))
    start = [0, *encoder.token_ends(whole)][num_shared_ids]  # the character offset at which the texts diverge
    unshared_ids = encoder.ids(prompt[start:])
    if _is_opening(tokenizer, unshared_ids, marks) and set(unshared_ids).isdisjoint(
        tokenizer.special.stop_ids
    ):
        return prompt[start:], whole[start:]
    # The template has rewritten the question. The answer follows the longest suffix of the prompt that still
    # occurs in the text.
    ending = next(prompt[n:] for n in range(start, len(prompt) + 1) if prompt[n:] in whole[start:])
    return "", whole[whole.index(ending, start) + len(ending) :]


@functools.lru_cache(maxsize=4)
def _closing_id(tokenizer: Tokenizer, has_calls: bool) -> int:
    """Return the id that ends a turn if the template writes no stop token.

    In GLM this is the next role's token. Otherwise it is the tokenizer's end token.
    """
    answer = Message("assistant", tool_calls=PROBE_CALLS[:1] if has_calls else ())
    following = Message("tool", "4") if has_calls else _QUESTION
    try:
        ids = ids_after_turn(tokenizer, Chat((_QUESTION, answer)), [following])
    except (ChatError, FormatError):
        ids = []
    return ids[0] if ids and ids[0] in tokenizer.special.stop_ids else tokenizer.end_id


def _patterns(encoder: ChatEncoder, marks: ReasoningMarks) -> tuple[str, str]:
    """Return regex patterns for the opening and the closing reasoning mark in a rendered text."""
    opening, closing = (re.escape(encoder.control(mark.strip())) for mark in (marks.opening, marks.closing))
    return opening, closing


def _is_opening(tokenizer: Tokenizer, ids: Sequence[int], marks: ReasoningMarks) -> bool:
    """Return whether a prompt's last ids merely open the answer, as ``<think>`` does."""
    if len(ids) <= _MAX_OPENING_TOKENS:
        return True
    # Compare without white space.
    text = "".join(tokenizer.decode(ids).split())
    empty_reasoning = "".join((marks.opening + marks.closing).split())
    return text in empty_reasoning


def _lost_reasoning(encoder: ChatEncoder, chat: Chat, whole: str) -> Message | None:
    """Return the last message if the template drops its reasoning, or else None.

    Inline ``<think>`` reasoning is moved to the returned message's ``reasoning`` field. The test is whether a
    change to the reasoning leaves the rendered text the same.
    """
    message = chat.messages[-1]
    changed = _mark_reasoning(message, _MARK)
    if changed is None or encoder.render(chat.first(-1).then(changed), is_prompt=False) != whole:
        return None
    inline = None if message.reasoning else _INLINE.match(message.content)
    return replace(message, reasoning=inline[1], content=inline[2].lstrip("\n")) if inline else message


def _with_reasoning(
    encoder: ChatEncoder, prompt: str, reasoning: str, marks: ReasoningMarks
) -> tuple[str, str]:
    """Return the prompt without any empty reasoning block, and the reasoning text to append to it."""
    opening, closing = _patterns(encoder, marks)
    thought = reasoning.strip() + encoder.control(marks.closing)
    if re.search(rf"{opening}\s*\Z", prompt):
        return prompt, thought
    if not prompt.endswith(encoder.control("<|start|>assistant")):  # which also closes gpt-oss's reasoning
        prompt = re.sub(rf"(?:{opening}\s*)?{closing}\s*\Z", "", prompt)
    return prompt, encoder.control(marks.opening) + thought
