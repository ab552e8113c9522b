"""Telling a slip of the finger from another word, so that a corrected command does what was typed.

A measure of similarity cannot do this: --use-dora and --use-lora, or --num-cpus and --num-gpus, differ in
one letter too. A missed typo costs a look at the help, whereas a wrong correction starts the wrong work.
"""

import re
from collections.abc import Iterable

__all__: list[str] = []

_KEYBOARD_ROWS = "qwertyuiop asdfghjkl zxcvbnm"
_VOWELS = set("aeiou")
_MIN_LETTERS = 4
"""In a shorter word, one letter makes another word, as in tp and pp."""
_OTHER_WORDS = "date expert int jobs long mode modes optimize plain quit sep site stat suite tokenize write"
"""Words of other programs that are one slip away from one of our names, and mean something else."""


def correct_typo(typed: str, names: Iterable[str]) -> str:
    """Return the name that was misspelt; empty if there is none, or if several fit.

    >>> names = ["temperature", "use-lora", "work-dir"]
    >>> [correct_typo(typed, names) for typed in ("temprature", "workdir", "use-dora")]
    ['temperature', 'work-dir', '']
    """
    fitting = {name for name in names if name != typed and _is_typo(typed, name)}
    # Two spellings of a name, such as microbatch-size and micro-batch-size, are not two meanings.
    meanings = {"".join(_split(name)) for name in fitting}
    return min(fitting) if len(meanings) == 1 else ""


def _split(name: str) -> list[str]:
    return re.findall(r"[^-_]+", name.lower())


def _is_typo(typed: str, name: str) -> bool:
    typed_words = _split(typed)
    words = _split(name)
    if "".join(typed_words) == "".join(words):
        return True
    if len(typed_words) != len(words):
        return False
    differing = [pair for pair in zip(typed_words, words, strict=True) if pair[0] != pair[1]]
    return len(differing) == 1 and _is_slip(*differing[0])


def _is_slip(typed: str, word: str) -> bool:
    """Return whether two different words differ by a letter that is missing, added, wrong or swapped."""
    if typed in _OTHER_WORDS.split() or len(word) < _MIN_LETTERS - 1 or not (typed + word).isalpha():
        return False
    start = 0
    while typed[start : start + 1] == word[start : start + 1]:
        start += 1
    got = typed[start:]
    expected = word[start:]
    if got == expected[:2][::-1] + expected[2:] or got + expected == "s":
        return True
    if start == 0 or len(word) < _MIN_LETTERS:
        return False
    if not expected:  # another ending makes another word, as in compile and compiler
        return got == word[-1]
    if got == expected[1:] or got[1:] == expected:
        return True
    letters = got[:1] + expected[0]
    is_near = set(letters) <= _VOWELS or letters in _KEYBOARD_ROWS or letters[::-1] in _KEYBOARD_ROWS
    return len(got) == len(expected) and got[1:] == expected[1:] and is_near
