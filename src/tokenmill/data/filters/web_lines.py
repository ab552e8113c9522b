"""The block ``web_lines``, which removes counters, calls to action and upper-case lines from web pages.

It follows Penedo et al. 2023, "The RefinedWeb Dataset for Falcon LLM", arXiv 2306.01116, section 3.2 and
appendix G.2. A line is removed if it is mainly upper case, only numbers, a counter such as "3 likes", or one
word. Listed phrases are removed from the start, end or middle of lines of at most ten words. A document that
loses more than 5 % of its words is dropped.

The paper gives one example per type of phrase. The default lists begin with those, and the other phrases are
ours. The rules were taken from code and notes that quote the paper.
"""

import re
from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters import dclm_rules
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import join_lines, lines_of, plain_of

_COUNTER = re.compile(
    r"(?i)[\d.,]+[km]?\s+(?:likes?|shares?|comments?|retweets?|reposts?|quotes?|bookmarks?|upvotes?|downvotes?"
    r"|downloads?|views?|followers?|replies|reply|votes?|reviews?|items?|posts?|subscribers?)"
)


@dataclass(frozen=True, kw_only=True)
class WebLinesConfig:
    """Settings of RefinedWeb's line-wise corrections."""

    kind: Literal["web_lines"] = "web_lines"
    """Block type."""
    max_upper_share: float = 0.5
    """Maximum share of upper case among a line's letters. The paper only says "mainly"."""
    min_words: int = 2
    """Minimum number of words of a line."""
    max_phrase_line_words: int = 10
    """Phrases are removed only from lines of at most this many words."""
    starts: tuple[str, ...] = ("sign-in", "sign in", "log in", "login", "register", "subscribe", "share this")
    """Phrases to remove from the start of a short line."""
    ends: tuple[str, ...] = ("read more", "read more...", "read more…", "continue reading", "learn more")
    """Phrases to remove from the end of a short line."""
    holds: tuple[str, ...] = ("items in cart", "add to cart", "all rights reserved", "skip to content")
    """Phrases to remove from anywhere in a short line."""
    max_flagged_share: float = 0.05
    """Drop documents that lose more than this share of their words."""
    variant: Literal["default", "dclm"] = added("default")
    """With ``dclm``, lines are corrected as DCLM's code does it.

    Upper case is then a share of all characters of a line, a line of numbers has nothing but digits, and only
    words that begin with a letter or digit count as lost.
    """


class WebLines(Filter, takes_batches=True):
    """Removes boilerplate lines, and drops pages with too much boilerplate."""

    def __init__(self, config: WebLinesConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._phrases = _pattern(config)
        self._dclm_phrases = dclm_rules.phrase_patterns(config.starts, config.ends, config.holds)

    def judge(self, document: Document) -> str | None:
        """Remove boilerplate lines and phrases from the document. Blank lines are kept."""
        if self._config.variant == "dclm":
            return self._judge_as_dclm(document)
        kept: dict[int, str] = {}
        num_words = 0
        num_removed_words = 0
        lines, original = lines_of(plain_of(document))
        for number, line in enumerate(lines):
            num_line_words = len(line.split())
            num_words += num_line_words
            corrected = self._correct(line, num_line_words) if num_line_words else line
            if corrected.strip() or not num_line_words:
                kept[number] = original[number] if corrected is line else corrected
            if corrected is not line:
                num_removed_words += num_line_words - len(corrected.split())
        if num_removed_words > self._config.max_flagged_share * num_words:
            return "too_many_flagged_words"
        if list(kept.values()) != original:
            document.text = join_lines(document.text, kept).strip("\r\n")
        return None if num_words else "empty"

    def _judge_as_dclm(self, document: Document) -> str | None:
        num_words = dclm_rules.count_words(document.text)
        lines = [self._correct_as_dclm(line) if line else "" for line in document.text.split("\n")]
        text = "\n".join(line for line in lines if line is not None).strip()
        if not num_words or not text:
            return "empty"
        if (num_words - dclm_rules.count_words(text)) / num_words > self._config.max_flagged_share:
            return "too_many_flagged_words"
        document.text = text
        return None

    def _correct_as_dclm(self, line: str) -> str | None:
        """Return a line without the listed phrases, or None if the whole line is removed."""
        config = self._config
        fault = dclm_rules.line_fault(line, config.max_upper_share, config.min_words)
        corrected = line
        if len(line.split()) <= config.max_phrase_line_words:
            for pattern in self._dclm_phrases:
                corrected = pattern.sub("", corrected)
        if fault or not corrected.strip():
            self.tally.event(f"lines_dropped/{fault or 'phrase'}")
            return None
        if corrected != line:
            self.tally.event("lines_edited")
        return corrected

    def _correct(self, line: str, num_words: int) -> str:
        """Return a non-blank line without its boilerplate, or "" if the whole line is removed.

        An unchanged line is returned as the same object.
        """
        if fault := self._fault(line.strip(), num_words):
            self.tally.event(f"lines_dropped/{fault}")
            return ""
        if num_words > self._config.max_phrase_line_words or not self._phrases.search(line):
            return line
        corrected = " ".join(self._phrases.sub(" ", line).split())
        if any(map(str.isalnum, corrected)):
            self.tally.event("lines_edited")
            return corrected
        self.tally.event("lines_dropped/phrase")
        return ""

    def _fault(self, line: str, num_words: int) -> str:
        """Return the reason to remove a whole line, or "" to keep it."""
        config = self._config
        num_upper = sum(map(str.isupper, line))
        num_letters = sum(map(str.isalpha, line))
        if num_upper > config.max_upper_share * max(1, num_letters):
            return "upper_case"
        if not num_letters and any(map(str.isdigit, line)):
            return "numbers"
        if num_words <= 3 and _COUNTER.fullmatch(line):
            return "counter"
        return "one_word" if num_words < config.min_words and not _is_unspaced(line) else ""


def _pattern(config: WebLinesConfig) -> re.Pattern[str]:
    """Compile one pattern for the phrases at the start, at the end and anywhere in a line."""
    starts, ends, holds = (
        "|".join(re.escape(phrase) for phrase in sorted(phrases, key=len, reverse=True)) or r"(?!)"
        for phrases in (config.starts, config.ends, config.holds)
    )
    return re.compile(rf"(?i)\A\s*(?:{starts})(?!\w)|(?<!\w)(?:{ends})\s*\Z|(?<!\w)(?:{holds})(?!\w)")


def _is_unspaced(line: str) -> bool:
    """Whether a line uses a script without spaces: Chinese, Japanese, Thai, Lao, Khmer."""
    return any(
        "\u0e00" <= c <= "\u0eff" or "\u1780" <= c <= "\u17ff" or "\u2e80" <= c <= "\u9fff" for c in line
    )
