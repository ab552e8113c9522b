"""Decide whether a text that many documents hold is quoted by an item, or is a shortened copy of the item.

    Who wrote "It was the best of times, ..."?          a quotation: pages with these words are kept
              ───────────────────────────────
    Mira bakes 12 loaves and ... How many are left?     a leak: pages with these words are dropped
    ────────────────────────────

The number of documents cannot decide this, since a leak may be as frequent as a licence. The item decides. A
piece that many documents hold is a *quotation* if it is a legal notice. Any other piece must be unedited
sentences, and the *rest* of the item must be its own text and set the piece apart in one of these ways:

- Quotation marks enclose the piece.
- The piece sets no task, and the rest introduces it with a colon, or calls it "this text" or the like.
- The piece sets no task, and the rest sets a task on another subject.

In doubt the piece is a leak. The lists of words are English, so only punctuation counts in other languages.
"""

import itertools
import re
from collections.abc import Sequence

import numpy as np

from tokenmill.data.contamination.parts import MAX_ITEMS_OF_OWN_TEXT, Flags, Floats
from tokenmill.data.contamination.words import split_words
from tokenmill.data.words.chunks import Offsets

MAX_DOCUMENTS_OF_OWN_TEXT = 8
"""Only text that more documents hold can be a quotation."""

_MAX_EDITED_WORDS = 3
_MIN_REST_WORDS = 5
"""A shorter task after a piece is a remark on it, such as "Explain your steps"."""
_MAX_SHARED_SUBJECT = 0.34
"""A task is on another subject if the piece has less than this share of its longer words."""
_MIN_DISTINCT_LEGAL_WORDS = 3
_MIN_LEGAL_SHARE = 0.05

_QUOTE = r"""(?:["“”„«»「」]|```|(?<!\w)['‘]|['’](?!\w))"""
_SENTENCE_END = re.compile(rf"[.!?:](?=\s)|[。！？：\n]|\*/|{_QUOTE}")
_ENDS_WITH_QUOTE = re.compile(rf"{_QUOTE}\W*\Z")
_ENDS_WITH_COLON = re.compile(r"[:：]\W*\Z")
_BLANK_LINE = re.compile(r"\n\s*\n\W*\Z")
_PROBLEM = re.compile(
    r"[?？؟]|\b(?:Calculate|Compute|Determine|Evaluate|Express|Find|Prove|Simplify|Solve)\b"
)
"""Asks for something that follows from the sentences before it."""
_ASSIGNMENT = re.compile(
    r"(?:^|\b(?:[Nn]ow|[Pp]lease|Then),? )(?i:complete|compose|create|describe|draft|explain|fix|generate"
    r"|give|implement|list|make|name|rewrite|summari[sz]e|translate|write)\b|[Yy]our (?:answer|response)"
)
_DEFINITION = re.compile(r"(?:def|class|function) \w+ ?[(:{]")
_NAME_OF_TEXT = re.compile(
    r"\b(?:this|these|the|above|following) (?:text|passage|paragraph|excerpt|quote|quotation|notice"
    r"|licen[cs]e|header|disclaimer|poem|speech|verse|phrase|words)\b|\b(?:wrote|said) this\b",
    re.IGNORECASE,
)
_LEGAL_WORD = re.compile(
    r"\b(copyright|licen[cs]|warrant[yi]|rights reserved|(?:re)?distribut|permission|liab[il]|merchantab"
    r"|disclaim|software|foundation|damages|use (?:of )?cookies|privacy|consent|you agree|terms (?:of|and)"
    r"|confidential|intended (?:solely|only|recipient)|this e-?mail|this (?:web)?site)"
)
_NOTICE_PHRASE = re.compile(
    r"(?-i:Copyright:? [A-Z]|COPYRIGHT)|copyright\W*(?:c\b|\d)|©|rights reserved|intended recipient"
    r"|\bthis (?:software|program|library|file|(?:source )?code|module|package|work|document|licen[cs]e"
    r"|notice|e-?mail|message|communication|(?:web ?)?site)\b|\bredistributions? (?:of|in|and use)\b"
    r"|[\"“'`]as is\b|\bin no event\b|\bsee the .{0,40}licen[cs]e|\bpermission is granted|\bhereby\b"
    r"|\blicen[cs]ed (?:under|to you)|\bwe use cookies|\byou (?:agree|consent)\b"
    r"|\bour (?:privacy|terms|use of|(?:web)?site)",
    re.IGNORECASE,
)
"""Matches the wording of a notice itself. A question or an answer about the law has only the legal words."""
_SUBJECT_WORD = re.compile(
    r"\b(?!(?:that|this|with|from|have|what|which|does|will|your|they|their|them|there|many|much)\b)[^\W\d_]{4}"
)
"""The beginning of a longer word, so that its forms are equal."""


