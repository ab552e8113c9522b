"""Parse the rules that a robots.txt file sets for AI crawlers, following RFC 9309.

The jobs that index robots.txt files call ``parse_robots``, and the ``consent`` filter calls
``find_disallowed`` for each page. A file is reduced to plain values, which an index of many millions of sites
can store and share. The standard library's parser cannot produce those, and in Python 3.11 it supports
neither wildcards nor the longest-match rule.

A file applies to one scheme, host and port, and up to five redirects are followed. As in Google's parser and
protego, a two-word line like ``Disallow /private`` needs no colon, and common typos like ``Dissallow`` count.
"""

import re
import string
from collections.abc import Collection, Sequence
from urllib.parse import urlsplit

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import ConfigError

AI_CRAWLERS = (
    "ai2bot",
    "ai2bot-dolma",
    "anthropic-ai",
    "applebot-extended",
    "bytespider",
    "ccbot",
    "claudebot",
    "cohere-ai",
    "cohere-training-data-crawler",
    "deepseekbot",
    "diffbot",
    "facebookbot",
    "google-extended",
    "gptbot",
    "meta-externalagent",
    "omgili",
    "omgilibot",
    "pangubot",
    "tiktokspider",
    "timpibot",
    "webzio-extended",
)
"""The user agents that sites name to refuse model training. Crawlers for AI search are left out.

The source is the list at github.com/ai-robots-txt/ai.robots.txt. This list is part of job identities, so
adding a crawler needs a new version.
"""
MAX_BYTES = 512 * 1024
"""Number of bytes of a file that are parsed. Section 2.5 of the RFC asks for at least 500 KiB."""
PATH = "/robots.txt"
Rule = tuple[str, bool]
"""A path pattern, and whether the rule allows (True) or disallows it."""
Group = tuple[Sequence[str], Sequence[Rule]]
"""Some crawlers and their rules, in order of precedence. ``*`` covers the crawlers of no other group."""
_LINE = lazy_pattern(
    rb"\n[ \t]*+(user[- ]?agent|allow|diss?all?ow|diasllow|disallaw)"
    rb"(?:[ \t]*+:|[ \t]++(?=[^\s#]++[ \t]*+(?![^\n#])))([^\n#]*)",
    re.IGNORECASE,
)
"""The pattern of a robots.txt line.

Like Google's parser and protego, it accepts common typos, and a missing colon before a one-word value.
"""
_TOKEN = lazy_pattern(rb"[\w-]+|\*(?!\S)")
"""Matches the product token at the start of a user-agent value, or a lone "*"."""
_TO_NORMALISE = lazy_pattern(rb"%[0-9a-fA-F]{2}|[^!#-;=?-\[\]_a-z~]")
"""Matches a percent escape, or a byte that is escaped in a normalised path."""
_UNRESERVED = frozenset((string.ascii_letters + string.digits + "-._~").encode())
_DEFAULT_PORTS = {"http": 80, "https": 443}


def list_crawlers(more: Sequence[str], where: str = "more_crawlers") -> tuple[str, ...]:
    """Return the crawlers of the built-in list plus those in ``more``, in lower case.

    Raises:
        ConfigError: a name is not a valid user agent token, and so could never match.
    """
    for name in more:
        if not re.fullmatch(r"[\w-]+", name, re.ASCII):
            raise ConfigError(
                "a crawler's name is not a valid robots.txt product token",
                where=where,
                expected="letters, digits, - and _, as robots.txt has them after User-agent",
                got=repr(name),
                fix="shorten the name to its leading valid characters, such as Amazonbot for Amazonbot/0.1",
            )
    return tuple(dict.fromkeys((*AI_CRAWLERS, *map(str.lower, more))))


