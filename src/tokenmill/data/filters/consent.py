"""Blocks that record what robots.txt says of a document, and that filter by opt-outs and licences."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from tokenmill.config.values import added, unknown
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.robots_index import RobotsIndex
from tokenmill.data.terms_of_use.licences import FAMILIES, family_of
from tokenmill.data.terms_of_use.robots_txt import FIRST_CRAWLERS, list_crawlers
from tokenmill.data.terms_of_use.signals import DIRECTIVES, Signal
from tokenmill.data.terms_of_use.stated_licences import read_licences
from tokenmill.errors import ConfigError, InputError

__all__ = ["Consent", "ConsentConfig", "RobotsTxt", "RobotsTxtConfig", "recorded_names"]


@dataclass(frozen=True, kw_only=True)
class RobotsTxtConfig:
    """Settings of the look-up in robots.txt; a recipe's input ``robots_txt`` adds this block."""

    kind: Literal["robots_txt"] = "robots_txt"
    """Block type."""
    index_files: tuple[str, ...] = ("input:robots_txt",)
    """The output of ``tokenmill.data.consent.robots_jobs.run_index``."""
    version: Literal[1, 2] = added(1)
    """2 also looks up DeepSeekBot, TikTokSpider and Timpibot."""
    more_crawlers: tuple[str, ...] = added(())
    """Further crawlers to look up; a recipe takes them from its block ``consent``."""

    def __post_init__(self) -> None:
        list_crawlers(self.version, self.more_crawlers, "robots_txt.more_crawlers")
        if not self.index_files:
            raise ConfigError("an index without files", where="index_files", expected="[input:NAME]")


class RobotsTxt(Filter, takes_batches=True):
    """Records the AI crawlers that may not fetch a document's URL; it drops nothing."""

    def __init__(self, config: RobotsTxtConfig) -> None:
        super().__init__(config.kind)
        self._index = RobotsIndex(config.index_files)
        self._crawlers = list_crawlers(config.version, config.more_crawlers)

    def judge(self, document: Document) -> None:
        """Set ``robots_txt_disallows`` where the index has the site."""
        crawlers = self._index.find_disallowed(document.url, self._crawlers)
        if crawlers is not None:
            document.annotate({"robots_txt_disallows": crawlers})
        self.tally.event("no_record" if crawlers is None else "disallowed" if crawlers else "allowed")


@dataclass(frozen=True, kw_only=True)
class ConsentConfig:
    """Settings of the filter by opt-outs and licences."""

    kind: Literal["consent"] = "consent"
    """Block type."""
    opt_outs: tuple[Signal, ...] = get_args(Signal)
    """The signals that drop a document."""
    crawlers: tuple[str, ...] = FIRST_CRAWLERS
    """A robots.txt opts out if it disallows the document for any of these."""
    more_crawlers: tuple[str, ...] = added(())
    """Further crawlers whose rules in robots.txt count, by their product tokens, such as ``Amazonbot``."""
    directives: tuple[str, ...] = ()
    """Further robots directives that drop a document if they address all crawlers, such as ``noindex``."""
    licences: tuple[str, ...] = ()
    """Keep only documents under these, such as ``CC-BY-4.0``, or ``CC-BY`` for any version; empty: all."""
    trust_links: bool = False
    """Take the licences that a page merely links to for its own, if it declares none."""
    unrecorded: Literal["stop", "keep", "drop"] = "stop"
    """Handling of a document whose headers and tags were never examined; kept ones give a warning."""

    def __post_init__(self) -> None:
        _check_names("crawler", self.crawlers, list_crawlers(2, self.more_crawlers, "consent.more_crawlers"))
        _check_names("directive", self.directives, DIRECTIVES)
        _check_names("licence", map(family_of, self.licences), FAMILIES)


def _check_names(what: str, names: Iterable[str], known: Sequence[str]) -> None:
    for name in names:
        if name.lower() not in map(str.lower, known):
            raise unknown(what, name, known, f"consent.{what}s")


def recorded_names(document: Document, key: str) -> list[str] | None:
    """Return a list of the metadata; None if it is missing, or if another program gave the key its value."""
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
        """Apply opt-outs, then licences. The text of an opt-out does not reach the rejected documents."""
        stated = recorded_names(document, "opt_outs")
        crawlers = recorded_names(document, "robots_txt_disallows")
        if reason := self._find_opt_out(document, stated or [], crawlers or []):
            document.text = ""
            self.tally.event("opted_out")
            return reason
        if stated is None and self._config.unrecorded == "stop":
            raise InputError(
                "no opt-outs were recorded for a document",
                where=f"document {document.id!r}",
                expected="the metadata opt_outs, which pages of WARC, ARC and HTML files get",
                fix="extract the crawl again, or --set jobs.JOB.config.blocks.consent.unrecorded=keep "
                "(or drop)",
            )
        if stated is None and self._config.unrecorded == "drop":
            return "unrecorded"
        if self._licences and (reason := self._judge_licence(document)):
            return reason
        if not (self._config.opt_outs or self._directives or self._licences):
            self.tally.event("unjudged/no_rules")
        if stated is None:
            self.tally.event("kept_unrecorded")
        if crawlers is None:
            self.tally.event("kept_without_robots_txt")
        return None

    def _find_opt_out(self, document: Document, stated: list[str], crawlers: list[str]) -> str | None:
        signals = stated if self._crawlers.isdisjoint(crawlers) else [*stated, "robots_txt"]
        reasons: list[str] = [signal for signal in signals if signal in self._config.opt_outs]
        reasons += sorted(self._directives.intersection(recorded_names(document, "robots_directives") or ()))
        return reasons[0] if reasons else None

    def _judge_licence(self, document: Document) -> str | None:
        """All licences of a page must be wanted, since it does not say which one covers the text."""
        declared = [name for text in read_licences(document) for name in text.split(" AND ")]
        linked = recorded_names(document, "linked_licences") if self._config.trust_links else None
        names = declared or linked
        if not names:
            return "no_licence"
        is_wanted = all({name, family_of(name)} & self._licences for name in map(str.lower, names))
        return None if is_wanted else "licence"
