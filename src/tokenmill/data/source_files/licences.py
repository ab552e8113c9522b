"""Recognise the licences named by SPDX tags, standard notices, sentences and package manifests.

``licence_scope`` combines these findings into the licence of each file. Licence texts and standard notices
are recognised by ``licenseclassifier``, a port of Google's licensecheck. That library does not detect a
sentence such as "released under the GPL", so this module searches for such sentences itself. When in doubt,
licences are joined by AND, because wrongly dropping a file costs little.
"""

import configparser
import functools
import json
import posixpath
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional
from tokenmill.data.filters.code_languages import language_of
from tokenmill.data.filters.code_origin import is_allowed
from tokenmill.data.filters.licence_names import find_id

UNKNOWN = "LicenseRef-unknown"
"""The id for terms that are not understood."""
RESTRICTED = "LicenseRef-restricted"
"""The id for terms that are known to restrict use, such as "non-commercial use only"."""
_MANIFESTS = ("pyproject.toml", "PKG-INFO", "setup.cfg", "Cargo.toml", "package.json", "composer.json")
_LICENCE_NAME = lazy_pattern(r"(?i)(?:\w+[-_.])?(?:(?:un)?licen[cs]es?|copying\d?|copyright)(?:[-_.].*)?")
_PROSE = ("", "Text", "Markdown", "reStructuredText", "Roff Manpage")
"""The languages that a licence file may have. A file such as license.py is code instead."""
_SAME_TERMS = {"Python-2.0.1": "Python-2.0"}
"""Ids that the classifier gives, each with the id that is used for it instead."""
_SPDX_TAG = lazy_pattern(r"SPDX-Licen[cs]e-Identifier:[ \t]*([\w(][\w.+:() \t-]{0,300})", re.IGNORECASE)
_WORD = lazy_pattern(r"[^\s()]+")
"""Matches an id or an operator in an SPDX expression."""
_GAP = r"[\s#*/;!%|>-]{1,40}"
"""Matches the space between two words of a comment, which may include a line break and comment markers."""
_COPYLEFT = (
    ("AGPL", r"a-?gpl|affero"),
    ("LGPL", r"l-?gpl|(?:lesser|library) (?:gnu )?(?:general public|gpl)"),
    ("GPL", r"gpl(?![a-uw-z_])|general public licen|gnu public licen"),
    ("GFDL", r"gfdl|free documentation licen"),
    ("MPL", r"(?-i:MPL)(?![a-uw-z_])|mozilla public"),
    ("EPL", r"(?-i:EPL)(?![a-uw-z_])|eclipse public"),
    ("EUPL", r"eupl|european union public"),
    ("CDDL", r"cddl|common development and distribution"),
    ("CC-BY-SA", r"cc by sa|attribution share-?alike"),
)
"""The copyleft licence families, each with a pattern for its names."""
_FAMILY = "|".join(f"(?P<{name.replace('-', '_')}>{words})" for name, words in _COPYLEFT)
COPYLEFT_NAME = lazy_pattern(rf"\b(?:{_FAMILY})".replace(" ", _GAP), re.IGNORECASE)
_GRANT = lazy_pattern(
    r"(?i)\bunder\b|licen[cs]ed?[\W_]{0,4}[:=]|@licen[cs]e|\bsubject to\b|\bcovered by\b|\(c\)"
)
"""Matches the words that turn a following licence name into a grant, such as "under"."""
_RESTRICTION = lazy_pattern(
    (
        r"commons clause|(?:non-?commercial|research|academic) (?:use|purposes) only|not for commercial use"
        r"|proprietary and confidential|confidential and proprietary|cc by nc|attribution non-?commercial"
    ).replace(" ", _GAP),
    re.IGNORECASE,
)
_CUES = (
    "gpl",
    "general public",
    "affero",
    "gfdl",
    "free documentation",
    "mozilla public",
    "mpl-",
    "mpl ",
    "eclipse public",
    "epl-",
    "eupl",
    "union public",
    "cddl",
    "common development",
    "by-sa",
    "alike",
    "gnu ",
    "public licen",
)
"""Substrings that prefilter texts for ``COPYLEFT_NAME``, because searching for them is much faster.

A text that has none of them is not searched for a sentence that grants a copyleft licence.
"""
_HEAD_CUE = lazy_pattern(r"(?i)licen[cs]|permission (?:is|to)|redistribution")
"""The slow classifier runs on the start of a source file only if this pattern matches there."""
_HEAD_CHARACTERS = 5000
"""The length of a file's start, where its own SPDX tag, licence notice and copyright are expected."""
MAX_LICENCE_CHARACTERS = 300_000
MAX_POINTER_CHARACTERS = 300
"""A licence file up to this length that names no licence is taken as a pointer to another file."""
_GRANT_CONTEXT_CHARACTERS = 100
"""Number of characters before a licence name that are searched for the words of a grant."""
_HOLDER = lazy_pattern(r"(?im)^\W{0,8}copyright\b(?=.{0,12}(?:\(c\)|©|\d{4}))(.{0,200})")
_NO_NAMES = frozenset(
    """all and authors com contributors developers gmail inc llc ltd name org present project reserved
    rights team the year""".split()  # noqa: SIM905
)
"""Words in copyright lines that do not identify a copyright holder."""


