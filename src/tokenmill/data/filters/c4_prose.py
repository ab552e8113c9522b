"""A variant of the C4 rules for main text, from which an extractor has removed menus and banners.

C4 read all the text of a page, where a short line is most often a link, and a line with "JavaScript" is a
warning. In the main text, such lines are headings, list items, replies in a dialogue and paragraphs on
programming. So this variant removes a line only if it reads like a button, a counter or a notice. The phrases
are English, as are C4's. ``on_prose`` chooses this variant.
"""

from collections.abc import Sequence

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.document import Document
from tokenmill.data.filters.c4_quality import (
    CURLY_BRACKET,
    FAULTS,
    FEW_WORDS,
    JAVASCRIPT,
    LOREM_IPSUM,
    POLICY,
    line_faults,
)
from tokenmill.data.filters.c4_structure import StructuredC4, has_notation
from tokenmill.data.text.plain import bytes_of
from tokenmill.data.text.prose import KINDS_KEY, prose_of

_BUTTON = lazy_pattern(
    r"[(«<←]*+ ?(?:advertisements?|ad|sponsored|share|share this|tweet|print|quote|reply|close|menu|play|tags"
    r"|subscribe|log ?in|sign (?:in|up)|register now|follow us|attachments|loading|go back|skip ad|\[edit]"
    r"|(?:read|learn|show|see|view|load) (?:more|less|all)|continue reading|click here|(?:shop|buy) now"
    r"|related(?: links| articles| posts| stories| topics| products| content)?|featured article"
    r"|privacy policy|cookie (?:policy|settings)|enable javascript"
    r"|[\d.,]++k? (?:likes?|repl(?:y|ies)|comments?|shares?|views?))(?:\.\.\.|[ :)»›→>…]*+)"
)
"""Matches a whole line, in lower case, that is the label of a button or a link."""
_COUNTER = lazy_pattern(r"#?\d{1,3}|\d\d?[/:]\d{0,2}|[.+←→✕\u00d7]")
"""Matches a vote count, the number of a post or a slide, the length of a video, or an icon."""
_MAX_NOTICE = 400
"""Maximum length, in characters, of a line that can count as a notice because it contains a phrase."""
_NOTICES = {
    JAVASCRIPT: lazy_pattern(
        r"\b(?:enable|activate|turn on|requires?|not support) javascript\b"
        r"|\bjavascript (?:\w+ ){0,3}(?:enabled|disabled|required|turned o(?:n|ff))\b"
    ),
    POLICY: lazy_pattern(
        r"\b(?:we|(?:this|our) (?:web ?)?site)(?: \w+){0,4} uses? cookies"
        r"|\byou (?:\w+ )?(?:agree|accept|consent)"
        r"|\bour (?:terms of use|privacy policy|cookie policy|use of cookies)"
        r"|(?:^|[|·.] ?)(?:terms of use|privacy policy|cookie policy)(?:$| ?[|·])"
    ),
}
_LEGAL_HEADING = lazy_pattern(r"(?:terms of use|privacy policy|cookie policy):")
_TEMPLATE = lazy_pattern(r"\{\{|\{\s*$")
_LEAKED_CODE = lazy_pattern(r"""\{[{%]|\{\s*$|\$\{|\) ?\{|\{ ?["']?[\w-]+["']? ?[:=]""")
"""Matches a template, a script, a style sheet or JSON.

Prose uses curly brackets only in place of round ones.
"""
_ATTACHED_CITATION = lazy_pattern(
    r"\[edit]|\[citation\sneeded]|(?:(?<=\S)|(?<=[.,;:!?\"”]) (?=\[\d{1,3}](?:\[|\s*$|\s[A-Z])))\[\d{1,3}]"
)
"""Matches a citation mark that is attached to a word or follows punctuation.

A free-standing mark is part of its sentence, as in "shown in [3]" or "Smith v Jones [2019]".
"""


class ProseC4(StructuredC4, takes_batches=True):
    """A C4 filter that removes only buttons, counters, notices and citation marks from the text."""

    citation = _ATTACHED_CITATION

    def judge(self, document: Document) -> str | None:
        """Filter the document's lines of prose. If the document is dropped, its text is left unchanged."""
        prose = prose_of(document)
        document.annotate({KINDS_KEY: prose.kinds})
        lines_of_prose = prose.masked_lines
        joined = "\n".join(lines_of_prose)
        # Apply C4's line rules, and then clear the faults of the lines that are real content.
        faults: list[int] = line_faults(
            bytes_of(joined.replace("\u00a0", " ") + "\n"), self._technical_rules
        ).tolist()
        is_short = [fault == FEW_WORDS for fault in faults]
        for index, fault in enumerate(faults):
            if fault and _is_content(lines_of_prose, index, fault):
                faults[index] = 0
        if self._config.curly_bracket and "{" in joined:
            code_pattern = _TEMPLATE if has_notation(prose) else _LEAKED_CODE
            if any(
                code_pattern.search(text)
                for text, short in zip(lines_of_prose, is_short, strict=True)
                if not short
            ):
                return FAULTS[CURLY_BRACKET]
        if LOREM_IPSUM in faults:
            return FAULTS[LOREM_IPSUM]
        # Short lines are kept, but do not count towards ``min_sentences``.
        lines = zip(lines_of_prose, faults, is_short, strict=True)
        sentences = "".join([f"{text}\n" for text, fault, short in lines if not (fault or short)])
        if not self._enough_sentences(sentences, document):
            return "too_few_sentences"
        # Rewrite the text only if it has a line to remove, or may have a citation mark.
        if any(faults) or "[" in joined:
            return self._cut(document, lines_of_prose, faults)
        return None if document.text.strip() else "empty"


def _is_content(texts: Sequence[str], index: int, fault: int) -> bool:
    """Return whether line ``index``, which C4 would remove for ``fault``, is real content."""
    line = texts[index].strip().lower()
    if fault in _NOTICES:
        if _LEGAL_HEADING.match(line):
            return False
        return len(line) > _MAX_NOTICE or line[0] in '"“' or not _NOTICES[fault].search(line)
    if fault != FEW_WORDS:
        return False
    # A lone number after a line that ends in a colon is a value, and not a counter.
    if _COUNTER.fullmatch(line):
        return index > 0 and texts[index - 1].rstrip().endswith(":")
    return not _BUTTON.fullmatch(line)
