"""Read a web page's licence from its ``rel="license"`` links (HTML standard; RFC 4946) and meta tags.

``signals`` adds the result to a document's metadata, and the ``consent`` filter selects by it. A plain link
to a Creative Commons licence is often just the credit of a photo, so such links are recorded separately, as
``linked_licences``.
"""

import contextlib
import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import urljoin

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.terms_of_use.tags import Tag

OTHER = "other"
"""The name for a licence whose URL is not recognised. It is often a site's own terms."""
_CC_KINDS = ("BY", "BY-SA", "BY-ND", "BY-NC", "BY-NC-SA", "BY-NC-ND")
_SITE = r"(?:https?:)?//(?:www\.)?"
_CC = lazy_pattern(_SITE + r"creativecommons\.org/licen[cs]es/([a-z-]+)(?:/([1-4]\.[015]))?")
_KNOWN = {
    "CC0-1.0": lazy_pattern(_SITE + r"creativecommons\.org/publicdomain/zero\b"),
    "CC-PDM-1.0": lazy_pattern(_SITE + r"creativecommons\.org/publicdomain/mark\b"),
    "CC-PDDC": lazy_pattern(_SITE + r"creativecommons\.org/licenses/publicdomain\b"),
    "GFDL": lazy_pattern(_SITE + r"gnu\.org/(?:copyleft|licenses)/fdl\b"),
    "MIT": lazy_pattern(_SITE + r"opensource\.org/licenses?/mit(?:-license|/|$)"),
    "Apache-2.0": lazy_pattern(_SITE + r"apache\.org/licenses/license-2\.0"),
    "OGL-UK": lazy_pattern(_SITE + r"nationalarchives\.gov\.uk/doc/open-government-licence\b"),
}
_META_NAMES = ("license", "licence", "dc.license", "dcterms.license")
_RIGHTS_NAMES = ("dc.rights", "dc.rights.uri", "dcterms.rights")
"""Meta tags that mostly hold a copyright line. They count only if they name a known licence."""


def family_of(licence: str) -> str:
    """Return the name of a licence without its version."""
    return re.sub(r"-\d\.\d$", "", licence)


FAMILIES = (*(f"CC-{kind}" for kind in _CC_KINDS), *map(family_of, _KNOWN), OTHER)


def identify_licence(url: str) -> str:
    """Return the SPDX name of the licence at a URL, without a jurisdiction, or ``OTHER`` if unknown.

    >>> identify_licence("//creativecommons.org/licenses/by-sa/3.0/de/"), identify_licence("/terms")
    ('CC-BY-SA-3.0', 'other')
    """
    url = url.lower()
    if match := _CC.match(url):
        kind = match[1].upper().replace("ND-NC", "NC-ND")
        if kind in _CC_KINDS:
            return f"CC-{kind}-{match[2]}" if match[2] else f"CC-{kind}"
    return next((name for name, pattern in _KNOWN.items() if pattern.match(url)), OTHER)


def read_licence(tags: Iterable[Tag], page_url: str) -> dict[str, Any]:
    """Return the licence metadata that a page's tags state. Several licences are joined by ``AND``."""
    declared: dict[str, str] = {}  # the first URL of each declared licence
    linked = set()
    for tag, attributes in tags:
        url = attributes.get("content" if tag == "meta" else "href", "")
        licence = identify_licence(url)
        if tag == "meta":
            name = attributes.get("name", "").lower()
            if url and (name in _META_NAMES or (name in _RIGHTS_NAMES and licence != OTHER)):
                declared.setdefault(licence, url)
        elif url and "license" in attributes.get("rel", "").lower().split():
            declared.setdefault(licence, absolute_url(page_url, url))
        elif licence.startswith("CC"):
            linked.add(licence)
    found = {
        "licence": " AND ".join(sorted(declared)),
        "licence_urls": [declared[name] for name in sorted(declared)],
        "linked_licences": sorted(linked - declared.keys()),
    }
    return {key: value for key, value in found.items() if value}


def absolute_url(base: str, reference: str) -> str:
    """Resolve a possibly relative URL against ``base``. A malformed one is returned unchanged."""
    with contextlib.suppress(ValueError):
        return urljoin(base, reference)
    return reference
