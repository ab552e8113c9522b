"""The former rules for expanding templates, for jobs that started before revision 8 of the ledger.

``render`` uses these rules for such jobs. Those jobs keep a sentence even if one of its templates is unknown,
so their sentences can lack words. The rules remain so that repairing such a job writes the same bytes again.
"""

import re

from tokenmill.data.wiki.arguments import Arguments
from tokenmill.data.wiki.french import expand_french
from tokenmill.data.wiki.templates import TEMPLATES, expand_family, write_foreign

_WITHOUT_WORDS = re.compile(
    # references and footnotes
    r"(?:sfn|efn|refn|notetag|notelist|reflist|refbegin|refend|note label|ref label|#tag:ref).*|r|rp|ref|note"
    r"|references|références|примечания|inflation[-/]fn|webarchive|wayback|dead link|[a-z]{2,3} icon|in lang"
    # requests to editors
    r"|.*\b(?:needed|inline|stub)|cn|fact|clarify|dubious|vague|who|whom|when|where|which|why|how|by whom"
    r"|according to whom|failed verification|better source|update.*|refimprove.*|unreferenced.*|more foot.*"
    r"|expand .*|cleanup.*|multiple issues|use .*|pp|pp-.*|(?:good|featured) article|short description"
    r"|unreliable source.*|verify .*|full|full citation|engvarb|bots|disambig.*"
    r"|réf(?:érence|\.) nécessaire|refnec|cita requerida|нет аи|要出典|来源请求"
    # navigation
    r"|c?main|main article|see also|further|details\d?|about|for|other uses.*|redirect\d?|distinguish|hatnote"
    r"|portal.*|commons.*|wikt?i(?:onary|quote|source|books).*|authority control|hauptartikel|siehe auch"
    r"|article détaillé|artículo principal|основная статья"
    # layout and icons
    r"|-|clear.*|anchors?|toc.*|div col.*|col-?(?:begin|end|break|\d).*|italic title|flag ?(?:icon|deco)"
    r"|legend|increase.*|decrease.*|steady|ntsh|hs|zwj|zwsp|wbr|shy|0|noteta|nowrap (?:begin|end)"
)
"""Matches the names of templates that add no words to an article."""
_GERMAN_FOREIGN = re.compile(r"[a-z]{2,3}s")
"""The German Wikipedia has a template for each language, such as enS."""


def expand_earlier(name: str, written: str, arguments: Arguments) -> str | None:
    """Return a template's marked text under the former rules, or None if the template is unknown.

    ``name`` is the normalised name of the template, and ``written`` is the name as the page spells it.
    """
    if arguments.language == "fr":
        text = expand_french(name, arguments)
        if text is not None:
            return text
    if name in TEMPLATES:
        return TEMPLATES[name](arguments) or None
    if _WITHOUT_WORDS.fullmatch(name):
        return ""
    if arguments.language == "de" and _GERMAN_FOREIGN.fullmatch(name):
        return write_foreign(arguments, 1)
    text = expand_family(name, arguments)
    # An unknown name with an upper-case prefix, such as DEFAULTSORT:, is a magic word and has no text.
    if text is None and ":" in name and written.partition(":")[0].isupper():
        return ""
    return text
