"""Fingerprints with which near-copies of a question can be found without comparing all pairs.

``groups`` uses them to keep near-copies on the same side of the held-out split. Two questions count as equal
if they differ only in case, punctuation and white space. Each question also has a *signature*, which is a
weighted MinHash (Chum et al. 2008) of the *pieces* of its words: their character 4-grams. The share of equal
bytes in two signatures estimates the questions' similarity. A typo changes few pieces, and the order of the
words changes none.

A piece weighs less the more questions have it, so greetings count little. A *phrase* of 8 words that many
questions share belongs to a template, and does not count at all. Both frequencies are estimated from a sample
of the questions. A question's *spelling* is the hash of its exact text.

>>> split_words("What's  12-3.5, Ann?")
['whats', '12', '-', '3.5', 'ann']
"""

import functools
import hashlib
import itertools
import re
import unicodedata
import zlib
from array import array
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.data.document import batched

Array = npt.NDArray[Any]
SPELLING, QUESTION, OPENING, ANSWER, RANK, IS_GIVEN, SIGNATURE = range(7)
"""The columns of a row's fingerprint.

The first four are hashes: of the exact question, the normalized question, the normalized first message and
the answer. Then come ``RowQuestion.rank``, and 1 if the user gave the row for validation. The signature fills
the remaining columns.
"""
SIGNATURE_BYTES = 128
"""Length of a signature, which estimates a similarity to within about 0.04."""
NUM_COLUMNS = SIGNATURE + SIGNATURE_BYTES // 8
_PERMUTATIONS = np.frombuffer(hashlib.shake_128().digest(4 * SIGNATURE_BYTES), "<u4") | np.uint32(1)
_PIECE_LETTERS = 4
_PHRASE_WORDS = 8
_MAX_WORDS = 20_000
"""Maximum words of a question that its signature uses, which bounds the memory."""
_MAX_LETTERS = 500
"""Maximum letters of a word that are cut into pieces. In Thai, a whole sentence is one word."""
_HALF_WEIGHT_SHARE = 0.05
"""A piece that this share of the questions have weighs about half as much as a unique one."""
_NUM_SAMPLED = 256
"""Number of questions from which the frequencies of pieces and phrases are estimated."""
_BATCH_QUESTIONS = 32
"""Number of questions that are signed together, to save NumPy calls. More would take much memory."""
_TEMPLATE_SHARE = 0.1
_MIN_COPIES = 5
_MIXER = np.uint64(0x9E3779B97F4A7C15)
_PUNCTUATION = r'.,;:!?"`_*/\-¡¿«»\u060c\u061f\u0964\u200b-\u2027\u3001\u3002\u300c-\u300f\ufeff'
_SINGLES = r"()\[\]{}<>=+^%&|\u3040-\u30ff\u3400-\u9fff"
"""Characters that count as a word by themselves.

Brackets and operators carry meaning, and Chinese and Japanese have no spaces between their words.
"""
# A word is a run of letters, a number, one of ``_SINGLES``, or - * / before a number or a bracket.
_WORD = re.compile(rf"[^\s\d{_PUNCTUATION}{_SINGLES}]+|\d+(?:\.\d+)?|[{_SINGLES}]|[-*/](?=\s*[\d(])")
_FIGURE = re.compile(r"[-+*/=<>^%\d]")


class RowQuestion(NamedTuple):
    """The texts of a row that decide whether it is held out."""

    first: str
    """The user's first message."""
    later: str = ""
    """The user's other messages."""
    system: str = ""
    answer: str = ""
    is_exact: bool = False
    """Whether ``first`` is an exact value, such as that of a column, which has no near-copies."""

    @property
    def spelling(self) -> int:
        """The hash of the system and user messages exactly as written."""
        return _hash(f"{self.system}\0{self.first}\0{self.later}")

    @property
    def rank(self) -> int:
        """A 64-bit hash of the first message, the same in any data set. The lowest ranks are held out."""
        return _hash(self.first)


