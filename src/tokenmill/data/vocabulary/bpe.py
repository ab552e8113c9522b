"""Learn byte-level BPE (Sennrich et al. 2016, arXiv:1508.07909, 3.2), exactly as ``tokenizers`` does.

``tokenizer_training`` calls ``train_tokenizer``, which gives the same result as that library in less time.

    texts ──bpe_words──> distinct words with counts ──> the most frequent pair is merged, again and again

Pairs are counted with overlaps, and merged from left to right. Among equally frequent pairs, the one with the
lowest ids is merged first. A *place* is one byte position in the distinct words. The places at which a pair
occurs form a linked list, so a merge takes time only for the places that it changes.
"""

import heapq
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled_inline, compiled_lean
from tokenmill.data.vocabulary.bpe_words import Longs, WordCounter
from tokenmill.data.words.hashes import Bytes
from tokenmill.tokens.byte_level import BYTE_OF
from tokenmill.tokens.tokenizer import Tokenizer, TrainOptions, from_merges, train

_SYMBOL, _NEXT, _PREVIOUS, _WORD, _PAIR, _LATER, _EARLIER = range(7)
"""Columns of ``Corpus.places``, which has a row for each byte position. -1 means none.

They are the position's token, its neighbours in the word, the word, the pair that starts at the position, and
the position's neighbours in that pair's linked list.
"""
_LEFT, _RIGHT, _COUNT, _FIRST, _LAST, _NUM_PLACES = range(6)
"""Columns of ``Corpus.pairs``: the two tokens, the pair's count, and the ends and length of its list."""
_NEVER_LEARNED = re.compile(r"[A-Za-z][!-@\[-`{-~]")
"""Matches a letter followed by punctuation or a digit, which never occurs within a word.

A special token that contains this cannot also be learned as a merge.
"""
# The number of characters, and of merges, between two calls of the caller's ``check``.
_CHECK_CHARACTERS = 1 << 20
_CHECK_MERGES = 64


class Corpus(NamedTuple):
    """The distinct words and their pairs of tokens, in the state after the merges so far."""

    places: npt.NDArray[np.signedinteger]
    """One row for each byte of the distinct words. Shape [bytes, 7]."""
    counts: Longs
    """Number of occurrences of each word."""
    pairs: Longs
    """One row for each pair of tokens, followed by unused rows. Shape [capacity, 6]."""
    num_pairs: Longs
    """The number of rows of ``pairs`` in use, in an array of one element so that kernels can change it."""
    newest: Longs
    """For each token, the latest pair in which a new token follows it (row 0) or precedes it (row 1)."""


def train_tokenizer(texts: Iterable[str], options: TrainOptions, check: Callable[[], None]) -> Tokenizer:
    """Train the same tokenizer as ``tokens.tokenizer.train`` would.

    That function is called instead for options that this module does not support. ``check`` is called
    regularly, and may raise to stop the training.
    """
    if options.byte_fallback or not all(map(_NEVER_LEARNED.search, options.special_tokens)):
        return train(texts, options=options, check=check)
    counter = WordCounter(options.digits)
    num_texts = 0
    chars_since_check = 0
    for text in texts:
        if not num_texts or chars_since_check >= _CHECK_CHARACTERS:
            check()
            chars_since_check = 0
        counter.add(text)
        num_texts += 1
        chars_since_check += len(text)
    if not num_texts:
        return train((), options=options)  # this raises the error for an empty input
    tokens = list(BYTE_OF)
    merges = []
    for left, right in find_merges(*counter.words(), options.vocab_size - len(set(options.special_tokens))):
        merges.append((tokens[left], tokens[right]))
        tokens.append(tokens[left] + tokens[right])
        if len(merges) % _CHECK_MERGES == 0:
            check()
    return from_merges(tokens, merges, options)


def find_merges(data: Bytes, lengths: Longs, counts: Longs, num_tokens: int) -> Iterator[tuple[int, int]]:
    """Yield the pair of token ids for each merge, until the vocabulary is full or no pair is left.

    Args:
        data: the UTF-8 bytes of the distinct words, concatenated.
        lengths: the number of bytes in each word.
        counts: the number of occurrences of each word.
        num_tokens: the size of the vocabulary, including the 256 bytes.
    """
    num_tokens = min(num_tokens, 256 + len(data))

    # Start with one token for each byte, and queue the pairs of bytes by their counts.
    places = np.empty((len(data), 7), np.int32 if len(data) < 1 << 29 else np.int64)
    token_of_byte = np.argsort(list(BYTE_OF.values())).astype(np.uint8)
    places[:, _SYMBOL] = token_of_byte[data]
    pairs = np.empty((1 << 17, 6), np.int64)
    corpus = Corpus(places, counts, pairs, np.zeros(1, np.int64), np.full((2, num_tokens), -1, np.int64))
    _link_words(corpus, lengths)
    queue = _entries(corpus, 0)
    heapq.heapify(queue)
    new_token = 256
    while queue and new_token < num_tokens:
        negated_count, left, right, pair = heapq.heappop(queue)
        count = corpus.pairs.item(pair, _COUNT)
        # The counts of existing pairs only fall, so a stale entry can be corrected when it reaches the top.
        if count != -negated_count:
            if count:
                heapq.heappush(queue, (-count, left, right, pair))
            continue
        # The kernel cannot allocate, so reserve rows for the new pairs: at most two per merged place, and two
        # per token.
        num_old_pairs = corpus.num_pairs.item()
        num_needed_rows = num_old_pairs + 2 * min(corpus.pairs.item(pair, _NUM_PLACES), new_token + 1)
        if num_needed_rows > len(corpus.pairs):
            pairs = np.empty((2 * num_needed_rows, 6), np.int64)
            pairs[:num_old_pairs] = corpus.pairs[:num_old_pairs]
            corpus = corpus._replace(pairs=pairs)
        _merge(corpus, pair, new_token)
        for entry in _entries(corpus, num_old_pairs):
            heapq.heappush(queue, entry)
        new_token += 1
        yield left, right


