"""The HTML extractors that the child process can run, by name.

An extractor is a function from a page's HTML to its main text, which is empty if there is none.

Barbaresi 2021, "Trafilatura", ACL demo; Bevendorff et al. 2018, "Elastic ChatNoir" (Resiliparse).
"""

import importlib
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.base.internals import has_internal
from tokenmill.data.extraction.agreement import consensus_extractor
from tokenmill.data.extraction.article import article, marked_article
from tokenmill.data.extraction.prepare import prepare_html, restore_text
from tokenmill.data.extraction.tables import without_layout

Extractor = Callable[[str], str]


def extractor_of(name: str, options: frozenset[str]) -> Extractor:
    """Build an extractor.

    Args:
        name: a key of ``EXTRACTORS``, or the dotted name of a function like its values.
        options: any of ``precision`` (prefer losing text to keeping boilerplate), and ``tables``,
            ``comments`` and ``alt_texts`` (keep them).

    Raises:
        MissingExtraError: a package is not installed.
    """
    if name in EXTRACTORS:
        return EXTRACTORS[name](options)
    module, _, function = name.rpartition(".")
    make: Callable[[frozenset[str]], Extractor] = getattr(importlib.import_module(module), function)
    return make(options)


def trafilatura(options: frozenset[str]) -> Extractor:
    """Build the trafilatura extractor, without its duplicate check, which depends on earlier pages."""
    package = optional("trafilatura", "HTML extraction")
    logging.getLogger("trafilatura").setLevel(logging.CRITICAL)  # pages without text are counted elsewhere
    # deferred: it imports lxml, which is optional
    from tokenmill.data.extraction.shortcuts.replacements import build_replacements, replaced

    _disable_class_lookup()
    replacements = build_replacements()
    arguments = {
        "favor_precision": "precision" in options,
        "include_tables": "tables" in options,
        "include_comments": False,
        "deduplicate": False,
    }

    def extract(html: str) -> str:
        with replaced(replacements):
            return package.extract(html, **arguments) or ""

    return extract


def _disable_class_lookup() -> None:
    """Skip the parser's per-element class lookup in Python, which trafilatura does not need."""
    etree = optional("lxml.etree", "HTML extraction")
    html = optional("lxml.html", "HTML extraction")
    if not has_internal("trafilatura.utils"):
        return
    parser: Any = getattr(optional("trafilatura.utils", "HTML extraction"), "HTML_PARSER", None)
    if parser is not None:  # from 2.4 on, trafilatura shares no parser and does this itself
        parser.set_element_class_lookup(
            etree.ElementDefaultClassLookup(
                element=html.HtmlElement,
                comment=html.HtmlComment,
                pi=html.HtmlProcessingInstruction,
                entity=html.HtmlEntity,
            )
        )


def fast(options: frozenset[str]) -> Extractor:
    """Build tokenmill's own learned extractor."""
    from tokenmill.data.extraction.fast.text import main_text  # deferred: other extractors need no numpy

    return partial(main_text, tables="tables" in options)


def resiliparse(options: frozenset[str]) -> Extractor:
    """Build the extractor that returns Resiliparse's main content."""
    html2text = optional("resiliparse.extract.html2text", "HTML extraction")
    keep_flags = {name: name in options for name in ("alt_texts", "comments")}

    def extract(html: str) -> str:
        text: str = html2text.extract_plain_text(html, main_content=True, **keep_flags)
        return text

    return extract


def article_alone(options: frozenset[str]) -> Extractor:
    """Return the ``article`` extractor, which has no options."""
    return article


def best(options: frozenset[str]) -> Extractor:
    """Build the extractor that keeps the text on which trafilatura, resiliparse and article agree.

    Code and data tables are kept as they are.
    """
    trafilatura_text = trafilatura(options)
    agreed_text = consensus_extractor(
        lambda html: without_layout(trafilatura_text(html)), marked_article, resiliparse(options)
    )
    return lambda html: restore_text(agreed_text(prepare_html(html)))


EXTRACTORS: Mapping[str, Callable[[frozenset[str]], Extractor]] = {
    "trafilatura": trafilatura,
    "fast": fast,
    "resiliparse": resiliparse,
    "article": article_alone,
    "best": best,
}
