"""The rules of a robots.txt file for AI crawlers, by RFC 9309.

A file is reduced to plain values, which an index of many millions of sites can store and share. The standard
library's parser cannot give those, and in Python 3.11 it knows neither wildcards nor the longest match.
"""

import re
import string
from collections.abc import Collection, Sequence
from typing import Literal
from urllib.parse import urlsplit

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import ConfigError

__all__ = ["AI_CRAWLERS", "MAX_BYTES", "PATH", "Group", "find_disallowed", "parse_robots", "split_url"]

FIRST_CRAWLERS = (
    *("ai2bot", "ai2bot-dolma", "anthropic-ai", "applebot-extended", "bytespider", "ccbot", "claudebot"),
    *("cohere-ai", "cohere-training-data-crawler", "diffbot", "facebookbot", "google-extended", "gptbot"),
    *("meta-externalagent", "omgili", "omgilibot", "pangubot", "webzio-extended"),
)
"""The crawlers of version 1, which is that of editions 1 to 3."""
AI_CRAWLERS = tuple(sorted((*FIRST_CRAWLERS, "deepseekbot", "tiktokspider", "timpibot")))
"""Product tokens that sites name to refuse the training of models; those of AI search are left out.

Source: the list of github.com/ai-robots-txt/ai.robots.txt. It enters identities, so more need a new version.
"""
Version = Literal[1, 2]
CRAWLERS_BY_VERSION = {1: FIRST_CRAWLERS, 2: AI_CRAWLERS}
MAX_BYTES = 512 * 1024
"""Bytes of a file that are parsed; section 2.5 asks for at least 500 KiB."""
PATH = "/robots.txt"
Rule = tuple[str, bool]
"""A pattern, and whether it allows."""
Group = tuple[Sequence[str], Sequence[Rule]]
"""Crawlers and their rules, in order of precedence. ``*`` stands for the crawlers of no other group."""
_LINES = {
    1: lazy_pattern(rb"\n[ \t]*+(user[- ]?agent|allow|disallow)[ \t]*+:([^\n#]*)", re.IGNORECASE),
    2: lazy_pattern(
        rb"\n[ \t]*+(user[- ]?agent|allow|diss?all?ow|diasllow|disallaw)"
        rb"(?:[ \t]*+:|[ \t]++(?=[^\s#]++[ \t]*+(?![^\n#])))([^\n#]*)",
        re.IGNORECASE,
    ),
}
"""Version 2 forgives what Google's parser and protego do: typos, and no colon before a value of one word."""
_TOKEN = lazy_pattern(rb"[\w-]+|\*(?!\S)")
_TO_NORMALISE = lazy_pattern(rb"%[0-9a-fA-F]{2}|[^!#-;=?-\[\]_a-z~]")
_UNRESERVED = frozenset((string.ascii_letters + string.digits + "-._~").encode())
_DEFAULT_PORTS = {"http": 80, "https": 443}


def list_crawlers(version: Version, more: Sequence[str], where: str = "more_crawlers") -> tuple[str, ...]:
    """Return the crawlers of a version and further ones, in lower case.

    Raises:
        ConfigError: a name is no product token, and so could never match.
    """
    for name in more:
        if not re.fullmatch(r"[\w-]+", name, re.ASCII):
            raise ConfigError(
                "not the product token of a crawler",
                where=where,
                expected="letters, digits, - and _, as robots.txt has them after User-agent",
                got=repr(name),
                fix="give the name up to its first other character, such as Amazonbot for Amazonbot/0.1",
            )
    return tuple(dict.fromkeys((*CRAWLERS_BY_VERSION[version], *map(str.lower, more))))


