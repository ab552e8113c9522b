"""Blocks that filter source files by their origin, programming language and licence.

They follow The Stack v2 (Lozhkov et al. 2024, arXiv 2402.19173, section 2.1), but detect languages with
``code_languages`` instead of go-enry, a port of linguist. The paper counts public-domain dedications and
licences rated gold, silver or bronze by the Blue Oak Council as permissive. ``PERMISSIVE`` has the SPDX ids
of the common ones.

A repository is *lost* in a shard if the licence filter keeps none of its files there.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal
from urllib.parse import quote

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.code_languages import LANGUAGES, language_of
from tokenmill.data.filters.licence_names import PERMISSIVE, ROW_AS_SOURCE, find_id, find_nearest_id
from tokenmill.data.terms_of_use.stated_licences import read_licences
from tokenmill.errors import ConfigError

_SPDX_TOKEN = re.compile(r"\(|\)|[^\s()]+")
"""Splits an SPDX expression into parentheses, operators and licence ids."""
_EXCLUSIONS = ("binary", "broken_notebook", "lfs_pointer", "link", "not_utf8", "submodule", "too_large")
_MAX_COUNTED_REPOSITORIES = 100
"""Maximum number of wholly dropped repositories per shard that get a counter and a report row.

The log names all of them.
"""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class CodeSourceConfig:
    """Settings of the filter that drops binary, vendored and generated files.

    It relies on the metadata that the input format ``code`` adds.
    """

    kind: Literal["code_source"] = "code_source"
    """Block type."""
    keep_vendored: bool = False
    """Keep vendored files, which are copies of other projects."""
    keep_generated: bool = False
    """Keep generated files, such as lock files."""


class CodeSource(Filter, takes_batches=True):
    """Drops the files that have no text, and those that the repository's authors did not write."""

    def __init__(self, config: CodeSourceConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Drop a file that its metadata marks as excluded, vendored or generated."""
        metadata = document.metadata
        if "is_vendored" not in metadata:
            self.tally.event("unjudged/no_origin")
            return None
        if reason := metadata.get("excluded"):
            return reason if reason in _EXCLUSIONS else "excluded"
        if metadata["is_vendored"] and not self._config.keep_vendored:
            return "vendored"
        return "generated" if metadata.get("is_generated") and not self._config.keep_generated else None


@dataclass(frozen=True, kw_only=True)
class CodeLanguageConfig:
    """Settings of the programming language filter."""

    kind: Literal["code_language"] = "code_language"
    """Block type."""
    languages: tuple[str, ...] = ()
    """Languages to keep, spelled as in linguist. If empty, all known languages are kept."""
    path_key: str = "path"
    """Metadata key of the file's path. If the key is absent, the document's id is used."""
    language_key: str = "lang"
    """Metadata key of the language. If the input has no such value, the detected language is stored there."""
    keep_unknown: bool = False
    """Keep files whose language is not known."""

    def __post_init__(self) -> None:
        """Reject a known language in the wrong letter case, which would match no file."""
        by_lower_case = {name.lower(): name for name in LANGUAGES}
        for name in self.languages:
            known = by_lower_case.get(name.lower(), name)
            if known != name:
                raise ConfigError(
                    f"unknown language {name!r}", where="code_language.languages", fix=f"write {known!r}"
                )


class CodeLanguage(Filter, takes_batches=True):
    """Stores each file's programming language in its metadata, and drops unwanted languages."""

    def __init__(self, config: CodeLanguageConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Detect the file's language, and drop the file unless that language is wanted."""
        config = self._config
        language = document.metadata.get(config.language_key) or language_of(
            path_of(document, config.path_key), document.text
        )
        document.annotate({config.language_key: language})
        if not language:
            return None if config.keep_unknown else "unknown_language"
        return None if not config.languages or language in config.languages else "other_language"


@dataclass(frozen=True, kw_only=True)
class CodeLicenceConfig:
    """Settings of the licence filter."""

    kind: Literal["code_licence"] = "code_licence"
    """Block type."""
    licences: tuple[str, ...] = PERMISSIVE
    """SPDX ids of the allowed licences."""
    licence_key: str = "licence"
    """Metadata key of the licence.

    Its value is an SPDX expression, such as ``MIT OR GPL-2.0``, or a list of expressions that must all be
    allowed. The default also reads ``license``, both plurals, and the keys of The Stack.
    """
    keep_unknown: bool = False
    """Keep files without a licence. The Stack v2 keeps them, since most of its files have none."""


class CodeLicence(Filter):
    """Keeps the files whose licence is allowed.

    In an SPDX expression, OR needs one allowed operand, and AND needs all of them to be allowed.
    """

    def __init__(self, config: CodeLicenceConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        # Allow each name as it was typed, as well as its SPDX id, since a data set may spell it that way.
        allowed = {name.lower() for name in config.licences}
        # For each allowed name that is not a known SPDX id, the counter of its matches. The counter's name
        # includes the most similar known id.
        self._unknown_events: dict[str, str] = {}
        for name in config.licences:
            if known := find_id(name):
                allowed.add(known.lower())
            else:
                event = f"{quote(name, safe='')}/{find_nearest_id(name) or '-'}/licence_hits"
                self._unknown_events[name.lower()] = event
        self._allowed = frozenset(allowed)
        for event in self._unknown_events.values():
            self.tally.event(event, 0)
        self._kept_repositories: set[str] = set()
        # For each repository without a kept file so far, its dropped files by licence file and licence.
        self._causes: dict[str, Counter[tuple[str, str]]] = {}

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Filter the files, and then report the repositories of which no file was kept."""
        yield from super().process(documents)
        self._name_lost_repositories()

    def judge(self, document: Document) -> str | None:
        """Check the file's licence, and track which repositories have a kept file.

        Raises ConfigError if the licence in the metadata has an unsupported type.
        """
        reason = self._find_reason(document)
        metadata = document.metadata
        if "licence_file" in metadata:
            repository = str(metadata.get("repository"))
            if reason is None:
                self._kept_repositories.add(repository)
                self._causes.pop(repository, None)
            elif repository not in self._kept_repositories:
                cause = (str(metadata["licence_file"]), str(metadata.get("licence", "")))
                self._causes.setdefault(repository, Counter())[cause] += 1
        return reason

    def _name_lost_repositories(self) -> None:
        """Log and count each repository of which no file was kept, with its most common licence.

        The repositories with the most dropped files come first.
        """
        for repository, causes in sorted(self._causes.items(), key=lambda item: -item[1].total()):
            [((path, licence), _)] = causes.most_common(1)
            names = (repository, path or "no licence file", licence or "no licence")
            _log.info("the licence filter drops every file of %s in this shard (%s: %s)", *names)
            self.tally.event("lost_repositories")
            if path == ROW_AS_SOURCE:
                self.tally.event("lost_among_rows")
            if self.tally.events["lost_repositories"] <= _MAX_COUNTED_REPOSITORIES:
                quoted = "/".join(quote(name, safe="") for name in names)
                self.tally.event(f"repository={quoted}/lost_whole", causes.total())
        self._causes.clear()

    def _find_reason(self, document: Document) -> str | None:
        """Return the reason to drop a file for its licence, or None to keep it."""
        expressions = read_licences(document, self._config.licence_key)
        if not expressions:
            if not self._config.keep_unknown:
                return "no_licence"
            self.tally.event("unjudged/no_licence")
            return None
        if self._unknown_events:
            self._count_unknown(expressions)
        try:
            allowed = all(is_allowed(expression, self._allowed) for expression in expressions)
        except ValueError:
            return "unreadable_licence"
        return None if allowed else "licence"

    def _count_unknown(self, expressions: list[str]) -> None:
        """Count the matches of allowed licence names that are not known SPDX ids.

        The report warns about a name that never matches.
        """
        tokens = set(_SPDX_TOKEN.findall(" ".join(expressions).lower()))
        for name, event in self._unknown_events.items():
            if name in tokens or f"{name}+" in tokens:
                self.tally.event(event)


def is_allowed(expression: str, licences: frozenset[str]) -> bool:
    """Return whether the allowed licences satisfy an SPDX expression.

    An exception (``WITH``) only adds permissions, so it is ignored. ``+`` means this version or a later one.

    Args:
        expression: a licence expression, as in SPDX 2.3, annex D.
        licences: the allowed ids, in lower case.

    Raises:
        ValueError: the expression is malformed.

    >>> is_allowed("MIT AND (GPL-2.0+ OR Apache-2.0)", frozenset({"mit", "apache-2.0"}))
    True
    """
    tokens = _SPDX_TOKEN.findall(expression.lower())
    value, rest = _parse_or(tokens, licences)
    if rest:
        raise ValueError(f"not a licence expression: {expression}")
    return value


# A recursive descent parser. Each function returns whether its part of the expression is allowed, and the
# tokens after that part.
def _parse_or(tokens: list[str], licences: frozenset[str]) -> tuple[bool, list[str]]:
    value, tokens = _parse_and(tokens, licences)
    while tokens[:1] == ["or"]:
        other, tokens = _parse_and(tokens[1:], licences)
        value = value or other
    return value, tokens


def _parse_and(tokens: list[str], licences: frozenset[str]) -> tuple[bool, list[str]]:
    value, tokens = _parse_term(tokens, licences)
    while tokens[:1] == ["and"]:
        other, tokens = _parse_term(tokens[1:], licences)
        value = value and other
    return value, tokens


def _parse_term(tokens: list[str], licences: frozenset[str]) -> tuple[bool, list[str]]:
    if not tokens or tokens[0] in ("and", "or", "with", ")"):
        raise ValueError("the licence expression lacks a licence id")
    if tokens[0] == "(":
        value, tokens = _parse_or(tokens[1:], licences)
        if tokens[:1] != [")"]:
            raise ValueError("the licence expression has an unclosed bracket")
        return value, tokens[1:]
    value = tokens[0] in licences or tokens[0].removesuffix("+") in licences
    tokens = tokens[1:]
    if tokens[:1] == ["with"] and len(tokens) > 1:  # skip the exception's name
        return value, tokens[2:]
    return value, tokens


def path_of(document: Document, key: str) -> str:
    """Return a source file's path from the metadata ``key``, or else the document's id."""
    path = document.metadata.get(key)
    return path if isinstance(path, str) and path else document.id