def split_words(text: str) -> list[str]:
    """Return the words, numbers and operators of a text, in lower case."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    return _WORD.findall(folded.replace("'", "").replace("\u2019", ""))


def sample_questions(questions: Iterable[RowQuestion]) -> Array:
    """Sample some questions, and return the hashes of their character 4-grams and 8-word phrases.

    The sample consists of the questions whose exact text has the lowest hash (``spelling``). Each row of the
    result is a pair of a spelling and one hash.
    """
    kept: dict[int, RowQuestion] = {}
    for question in questions:
        kept[question.spelling] = question
        if len(kept) > 2 * _NUM_SAMPLED:
            kept = dict(sorted(kept.items())[:_NUM_SAMPLED])
    pairs = [np.zeros((0, 2), np.uint64)]
    for spelling, question in sorted(kept.items())[:_NUM_SAMPLED]:
        words = split_words(f"{question.first}\n{question.later}")[:_MAX_WORDS]
        hashes = np.concatenate([_hash_pieces(words), _hash_phrases(words)])
        pairs.append(np.column_stack([np.full_like(hashes, spelling), hashes]))
    return np.concatenate(pairs)


def count_hashes(samples: Iterable[Array]) -> Array:
    """Count how many sampled questions have each character 4-gram or 8-word phrase.

    Returns pairs of a hash and its count, sorted by hash, for counts above 1. The first pair holds 0 and the
    size of the sample. Samples of several parts of the data give the same result as one sample of all rows.
    """
    kept = np.zeros((0, 2), np.uint64)
    spellings: list[int] = []
    for sample in samples:
        kept = np.concatenate([kept, sample])
        spellings = sorted(set(kept[:, 0].tolist()))[:_NUM_SAMPLED]
        kept = kept[kept[:, 0] <= np.uint64(max(spellings, default=0))]
    distinct_rows = np.unique(mix_hashes(list(kept.T)), return_index=True)[1]
    hashes, counts = np.unique(kept[distinct_rows, 1], return_counts=True)
    pairs = np.column_stack([hashes, counts.astype(np.uint64)])
    return np.concatenate([np.array([[0, len(spellings)]], np.uint64), pairs[counts > 1]])


def take_fingerprints(questions: Iterable[tuple[RowQuestion, bool]], counts: Array) -> Array:
    """Return a table with one fingerprint per question.

    Args:
        questions: each question, with whether the user gave it for validation.
        counts: the result of ``count_hashes`` for the whole data set.
    """
    signer = _Signer(counts)
    table = array("Q")
    for batch in batched(questions, _BATCH_QUESTIONS):
        hashed = [_hash_question(question) for question, _ in batch]
        signatures = signer.sign([words for _, words in hashed])
        for (_, is_given), (hashes, _), signature in zip(batch, hashed, signatures, strict=True):
            table.extend((*hashes, is_given))
            table.frombytes(signature)
    return np.asarray(table, np.uint64).reshape(-1, NUM_COLUMNS)


def _hash_question(question: RowQuestion) -> tuple[tuple[int, ...], list[str]]:
    """Return the columns of a fingerprint up to ``RANK``, and the words for its signature."""
    words = [] if question.is_exact else split_words(question.first)
    rank = question.rank
    first_hash = _hash_words(words) if words else rank
    question_hash = first_hash
    if question.later or question.system:
        later_words = split_words(question.later)
        question_hash = _hash_words([*split_words(question.system), str(first_hash), *later_words])
        words += later_words
    hashes = question.spelling, question_hash, first_hash, _hash(question.answer), rank
    return hashes, words[:_MAX_WORDS] or [str(question_hash)]


def count_max_copies(num_questions: int) -> float:
    """Return how many different questions can share a text before it counts as a template."""
    return max(_MIN_COPIES, _TEMPLATE_SHARE * num_questions)


def mix_hashes(columns: list[Array]) -> Array:
    """Combine several columns of hashes into one hash per row. The order of the columns matters."""
    mixed: Array = np.zeros(len(columns[0]), np.uint64)
    for column in columns:
        mixed = (mixed + column) * _MIXER
    return mixed


class _Signer:
    """Computes weighted MinHash signatures, given the frequencies from ``count_hashes``."""

    def __init__(self, counts: Array) -> None:
        self._hashes = counts[:, 0].copy()
        self._counts = counts[:, 1].astype(np.float32)
        self._total = max(1, int(counts[0, 1]))
        self._max_copies = count_max_copies(self._total)
        is_phrase = self._hashes >= 2**32  # pieces have 32-bit hashes, and phrases 64-bit ones
        self._has_template = (self._counts[is_phrase] > self._max_copies).any()

    def sign(self, questions: list[list[str]]) -> list[bytes]:
        """Return the signature of each question, which is a non-empty list of words."""
        if self._has_template:
            questions = self._remove_templates(questions)
        pieces_by_question = list(map(_hash_pieces, questions))
        pieces = np.concatenate(pieces_by_question)
        counts = self._count(pieces)
        # A common piece gets a high cost, which makes it less likely to have the lowest draw.
        costs = (counts + _MIN_COPIES + _HALF_WEIGHT_SHARE * self._total) / (self._total + 1 - counts)
        pieces = pieces.astype(np.uint32)
        signatures = []
        for span in _list_spans(pieces_by_question):
            draws = (pieces[span, None] * _PERMUTATIONS).astype(np.float32)
            draws *= costs[span, None]
            # The lowest draw identifies its piece. Its last byte does too, except for 1 collision in 256.
            signatures.append(draws.min(axis=0).view(np.uint32).astype(np.uint8).tobytes())
        return signatures

    def _count(self, hashes: Array) -> Array:
        """Return how many sampled questions have each hash, or 1 if the hash is not in the table."""
        distinct, inverse = np.unique(hashes, return_inverse=True)  # sorted values are found faster
        indices = self._hashes.searchsorted(distinct, "right") - 1
        return np.where(self._hashes[indices] == distinct, self._counts[indices], np.float32(1))[inverse]

    def _remove_templates(self, questions: list[list[str]]) -> list[list[str]]:
        """Remove the words that are part of a phrase which many questions share, unless none would stay."""
        phrases_by_question = list(map(_hash_phrases, questions))
        starts_template = self._count(np.concatenate(phrases_by_question)) > self._max_copies
        shortened = []
        for words, span in zip(questions, _list_spans(phrases_by_question), strict=True):
            kept = words
            if starts_template[span].any():
                is_outside_template = ~np.convolve(starts_template[span], np.ones(_PHRASE_WORDS, bool))
                kept = list(itertools.compress(words, is_outside_template.tolist()))
            shortened.append(kept or words)
        return shortened


def _list_spans(arrays: list[Array]) -> list[slice]:
    """Return where each array is in the concatenation of all."""
    borders = itertools.accumulate(map(len, arrays), initial=0)
    return list(itertools.starmap(slice, itertools.pairwise(borders)))


def _hash_pieces(words: list[str]) -> Array:
    """Return the hashes of the character 4-grams of all words.

    All numbers and operators together count as one word, since a single other digit makes another
    calculation.
    """
    distinct_words = set(words)
    figures = set(filter(_FIGURE.match, itertools.filterfalse(str.isalpha, distinct_words)))
    pieces = b"".join(map(_cut_word, distinct_words - figures))
    if figures:
        calculation = " ".join(filter(figures.__contains__, words))
        pieces += hashlib.sha256(calculation.encode()).digest()
    return np.frombuffer(pieces, "<u4").astype(np.uint64)


@functools.lru_cache(maxsize=2**15)
def _cut_word(word: str) -> bytes:
    """Return the hashes of a word's 4-grams, and of its sorted letters, which survive a swap of letters."""
    padded = f" {word[:_MAX_LETTERS]} "
    pieces = [padded[start : start + _PIECE_LETTERS] for start in range(len(padded) - _PIECE_LETTERS + 1)]
    pieces.append("".join(sorted(word)))
    return b"".join([zlib.crc32(piece.encode(errors="replace")).to_bytes(4, "little") for piece in pieces])


def _hash_phrases(words: list[str]) -> Array:
    """Return a hash for each run of ``_PHRASE_WORDS`` consecutive words."""
    encoded_words = " ".join(words).encode(errors="replace").split()
    hashes = np.fromiter(map(zlib.crc32, encoded_words), np.uint64, len(words))
    count = max(0, len(words) - _PHRASE_WORDS + 1)
    return mix_hashes([hashes[start : start + count] for start in range(_PHRASE_WORDS)])


def _hash_words(words: list[str]) -> int:
    """Hash words without their boundaries, except for those after a number.

    So "e-mail" equals "email", but "1 23" does not equal "12 3".
    """
    return _hash("".join([f"{word} " if word[0].isdigit() else word for word in words]) + "\0")


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode(errors="replace")).digest()[:8], "big")
