"""Replace internal parts of trafilatura while a page is extracted.

The original parts are put back after each page, so other users of trafilatura in the process are unaffected,
unless they run in another thread.
"""

import contextlib
import importlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import trafilatura

from tokenmill.base.internals import is_tested_release, warn_of_fallback
from tokenmill.data.extraction.shortcuts import fallbacks
from tokenmill.data.extraction.shortcuts.marks import Marks, UnknownExpressionError

TESTED_RELEASES = ("2.3.1", "2.4.0")
"""Before adding a release, read its changes for the assumptions that ``marks`` and ``fallbacks`` state.

After adding it, run ``python -m tools.compare.same_text``.
"""
_XPATH_LISTS = {
    "RAW_TREE_PRUNE_XPATH": ("core",),
    "REMOVE_COMMENTS_AND_LISTS_XPATH": ("core",),
    "REMOVE_COMMENTS_XPATH": ("core",),
    "BODY_XPATH": ("main_extractor",),
    "OVERALL_DISCARD_XPATH": ("main_extractor", "external"),
    "DISCARD_IMAGE_ELEMENTS": ("main_extractor",),
    "TEASER_DISCARD_XPATH": ("main_extractor",),
    "PRECISION_DISCARD_XPATH": ("main_extractor",),
}
"""The lists of XPath expressions that are applied to every page, each with the modules that import it."""
_CONTROL_BYTES = bytes(code for code in range(32) if chr(code) not in "\t\n\r")

Replacements = Mapping[tuple[Any, str], object]
"""New values, by the module and the name of the part that they replace."""


def build_replacements() -> Replacements:
    """Build the faster parts. There are none for an unknown release of trafilatura, which is logged."""
    if not is_tested_release("trafilatura", TESTED_RELEASES):
        return {}
    core, external, utils, xpaths = map(_import, ("core", "external", "utils", "xpaths"))
    marks = Marks()
    replacements: dict[tuple[Any, str], object] = {}
    for name, modules in _XPATH_LISTS.items():
        expressions = [_translate(marks, expression, name) for expression in getattr(xpaths, name)]
        replacements |= {(_import(module), name): expressions for module in modules}

    run_extractors = core.trafilatura_sequence

    def mark_and_extract(tree: Any, *arguments: Any) -> Any:
        marks.add_to(tree)
        return run_extractors(tree, *arguments)

    replacements[core, "trafilatura_sequence"] = mark_and_extract
    if trafilatura.__version__ == "2.3.1":  # from 2.4 on, trafilatura makes this check itself
        replacements[utils, "INVALID_XML_CHARS"] = _InvalidCharacters(utils.INVALID_XML_CHARS)
    return replacements | fallbacks.build_replacements(core, external, marks)


@contextlib.contextmanager
def replaced(replacements: Replacements) -> Iterator[None]:
    """Put the replacements in place for the duration of a ``with`` block."""
    originals = {(module, name): getattr(module, name) for module, name in replacements}
    try:
        _assign(replacements)
        yield
    finally:
        _assign(originals)


def _assign(values: Replacements) -> None:
    for (module, name), value in values.items():
        setattr(module, name, value)


def _import(module: str) -> Any:
    return importlib.import_module(f"trafilatura.{module}")


def _translate(marks: Marks, expression: Any, list_name: str) -> Callable[[Any], Any]:
    """Return an expression that tests marks, or the expression itself if it cannot be translated."""
    original: Callable[[Any], Any] = expression
    path = getattr(expression, "path", "")
    if "@" not in path:  # it tests no attribute
        return original
    try:
        return marks.translate(path)
    except UnknownExpressionError:
        warn_of_fallback(f"trafilatura.xpaths.{list_name}")
        return original


class _InvalidCharacters:
    """Stands in for the pattern of the characters that XML forbids, and skips the many pages without any."""

    def __init__(self, pattern: Any) -> None:
        self._pattern = pattern

    def sub(self, replacement: str, text: str) -> str:
        """Replace the forbidden characters of a text."""
        data = text.encode("utf-8", "surrogatepass")
        has_controls = len(data.translate(None, _CONTROL_BYTES)) < len(data)
        if has_controls or "\ufffe" in text or "\uffff" in text:
            text = self._pattern.sub(replacement, text)
        return text
