"""Score multiple-choice items and held-out texts by log-likelihood, with a local engine.

``backend`` calls ``score_items`` and ``score_texts``, which yield one record per item or text.

To find a choice's tokens, query + choice is tokenized as a whole, and as many tokens as the query alone has
are cut off. Trailing spaces of the query move to the choices first, because tokenizers join a space to the
following word. Items of the CORE suite set a ``span``, which selects the scored tokens by other rules (see
``encode_span``). The labels of a conversation are tokenized as in fine-tuning (see ``_encode_labels``).
"""

import functools
import hashlib
import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.tasks.core import Span
from tokenmill.evaluation.tasks.items import Item
from tokenmill.inference.requests import Score, ScoreRequest
from tokenmill.tokens.chat.messages import Chat, Message
from tokenmill.tokens.chat.turns import last_turn
from tokenmill.tokens.prompts import prompt_ids, templated_ids, templated_message, text_ids
from tokenmill.tokens.tokenizer import Tokenizer

if TYPE_CHECKING:  # plans and tables encode items without torch
    from tokenmill.inference.engine import Engine


Ids = tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class HeldoutText:
    """A tokenized text for measuring perplexity."""

    id: str
    """Identifier of the text, unique within its task."""
    task: str
    ids: tuple[int, ...]
    """Token ids without the EOS token."""

    @property
    def digest(self) -> str:
        """SHA-256 of the ids."""
        return hashlib.sha256(",".join(map(str, self.ids)).encode()).hexdigest()


def encode_choices(
    tokenizer: Tokenizer, query: str, choices: Sequence[str], *, as_chat: bool = False
) -> list[tuple[Ids, Ids]]:
    """Return the context tokens and the continuation tokens of every choice.

    All choices have the same context, except for a choice whose tokens all merge into the query's tokens.
    Such a choice is scored by its last token. The tokenizer's leading special tokens precede the query. An
    empty context becomes the BOS token, or EOS if there is no BOS.

    With ``as_chat``, the query is a user message in the chat template, and a choice is the assistant's
    answer, without its leading space.
    """
    if as_chat:
        query = templated_message(tokenizer, query)
        choices = [choice.removeprefix(" ") for choice in choices]
    stripped = query.rstrip()
    trailing_spaces = query[len(stripped) :]
    texts = [stripped, *(stripped + trailing_spaces + choice for choice in choices)]
    if as_chat:
        query_ids, *joint_ids_by_choice = [templated_ids(tokenizer, text) for text in texts]
    else:
        query_ids, *joint_ids_by_choice = map(tuple, tokenizer.encode_batch(texts))
    pairs = []
    for joint_ids in joint_ids_by_choice:
        cut = min(len(query_ids), len(joint_ids) - 1)  # at least one token is scored
        context = query_ids if cut == len(query_ids) else joint_ids[:cut]
        if not as_chat:
            context = text_ids(tokenizer, context)  # prepends the BOS ids
        pairs.append((context or tokenizer.special.prefix, joint_ids[cut:]))
    return pairs


def encode_span(
    tokenizer: Tokenizer, query: str, choices: Sequence[str], span: Span
) -> list[tuple[Ids, Ids]]:
    """Return the context and the scored tokens of every choice, as nanochat's CORE scorer splits them.

    Each query + choice is tokenized as a whole, after the BOS token, or EOS if there is no BOS. The span
    ``suffix`` scores the tokens that all choices end with, and ``continuation`` the tokens after the query.
    Any other span scores the tokens after the choices' common prefix, so a choice that is a prefix of all
    others has no tokens to score.
    """
    texts = [query + choice for choice in choices]
    if span == "continuation":
        texts.append(query.rstrip())
    begin_ids = tokenizer.special.prefix
    encoded = [tuple(ids) for ids in tokenizer.encode_batch(texts)]
    # Find the position in each choice's tokens at which scoring starts.
    if span == "suffix":
        suffix_length = _common_prefix_length([ids[::-1] for ids in encoded])
        cuts = [len(ids) - suffix_length for ids in encoded]
    elif span == "continuation":
        # There is one cut, for the single choice. The query's own tokens only serve to find it.
        cuts = [min(_common_prefix_length(encoded), len(encoded[0]) - 1)]
    else:
        cuts = [_common_prefix_length(encoded)] * len(encoded)
    return [(begin_ids + ids[:cut], ids[cut:]) for ids, cut in zip(encoded, cuts, strict=False)]


