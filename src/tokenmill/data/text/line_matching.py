r"""Split an edited text back into the parts from which it was joined, by tracing the origin of each line.

``row_text`` joins the cells of a row into one text for the blocks, and uses this module to put the edited
text back into the cells:

    parts   "Title", "Menu\nFirst line [1].\nSecond line."
    text    "Title\nFirst line.\nSecond line."      ──>  "Title", "First line.\nSecond line."

Lines that occur exactly once in both texts are matched first, as in patience diff. These are the *anchors*.
The lines between two anchors are then matched in order. The time is n log n in the number of lines.
"""

import bisect
import itertools
import operator
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

_MAX_CANDIDATES = 20
"""Maximum number of old lines that a shortened line is compared with, to keep the time linear."""


class DividedText(NamedTuple):
    """The new text of each part."""

    parts: list[str]
    is_certain: bool
    """False if some lines could belong to any of several parts. They then go to the first of those."""


class _Line(NamedTuple):
    """A line that is not blank, with its number among all lines of its text."""

    number: int
    letters: str
    """The line without whitespace, because blocks may have normalised that."""


def divide_text(parts: Sequence[str], text: str) -> DividedText:
    r"""Return the new text of each part, given that the parts were joined by newlines and edited to ``text``.

    >>> divide_text(["Yes.", "Menu\nNo [1].", "Yes."], "Yes.\nNo.")
    DividedText(parts=['Yes.', 'No.', ''], is_certain=True)
    >>> divide_text(["One.", "Two."], "A summary.")
    DividedText(parts=['A summary.', ''], is_certain=False)
    """
    part_of_line = [index for index, part in enumerate(parts) for _ in range(part.count("\n") + 1)]
    old_lines = "\n".join(parts).split("\n")
    new_lines = text.split("\n") if text else []
    old = _list_filled_lines(old_lines)
    new = _list_filled_lines(new_lines)

    # Maps the number of each new line that is not blank to the number of the old line that it came from.
    origins: dict[int, int] = {}
    is_certain = True
    # Two artificial anchors enclose the text, so that every line is between two anchors.
    anchors = [(-1, -1), *_find_anchors(old, new), (len(old), len(new))]
    for (old_start, new_start), (old_end, new_end) in itertools.pairwise(anchors):
        old_between = old[old_start + 1 : old_end]
        new_between = new[new_start + 1 : new_end]
        old_numbers = _match_between_anchors(old_between, new_between)
        if old_numbers is None:
            # These lines cannot be matched. Give them to the part of the first old line here, or if they were
            # only inserted, to the part of the anchor above them.
            fallback = old_between[0].number if old_between else _number_at(old, old_start)
            old_numbers = [fallback] * len(new_between)
            if old_between and part_of_line[fallback] != part_of_line[old_between[-1].number]:
                is_certain = False
        origins.update(zip((line.number for line in new_between), old_numbers, strict=True))
        if new_end < len(new):  # the anchor below these lines is a real line
            origins[new[new_end].number] = old[old_end].number

    # Put each new line into the part that its old line was in.
    lines_of_parts: list[list[str]] = [[] for _ in parts]
    for line, origin in zip(new_lines, _place_blank_lines(origins, len(new_lines), old_lines), strict=True):
        lines_of_parts[part_of_line[origin]].append(line)
    return DividedText(["\n".join(lines) for lines in lines_of_parts], is_certain)


def _list_filled_lines(lines: Sequence[str]) -> list[_Line]:
    return [_Line(number, "".join(line.split())) for number, line in enumerate(lines) if line.strip()]


def _number_at(lines: Sequence[_Line], index: int) -> int:
    return lines[index].number if index >= 0 else 0


def _find_anchors(old: Sequence[_Line], new: Sequence[_Line]) -> list[tuple[int, int]]:
    """Return the (old, new) indexes of the longest sequence of unique lines that kept their order."""
    old_counts = Counter(line.letters for line in old)
    new_counts = Counter(line.letters for line in new)
    old_indices = {line.letters: index for index, line in enumerate(old)}
    pairs = [
        (old_indices[line.letters], index)
        for index, line in enumerate(new)
        if old_counts[line.letters] == new_counts[line.letters] == 1
    ]
    # Find the longest increasing subsequence. ends[n] is the smallest last pair of a sequence of n + 1 pairs.
    ends: list[tuple[int, int]] = []
    previous: dict[tuple[int, int], tuple[int, int]] = {}
    for pair in pairs:
        length = bisect.bisect_left(ends, pair)
        if length:
            previous[pair] = ends[length - 1]
        ends[length : length + 1] = [pair]  # replaces the item at ``length``, or appends one
    # Follow the links back from the end of the longest sequence.
    sequence = ends[-1:]
    while sequence and sequence[-1] in previous:
        sequence.append(previous[sequence[-1]])
    return sequence[::-1]


def _match_between_anchors(old: Sequence[_Line], new: Sequence[_Line]) -> list[int] | None:
    """Return the number of the old line behind each new line.

    Returns None if the new lines cannot be explained by removing or editing old ones.
    """
    if len(old) == len(new):
        return [line.number for line in old]
    indices = _match_in_order(old, new, operator.eq)
    if indices is None:
        indices = _match_in_order(old, new, _is_shortened)
        if indices is None:
            return None
        _prefer_closer_matches(old, new, indices)
    return [old[index].number for index in indices]


def _match_in_order(
    old: Sequence[_Line], new: Sequence[_Line], is_match: Callable[[str, str], bool]
) -> list[int] | None:
    """Match each new line to the next unused old line that fits, and return the old indexes or None."""
    unmatched = enumerate(old)  # shared by all searches, so each continues after the last match
    indices = []
    for line in new:
        found = next((index for index, other in unmatched if is_match(other.letters, line.letters)), None)
        if found is None:
            return None
        indices.append(found)
    return indices


def _prefer_closer_matches(old: Sequence[_Line], new: Sequence[_Line], indices: list[int]) -> None:
    """Move each match to the shortest unused old line that fits, changing ``indices`` in place.

    A long line may contain the characters of a short one by chance.
    """
    # Go backwards, so that each match can move as far as the old line of the match after it.
    next_match = len(old)
    for position in reversed(range(len(new))):
        candidates = range(indices[position], next_match)[:_MAX_CANDIDATES]
        fitting = [index for index in candidates if _is_shortened(old[index].letters, new[position].letters)]
        next_match = min(reversed(fitting), key=lambda index: len(old[index].letters))  # the last of a tie
        indices[position] = next_match


def _is_shortened(old: str, new: str) -> bool:
    """Return whether ``new`` can be made from ``old`` by deleting characters."""
    characters = iter(old)  # ``in`` consumes the iterator, so the characters must be found in order
    return all(character in characters for character in new)


def _place_blank_lines(origins: dict[int, int], num_lines: int, old_lines: Sequence[str]) -> list[int]:
    """Return the old line number for every new line, matching blank lines to unused old blank lines."""
    old_blanks = [number for number, line in enumerate(old_lines) if not line.strip()]
    later_origins = iter([*origins.values(), len(old_lines)])
    next_origin = next(later_origins)  # the origin of the next line that is not blank
    last_origin = -1
    all_origins = []
    for number in range(num_lines):
        if number in origins:
            last_origin = origins[number]
            next_origin = next(later_origins)
        else:
            # Take the next old blank line before ``next_origin``. Without one, repeat the last origin.
            index = bisect.bisect_right(old_blanks, last_origin)
            if index < len(old_blanks) and old_blanks[index] < next_origin:
                last_origin = old_blanks[index]
        all_origins.append(max(last_origin, 0))
    return all_origins
