"""Spare work in Readability and jusText, with which trafilatura compares the result of its own extractor.

trafilatura runs Readability on every page, but takes its text only if that is more than twice as long as its
own, or if its own has too few paragraphs. Readability only removes text from a page. So if the whole page has
too little text left to win, the rest of Readability's work can be skipped.
"""

from functools import cache
from typing import Any

from lxml import etree, html

from tokenmill.data.extraction.shortcuts.marks import Marks

_LENGTH_RATIO = 2
"""Readability's text replaces trafilatura's own if it is more than this many times as long."""
_RAW_TEXT_TAGS = ("xmp", "plaintext", "noembed", "noframes")
"""Elements whose text can grow when Readability's result is written as XML and parsed again as HTML."""
_CONTROL_SPACES = "\x0b\x0c\x1c\x1d\x1e\x1f"
"""Characters that count as white space in a page, but may be replaced by others when it is written as XML."""
_UNREAD_TAGS = ("script", "style", "fencedframe")
_VIDEO_TEXT = "VIDEO"
"""The text that Readability may write into an ``iframe``."""
_has_paragraph_text = etree.XPath("boolean(descendant::p/descendant::text())")


class _Comparison:
    """Wraps trafilatura's comparison of its own result with those of Readability and jusText."""

    def __init__(self, external: Any, marks: Marks) -> None:
        self._compare = external.compare_extraction
        self._run_readability = external.try_readability
        self._marks = marks
        self._max_losing_length = 0  # in the current comparison; 0 if a text of any length may win

    def compare(self, *arguments: Any) -> Any:
        """Compare the extractors, after noting how long Readability's text must be to win."""
        body, text, options = arguments[-3:]  # the trees before these differ between releases
        has_paragraphs = _has_paragraph_text(body) and _count(body, "table") <= _count(body, "p")
        # In recall mode, trafilatura has further reasons to prefer Readability.
        is_decided_by_length = has_paragraphs and options.focus != "recall"
        self._max_losing_length = _LENGTH_RATIO * len(text) if is_decided_by_length else 0
        return self._compare(*arguments)

    def run_readability(self, tree: Any) -> Any:
        """Return Readability's result, or an empty element if that result would be discarded anyway."""
        if self._cannot_win(tree):
            return html.HtmlElement()
        self._marks.remove_from(tree)  # Readability writes the tree as text and parses it again
        return self._run_readability(tree)

    def _cannot_win(self, tree: Any) -> bool:
        if not self._max_losing_length or _count(tree, *_RAW_TEXT_TAGS):
            return False
        # Readability begins with this step too, so the tree stays good for it.
        try:
            for element in list(tree.iterdescendants(*_UNREAD_TAGS)):
                element.drop_tree()
        except ValueError:  # lxml refuses to store a control character, and Readability would give up here
            return True
        text = tree.text_content()
        if any(character in text for character in _CONTROL_SPACES):
            return False
        max_length = len(" ".join(text.split())) + _count(tree, "iframe") * (len(_VIDEO_TEXT) + 1)
        return max_length <= self._max_losing_length


def _count(tree: Any, *tags: str) -> int:
    return sum(1 for _ in tree.iter(*tags))


def build_replacements(core: Any, external: Any, marks: Marks) -> dict[tuple[Any, str], object]:
    """Build the faster parts for trafilatura's modules ``core`` and ``external``."""
    comparison = _Comparison(external, marks)
    replacements: dict[tuple[Any, str], object] = {
        (core, "compare_extraction"): comparison.compare,
        (external, "try_readability"): comparison.run_readability,
    }
    if hasattr(external, "JT_STOPLIST"):  # from 2.4 on, trafilatura has its own jusText
        # jusText hashes the stop words of all languages for every page. Only a frozenset caches its hash.
        load_stop_words = external.jt_stoplist_init
        replacements[external, "JT_STOPLIST"] = None
        replacements[external, "jt_stoplist_init"] = cache(lambda: frozenset(load_stop_words()))
    return replacements
