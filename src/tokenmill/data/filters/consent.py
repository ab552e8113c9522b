"""The blocks ``robots_txt`` and ``consent``, which respect the wishes of a page's owner.

``robots_txt`` records which AI crawlers a site's robots.txt disallows for a document. ``consent`` then drops
documents by their opt-outs and licences.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from tokenmill.config.values import added, unknown
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.robots_index import RobotsIndex
from tokenmill.data.terms_of_use.licences import FAMILIES, family_of
from tokenmill.data.terms_of_use.robots_txt import AI_CRAWLERS, list_crawlers
from tokenmill.data.terms_of_use.signals import DIRECTIVES, Signal
from tokenmill.data.terms_of_use.stated_licences import read_licences
from tokenmill.errors import ConfigError, InputError


@dataclass(frozen=True, kw_only=True)
class RobotsTxtConfig:
    """Settings of the block that looks up each document in its site's robots.txt.

    A recipe adds this block when it is given the input ``robots_txt``.
    """

    kind: Literal["robots_txt"] = "robots_txt"
    """Block type."""
    index_files: tuple[str, ...] = ("input:robots_txt",)
    """Files of the robots.txt index, as ``tokenmill.data.consent.robots_jobs.run_index`` writes them."""
    version: Literal[2] = 2
    """Version of the built-in list of crawlers."""
    more_crawlers: tuple[str, ...] = added(())
    """Further crawlers to look up. A recipe copies them from its block ``consent``."""

    def __post_init__(self) -> None:
        list_crawlers(self.more_crawlers, "robots_txt.more_crawlers")
        if not self.index_files:
            raise ConfigError(
                "the robots.txt index has no files", where="index_files", expected="[input:NAME]"
            )


class RobotsTxt(Filter, takes_batches=True):
    """Records the AI crawlers that may not fetch a document's URL. It drops no documents."""

    def __init__(self, config: RobotsTxtConfig) -> None:
        super().__init__(config.kind)
        self._index = RobotsIndex(config.index_files)
        self._crawlers = list_crawlers(config.more_crawlers)

    def judge(self, document: Document) -> None:
        """Set the metadata ``robots_txt_disallows``, if the index has the document's site."""
        crawlers = self._index.find_disallowed(document.url, self._crawlers)
        if crawlers is None:
            self.tally.event("no_record")
            return
        document.annotate({"robots_txt_disallows": crawlers})
        self.tally.event("disallowed" if crawlers else "allowed")


@dataclass(frozen=True, kw_only=True)
class ConsentConfig:
    """Settings of the filter by opt-outs and licences."""

    kind: Literal["consent"] = "consent"
    """Block type."""
    opt_outs: tuple[Signal, ...] = get_args(Signal)
    """The opt-out signals that drop a document."""
    crawlers: tuple[str, ...] = AI_CRAWLERS
    """A robots.txt counts as an opt-out if it disallows the document for any of these crawlers."""
    more_crawlers: tuple[str, ...] = added(())
    """Further crawlers whose rules in robots.txt count, by their product tokens, such as ``Amazonbot``."""
    directives: tuple[str, ...] = ()
    """Further robots directives that drop a document if they address all crawlers, such as ``noindex``."""
    licences: tuple[str, ...] = ()
    """Keep only documents under one of these licences. If empty, licences are not checked.

    Write ``CC-BY-4.0`` for one version, or ``CC-BY`` for any version.
    """
    trust_links: bool = False
    """If a page declares no licence, treat the licences that it links to as its own."""
    unrecorded: Literal["stop", "keep", "drop"] = "stop"
    """Action for a document whose headers and tags were never checked for opt-outs.

    Keeping such documents gives a warning.
    """

    def __post_init__(self) -> None:
        _check_names("crawler", self.crawlers, list_crawlers(self.more_crawlers, "consent.more_crawlers"))
        _check_names("directive", self.directives, DIRECTIVES)
        _check_names("licence", map(family_of, self.licences), FAMILIES)


def _check_names(what: str, names: Iterable[str], known: Sequence[str]) -> None:
    for name in names:
        if name.lower() not in map(str.lower, known):
            raise unknown(what, name, known, f"consent.{what}s")


def recorded_names(document: Document, key: str) -> list[str] | None:
    """Return the list of strings under ``key`` in a document's metadata.

    Returns None if the key is missing, or if it holds another type, as when another program has set it.
    """
    value = document.metadata.get(key)
    return value if isinstance(value, list) and all(isinstance(item, str) for item in value) else None


class Consent(Filter, takes_batches=True):
    """Drops documents whose owner has opted out, or that lack a wanted licence."""

    def __init__(self, config: ConsentConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._crawlers = frozenset(map(str.lower, config.crawlers + config.more_crawlers))
        self._directives = frozenset(map(str.lower, config.directives))
        self._licences = frozenset(map(str.lower, config.licences))

    def judge(self, document: Document) -> str | None:
        """Check the document's opt-outs, and then its licences.

        The text of a document that has opted out is erased, so that it is not saved with the rejected
        documents.
        """
        stated_opt_outs = recorded_names(document, "opt_outs")
        disallowed_crawlers = recorded_names(document, "robots_txt_disallows")
        if reason := self._find_opt_out(document, stated_opt_outs or [], disallowed_crawlers or []):
            document.text = ""
            self.tally.event("opted_out")
            return reason
        # `None` means that the page was never checked, whereas an empty list means that it has no opt-outs.
        if stated_opt_outs is None and self._config.unrecorded == "stop":
            raise InputError(
                "no opt-outs were recorded for a document",
                where=f"document {document.id!r}",
                expected="the metadata key `opt_outs`, which is set for pages from WARC, ARC and HTML files",
                fix="extract the crawl again, or --set jobs.JOB.config.blocks.consent.unrecorded=keep "
                "(or drop)",
            )
        if stated_opt_outs is None and self._config.unrecorded == "drop":
            return "unrecorded"
        licence_reason = self._judge_licence(document) if self._licences else None
        if licence_reason:
            return licence_reason
        # The document is kept. Count the checks that could not be made.
        if not (self._config.opt_outs or self._directives or self._licences):
            self.tally.event("unjudged/no_rules")
        if stated_opt_outs is None:
            self.tally.event("kept_unrecorded")
        if disallowed_crawlers is None:
            self.tally.event("kept_without_robots_txt")
        return None

    def _find_opt_out(self, document: Document, stated: list[str], crawlers: list[str]) -> str | None:
        """Return the first opt-out signal or robots directive that drops the document, or None."""
        signals = stated if self._crawlers.isdisjoint(crawlers) else [*stated, "robots_txt"]
        reasons: list[str] = [signal for signal in signals if signal in self._config.opt_outs]
        reasons += sorted(self._directives.intersection(recorded_names(document, "robots_directives") or ()))
        return reasons[0] if reasons else None

    def _judge_licence(self, document: Document) -> str | None:
        """Return a drop reason unless all licences of the page are wanted.

        All must be wanted, since a page does not say which licence covers its text.
        """
        declared = [name for text in read_licences(document) for name in text.split(" AND ")]
        linked = recorded_names(document, "linked_licences") if self._config.trust_links else None
        names = declared or linked
        if not names:
            return "no_licence"
        is_wanted = all({name, family_of(name)} & self._licences for name in map(str.lower, names))
        return None if is_wanted else "licence"