def parse_robots(body: bytes, crawlers: Sequence[str] = AI_CRAWLERS) -> list[Group]:
    r"""Return the groups of rules that apply to AI crawlers, or [] if everything is allowed.

    >>> parse_robots(b"User-agent: GPTBot\nDisallow: /\nAllow: /free\n\nUser-agent: other\nDisallow: /a")
    [(['gptbot'], [('/free', True), ('/', False)])]
    """
    # Crawlers with the same rules share one group.
    agents_by_rules: dict[frozenset[Rule], list[str]] = {}
    for agent, rules in sorted(_read_rules(body, {*crawlers, "*"}).items()):
        agents_by_rules.setdefault(frozenset(rules), []).append(agent)
    if all(allows for rules in agents_by_rules for _, allows in rules):
        return []
    return [(agents, sorted(rules, key=_rank_rule)) for rules, agents in agents_by_rules.items()]


def _rank_rule(rule: Rule) -> tuple[int, bool, str]:
    """Return a rule's sort key. The longest pattern wins, and "allow" wins a tie (section 2.2.2)."""
    pattern, allows = rule
    return -len(pattern), not allows, pattern


def _read_rules(body: bytes, agents: Collection[str]) -> dict[str, set[Rule]]:
    """Return the rules for each of ``agents`` that the file names, merging its groups (section 2.2.1)."""
    if body.startswith((b"\xff\xfe", b"\xfe\xff")):  # the byte order marks of UTF-16
        body = body.decode("utf-16", "replace").encode()
    text = b"\n" + body.removeprefix(b"\xef\xbb\xbf").replace(b"\r", b"\n")
    if len(text) > MAX_BYTES:  # cut at a line end, since half a pattern matches more than the whole one
        text = text[:MAX_BYTES].rpartition(b"\n")[0]

    rules_by_agent: dict[str, set[Rule]] = {}
    current_group: dict[str, set[Rule]] = {}  # the entries of ``rules_by_agent`` that the next rule joins
    follows_rule = False
    for key, value in _LINE.findall(text):
        # The key may be misspelt, so its first letter decides: user-agent, allow or disallow.
        is_agent = key[:1] in b"uU"
        if is_agent:
            if follows_rule:  # a user-agent line after a rule starts a new group
                current_group = {}
            token = _TOKEN.match(value.strip().lower())
            agent = token[0].decode() if token else None
            if agent is not None and agent in agents:
                current_group[agent] = rules_by_agent.setdefault(agent, set())
        else:
            pattern = _normalise(value.strip()) if current_group else ""
            if pattern:
                # A dollar sign is special only at the end of a pattern.
                escaped_pattern = pattern[:-1].replace("$", "%24") + pattern[-1]
                allows = key[:1] in b"aA"
                _add_rule(current_group, (escaped_pattern, allows))
        follows_rule = not is_agent
    return rules_by_agent


def _add_rule(group: dict[str, set[Rule]], rule: Rule) -> None:
    for rules in group.values():
        rules.add(rule)


def find_disallowed(groups: Sequence[Group], path: str, crawlers: Sequence[str] = AI_CRAWLERS) -> list[str]:
    """Return the AI crawlers that may not fetch a path, which must be normalised by ``split_url``."""
    if path == PATH:
        return []
    allowed: dict[str, bool] = {}
    for agents, rules in groups:
        verdict = next((allows for pattern, allows in rules if _matches(pattern, path)), True)
        allowed |= dict.fromkeys(agents, verdict)
    return [crawler for crawler in crawlers if not allowed.get(crawler, allowed.get("*", True))]


def split_url(url: str) -> tuple[str, str]:
    """Split a URL into its normalised origin and its path with the query.

    Both are empty if the URL is not a valid http or https address.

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
    """Return the canonical form of a byte or a percent escape: unreserved characters stay unescaped."""
    octet = match[0][0] if len(match[0]) == 1 else int(match[0][1:], 16)
    return bytes([octet]) if octet in _UNRESERVED else b"%%%02X" % octet


def _matches(pattern: str, path: str) -> bool:
    """Return whether a robots.txt pattern matches a path.

    This avoids backtracking, which would take practically forever for a pattern with many wildcards.
    """
    # A normalised path contains no "$". Appending one lets the pattern's end anchor match like any other
    # character.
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
