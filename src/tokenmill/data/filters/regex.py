"""The block ``regex``, which drops documents in which a regular expression is found, or is not found."""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import check_range
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.errors import ConfigError

MAX_REASON_CHARS = 64


@dataclass(frozen=True, kw_only=True)
class RegexConfig:
    """Settings of the regular expression filter."""

    kind: Literal["regex"] = "regex"
    """Block type."""
    pattern: str
    """A Python regular expression, which may match anywhere. Use inline flags such as ``(?i)``."""
    target: Literal["text", "url"] = "text"
    """Field to search."""
    drop: Literal["found", "not_found"] = "found"
    """Whether a document is dropped when the pattern is found, or when it is not found."""
    min_matches: int = 1
    """Number of non-overlapping matches needed to count as found."""
    reason: str = ""
    """The drop reason, as one word. If empty, it is ``found`` or ``not_found``."""

    def __post_init__(self) -> None:
        """Compile the expression, so that a mistake raises ConfigError at planning time."""
        compile_pattern(self.pattern)
        check_reason(self.reason or self.drop, "regex.reason")
        check_range(self, "min_matches", at_least=1)


class Regex(Filter, takes_batches=True):
    """Keeps or drops each document by a regular expression."""

    def __init__(self, config: RegexConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._pattern = compile_pattern(config.pattern)
        self._reason = config.reason or config.drop

    def judge(self, document: Document) -> str | None:
        """Search the document for ``min_matches`` matches, and drop it as ``drop`` says."""
        matches = self._pattern.finditer(getattr(document, self._config.target))
        # Stop searching after `min_matches` matches.
        count = sum(1 for _, _ in zip(range(self._config.min_matches), matches, strict=False))
        is_found = count == self._config.min_matches
        return self._reason if is_found == (self._config.drop == "found") else None


def compile_pattern(pattern: str) -> re.Pattern[str]:
    """Compile a regular expression, or raise ConfigError if it is invalid."""
    try:
        return re.compile(pattern)
    except re.error as error:
        raise ConfigError(
            "the pattern is not a valid regular expression",
            where=repr(pattern),
            got=str(error),
            fix="write a Python regular expression; in YAML, single quotes keep backslashes",
        ) from error


def check_reason(reason: str, where: str) -> None:
    """Raise ConfigError unless a drop reason is valid in a counter's name: letters, digits and ``_``."""
    if not re.fullmatch("[A-Za-z0-9_]+", reason) or len(reason) > MAX_REASON_CHARS:
        raise ConfigError(
            "a drop reason must be a single word",
            where=where,
            expected="letters, digits and _",
            got=repr(reason),
        )
