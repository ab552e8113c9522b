"""Scientific articles for compare/pii: the text of JATS files, and what their markup says of a number."""

import re
from pathlib import Path
from xml.etree import ElementTree

Span = tuple[int, int]
INLINE = {"italic", "bold", "sup", "sub", "sc", "underline", "xref"}
LINES = {"p", "title", "ref", "aff", "corresp", "contrib", "tr", "article-id", "pub-date"}
LABELS = {"phone": "Phone: ", "fax": "Fax: "}
ADDRESSES = {"corresp", "author-notes", "aff", "address", *LABELS}
# This is broader than the block's rules and shares nothing with them: any seven digits after a label.
LABELLED = re.compile(r"\b(?:tel|(?:tele)?phone|fax|mobile)\b[^\d\n]{0,12}(\d(?:[^\w,;\n]{0,3}\d){6,})", re.I)


class Article:
    """An article as text, with its authors' addresses, tables and references.

    Attributes:
        phones: the numbers in addresses that have the element or the label of a telephone.
        references: the entries of the bibliography, in which no number is a telephone's.
    """

    def __init__(self, path: Path) -> None:
        self.name = path.name
        self.phones: set[Span] = set()
        self.references: list[Span] = []
        self._addresses: list[Span] = []
        self._parts = ["\n"]
        self._length = 1
        self._add(ElementTree.parse(path).getroot())  # noqa: S314 - the user's own files
        self.text = "".join(self._parts)
        for address in self._addresses:
            self.phones.update(match.span(1) for match in LABELLED.finditer(self.text, *address))

    def label(self, span: Span) -> str:
        """Return "phone" or "other" if the markup decides, else "undecided"."""
        for label, spans in (("phone", self.phones), ("other", self.references)):
            if any(start < span[1] and span[0] < end for start, end in spans):
                return label
        return "undecided"

    def _write(self, text: str) -> None:
        if text:
            self._parts.append(text)
            self._length += len(text)

    def _add(self, element: ElementTree.Element) -> None:
        start = self._length
        self._write(self._choose_opening(element.tag))
        self._write((element.text or "").replace("\n", " "))
        for child in element:
            self._add(child)
            self._write((child.tail or "").replace("\n", " "))
        if element.tag in ADDRESSES:
            self._addresses.append((start, self._length))
        elif element.tag == "ref":
            self.references.append((start, self._length))

    def _choose_opening(self, tag: str) -> str:
        """Return the punctuation that JATS leaves to the program that shows it."""
        last = self._parts[-1]
        if tag in LINES:
            return "\n"
        if tag in ("td", "th"):
            return " | "
        if tag in LABELS and not re.search(r"(?i)tel|phone|fax", last[-12:]):
            return f" {LABELS[tag]}"
        if tag in INLINE or not last[-1].isalnum():
            return ""
        return "-" if tag == "lpage" else " "
