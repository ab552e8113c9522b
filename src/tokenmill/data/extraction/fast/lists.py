"""Compute the dashes, numbers and indentation of list items (HTML Standard, 4.4.5 and 4.4.8).

``layout`` puts these markers before the lines of the extracted text.
"""

from collections import defaultdict

import numpy as np
import numpy.typing as npt

from tokenmill.data.extraction.fast.attributes import parse_integer
from tokenmill.data.extraction.fast.block_text import read_numbering
from tokenmill.data.extraction.fast.names import tag_number
from tokenmill.data.extraction.fast.picking import find_items
from tokenmill.data.extraction.fast.scan import ScannedPage

_LI = tag_number("li")
_MAX_INDENT = 24
_ROMAN_UNITS = ("", "i", "ii", "iii", "iv", "v", "vi", "vii", "viii", "ix")
_MAX_LETTER = 26
_MAX_ROMAN = 39


def find_markers(page: ScannedPage, indices: npt.NDArray[np.intp]) -> dict[int, str]:
    """Return the indented marker, such as "- " or "2. ", of each given block that begins an item.

    ``indices`` must be in page order.
    """
    item_rows = np.empty((len(indices), 5), np.intp)
    rows = item_rows[: find_items(page.elements, page.blocks, indices, item_rows)].tolist()
    numbers = _number_items(page, [item_list for _, _, item_list, _, is_ordered in rows if is_ordered])
    markers: dict[int, str] = {}
    widths: dict[int, int] = {}  # item or list -> the indentation of whatever is nested in it
    for index, item, item_list, enclosing, _ in rows:
        markers[index] = " " * widths.get(enclosing, 0) + numbers.get(item, "- ")
        width = min(len(markers[index]), _MAX_INDENT)
        widths[item] = width
        widths[item_list] = width
    return markers


def _number_items(page: ScannedPage, lists: list[int]) -> dict[int, str]:
    """Return the marker, such as "2. ", of each visible item of the given ordered lists."""
    if not lists:
        return {}
    parents = page.elements["parent"]
    num_unseen = page.elements["num_unseen"]
    items = np.flatnonzero(page.elements["tag"] == _LI)
    is_chosen = np.zeros(len(parents), np.bool_)
    is_chosen[lists] = True
    # Select the visible items of these lists, and read the attributes of both the lists and the items.
    items = items[is_chosen[parents[items]] & (num_unseen[items] == num_unseen[parents[items]])]
    is_chosen[items] = True
    attributes = read_numbering(page, np.flatnonzero(is_chosen))
    items_by_list: dict[int, list[int]] = defaultdict(list)
    for item, parent in zip(items.tolist(), parents[items].tolist(), strict=True):
        items_by_list[parent].append(item)
    numbers = {}
    for parent, list_items in items_by_list.items():
        list_attributes = attributes.get(parent, {})
        step = -1 if "reversed" in list_attributes else 1
        number = parse_integer(list_attributes.get("start"), len(list_items) if step < 0 else 1)
        for item in list_items:
            number = parse_integer(attributes.get(item, {}).get("value"), number)
            numbers[item] = f"{_write_number(number, list_attributes.get('type', '1'))}. "
            number += step
    return numbers


def _write_number(number: int, kind: str) -> str:
    """Format an item's number as a letter, a Roman numeral or digits, by the list's ``type``."""
    if kind in ("a", "A") and 0 < number <= _MAX_LETTER:
        return chr(ord(kind) + number - 1)
    if kind in ("i", "I") and 0 < number <= _MAX_ROMAN:
        roman = "x" * (number // 10) + _ROMAN_UNITS[number % 10]
        return roman.upper() if kind == "I" else roman
    return str(number)