def find_quotation(text: str, counts: Offsets, weights: Floats, all_texts: Sequence[str]) -> Flags:
    """Return for each word of a part whether it belongs to a quotation that many documents hold.

    Args:
        text: the part's text.
        counts: the number of documents that cover each of its words.
        weights: the weight of each of its words.
        all_texts: the texts of all parts.
    """
    # A sentence runs from its first word to the first word of the next, so it includes its punctuation.
    starts = split_words(text).spans[:, 0]
    ends = [end.end() for end in _SENTENCE_END.finditer(text)]
    bounds = np.unique([0, *np.searchsorted(starts, ends), len(starts)])
    lengths = np.diff(bounds)
    cuts = [*starts[bounds[:-1]], len(text)]
    sentences = [text[start:end] for start, end in itertools.pairwise(cuts)]
    # The median ignores a word such as "the", which a document covers by chance.
    num_documents = np.array([np.median(counts[start:end]) for start, end in itertools.pairwise(bounds)])

    # Compare with the least copied sentence, since further documents may hold the whole item.
    middle = (num_documents.max() + num_documents.min()) / 2
    is_held = num_documents > middle
    is_in_piece: Flags = np.repeat(is_held, lengths)
    is_notice = _find_legal_notice(sentences, num_documents > MAX_DOCUMENTS_OF_OWN_TEXT)
    if np.ptp(num_documents) > MAX_DOCUMENTS_OF_OWN_TEXT:
        # A notice takes along the lines around it, such as a title and an address, but no task.
        others = itertools.compress(sentences, is_held & ~is_notice)
        letters = np.array([sum(map(str.isalpha, sentence)) for sentence in sentences])
        is_mostly_notice = 2 * letters[is_held & is_notice].sum() > letters[is_held].sum()
        if is_mostly_notice and not any(map(_sets_task, others)):
            return is_in_piece

        # Measure the rest by its weight, so that an instruction of many items counts for next to nothing.
        num_rest_words = weights[~is_in_piece].sum() / np.median(weights[is_in_piece])
        is_unedited = np.count_nonzero((counts > middle) != is_in_piece) <= _MAX_EDITED_WORDS
        is_quotation = is_unedited and _is_set_apart(text[: cuts[0]], sentences, is_held, num_rest_words)
        if is_quotation and _is_own(max(itertools.compress(sentences, ~is_held), key=len), all_texts):
            return is_in_piece
    return np.repeat(is_notice, lengths)


def _is_own(sentence: str, all_texts: Sequence[str]) -> bool:
    """Return whether few items have a sentence. The weights do not show that for a very short instruction."""
    return sum(sentence in text for text in all_texts) <= MAX_ITEMS_OF_OWN_TEXT


def _is_set_apart(opening: str, sentences: list[str], is_held: Flags, num_rest_words: float) -> bool:
    """Return whether the sentences that documents lack make a quotation of those that they hold.

    ``opening`` is the punctuation before the first sentence.
    """
    first, last = np.flatnonzero(is_held)[[0, -1]]
    if not is_held[first:last].all() or num_rest_words < 1:
        return False
    before = sentences[first - 1] if first else opening
    piece = sentences[first : last + 1]
    rest = [*sentences[:first], *sentences[last + 1 :]]
    if any(map(_DEFINITION.match, sentences[:first])):  # the piece is a docstring or a body
        return False
    if _ENDS_WITH_QUOTE.search(before):
        return bool(_ENDS_WITH_QUOTE.search(piece[-1]))
    if any(map(_sets_task, piece)):
        return False
    if _ENDS_WITH_COLON.search(before) or any(map(_NAME_OF_TEXT.search, rest)):
        return True

    # A question in the same paragraph is about the piece, even if it repeats none of its words.
    is_apart = _BLANK_LINE.search(before) or _BLANK_LINE.search(piece[-1])
    is_task = any(_is_assignment(sentence) or (is_apart and "?" in sentence) for sentence in rest)
    is_remark = first == 0 and num_rest_words < _MIN_REST_WORDS
    subject = set(_SUBJECT_WORD.findall(" ".join(rest).lower()))
    shared = subject.intersection(_SUBJECT_WORD.findall(" ".join(piece).lower()))
    return is_task and not is_remark and len(shared) < _MAX_SHARED_SUBJECT * len(subject)


def _sets_task(sentence: str) -> bool:
    return bool(_PROBLEM.search(sentence)) or _is_assignment(sentence)


def _is_assignment(sentence: str) -> bool:
    """Return whether a sentence orders something to be written. A wrapped line in lower case does not."""
    if _DEFINITION.match(sentence):
        return True
    return bool(_ASSIGNMENT.search(sentence)) and not sentence[0].islower()


def _find_legal_notice(sentences: list[str], is_frequent: Flags) -> Flags:
    """Return for each sentence whether it is part of a legal notice that many documents hold."""
    legal_words = [
        _LEGAL_WORD.findall(sentence.lower()) if frequent else []
        for sentence, frequent in zip(sentences, is_frequent, strict=True)
    ]
    found = list(itertools.chain.from_iterable(legal_words))
    is_notice = np.zeros(len(sentences), np.bool_)
    # The lines of a comment have marks such as "#" between their words.
    frequent_text = re.sub(r"[\s#*/;]+", " ", " ".join(itertools.compress(sentences, is_frequent)))
    if len(set(found)) >= _MIN_DISTINCT_LEGAL_WORDS and _NOTICE_PHRASE.search(frequent_text):
        first, last = np.flatnonzero(list(map(len, legal_words)))[[0, -1]]
        num_words = len(" ".join(sentences[first : last + 1]).split())
        is_notice[first : last + 1] = len(found) >= _MIN_LEGAL_SHARE * num_words
    return is_notice
