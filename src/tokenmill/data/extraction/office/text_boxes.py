"""Read the text boxes and other shapes on the sheets of an Excel workbook.

anydoc and openpyxl ignore them, so ``documents`` appends their text to the workbook's.
"""

import posixpath
import re
import zipfile
from collections.abc import Iterator
from html import escape
from xml.etree.ElementTree import Element, fromstring

_WORKBOOK = "xl/workbook.xml"


def write_text_boxes(archive: zipfile.ZipFile) -> str:
    """Return the paragraphs of the shapes on visible sheets as HTML.

    Returns "" if the archive is not a workbook or has no such text.
    """
    drawings_with_text = {
        name
        for name in archive.namelist()
        if name.startswith("xl/drawings/") and b"txBody" in archive.read(name)
    }
    if not drawings_with_text or _WORKBOOK not in archive.namelist():
        return ""
    targets = (name for sheet in _list_sheets(archive) for name in _read_targets(archive, sheet).values())
    html = "".join(_write(_parse(archive, name)) for name in targets if name in drawings_with_text)
    return html.replace("</sup><sup>", "")


def _parse(archive: zipfile.ZipFile, member: str) -> Element:
    # ElementTree follows no external entity, and the converter's process has limits on time and memory.
    return fromstring(archive.read(member))  # noqa: S314


def _list_sheets(archive: zipfile.ZipFile) -> Iterator[str]:
    """Yield the members that hold the visible sheets, in the order of their tabs."""
    targets = _read_targets(archive, _WORKBOOK)
    for sheet in _parse(archive, _WORKBOOK).iterfind("{*}sheets/{*}sheet"):
        if sheet.get("state", "visible") == "visible":
            yield from (targets[value] for key, value in sheet.items() if key.endswith("}id"))


def _read_targets(archive: zipfile.ZipFile, member: str) -> dict[str, str]:
    """Return the archive members that ``member`` refers to, by relationship ID."""
    folder, name = posixpath.split(member)
    try:
        links = _parse(archive, f"{folder}/_rels/{name}.rels")
    except KeyError:
        return {}
    return {
        link.get("Id", ""): posixpath.normpath(posixpath.join(folder, link.get("Target", ""))).lstrip("/")
        for link in links
    }


def _write(element: Element) -> str:
    """Return the text of a DrawingML element and its descendants as HTML."""
    tag = element.tag.rpartition("}")[2]
    children = list(element)
    if tag == "AlternateContent":
        # Take the fallback for an equation, since it is the equation's plain text. Otherwise take the first
        # choice: the fallback of a slicer only asks for a newer Excel.
        children = children[:1] if element.find(".//{*}oMath") is None else children[-1:]
    html = "".join(map(_write, children))
    match tag:
        case "t":
            return escape(element.text or "")
        case "br":
            return "<br>"
        case "p":
            return f"<p>{html}</p>"
        case "r" if any(re.match("[1-9]", child.get("baseline", "")) for child in children):
            return f"<sup>{html}</sup>"
    return html