def parse_robots(body: bytes, crawlers: Sequence[str] = AI_CRAWLERS, version: Version = 2) -> list[Group]:
    r"""Return the groups that apply to AI crawlers; none if they allow everything.

    >>> parse_robots(b"User-agent: GPTBot\nDisallow: /\nAllow: /free\n\nUser-agent: other\nDisallow: /a")
    [(['gptbot'], [('/free', True), ('/', False)])]
    """
    named: dict[frozenset[Rule], list[str]] = {}
    for agent, rules in sorted(_read_rules(body, {*crawlers, "*"}, version).items()):
        named.setdefault(frozenset(rules), []).append(agent)
    if all(allows for rules in named for _, allows in rules):
        return []
    # The longest pattern decides, and of two that are equally long the one that allows (section 2.2.2).
    return [
        (agents, sorted(rules, key=lambda rule: (-len(rule[0]), not rule[1], rule[0])))
        for rules, agents in named.items()
    ]


def _read_rules(body: bytes, agents: Collection[str], version: Version) -> dict[str, set[Rule]]:
    """Return the rules of each agent that is named; its groups are merged (section 2.2.1)."""
    if body.startswith((b"\xff\xfe", b"\xfe\xff")):
        body = body.decode("utf-16", "replace").encode()
    text = b"\n" + body.removeprefix(b"\xef\xbb\xbf").replace(b"\r", b"\n")
    if len(text) > MAX_BYTES:  # half a pattern would match more than the whole
        text = text[:MAX_BYTES].rpartition(b"\n")[0]
    found: dict[str, set[Rule]] = {}
    group: dict[str, set[Rule]] = {}
    has_rules = False
    for key, value in _LINES[version].findall(text):
        is_agent = key[:1] in b"uU"
        if is_agent:
            group = {} if has_rules else group
            token = _TOKEN.match(value.strip().lower())
            if token and (agent := token[0].decode()) in agents:
                group[agent] = found.setdefault(agent, set())
        elif group and (pattern := _normalise(value.strip())):
            # Only a last dollar sign is special.
            rule = (pattern[:-1].replace("$", "%24") + pattern[-1], key[:1] in b"aA")
            for rules in group.values():
                rules.add(rule)
        has_rules = not is_agent
    return found


def find_disallowed(groups: Sequence[Group], path: str, crawlers: Sequence[str] = AI_CRAWLERS) -> list[str]:
    """Return the AI crawlers that may not fetch a path from ``split_url``."""
    if path == PATH:
        return []
    allowed: dict[str, bool] = {}
    for agents, rules in groups:
        verdict = next((allows for pattern, allows in rules if _matches(pattern, path)), True)
        allowed |= dict.fromkeys(agents, verdict)
    return [crawler for crawler in crawlers if not allowed.get(crawler, allowed.get("*", True))]


def split_url(url: str) -> tuple[str, str]:
    """Return the origin and the path with its query, both normalised; empty texts for no web address.

    >>> split_url("HTTPS://Bücher.example:443/%7ea/ü?b=*#c")
    ('https://xn--bcher-kva.example', '/~a/%C3%BC?b=%2A')
    """
    try:
        parts = urlsplit(url)
        host = (parts.hostname or "").rstrip(".")
        host = host if host.isascii() else host.encode("idna").decode()
        port = "" if parts.port in (None, _DEFAULT_PORTS.get(parts.scheme)) else f":{parts.port}"
    except ValueError:
        return "", ""
    if not host or parts.scheme not in _DEFAULT_PORTS:
        return "", ""
    query = f"?{parts.query}" if "?" in url.partition("#")[0] else ""
    path = _normalise(f"{parts.path or '/'}{query}".encode(errors="replace"))
    return f"{parts.scheme}://{host}{port}", path.replace("*", "%2A").replace("$", "%24")


def _normalise(path: bytes) -> str:
    return _TO_NORMALISE.sub(_spell_octet, path).decode()


def _spell_octet(match: re.Match[bytes]) -> bytes:
    octet = match[0][0] if len(match[0]) == 1 else int(match[0][1:], 16)
    return bytes([octet]) if octet in _UNRESERVED else b"%%%02X" % octet


def _matches(pattern: str, path: str) -> bool:
    """Match without backtracking, which a pattern with many wildcards would make endless."""
    # No path has a dollar sign of its own, so one at its end is found like any other character.
    first, *parts = pattern.split("*")
    path += "$"
    if not path.startswith(first):
        return False
    position = len(first)
    for part in parts:
        position = path.find(part, position)
        if position < 0:
            return False
        position += len(part)
    return True
