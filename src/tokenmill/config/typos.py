"""Correct typos in flags, commands and keys, without mistaking one real word for another.

The command line and the recipe loader use this module. A similarity score is not enough: --use-dora and
--use-lora, or --num-cpus and --num-gpus, also differ in only one letter. So only typical typing errors are
corrected. The rules are cautious, because a missed typo only sends the user to the help, whereas a wrong
correction starts the wrong work.
"""

import re
from collections.abc import Iterable

_KEYBOARD_ROWS = "qwertyuiop asdfghjkl zxcvbnm"
_VOWELS = set("aeiou")
_MIN_LETTERS = 3
"""The length of the shortest word that is corrected.

In shorter words, one letter changes the meaning, as in --top-k and --top-p, or --tp and --pp.
"""
_OTHER_WORDS = (
    "date expert int jobs long me mode modes optimize part plain plot quit sep site stat suite tokenize write"
)
"""Real words that look like a typo of one of tokenmill's names, but mean something else."""


def correct_typo(typed: str, names: Iterable[str]) -> str:
    """Return the name in ``names`` of which ``typed`` is a misspelling.

    Returns an empty string if no name fits, or if several different names do.

    >>> names = ["temperature", "use-lora", "work-dir"]
    >>> [correct_typo(typed, names) for typed in ("temprature", "workdir", "use-dora")]
    ['temperature', 'work-dir', '']
    """
    fitting = {name for name in names if name != typed and _is_typo(typed, name)}
    # Two spellings of a name, such as microbatch-size and micro-batch-size, are not two meanings.
    meanings = {"".join(_split_words(name)) for name in fitting}
    return min(fitting) if len(meanings) == 1 else ""


def _split_words(name: str) -> list[str]:
    return re.findall(r"[^-_]+", name.lower())


def _is_typo(typed: str, name: str) -> bool:
    """Return whether ``typed`` differs from ``name`` only in separators and case, or by one typo."""
    typed_words = _split_words(typed)
    words = _split_words(name)
    if "".join(typed_words) == "".join(words):
        return True
    if len(typed_words) != len(words):
        return False
    differing = [pair for pair in zip(typed_words, words, strict=True) if pair[0] != pair[1]]
    if len(differing) != 1:
        return False
    typed_word, word = differing[0]
    has_digit = not (typed_word + word).isalpha()  # digits distinguish options, as in --adam-beta1
    if has_digit or len(word) < _MIN_LETTERS or typed_word in _OTHER_WORDS.split():
        return False
    return _is_one_letter_typo(typed_word, word)


def _is_one_letter_typo(typed: str, word: str) -> bool:
    """Return whether ``typed`` looks like ``word`` with a letter missing, added, wrong or swapped.

    The two words must differ.
    """
    # Skip the common prefix, and classify the difference by the rest of each word.
    start = 0
    while typed[start : start + 1] == word[start : start + 1]:
        start += 1
    got = typed[start:]
    expected = word[start:]
    is_swapped = got == expected[:2][::-1] + expected[2:]
    is_plural = "s" in (got, expected) and "" in (got, expected)
    is_doubled = start > 0 and got == word[start - 1] + expected
    if is_swapped or is_plural or is_doubled:
        return True
    # A different first letter or an extra last letter gives another word: cpus and gpus, compile and
    # compiler.
    if start == 0 or not expected:
        return False
    if got == expected[1:]:  # one letter is missing
        return True
    if len(word) == _MIN_LETTERS:  # too many short words differ in one letter, such as map and max
        return False
    is_added = got[1:] == expected
    is_wrong = len(got) == len(expected) and got[1:] == expected[1:] and _are_confused(got[0], expected[0])
    return is_added or is_wrong


def _are_confused(letter: str, other: str) -> bool:
    """Return whether two letters are easily confused: both vowels, or adjacent on a keyboard."""
    return {letter, other} <= _VOWELS or letter + other in _KEYBOARD_ROWS or other + letter in _KEYBOARD_ROWS
