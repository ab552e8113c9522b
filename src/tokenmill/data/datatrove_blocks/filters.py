"""Faster replacements for the ``filter`` method of three datatrove blocks.

``speed_up`` installs them on ``GopherRepetitionFilter``, ``GopherQualityFilter`` and ``C4QualityFilter``.
Where possible they run datatrove's own code with faster helper functions, so the results stay the same.
"""

import re
import types
from collections import Counter
from collections.abc import Iterator
from itertools import filterfalse
from typing import Any

from tokenmill.data.datatrove_blocks.ngrams import RepeatedNgrams
from tokenmill.data.datatrove_blocks.splitting import is_ordinary

_ELLIPSES = ("...", "…")
_FASTER_PATTERNS = {re.compile(r"\n{2,}"): re.compile(r"\n\n\n*"), re.compile("\n+"): re.compile(r"\n\n*")}
"""Maps datatrove's patterns to faster ones with the same matches.

``re`` searches quickly for a pattern that starts with a literal, but not for one that starts with a
repetition.
"""


def replace_patterns(step: Any) -> None:
    """Give a block the faster forms of its regular expressions."""
    for name, value in vars(step).items():
        if isinstance(value, re.Pattern):
            setattr(step, name, _FASTER_PATTERNS.get(value, value))


def _run_stock(step: Any, document: Any, **helpers: Any) -> Any:
    """Run a block's original ``filter`` method with some of its global helpers replaced.

    The method's module is not changed, because other blocks share it.
    """
    stock = type(step).filter
    return types.FunctionType(stock.__code__, stock.__globals__ | helpers)(step, document)


def filter_repetitions(step: Any, document: Any) -> Any:
    """Run ``GopherRepetitionFilter``, giving it only the n-grams that can affect its result."""
    ngrams = RepeatedNgrams()
    return _run_stock(
        step, document, get_n_grams=ngrams.list_contenders, find_all_duplicate=ngrams.count_repeated
    )


def filter_c4(step: Any, document: Any) -> Any:
    """Run ``C4QualityFilter``, but stop splitting sentences once the document has enough of them."""
    stock = type(step).filter
    if not step.split_paragraph or type(step.min_num_sentences) is not int:
        return stock(step, document)
    num_missing = step.min_num_sentences

    def split(line: str, language: Any) -> Any:
        nonlocal num_missing
        if num_missing <= 0 and is_ordinary(line):
            return []
        sentences = stock.__globals__["split_into_sentences"](line, language)
        num_missing -= len(sentences)
        return sentences

    return _run_stock(step, document, split_into_sentences=split)


def filter_quality(step: Any, document: Any) -> Any:
    """Apply the rules of ``GopherQualityFilter`` without a Python loop over every word's characters."""
    text = document.text
    stock_names = type(step).filter.__globals__
    words = stock_names["split_into_words"](text, step.language)
    symbols = stock_names["PUNCTUATION_SET"]
    # The lengths of the words that are not only punctuation.
    lengths = list(map(len, filterfalse(symbols.issuperset, words)))
    if lengths:
        for reason, value, lowest, highest in _measure_quality(step, text, words, lengths):
            if not {type(lowest), type(highest)} <= {int, float, types.NoneType}:
                break
            if (lowest and value < lowest) or (highest and value > highest):
                return False, f"gopher_{reason}"
        else:
            return True
    # For a text without words, or a limit that is not a plain number, the original method warns, rounds or
    # fails in its own way. So leave these cases to it.
    return _run_stock(step, document, split_into_words=lambda *_: words)


def _measure_quality(
    step: Any, text: str, words: list[str], lengths: list[int]
) -> Iterator[tuple[str, float, Any, Any]]:
    """Yield each rule's reason, value, and lower and upper limit, in datatrove's order."""
    yield "short_doc", len(lengths), step.min_doc_words, None
    yield "long_doc", len(lengths), None, step.max_doc_words
    mean_length = sum(lengths) / len(lengths)
    yield "below_avg_threshold", mean_length, step.min_avg_word_length, None
    yield "above_avg_threshold", mean_length, None, step.max_avg_word_length
    yield "too_many_hashes", text.count("#") / len(words), None, step.max_symbol_word_ratio
    yield "too_many_ellipsis", sum(map(text.count, _ELLIPSES)) / len(words), None, step.max_symbol_word_ratio
    lines = list(map(str.strip, text.splitlines()))
    num_bullets = sum(line.startswith(("•", "-")) for line in lines)
    yield "too_many_bullets", num_bullets / len(lines), None, step.max_bullet_lines_ratio
    num_unfinished = sum(line.endswith(_ELLIPSES) for line in lines)
    yield "too_many_end_ellipsis", num_unfinished / len(lines), None, step.max_ellipsis_lines_ratio
    non_alphabetic_words = Counter(filterfalse(str.isalpha, words))
    num_without_letters = sum(
        count for word, count in non_alphabetic_words.items() if not any(map(str.isalpha, word))
    )
    num_alphabetic = len(words) - num_without_letters
    yield "below_alpha_threshold", num_alphabetic / len(words), step.max_non_alpha_words_ratio, None
    if step.min_stop_words:
        yield "enough_stop_words", len(step.stop_words.intersection(words)), step.min_stop_words, None


FILTERS = {
    "GopherRepetitionFilter": filter_repetitions,
    "GopherQualityFilter": filter_quality,
    "C4QualityFilter": filter_c4,
}
