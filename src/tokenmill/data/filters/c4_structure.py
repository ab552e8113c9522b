"""The rules of C4 for Markdown: they remove lines of prose, and leave code, tables, formulas and lists whole.

C4 set out to remove code, by its rules on curly brackets and on JavaScript. Beside code or formulas
these apply only to what they still mean there: an unfilled template, a program without a fence, which the
rules on lines would break, and a request to turn JavaScript on.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from tokenmill.data.document import Document
from tokenmill.data.filters.c4_quality import (
    CITATION,
    CURLY_BRACKET,
    FAULTS,
    FEW_WORDS,
    JAVASCRIPT,
    LOREM_IPSUM,
    NO_END,
    C4Quality,
    C4QualityConfig,
    build_rules,
    line_faults,
)
from tokenmill.data.text.plain import Plain
from tokenmill.data.text.prose import KINDS_KEY, Prose, ProseLine, prose_of
from tokenmill.data.text.structure import TABLES

__all__ = ["StructuredC4"]

_TOO_SHORT = (FEW_WORDS, NO_END)
_NUMBER = r"(?:[0-9]{1,9}|[A-Za-z]|[ivx]{2,7}|[IVX]{2,7})[.)]"
_ITEM = re.compile(rf"[ \t]*(?:[-*+]|{_NUMBER}) ")
_ORDERED_OR_NESTED = re.compile(rf"\n(?:[ \t]+[-*+]|[ \t]*{_NUMBER}) ")
_TERM = re.compile(r"\w\(|^--?\w|[^\W\d][_.][^\W\d]|::")
"""A signature, an option or a qualified name, which the lines after it describe."""
_SCRIPT_NOTICE = re.compile(
    r"\b(?:enabled?|disabled|activate|turn(?:ed)? o(?:n|ff)|requires)\b", re.IGNORECASE
)
_CITATION_NOT_INDEX = re.compile(rf"\[edit]|(?<=[.,;:!?\"”])(?:{CITATION.pattern})+")


class StructuredC4(C4Quality, takes_batches=True):
    """Decides as ``C4Quality`` on a document without structure."""

    citation = CITATION
    """The marks that are removed from a text without code or formulas."""

    def __init__(self, config: C4QualityConfig) -> None:
        super().__init__(config)
        self._technical_rules = build_rules(replace(config, curly_bracket=False))

    def judge(self, document: Document) -> str | None:
        """Filter the lines of prose; the text of a dropped document stays as it came."""
        prose = prose_of(document)
        document.annotate({KINDS_KEY: prose.kinds})
        if not prose.has_structure and not _ORDERED_OR_NESTED.search(document.text):
            return super().judge(document)
        is_technical = has_notation(prose)
        texts = prose.masked_lines
        faults = self._find_faults(texts, is_technical)
        if fatal := next((fault for fault in faults if fault in (LOREM_IPSUM, CURLY_BRACKET)), 0):
            return FAULTS[fatal]
        sentences = "".join(f"{text}\n" for text, fault in zip(texts, faults, strict=True) if not fault)
        if not self._enough_sentences(sentences, document):
            return "too_few_sentences"
        return self._cut(document, texts, faults)

    def _cut(self, document: Document, texts: Sequence[str], faults: Sequence[int]) -> str | None:
        """Remove citation marks, and the lines with a fault that the text does not need."""
        prose = prose_of(document)
        is_technical = has_notation(prose)
        kept = []
        needed = _find_needed(texts, faults) if any(faults) else [False] * len(faults)
        for line, fault, is_needed in zip(prose.lines, faults, needed, strict=True):
            is_term = is_technical and fault and _TERM.search(line.pieces[0])
            is_spared = fault in _TOO_SHORT and (line.is_lead_in or is_needed or is_term)
            if not fault or line.has_spans or is_spared:
                kept.append(self._write(line, is_technical))
            else:
                self.tally.event(f"lines_dropped/{FAULTS[fault]}")
        text = "\n".join(kept).strip("\r\n")
        if text != document.text:
            document.text = text
            prose_of(document).kinds = prose.kinds  # a thread stays one without its shortest lines
        return None if text else "empty"

    def _find_faults(self, texts: Sequence[str], is_technical: bool) -> list[int]:
        data = Plain("\n".join(texts).replace("\r", " ") + "\n").data
        faults: list[int] = line_faults(data, self._technical_rules if is_technical else self._rules).tolist()
        for index, text in enumerate(texts if is_technical else ()):
            if faults[index] == JAVASCRIPT and not _SCRIPT_NOTICE.search(text):
                faults[index] = 0
            if (
                not faults[index]
                and self._config.curly_bracket
                and ("{{" in text or text.rstrip().endswith("{"))
            ):
                faults[index] = CURLY_BRACKET
        return faults

    def _write(self, line: ProseLine, is_technical: bool) -> str:
        """The line without citation marks in its prose, and with its indentation."""
        text = "".join(line.pieces)
        if line.is_block or not self._config.remove_citations or "[" not in text:
            return text
        citation = _CITATION_NOT_INDEX if is_technical else self.citation
        pieces = line.pieces.copy()
        pieces[::2] = [citation.sub("", piece) for piece in pieces[::2]]
        return "".join(pieces)


def has_notation(prose: Prose) -> bool:
    """Return whether a text has code or formulas, beside which brackets are no sign of junk."""
    return any(span.kind != TABLES for span in prose.spans)


def _find_needed(texts: Sequence[str], faults: Sequence[int]) -> list[bool]:
    """For each line, whether it leads to a kept one with a colon, or is in a numbered or nested list.

    A list of which no item passes the rules is a menu, and may go as a whole.
    """
    found: list[bool] = []
    for is_list, run in groupby(texts, key=lambda text: bool(_ITEM.match(text))):
        items = list(run)
        is_kept = is_list and 0 in faults[len(found) : len(found) + len(items)]
        found += [is_kept and bool(_ORDERED_OR_NESTED.search("\n".join(items)))] * len(items)
    for index, text in enumerate(texts[:-1]):
        if faults[index] and text.rstrip().endswith(":"):
            found[index] |= found[index + 1] or not faults[index + 1]
    return found
