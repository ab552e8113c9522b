"""A variant of the C4 rules for Markdown, which leaves code, tables, formulas and lists whole.

Only lines of prose are removed. C4's rules on curly brackets and JavaScript were meant to remove code. In a
text with code or formulas, they are narrowed to three cases: an unfilled template, a program outside a code
fence, which the line rules would break, and a request to turn JavaScript on. ``on_prose`` chooses this
variant, and ``c4_prose`` builds on it.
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

_TOO_SHORT = (FEW_WORDS, NO_END)
_NUMBER = r"(?:[0-9]{1,9}|[A-Za-z]|[ivx]{2,7}|[IVX]{2,7})[.)]"
_ITEM = re.compile(rf"[ \t]*(?:[-*+]|{_NUMBER}) ")
_ORDERED_OR_NESTED = re.compile(rf"\n(?:[ \t]+[-*+]|[ \t]*{_NUMBER}) ")
_TERM = re.compile(r"\w\(|^--?\w|[^\W\d][_.][^\W\d]|::")
"""Matches a signature, an option or a qualified name.

In technical text, such a line is the heading of the lines after it.
"""
_SCRIPT_NOTICE = re.compile(
    r"\b(?:enabled?|disabled|activate|turn(?:ed)? o(?:n|ff)|requires)\b", re.IGNORECASE
)
_CITATION_NOT_INDEX = re.compile(rf"\[edit]|(?<=[.,;:!?\"”])(?:{CITATION.pattern})+")
"""Matches citation marks only after punctuation, so that an index such as ``x[0]`` stays."""


class StructuredC4(C4Quality, takes_batches=True):
    """A C4 filter that spares Markdown structure. Without any, it decides as ``C4Quality`` does."""

    citation = CITATION
    """The marks that are removed from a text without code or formulas."""

    def __init__(self, config: C4QualityConfig) -> None:
        super().__init__(config)
        self._technical_rules = build_rules(replace(config, curly_bracket=False))

    def judge(self, document: Document) -> str | None:
        """Filter the document's lines of prose. If the document is dropped, its text is left unchanged."""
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
        """Remove citation marks and the lines that break a rule, except those that the structure needs.

        ``faults`` holds the code of the C4 rule that each line breaks, or 0. Returns the drop reason "empty"
        if no text is left, and otherwise None.
        """
        prose = prose_of(document)
        is_technical = has_notation(prose)
        kept = []
        needed = _find_needed(texts, faults) if any(faults) else [False] * len(faults)
        for line, fault, is_needed in zip(prose.lines, faults, needed, strict=True):
            # A line that is merely too short stays if it introduces or labels other lines, or belongs to a
            # list.
            is_term = is_technical and fault and _TERM.search(line.pieces[0])
            is_spared = fault in _TOO_SHORT and (line.is_lead_in or is_needed or is_term)
            if not fault or line.has_spans or is_spared:
                kept.append(self._write(line, is_technical))
            else:
                self.tally.event(f"lines_dropped/{FAULTS[fault]}")
        text = "\n".join(kept).strip("\r\n")
        if text != document.text:
            document.text = text
            # Keep the detected kinds of text. A forum thread is still a thread without its shortest lines.
            prose_of(document).kinds = prose.kinds
        return None if text else "empty"

    def _find_faults(self, texts: Sequence[str], is_technical: bool) -> list[int]:
        """Return the code of the C4 rule that each line breaks, or 0 for a line that passes.

        With ``is_technical``, the rules on JavaScript and curly brackets are narrower.
        """
        data = Plain("\n".join(texts).replace("\r", " ") + "\n").data
        faults: list[int] = line_faults(data, self._technical_rules if is_technical else self._rules).tolist()
        if not is_technical:
            return faults
        for index, text in enumerate(texts):
            if faults[index] == JAVASCRIPT and not _SCRIPT_NOTICE.search(text):
                faults[index] = 0
            if faults[index] or not self._config.curly_bracket:
                continue
            has_template_or_program = "{{" in text or text.rstrip().endswith("{")
            if has_template_or_program:
                faults[index] = CURLY_BRACKET
        return faults

    def _write(self, line: ProseLine, is_technical: bool) -> str:
        """Return a line without the citation marks in its prose, keeping its indentation."""
        text = "".join(line.pieces)
        if line.is_block or not self._config.remove_citations or "[" not in text:
            return text
        citation = _CITATION_NOT_INDEX if is_technical else self.citation
        pieces = line.pieces.copy()
        # The pieces alternate between prose and protected spans, such as inline code.
        pieces[::2] = [citation.sub("", piece) for piece in pieces[::2]]
        return "".join(pieces)


def has_notation(prose: Prose) -> bool:
    """Return whether a text has code or formulas. In such a text, brackets do not indicate junk."""
    return any(span.kind != TABLES for span in prose.spans)


def _find_needed(texts: Sequence[str], faults: Sequence[int]) -> list[bool]:
    """Return for each line whether the text's structure needs it, even if it is too short.

    A line is needed if it is in a numbered or nested list, or if it ends in a colon and introduces a kept
    line. A list in which no item passes the rules is a menu, and may be removed as a whole.
    """
    needed: list[bool] = []
    for is_list, run in groupby(texts, key=lambda text: bool(_ITEM.match(text))):
        items = list(run)
        item_faults = faults[len(needed) : len(needed) + len(items)]
        is_kept_list = is_list and 0 in item_faults
        needed += [is_kept_list and bool(_ORDERED_OR_NESTED.search("\n".join(items)))] * len(items)
    for index, text in enumerate(texts[:-1]):
        if faults[index] and text.rstrip().endswith(":"):
            needed[index] |= needed[index + 1] or not faults[index + 1]
    return needed
