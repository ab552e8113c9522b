"""Restore the reading order of PDF lines in Hebrew, Arabic or another right-to-left script.

Programs draw such text in any order, and PDFium's guess often mirrors words or swaps them. So the characters
are sorted by position, and the reordering of Unicode Standard Annex 9 is undone, for one level of embedding.
"""

import re
import unicodedata
from bisect import bisect_left
from collections.abc import Sequence
from itertools import groupby

from tokenmill.data.extraction.pdf_glyphs import MIN_WORD_GAP_EM, Glyph

RIGHT_TO_LEFT = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]")
_CLASSES = {"L": "L", "R": "R", "AL": "R", "EN": "9", "AN": "9", "CS": ".", "ES": ".", "ET": "%"}
"""Maps Unicode's bidirectional classes to the letters that the next two patterns match.

``L`` is a left-to-right letter, ``R`` a right-to-left letter, ``9`` a digit, ``.`` a separator within a
number, and ``%`` a sign next to a number.
"""
_FORWARD_RUN = re.compile(r"9*+L(?:[^R]*[L9])?|%?9(?:\.?9)*%?")
_BACKWARD_RUN = re.compile("R(?:[^L]*R)?")
_ORDERED_LIGATURE = re.compile("\u0644[\u0622\u0623\u0625\u0627]|\u0627\u0644\u0644\u0647")
"""The ligatures lam-alef and "Allah", whose letters PDFium already gives in the right order.

PDFium reverses the letters of a glyph unless the font names the ligature.
"""
# A closing bracket at the start of a word, or an opening one at its end.
_TURNED_BRACKET = re.compile(r"(?<!\S)[)\]](?=\w)|(?<=\S)[(\[](?![^\s.,:;!?\u060c])")
_TURN = str.maketrans("()[]", ")(][")
_FINAL_LETTERS = "\u05da\u05dd\u05df\u05e3\u05e5\u0629\u0649"
"""Hebrew and Arabic letters that never begin a word."""
_COMMON_WORDS = frozenset(["في", "من", "از", "در", "به", "که", "این", "است", "اور", "کے"])
_STRAY_LETTER = re.compile("[\u0100-\u052f]")
"""Characters that, inside a right-to-left word, are really glyph numbers that the font does not map."""
_MAX_STRAY_SHARE = 0.1
_MIN_MIRRORED_SHARE = 0.05
_MIN_SCRIPT_SHARE = 0.05
"""Minimum share of right-to-left words for the check. A few bad quotations do not spoil a file."""


def is_mostly_right_to_left(text: str) -> bool:
    """Return whether most letters of a text run from right to left."""
    return 2 * len(RIGHT_TO_LEFT.findall(text)) > sum(map(str.isalpha, text))


def logical_text(characters: Sequence[tuple[str, Glyph]], *, is_right_to_left: bool) -> str:
    """Return a line's text in reading order. ``is_right_to_left`` is its paragraph's direction."""
    glyph_texts = _from_left_to_right(characters)
    classes = "".join(_CLASSES.get(unicodedata.bidirectional(part[0]), " ") for part in glyph_texts)
    runs = (
        [(0, len(glyph_texts))]
        if is_right_to_left
        else [run.span() for run in _BACKWARD_RUN.finditer(classes)]
    )
    # Reverse each right-to-left run. Numbers and left-to-right words within it are reversed twice, and so
    # keep their order.
    for start, end in runs:
        for run in _FORWARD_RUN.finditer(classes, start, end):
            glyph_texts[run.start() : run.end()] = reversed(glyph_texts[run.start() : run.end()])
        glyph_texts[start:end] = reversed(glyph_texts[start:end])
    # Some fonts map a bracket by its shape and others by its meaning, so turn those that face the wrong way.
    return _TURNED_BRACKET.sub(
        lambda match: match[0].translate(_TURN), " ".join("".join(glyph_texts).split())
    )


def _from_left_to_right(characters: Sequence[tuple[str, Glyph]]) -> list[str]:
    """Return the text of each glyph from left to right, with its vowel marks and a space per gap."""
    # Spaces are found by gaps alone, since those that PDFium reports may be within a word.
    visible = [(character, glyph) for character, glyph in characters if character.strip()]
    letters = [(character, glyph) for character, glyph in visible if not unicodedata.combining(character)]
    marks = [(character, glyph) for character, glyph in visible if unicodedata.combining(character)]
    glyphs: list[Glyph] = []
    texts: list[str] = []
    # The letters of a ligature share one glyph, and form one group.
    for glyph, group in groupby(sorted(letters, key=lambda pair: pair[1].middle), key=lambda pair: pair[1]):
        text = "".join(text for text, _ in group)
        if texts[-1:] == [text] and glyph.middle - glyphs[-1].middle < (glyph.right - glyph.left) / 4:
            continue  # the glyph is drawn twice for bold, or repeated by the glyph of its vowel mark
        is_reversed = RIGHT_TO_LEFT.match(text) and not _ORDERED_LIGATURE.fullmatch(text)
        if glyphs and glyph.left - glyphs[-1].right > MIN_WORD_GAP_EM * glyph.size:
            glyphs.append(glyph._replace(left=glyphs[-1].right, right=glyph.left))
            texts.append(" ")
        glyphs.append(glyph)
        texts.append(text[::-1] if is_reversed else text)
    return _attach_marks(marks, glyphs, texts)


def _attach_marks(marks: Sequence[tuple[str, Glyph]], glyphs: Sequence[Glyph], texts: list[str]) -> list[str]:
    """Append each vowel mark to the letter at its position, and return the non-empty texts.

    ``glyphs`` and ``texts`` describe a line's letters and gaps from left to right. ``texts`` is modified.
    """
    letter_indices = [index for index, text in enumerate(texts) if text.strip()]
    if not letter_indices:
        return [mark for mark, _ in marks]
    for mark, mark_glyph in marks:
        below = bisect_left(glyphs, mark_glyph.middle, hi=len(glyphs) - 1, key=lambda other: other.right)
        is_covered = mark_glyph.left <= glyphs[below].left and glyphs[below].right <= mark_glyph.right
        if texts[below] == " " and is_covered:
            texts[below] = ""  # the gap is the mark's own width
        position = bisect_left(
            letter_indices,
            mark_glyph.middle,
            hi=len(letter_indices) - 1,
            key=lambda index: glyphs[index].right,
        )
        letter_index = letter_indices[position]
        if mark not in texts[letter_index]:
            texts[letter_index] += mark
    return list(filter(None, texts))


def find_fault(text: str) -> str:
    """Return ``garbled`` or ``mirrored`` if a text's right-to-left words are unreadable, or else ""."""
    if not RIGHT_TO_LEFT.search(text):
        return ""
    all_words = re.findall(r"\w{2,}", "".join(letter for letter in text if not unicodedata.combining(letter)))
    words = list(filter(RIGHT_TO_LEFT.search, all_words))
    if len(words) < _MIN_SCRIPT_SHARE * len(all_words):
        return ""
    if sum(bool(_STRAY_LETTER.search(word)) for word in words) > _MAX_STRAY_SHARE * len(words):
        return "garbled"
    # Count how many more words look right when reversed than as they are.
    reversed_surplus = sum(_is_surely_forward(word[::-1]) - _is_surely_forward(word) for word in words)
    return "mirrored" if reversed_surplus > _MIN_MIRRORED_SHARE * len(words) else ""


def _is_surely_forward(word: str) -> bool:
    return word[-1] in _FINAL_LETTERS or word in _COMMON_WORDS
