"""The wiki that the head of a dump describes: language, address and namespaces."""

import functools
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote
from xml.etree import ElementTree

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import FormatError, InputError

__all__: list[str] = []

_MEDIA, _FILE, _TEMPLATE, _CATEGORY = -2, 6, 10, 14
_ROOT = lazy_pattern(rb"<mediawiki[\s>]")
_HEAD_END = lazy_pattern(rb"(?<=</siteinfo>)|<page>|</mediawiki>")
_SHARE_ALIKE = lazy_pattern(
    r"https?://[\w.-]+\.(?:wikipedia|wiktionary|wikibooks|wikiquote|wikisource|wikiversity|wikivoyage)\.org/"
)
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


@dataclass(frozen=True, kw_only=True)
class WikiSite:
    """A wiki; a dump without ``siteinfo`` gives only the language."""

    name: str = ""
    """Name of its database, such as ``enwiki``."""
    language: str = ""
    main_page: str = ""
    """URL of its main page."""
    namespaces: dict[str, int] = field(default_factory=dict)
    """Name in lower case -> number."""

    def page_url(self, title: str) -> str:
        """Return the URL of a page; empty if the dump names no address."""
        if not self.main_page:
            return ""
        path = quote(title.replace(" ", "_"), safe=_UNESCAPED)
        if project := _SHARE_ALIKE.match(self.main_page):
            return f"{project[0]}wiki/{path}"
        if "title=" in self.main_page:
            return f"{self.main_page.partition('title=')[0]}title={path}"
        return f"{self.main_page.rpartition('/')[0]}/{path}"

    def find_licence(self, date: str) -> dict[str, Any]:
        """Return the metadata about a revision's licence. Dumps state none, so only Wikimedia's is known."""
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
        """Return whether a link puts no words into the text: a file, a category, or another language."""
        prefix, colon, rest = target.strip().partition(":")
        if not (prefix and colon):
            return False
        name = normalize_name(prefix)
        number = self.namespaces.get(name)
        if name == "media" or number == _MEDIA:
            return False
        if number in (_FILE, _CATEGORY) or name in ("file", "image", "category"):
            return True
        # Dumps list no aliases, such as Bild for Datei. Those of files show by the extension.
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
    """Return a name in lower case, with single spaces for underscores and white space."""
    return " ".join(name.replace("_", " ").lower().split())


@functools.cache
def _read_category_names() -> dict[str, list[str]]:
    """Return the languages that accept each name of the namespace of categories."""
    lines = Path(__file__).with_name("category_names.txt").read_text("utf-8").splitlines()
    rows = (line.split("\t") for line in lines if not line.startswith("#"))
    return {name: languages.split() for languages, name in rows}


def read_site(head: bytes, url: str) -> WikiSite:
    """Return the wiki that the XML before the first page describes.

    Raises:
        InputError: the file is other XML.
        FormatError: the head is damaged or incomplete.
    """
    start = _ROOT.search(head)
    if start is None and head.strip():
        raise InputError(
            "an XML file that is no MediaWiki dump",
            where=url,
            expected="<mediawiki> at its start, as in enwiki-latest-pages-articles-multistream.xml.bz2",
            got=repr(head[:60].decode(errors="replace")),
            fix="leave it out of the input, or read it as it is: --set jobs.JOB.config.reader.format=text",
        )
    end = _HEAD_END.search(head, start.start()) if start else None
    xml = head[start.start() : end.start()] + b"</mediawiki>" if start and end else b""
    try:
        root = ElementTree.fromstring(xml)  # noqa: S314  # without the prologue no entity can be declared
        namespaces = {
            normalize_name(each.text): int(each.get("key", ""))
            for each in root.iterfind("{*}siteinfo/{*}namespaces/{*}namespace")
            if each.text
        }
    except (ElementTree.ParseError, ValueError) as error:
        raise FormatError(
            "the head of a MediaWiki dump is damaged or cut off",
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