def join_licences(expressions: Iterable[str]) -> str:
    """Join SPDX expressions by AND, dropping empty and repeated ones.

    >>> join_licences(["MIT", "", "GPL-2.0 OR ISC", "MIT AND Zlib"])
    '(GPL-2.0 OR ISC) AND MIT AND Zlib'
    """
    distinct = set(filter(None, expressions))
    if len(distinct) == 1:
        return distinct.pop()
    terms: set[str] = set()
    for expression in distinct:
        is_choice = " or " in expression.lower()
        terms.update([f"({expression})"] if is_choice else expression.split(" AND "))
    return " AND ".join(sorted(terms))


def find_stated_licence(text: str, inherited: str) -> str:
    """Return the licences that a file states, joined with its folder's licence ``inherited``.

    An SPDX tag near the top of the file replaces the inherited licence.
    """
    lower = text.lower()
    tags = list(find_tags(text)) if "spdx-licen" in lower else []
    # A tag further down belongs to a pasted snippet or a template. It is added, but does not replace the
    # inherited licence.
    head_tags = [tag for start, tag in tags if start < _HEAD_CHARACTERS]
    declared = join_licences([*(head_tags or [inherited]), *(tag for _, tag in tags)])

    # Add the licences of standard notices, of sentences that grant one, and any restriction.
    head = text[:_HEAD_CHARACTERS]
    notices = classify(head) if _HEAD_CUE.search(head) else []
    names = [name for name, _, _ in notices] + list(_find_grants(text, lower, notices))
    if _RESTRICTION.search(head):
        names.append(RESTRICTED)
    return add_unnamed(declared, names)


def find_tags(text: str) -> Iterator[tuple[int, str]]:
    """Yield the position and the expression of each SPDX tag."""
    for match in _SPDX_TAG.finditer(text):
        tag = match[1].rstrip(" \t-.")
        if not _is_expression(tag):
            # Prose follows the tag. Its first word is still a licence.
            tag = tag.replace("(", " ").split(" ")[0] or UNKNOWN
        yield match.start(), tag


def _is_expression(text: str) -> bool:
    try:
        is_allowed(text, frozenset())
    except (ValueError, RecursionError):
        return False
    return True


def classify(text: str) -> list[tuple[str, int, int]]:
    """Return the id, start and end of each licence text or standard notice that occurs in a text."""
    classifier = optional("licenseclassifier", "recognising licences", "code")
    matches = classifier.identify_license(text, coverage_threshold=0.0)
    return [(_SAME_TERMS.get(match.id, match.id), match.start, match.end) for match in matches]


def _find_grants(text: str, lower: str, known: list[tuple[str, int, int]]) -> Iterator[str]:
    """Yield the family of each copyleft licence that a sentence outside the ``known`` spans grants."""
    if not any(cue in lower for cue in _CUES):
        return
    previous_end = -_GRANT_CONTEXT_CHARACTERS
    for match in COPYLEFT_NAME.finditer(text):
        is_same_name = match.start() - previous_end < 12  # "Affero" is followed by "General Public License"
        previous_end = match.end()
        if is_same_name or any(start <= match.start() < stop for _, start, stop in known):
            continue
        if _GRANT.search(text, max(0, match.start() - _GRANT_CONTEXT_CHARACTERS), match.start()):
            yield name_family(match)


def name_family(match: re.Match[str]) -> str:
    """Return the ``LicenseRef-`` id of the licence family that ``COPYLEFT_NAME`` has matched."""
    return "LicenseRef-" + str(match.lastgroup).replace("_", "-")


def add_unnamed(declared: str, found: Iterable[str]) -> str:
    """Add to an SPDX expression, by AND, the ``found`` licences that it does not name yet.

    Licences that it already names are skipped, so that a choice (OR) remains a choice.
    """
    named = {_family(word) for word in _WORD.findall(declared)}
    return join_licences([declared, *(name for name in found if _family(name) not in named)])


def _family(name: str) -> str:
    """Return the key by which licences are compared, which ignores a copyleft licence's version.

    Notices are often vaguer about the version than a declaration is.
    """
    stem = re.sub(r"-\d.*", "", name.removeprefix("LicenseRef-"))
    return stem if any(stem == family for family, _ in _COPYLEFT) else name.lower()


def states_licence(path: str) -> bool:
    """Return whether a path is a licence file, a package manifest or a NOTICE in a subfolder."""
    return posixpath.basename(path) in _MANIFESTS or is_licence_file(path) or is_inner_notice(path)


def is_inner_notice(path: str) -> bool:
    """Return whether a path is a NOTICE file in a subfolder.

    Such a file concerns the files next to it, while a top-level NOTICE lists all of a project's dependencies.
    """
    return bool(re.search(r"/NOTICE(\.txt|\.md)?$", path))


def is_licence_file(path: str) -> bool:
    """Return whether a file has the name of a licence text."""
    folder, name = posixpath.split(path)
    is_named = posixpath.basename(folder) == "LICENSES" or _LICENCE_NAME.fullmatch(name)
    return bool(is_named) and language_of(name) in _PROSE