def _common_prefix_length(sequences: Sequence[Ids]) -> int:
    """Return the length of the prefix that all sequences share."""
    # The lexicographically smallest and largest sequences differ first, so comparing them is enough.
    same = (first == last for first, last in zip(min(sequences), max(sequences), strict=False))
    return sum(1 for _ in itertools.takewhile(bool, same))


def crop(context: Ids, continuation: Ids, seq_len: int) -> Ids:
    """Left-truncate a context, so that it fits into ``seq_len`` tokens together with the continuation.

    If the continuation alone fills ``seq_len``, the context is returned unchanged.

    >>> crop((1, 2, 3), (4, 5), seq_len=4)
    (2, 3)
    """
    room = seq_len - len(continuation)
    return context[-room:] if room > 0 else context


def windows(context: Ids, continuation: Ids, seq_len: int) -> Iterator[tuple[Ids, Ids]]:
    """Yield sliding (context, continuation) windows for a model that is limited to ``seq_len`` tokens.

    A continuation is split only if it is longer than half of ``seq_len`` and does not fit with its context.
    Its parts are half of ``seq_len`` long, so that the other half remains for each part's context.

    >>> list(windows((1,), (2, 3, 4, 5), seq_len=4))
    [((1,), (2, 3, 4, 5))]
    >>> list(windows((1, 2), (3, 4, 5, 6), seq_len=4))
    [((1, 2), (3, 4)), ((2, 3, 4), (5, 6))]
    """
    half = max(seq_len // 2, 1)
    num_input_tokens = len(context) + len(continuation) - 1  # the last token is only predicted
    if len(continuation) <= half or num_input_tokens <= seq_len:
        yield context, continuation
        return
    yield context, continuation[:half]
    all_ids = context + continuation
    for start in range(len(context) + half, len(all_ids), half):
        part = all_ids[start : start + half]
        context_start = max(start + len(part) - 1 - seq_len, 0)  # as much context as fits
        yield all_ids[context_start:start], part


def num_shared(tokenizer: Tokenizer, prefix: str, context: Ids, *, as_chat: bool = False) -> int:
    """Return how many leading tokens of ``context`` equal the tokens of the few-shot ``prefix``.

    The prefix's last token may have merged with the following text, and then does not count.
    """
    prefix_ids = _prefix_ids(tokenizer, prefix, as_chat) if prefix else ()
    return _common_prefix_length([prefix_ids, context])


@functools.lru_cache(maxsize=256)
def _prefix_ids(tokenizer: Tokenizer, prefix: str, as_chat: bool) -> Ids:
    return question_ids(tokenizer, prefix, as_chat=as_chat)


def question_ids(tokenizer: Tokenizer, text: str, *, as_chat: bool) -> Ids:
    """Return the token ids of a question, encoded as plain text or as a user message."""
    return prompt_ids(tokenizer, [{"role": "user", "content": text}] if as_chat else text)


class _ItemRequests:
    """Builds the engine requests for a batch of items, and collects their scores into records.

    A choice is keyed by (item index, choice index). A long choice needs several requests (see ``windows``).
    An item's openings, the parts of its choices before a shared suffix, are scored as additional choices.
    """

    def __init__(
        self, engine: "Engine", tokenizer: Tokenizer, items: Sequence[Item], *, as_chat: bool
    ) -> None:
        self._items = items
        self._seq_len = engine.seq_len
        self._tokenizer = tokenizer
        self._pairs_by_item = [_encode_item(tokenizer, item, as_chat) for item in items]
        """The (context, continuation) of each choice of each item."""
        self.requests: list[ScoreRequest] = []
        self._request_owners: list[tuple[int, list[int]]] = []
        """For each request, the index of its item and the choice index of each of its continuations."""
        for item_index, item in enumerate(items):
            for context, choice_parts in self._group_windows(item_index).items():
                request = ScoreRequest(
                    context=context,
                    continuations=tuple(part for _, part in choice_parts),
                    num_shared=num_shared(tokenizer, item.prefix, context, as_chat=as_chat),
                )
                self.requests.append(request.fit(engine.seq_len))
                self._request_owners.append((item_index, [choice_index for choice_index, _ in choice_parts]))
        self._num_pending = Counter(item_index for item_index, _ in self._request_owners)
        self._scores: dict[tuple[int, int], list[Score]] = {}

    def _group_windows(self, item_index: int) -> dict[Ids, list[tuple[int, Ids]]]:
        """Return the choice index and the scored tokens of each window of an item, grouped by context.

        Windows with the same context can share one request.
        """
        groups: dict[Ids, list[tuple[int, Ids]]] = {}
        crops_each_choice = bool(self._items[item_index].span)
        for choice_index, (context, continuation) in enumerate(self._pairs_by_item[item_index]):
            if not continuation:
                continue
            kept_context = crop(context, continuation, self._seq_len) if crops_each_choice else context
            for window_context, part in windows(kept_context, continuation, self._seq_len):
                groups.setdefault(window_context, []).append((choice_index, part))
        return groups

    def records_without_requests(self) -> list[Record]:
        """Return the records of items that have no token to score, because all their choices are equal."""
        indices = range(len(self._items))
        return [
            self._build_record(item_index) for item_index in indices if item_index not in self._num_pending
        ]

    def add_scores(self, request_index: int, scores: Sequence[Score]) -> Record | None:
        """Store the scores of a request, and return its item's record if that is now complete."""
        item_index, choice_indices = self._request_owners[request_index]
        for choice_index, score in zip(choice_indices, scores, strict=True):
            self._scores.setdefault((item_index, choice_index), []).append(score)
        self._num_pending[item_index] -= 1
        return None if self._num_pending[item_index] else self._build_record(item_index)

    def _build_record(self, item_index: int) -> Record:
        item = self._items[item_index]
        pairs = self._pairs_by_item[item_index]
        scores = [_join_scores(self._scores.pop((item_index, index), [])) for index in range(len(pairs))]
        choice_pairs = pairs[: len(item.choices)]  # without the openings
        continuations = [continuation for _, continuation in choice_pairs]
        max_input_tokens = max(len(context) + len(continuation) - 1 for context, continuation in choice_pairs)
        if item.span:
            max_input_tokens += 1  # `crop` also counts the last token
        record = {
            **choice_record(item, scores, [len(ids) for ids in continuations]),
            "ids": [list(ids) for ids in continuations],
            "dropped_tokens": max(max_input_tokens - self._seq_len, 0),
        }
        if item.span:  # the scored tokens may differ from the choices, so take the lengths from those tokens
            record |= {"span": item.span, **_lengths([self._tokenizer.decode(ids) for ids in continuations])}
        return record


def _encode_item(tokenizer: Tokenizer, item: Item, as_chat: bool) -> list[tuple[Ids, Ids]]:
    query = item.prefix + item.query
    if item.span:
        return encode_span(tokenizer, query, item.choices, item.span)
    if item.chat is not None:
        return _encode_labels(tokenizer, item.chat, item.choices)
    pairs = encode_choices(tokenizer, query, [*item.choices, *item.openings], as_chat=as_chat)
    if item.needs_end_token:
        return [(context, (*continuation, tokenizer.end_id)) for context, continuation in pairs]
    return pairs


def _encode_labels(tokenizer: Tokenizer, chat: Chat, labels: Sequence[str]) -> list[tuple[Ids, Ids]]:
    """Return the context and the tokens of each label as the assistant's answer, with its end token."""
    answered = (replace(chat, messages=(*chat.messages, Message("assistant", label))) for label in labels)
    turns = (last_turn(tokenizer, conversation) for conversation in answered)
    return [(tuple(prompt), tuple(answer)) for prompt, answer in turns]


def score_items(
    engine: "Engine", tokenizer: Tokenizer, items: Sequence[Item], *, as_chat: bool = False
) -> Iterator[Record]:
    """Score multiple-choice items, and yield each record as soon as it is complete.

    A context that is too long for the model is left-truncated. All choices of an item get the same
    truncation, unless the item has a ``span``, in which case each choice is truncated separately.
    """
    bare_fields_by_digest = _bare_logprobs(engine, tokenizer, items)
    batch = _ItemRequests(engine, tokenizer, items, as_chat=as_chat)
    yield from batch.records_without_requests()
    for request_index, scores in engine.scores(batch.requests):
        record = batch.add_scores(request_index, scores)
        if record is not None:
            yield record | bare_fields_by_digest.get(record["digest"], {})


def _bare_logprobs(
    engine: "Engine", tokenizer: Tokenizer, items: Sequence[Item]
) -> dict[str, dict[str, list[float]]]:
    """Compute the unconditional log-probabilities of the choices, for items with a ``bare_query``.

    Returns the extra record fields by item digest. A choice that occurs in several items is scored once.
    """
    pairs_by_digest = {
        item.digest: encode_choices(tokenizer, item.bare_query, item.choices)
        for item in items
        if item.bare_query is not None
    }
    distinct_pairs = dict.fromkeys(pair for pairs in pairs_by_digest.values() for pair in pairs)
    windows_by_pair = {pair: list(windows(*pair, engine.seq_len)) for pair in distinct_pairs}
    requests = [
        ScoreRequest(context=context, continuations=(part,)).fit(engine.seq_len)
        for pair_windows in windows_by_pair.values()
        for context, part in pair_windows
    ]
    # The results come in the order of the requests, and each has the score of a single continuation.
    results = iter(engine.loglikelihood(requests))
    logprob_by_pair = {
        pair: math.fsum(next(results)[0].logprob for _ in pair_windows)
        for pair, pair_windows in windows_by_pair.items()
    }
    return {
        digest: {"bare_logprobs": [logprob_by_pair[pair] for pair in pairs]}
        for digest, pairs in pairs_by_digest.items()
    }


def _join_scores(parts: Sequence[Score]) -> Score:
    """Combine the scores of a choice's windows into one score."""
    return Score(
        logprob=math.fsum(part.logprob for part in parts), is_greedy=all(part.is_greedy for part in parts)
    )


def choice_record(item: Item, scores: Sequence[Score], num_tokens: Sequence[int]) -> Record:
    """Build the record of a multiple-choice item.

    ``scores`` holds the scores of the item's choices, followed by the scores of their openings. An opening is
    the part of a choice before the suffix that all choices share.
    """
    openings = [score.logprob for score in scores[len(item.choices) :]]
    scores = scores[: len(item.choices)]
    return {
        "kind": "choice",
        "task": item.task,
        "id": item.id,
        "digest": item.digest,
        "prompt_version": item.prompt_version,
        "prompt": item.prefix + item.query,
        "choices": list(item.choices),
        "gold": item.gold,
        "also_right": list(item.also_right),
        "logprobs": [score.logprob for score in scores],
        "greedy": [score.is_greedy for score in scores],
        **_lengths(item.choices),
        "num_tokens": list(num_tokens),
        "dropped_tokens": 0,
        **({"has_labels": True} if item.has_labels else {}),
        **({"opening_logprobs": openings} if openings else {}),
    }


def _lengths(texts: Sequence[str]) -> dict[str, list[int]]:
    # A leading space is part of the prompt format, so it does not count towards the answer's length.
    answers = [text.removeprefix(" ") for text in texts]
    return {
        "num_characters": [len(answer) for answer in answers],
        "num_bytes": [len(answer.encode()) for answer in answers],
    }


def score_texts(engine: "Engine", tokenizer: Tokenizer, texts: Sequence[HeldoutText]) -> Iterator[Record]:
    """Score whole texts, and yield each record as soon as it is complete.

    The first token is predicted from BOS or, without one, from the previous document's EOS, as in training. A
    text longer than the model's limit is scored in ``windows``.
    """
    windows_by_text = [list(windows(tokenizer.special.prefix, text.ids, engine.seq_len)) for text in texts]
    requests = []
    text_indices = []  # the text of each request
    for text_index, text_windows in enumerate(windows_by_text):
        for context, part in text_windows:
            requests.append(ScoreRequest(context=context, continuations=(part,)))
            text_indices.append(text_index)

    logprobs: dict[int, list[float]] = {}  # of the finished windows of each unfinished text
    for request_index, (score,) in engine.scores(requests):
        text_index = text_indices[request_index]
        logprobs.setdefault(text_index, []).append(score.logprob)
        if len(logprobs[text_index]) == len(windows_by_text[text_index]):
            yield _text_record(texts[text_index], math.fsum(logprobs.pop(text_index)), tokenizer)


def _text_record(text: HeldoutText, logprob: float, tokenizer: Tokenizer) -> Record:
    return {
        "kind": "text",
        "task": text.task,
        "id": text.id,
        "digest": text.digest,
        "logprob": logprob,
        "num_tokens": len(text.ids),
        "num_bytes": len(tokenizer.decode(text.ids).encode()),
    }
