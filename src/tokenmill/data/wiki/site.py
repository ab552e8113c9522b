"""Read the description of a wiki (its language, address and namespaces) from the header of its dump.

The wiki reader uses ``WikiSite`` for page URLs and licences, and ``render`` uses it to classify links and
templates.
"""

import functools
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote
from xml.etree import ElementTree

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import FormatError, InputError

# MediaWiki's numbers of the namespaces.
_MEDIA = -2
_FILE = 6
_TEMPLATE = 10
_CATEGORY = 14
_ROOT = lazy_pattern(rb"<mediawiki[\s>]")
_HEAD_END = lazy_pattern(rb"(?<=</siteinfo>)|<page>|</mediawiki>")
_SHARE_ALIKE = lazy_pattern(
    r"https?://[\w.-]+\.(?:wikipedia|wiktionary|wikibooks|wikiquote|wikisource|wikiversity|wikivoyage)\.org/"
)
"""Matches the URLs of the Wikimedia projects whose texts are under CC BY-SA."""
_VERSION_4_SINCE = "2023-06-07"
"""Wikimedia's Terms of Use of that day moved new edits from version 3.0 of the licence to 4.0.

Source: the Foundation's announcement, quoted in "News and notes" of The Signpost, 19 June 2023.
"""
_UNESCAPED = ";@$!*(),/~:"
"""Characters that MediaWiki does not escape in the address of a page."""
_MEDIA_FILE = lazy_pattern(
    r"\.(?:jpe?g|png|gif|svg|tiff?|webp|xcf|og[gav]|webm|mpe?g|mp3|midi?|wav|flac|opus|pdf|djvu|stl)$"
)
_LANGUAGE = lazy_pattern(r"(?!doi$|hdl$|rfc$|iso$|voy$|mw$|wmf$|wp$)[a-z]{2,3}(?:-[a-z]+)*|simple")
"""Matches the prefix of a link to another language, except for look-alikes such as "doi"."""


@dataclass(frozen=True, kw_only=True)
class WikiSite:
    """The properties of a wiki. For a dump without ``siteinfo``, only the language is known."""

    name: str = ""
    """The name of the wiki's database, such as ``enwiki``."""
    language: str = ""
    main_page: str = ""
    """The URL of the wiki's main page."""
    namespaces: dict[str, int] = field(default_factory=dict)
    """Maps each lower-case namespace name to its number."""

    def page_url(self, title: str) -> str:
        """Return the URL of a page, or "" if the dump does not state the wiki's address."""
        if not self.main_page:
            return ""
        path = quote(title.replace(" ", "_"), safe=_UNESCAPED)
        if project := _SHARE_ALIKE.match(self.main_page):
            return f"{project[0]}wiki/{path}"
        if "title=" in self.main_page:
            return f"{self.main_page.partition('title=')[0]}title={path}"
        return f"{self.main_page.rpartition('/')[0]}/{path}"

    def find_licence(self, date: str) -> dict[str, Any]:
        """Return the licence metadata for a revision of a given date.

        Dumps do not state a licence, so it is known only for Wikimedia's projects.
        """
        if not _SHARE_ALIKE.match(self.main_page):
            return {}
        version = "4.0" if date >= _VERSION_4_SINCE else "3.0"
        url = f"https://creativecommons.org/licenses/by-sa/{version}/"
        return {"licence": f"CC-BY-SA-{version}", "licence_urls": [url]}

    def find_namespace(self, title: str) -> int:
        """Return the number of a title's namespace."""
        prefix, colon, _ = title.partition(":")
        return self.namespaces.get(normalize_name(prefix), 0) if colon else 0

    def is_hidden_link(self, target: str, *, has_label: bool) -> bool:
        """Return whether a link adds no words to the text: a file, a category or another language."""
        prefix, colon, rest = target.strip().partition(":")
        if not (prefix and colon):
            return False
        name = normalize_name(prefix)
        number = self.namespaces.get(name)
        if name == "media" or number == _MEDIA:
            return False
        if number in (_FILE, _CATEGORY) or name in ("file", "image", "category"):
            return True
        # Dumps do not list the aliases of namespaces, such as Bild for Datei. Recognize files by their
        # extension, and categories from a table of names.
        if _MEDIA_FILE.search(rest.lower()) or self.language in _read_category_names().get(name, ()):
            return True
        return number is None and not has_label and _LANGUAGE.fullmatch(prefix) is not None

    def template_name(self, written: str) -> str:
        """Return a template's name in lower case, without its namespace."""
        name = normalize_name(written)
        prefix, colon, rest = name.partition(":")
        if colon and (
            prefix in ("template", "subst", "safesubst") or self.namespaces.get(prefix) == _TEMPLATE
        ):
            return rest.strip()
        return name


def normalize_name(name: str) -> str:
    """Return a name in lower case, with each run of underscores and whitespace as a single space."""
    return " ".join(name.replace("_", " ").lower().split())


@functools.cache
def _read_category_names() -> dict[str, list[str]]:
    """Map each name of the category namespace to the languages that accept it."""
    lines = Path(__file__).with_name("category_names.txt").read_text("utf-8").splitlines()
    rows = (line.split("\t") for line in lines if not line.startswith("#"))
    return {name: languages.split() for languages, name in rows}


def read_site(head: bytes, url: str) -> WikiSite:
    """Parse the header of a dump (the XML before its first page) into a ``WikiSite``.

    Raises:
        InputError: the file is XML, but not a MediaWiki dump.
        FormatError: the header is damaged or incomplete.
    """
    start = _ROOT.search(head)
    if start is None and head.strip():
        raise InputError(
            "an XML file is not a MediaWiki dump",
            where=url,
            expected="<mediawiki> at its start, as in enwiki-latest-pages-articles-multistream.xml.bz2",
            got=repr(head[:60].decode(errors="replace")),
            fix="remove the file from the input, or skip such files: "
            "--set jobs.JOB.config.reader.input_kind=documents",
        )
    end = _HEAD_END.search(head, start.start()) if start else None
    xml = head[start.start() : end.start()] + b"</mediawiki>" if start and end else b""
    try:
        root = ElementTree.fromstring(xml)  # noqa: S314  # without the prologue no entity can be declared
        namespaces = {
            normalize_name(namespace.text): int(namespace.get("key", ""))
            for namespace in root.iterfind("{*}siteinfo/{*}namespaces/{*}namespace")
            if namespace.text
        }
    except (ElementTree.ParseError, ValueError) as error:
        raise FormatError(
            "the header of a MediaWiki dump is damaged or truncated",
            where=url,
            expected="<mediawiki> and a whole <siteinfo>",
            got=str(error) if end else f"{len(head):,} readable bytes",
            fix="download it again, and compare its checksum with the published one",
        ) from error
    return WikiSite(
        name=root.findtext("{*}siteinfo/{*}dbname", "").strip(),
        language=root.get("{http://www.w3.org/XML/1998/namespace}lang", "").lower(),
        main_page=root.findtext("{*}siteinfo/{*}base", "").strip(),
        namespaces=namespaces,
    )