@dataclass(frozen=True)
class FolderTerms:
    """The licence and the copyright holders of a folder."""

    licence: str = ""
    holders: frozenset[str] = frozenset()
    """The words of the holders' names in the copyright lines of the folder's licence files."""
    is_foreign: bool = False
    """Whether the folder seems to be a copy of another project, because it shares no holder with its parent.
    """
    source: str = ""
    """The path of the file that decides the licence."""
    docs_licence: str = ""
    """An additional licence that applies only to documentation files."""
    docs_source: str = ""
    """The path of the file that states ``docs_licence``."""

    def is_foreign_file(self, text: str, licence: str) -> bool:
        """Return whether a file has both another licence and other copyright holders than its folder."""
        if not self.holders or set(_WORD.findall(licence)) <= set(_WORD.findall(self.licence)):
            return False
        file_holders = find_holders(text[:_HEAD_CHARACTERS])
        return bool(file_holders) and file_holders.isdisjoint(self.holders)


def find_holders(text: str) -> frozenset[str]:
    """Return the lower-case words of the holders' names in a text's copyright lines."""
    # Skip the Free Software Foundation, which holds the copyright of the GPL's text, whoever uses it.
    lines = " ".join(line for line in _HOLDER.findall(text) if "Free Software F" not in line)
    return frozenset(re.findall(r"[^\W\d_]{3,}", lines.lower())) - _NO_NAMES


@functools.lru_cache(maxsize=64)
def find_named_licences(text: str) -> tuple[str, ...]:
    """Return the licences that a licence file or a NOTICE quotes or grants, ignoring any other terms."""
    matches = classify(text)
    found = [name for name, _, _ in matches] + [tag for _, tag in find_tags(text)]
    # The Python licence is exempt, because its history section discusses the GPL.
    if not any(name.startswith(("Python-", "PSF-")) for name in found):
        found += _find_grants(text, text.lower(), matches)
    if not found and len(text) <= MAX_POINTER_CHARACTERS:  # the file may be just a name, such as "GPLv3"
        found += map(name_family, COPYLEFT_NAME.finditer(text))
    if _RESTRICTION.search(text):
        found.append(RESTRICTED)
    return tuple(found)


def read_manifest(name: str, text: str, unknown: str = "") -> str:
    """Return the licence that a package manifest declares, or "" if it declares none.

    If the declaration is not a recognised licence, the value of ``unknown`` is returned.
    """
    try:
        value = _find_declaration(name, text)
    except (ValueError, AttributeError, RecursionError, configparser.Error):
        return ""

    # Reduce the declaration to a short string.
    if isinstance(value, Mapping):
        value = value.get("text") or value.get("type")
    if isinstance(value, list):  # in composer.json, a list offers a choice
        value = " OR ".join(map(str, value))
    if not isinstance(value, str) or not value or len(value) > MAX_POINTER_CHARACTERS:
        return ""
    declaration = value.strip()
    if name == "Cargo.toml":  # Cargo also writes a choice as MIT/Apache-2.0
        declaration = declaration.replace("/", " OR ")

    # Recognise it as a restriction, a single licence, an SPDX expression or a copyleft family.
    if declaration.lower() in ("unlicensed", "proprietary"):
        return RESTRICTED
    if known_id := find_id(declaration):
        return known_id
    operands = [word for word in _WORD.findall(declaration) if word.upper() not in ("AND", "OR", "WITH")]
    if _is_expression(declaration) and all(map(_looks_like_id, operands)):
        return declaration
    match = COPYLEFT_NAME.search(declaration)
    return name_family(match) if match else unknown


def _looks_like_id(word: str) -> bool:
    """Return whether a word is a known SPDX id, or has a hyphen as most ids do."""
    return bool(find_id(word) or re.search(r"-\w", word))


def _find_declaration(name: str, text: str) -> Any:
    """Return the raw value of the licence field in a manifest with this file name."""
    match name:
        case "pyproject.toml":
            values = tomllib.loads(text)
            poetry = values.get("tool", {}).get("poetry", {})
            return values.get("project", {}).get("license") or poetry.get("license")
        case "Cargo.toml":
            values = tomllib.loads(text)
            return (values.get("workspace", {}).get("package") or values.get("package", {})).get("license")
        case "package.json" | "composer.json":
            return json.loads(text).get("license")
        case "setup.cfg":
            parser = configparser.ConfigParser(interpolation=None, strict=False)
            parser.read_string(text)
            return parser.get("metadata", "license", fallback="")
        case "PKG-INFO":
            import email.parser  # deferred: every data job imports this module

            fields = email.parser.HeaderParser().parsestr(text)
            classifiers = fields.get_all("Classifier", [])
            licence_lines = [classifier for classifier in classifiers if classifier.startswith("License ::")]
            # The classifier is only a fallback, and only if there is exactly one.
            classified = licence_lines[0].rpartition(":: ")[2] if len(licence_lines) == 1 else ""
            stated = fields.get("License-Expression") or fields.get("License", "")
            return classified if stated in ("", "UNKNOWN") else stated
    return ""