def _entries(corpus: Corpus, first: int) -> list[tuple[int, int, int, int]]:
    """Return the priority queue's entries for the pairs with index ``first`` or higher."""
    rows = enumerate(corpus.pairs[first : corpus.num_pairs.item(), : _COUNT + 1].tolist(), first)
    return [(-count, left, right, pair) for pair, (left, right, count) in rows if count]


@compiled_lean
def _link_words(corpus: Corpus, lengths: Longs) -> None:
    """Link the byte positions within each word, and add each position to the list of its pair of bytes."""
    places = corpus.places
    # Create all pairs of two bytes first, so that the index of such a pair is `left << 8 | right`.
    for pair in range(1 << 16):
        _new_pair(corpus, pair >> 8, pair & 255)
    start = 0
    for word in range(len(lengths)):
        end = start + lengths[word]
        for place in range(start, end):
            places[place, _WORD] = word
            places[place, _PAIR] = -1
            places[place, _PREVIOUS] = place - 1 if place > start else -1
            places[place, _NEXT] = place + 1 if place + 1 < end else -1
            if place + 1 < end:
                _add_place(corpus, place, places[place, _SYMBOL] << 8 | places[place + 1, _SYMBOL])
        start = end


@compiled_lean
def _merge(corpus: Corpus, pair: int, token: int) -> None:
    """Replace every occurrence of a pair with a new token, keeping the linked lists sorted by position."""
    places = corpus.places
    first_new_pair = corpus.num_pairs[0]
    while corpus.pairs[pair, _FIRST] >= 0:
        place = corpus.pairs[pair, _FIRST]
        second = np.int64(places[place, _NEXT])
        before = np.int64(places[place, _PREVIOUS])
        after = np.int64(places[second, _NEXT])
        _remove_place(corpus, place)
        places[place, _SYMBOL] = token
        places[place, _NEXT] = after
        # The neighbours now form pairs with the new token. Each such pair is created on first use.
        if before >= 0:
            _remove_place(corpus, before)
            neighbour_token = np.int64(places[before, _SYMBOL])
            if corpus.newest[0, neighbour_token] < first_new_pair:
                corpus.newest[0, neighbour_token] = _new_pair(corpus, neighbour_token, token)
            _add_place(corpus, before, corpus.newest[0, neighbour_token])
        if after >= 0:
            _remove_place(corpus, second)
            places[after, _PREVIOUS] = place
            neighbour_token = np.int64(places[after, _SYMBOL])
            if corpus.newest[1, neighbour_token] < first_new_pair:
                corpus.newest[1, neighbour_token] = _new_pair(corpus, token, neighbour_token)
            _add_place(corpus, place, corpus.newest[1, neighbour_token])


@compiled_inline
def _new_pair(corpus: Corpus, left: int | np.int64, right: int | np.int64) -> int:
    """Add a row for a pair of tokens that has no occurrences yet, and return its index."""
    pairs = corpus.pairs
    pair = corpus.num_pairs[0]
    pairs[pair, _LEFT] = left
    pairs[pair, _RIGHT] = right
    pairs[pair, _COUNT] = pairs[pair, _NUM_PLACES] = 0
    pairs[pair, _FIRST] = pairs[pair, _LAST] = -1
    corpus.num_pairs[0] += 1
    return int(pair)


@compiled_inline
def _add_place(corpus: Corpus, place: int | np.int64, pair: int) -> None:
    """Append a byte position to a pair's linked list, and add its word's count to the pair's count."""
    places = corpus.places
    pairs = corpus.pairs
    last = pairs[pair, _LAST]
    places[place, _PAIR] = pair
    places[place, _EARLIER] = last
    places[place, _LATER] = -1
    if last >= 0:
        places[last, _LATER] = place
    else:
        pairs[pair, _FIRST] = place
    pairs[pair, _LAST] = place
    pairs[pair, _COUNT] += corpus.counts[places[place, _WORD]]
    pairs[pair, _NUM_PLACES] += 1


@compiled_inline
def _remove_place(corpus: Corpus, place: int | np.int64) -> None:
    """Remove a byte position from its pair's linked list, and subtract its word's count."""
    places = corpus.places
    pairs = corpus.pairs
    pair = places[place, _PAIR]
    earlier = places[place, _EARLIER]
    later = places[place, _LATER]
    if earlier >= 0:
        places[earlier, _LATER] = later
    else:
        pairs[pair, _FIRST] = later
    if later >= 0:
        places[later, _EARLIER] = earlier
    else:
        pairs[pair, _LAST] = earlier
    pairs[pair, _COUNT] -= corpus.counts[places[place, _WORD]]
    pairs[pair, _NUM_PLACES] -= 1
