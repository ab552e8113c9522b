"""The quality rules of C4, which drop single lines as well as whole documents.

A *fault* is the code of the rule that a line breaks, or 0. Lorem ipsum and curly brackets drop the whole
document, and the other faults drop only the line. The line rules run as Numba kernels on UTF-8 bytes.

Raffel et al. 2020, "Exploring the Limits of Transfer Learning", JMLR 21(140), section 2.2. The line rules on
word length and policies follow the published code of C4.
"""

import re
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.jit import compiled, compiled_lean
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import NO_BREAK_SPACES, Plain, plain_of
from tokenmill.data.words import lexicon_of, words_of
from tokenmill.data.words.hashes import BLANKS, Bytes, blank_width
from tokenmill.data.words.languages import check_code
from tokenmill.data.words.lines import break_width, strip_span

LONG_WORD, NO_END, FEW_WORDS, LOREM_IPSUM, JAVASCRIPT, CURLY_BRACKET, POLICY = range(1, 8)
FAULTS = (
    "",
    "long_word",
    "no_terminal_punctuation",
    "too_few_words",
    "lorem_ipsum",
    "javascript",
    "curly_bracket",
    "policy",
)
"""The reasons to reject a line, indexed by fault code. They are checked in this order."""
CITATION = re.compile(rf"\[[0-9]*]|\[edit]|\[citation[ {NO_BREAK_SPACES}]needed]")
_NOT_STRIPPED = ("\r", *NO_BREAK_SPACES)
"""Characters that differ between a text and its normalized form, even after lines are stripped."""
_PHRASES = {
    LOREM_IPSUM: ("lorem ipsum",),
    JAVASCRIPT: ("javascript",),
    CURLY_BRACKET: ("{",),
    POLICY: (
        "terms of use",
        "privacy policy",
        "cookie policy",
        "uses cookies",
        "use of cookies",
        "use cookies",
    ),
}


@dataclass(frozen=True, kw_only=True)
class C4QualityConfig:
    """Settings of the C4 filter."""

    kind: Literal["c4_quality"] = "c4_quality"
    """Block type."""
    terminal_punctuation: bool = True
    """Drop lines that do not end in a terminal punctuation mark. FineWeb turns this rule off."""
    remove_citations: bool = True
    """Remove marks such as [1] and [citation needed]."""
    min_sentences: int = 5
    """Minimum number of sentences in a document after its lines are filtered. 0 means no limit."""
    min_words_per_line: int = 3
    """Minimum number of whitespace-separated words in a line. 0 means no limit."""
    max_word_length: int = 1000
    """Maximum length of a whitespace-separated word, in characters. 0 means no limit."""
    lorem_ipsum: bool = True
    """Drop documents with "lorem ipsum" placeholder text."""
    curly_bracket: bool = True
    """Drop documents with a curly bracket."""
    javascript: bool = True
    """Drop lines that mention JavaScript."""
    policies: bool = True
    """Drop lines that mention cookies or terms of use."""
    language: str = ""
    """Language for counting sentences.

    If empty, it is the document's language, or English if that is unset.
    """

    def __post_init__(self) -> None:
        """Raise ConfigError for an unknown language code."""
        check_code(self.language, f"{self.kind}.language")


class C4Quality(Filter, takes_batches=True):
    """Removes lines that are not sentences, and drops documents with too few remaining sentences."""

    def __init__(self, config: C4QualityConfig) -> None:
        super().__init__(config.kind)
        self._config = config
        self._rules = build_rules(config)

    def judge(self, document: Document) -> str | None:
        """Filter the lines in order, stopping at the first one that rejects the whole document."""
        language = self._config.language
        kept, counts, fault = filter_lines(words_of(document, language).data, self._rules)
        for line_fault, count in enumerate(counts.tolist()):
            if count:
                self.tally.event(f"lines_dropped/{FAULTS[line_fault]}", count)
        if fault:
            return FAULTS[fault]
        text = kept.tobytes().decode("utf-8", "surrogatepass")
        if not self._enough_sentences(text, document):
            return "too_few_sentences"
        # The kernel worked on the normalized text. Bring back the original line ends and no-break spaces.
        normalized = plain_of(document)
        if not normalized.is_source and any(mark in normalized.source for mark in _NOT_STRIPPED):
            text = self._restore_whitespace(normalized, text)
        text = text.strip()
        if text != document.text:
            document.text = text
        return None if text else "empty"

    def _enough_sentences(self, text: str, document: Document) -> bool:
        """Return whether ``text`` has at least ``min_sentences`` sentences. Counting stops once it does."""
        num_missing = self._config.min_sentences
        lexicon = lexicon_of(document, self._config.language)
        # Every line has at least one sentence.
        if lexicon.segment is None and text.count("\n") >= num_missing:
            return True
        start = 0
        while num_missing > 0 and start < len(text):
            end = text.index("\n", start)
            num_missing -= lexicon.words(text[start:end]).num_sentences
            start = end + 1
        return num_missing <= 0

    def _restore_whitespace(self, form: Plain, kept: str) -> str:
        """Return the kept lines with their original line ends and spaces."""
        if "\r" not in form.source:
            return self._restore_spaces(form.source, kept)
        restored: list[str] = []
        kept_lines = kept.split("\n")[:-1]
        for line, original in zip(
            form.text.splitlines(), form.source.splitlines(keepends=True), strict=False
        ):
            # Equal lines get the same verdict, so a line that equals the next kept line was kept.
            if len(restored) < len(kept_lines) and kept_lines[len(restored)] == self._clean(line):
                line_end = original[len(original.rstrip("\r\n")) :] or "\n"
                restored.append(self._clean(original) + line_end)
        return "".join(restored)

    def _restore_spaces(self, source: str, kept: str) -> str:
        """Return the kept lines with their original no-break spaces."""
        wide = NO_BREAK_SPACES[0]
        narrow = NO_BREAK_SPACES[1]
        original_by_normalized = {}
        for line in source.splitlines():
            if wide in line or narrow in line:
                original_by_normalized[self._clean(line.replace(wide, " ").replace(narrow, " "))] = (
                    self._clean(line)
                )
        return "\n".join([original_by_normalized.get(line, line) for line in kept.split("\n")])

    def _clean(self, line: str) -> str:
        """Strip a line and remove its citation marks, as the kernel does."""
        is_cited = self._config.remove_citations and "[" in line
        return CITATION.sub("", line.strip()) if is_cited else line.strip()


class C4Rules(NamedTuple):
    """A ``C4QualityConfig`` as arrays that the Numba kernels can read."""

    blanks: Bytes
    """The lookup table ``BLANKS`` for white space bytes."""
    first: Bytes
    """For each of the 256 bytes, the index of the first phrase that begins with it, or 255 for none.

    Letter case is ignored.
    """
    pairs: Bytes
    """For each of the 65,536 byte pairs, whether a phrase may begin with it.

    The pair's first byte is in the high bits of the index.
    """
    kinds: Bytes
    """For each forbidden phrase, the code of the rule that it breaks, such as ``JAVASCRIPT``."""
    ends: npt.NDArray[np.int64]
    """For each forbidden phrase, the offset in ``phrases`` at which it ends."""
    phrases: Bytes
    """Lower-case phrases, sorted and concatenated."""
    limits: npt.NDArray[np.int64]
    """``max_word_length``, ``min_words_per_line``, ``terminal_punctuation``, ``remove_citations``."""


def build_rules(config: C4QualityConfig) -> C4Rules:
    """Turn a config into the arrays that the kernels take."""
    enabled = {
        LOREM_IPSUM: config.lorem_ipsum,
        JAVASCRIPT: config.javascript,
        CURLY_BRACKET: config.curly_bracket,
        POLICY: config.policies,
    }
    phrases = [(kind, phrase) for kind in _PHRASES if enabled[kind] for phrase in _PHRASES[kind]]
    phrases.sort(key=lambda item: item[1])
    limits = config.max_word_length, config.min_words_per_line
    first = np.full(256, 255, np.uint8)
    # Go backwards, so that the first phrase with each letter is written last.
    for index in range(len(phrases) - 1, -1, -1):
        letter = phrases[index][1][0]
        first[[ord(letter), ord(letter.upper())]] = index
    pairs = np.zeros((256, 256), np.uint8)
    for _, phrase in phrases:
        # A phrase of one character may be followed by any byte.
        second_bytes = [ord(phrase[1]), ord(phrase[1].upper())] if len(phrase) > 1 else slice(None)
        for letter in {phrase[0], phrase[0].upper()}:
            pairs[ord(letter), second_bytes] = 1
    return C4Rules(
        BLANKS,
        first,
        pairs.reshape(-1),
        np.array([kind for kind, _ in phrases], np.uint8),
        np.cumsum([len(phrase) for _, phrase in phrases], dtype=np.int64),
        np.frombuffer("".join(phrase for _, phrase in phrases).encode(), np.uint8),
        np.array([*limits, config.terminal_punctuation, config.remove_citations], np.int64),
    )


@compiled
def filter_lines(data: Bytes, rules: C4Rules) -> tuple[Bytes, npt.NDArray[np.int64], int]:
    """Apply the line rules to a UTF-8 text.

    Returns:
        The kept lines, each ending in LF, the number of dropped lines by fault code, and the fault that drops
        the whole document, or 0.
    """
    kept = np.empty(len(data) + 1, np.uint8)
    size = 0
    counts = np.zeros(8, np.int64)
    start = 0
    while start < len(data):
        end = start
        width = 0
        # Find the end of the line. Only these bytes can begin a line break.
        while end < len(data):
            width = break_width(data, end) if data[end] <= 0x1E or data[end] >= 0xC2 else 0
            if width:
                break
            end += 1
        first, last = strip_span(data, start, end, rules.blanks)
        start = end + width
        fault, copy_end = _judge_line(data, first, last, rules, kept, size)
        if fault == 0:
            kept[copy_end] = 0x0A
            size = copy_end + 1
        elif fault in (LOREM_IPSUM, CURLY_BRACKET):
            return kept[:0], counts, fault
        else:
            counts[fault] += 1
    return kept[:size], counts, 0


@compiled
def line_faults(data: Bytes, rules: C4Rules) -> Bytes:
    """Return, for each LF-terminated line, the code of the C4 rule that it breaks, or 0 if none."""
    scratch = np.empty(len(data) + 1, np.uint8)
    faults = np.empty(len(data), np.uint8)
    start = count = 0
    for end in range(len(data)):
        if data[end] == 0x0A:
            first, last = strip_span(data, start, end, rules.blanks)
            faults[count] = _judge_line(data, first, last, rules, scratch, 0)[0]
            count += 1
            start = end + 1
    return faults[:count]


@compiled_lean
def _judge_line(
    data: Bytes, first: int, last: int, rules: C4Rules, kept: Bytes, size: int
) -> tuple[int, int]:
    """Copy the line ``data[first:last]`` to ``kept`` at the offset ``size``, and check the line.

    Returns the line's fault code or 0, and the end offset of the copy.
    """
    fault = _word_fault(data, first, last, rules.blanks, rules.limits[0], rules.limits[1])
    if fault == LONG_WORD:
        return fault, size
    copy_end = _copy_line(data, first, last, rules.limits[3], kept, size)
    return _end_fault(kept, size, copy_end, rules.limits[2]) or fault or _phrase_fault(
        kept, size, copy_end, rules
    ), copy_end


@compiled_lean
def _word_fault(data: Bytes, first: int, last: int, blanks: Bytes, max_length: int, min_words: int) -> int:
    """Check a line's word lengths and word count, and return LONG_WORD, FEW_WORDS or 0."""
    words = length = longest = 0
    pos = first
    may_have_long_word = 0 < max_length < last - first
    while pos < last and (may_have_long_word or words < min_words):
        byte = data[pos]
        width = blanks[byte]
        if width and (width == 1 or blank_width(data, pos) > 0):
            longest = max(longest, length)
            length = 0
            pos += width
            continue
        words += length == 0
        length += byte & 0xC0 != 0x80  # count characters, so skip UTF-8 continuation bytes
        pos += 1
    if 0 < max_length < max(longest, length):
        return LONG_WORD
    return FEW_WORDS if words < min_words else 0


@compiled_lean
def _copy_line(data: Bytes, first: int, last: int, citations: int, kept: Bytes, size: int) -> int:
    """Append a line to ``kept``, optionally without its citation marks, and return the new size."""
    pos = first
    while pos < last:
        byte = data[np.uint64(pos)]
        if byte == 0x5B and citations:  # "["
            width = _citation_length(data, pos, last)
            pos += width
            if width:
                continue
        kept[np.uint64(size)] = byte
        size += 1
        pos += 1
    return size


@compiled_lean
def _citation_length(data: Bytes, pos: int, last: int) -> int:
    """Return the length in bytes of the citation mark at ``pos``, or 0 if there is none.

    The marks are [1], [], [edit] and [citation needed].
    """
    end = pos + 1
    while end < last and 0x30 <= data[end] <= 0x39:
        end += 1
    if end < last and data[end] == 0x5D:
        return end + 1 - pos
    for mark in (b"[edit]", b"[citation needed]"):
        num_matched = 0
        while (
            num_matched < len(mark)
            and pos + num_matched < last
            and data[pos + num_matched] == mark[num_matched]
        ):
            num_matched += 1
        if num_matched == len(mark):
            return num_matched
    return 0


@compiled_lean
def _end_fault(kept: Bytes, first: int, last: int, wanted: int) -> int:
    """Return NO_END if the rule is ``wanted`` and the line has no terminal punctuation, or else 0.

    A full stop, a question mark, an exclamation mark and a quotation mark count, but an ellipsis does not.
    """
    if not wanted:
        return 0
    if last == first or kept[last - 1] not in (0x2E, 0x3F, 0x21, 0x22, 0x27):
        return NO_END
    dots = 0
    while dots < 3 and last - dots > first and kept[last - 1 - dots] == 0x2E:
        dots += 1
    return NO_END if dots == 3 else 0


@compiled_lean
def _phrase_fault(kept: Bytes, first: int, last: int, rules: C4Rules) -> int:
    """Return the lowest fault code of the forbidden phrases in a line, or 0 if it has none."""
    fault = 8  # above every fault code
    pairs = rules.pairs
    kept[last] = 0x0A  # the second byte of the last pair
    for pos in range(first, last):
        if not pairs[np.int64(kept[np.uint64(pos)]) << 8 | np.int64(kept[np.uint64(pos + 1)])]:
            continue
        # The phrases are sorted, so try them from the first with this letter until the letter changes.
        index = rules.first[kept[pos]]
        letter = kept[pos] | 0x20
        while index < len(rules.ends):
            start = rules.ends[index - 1] if index else 0
            size = rules.ends[index] - start
            if rules.phrases[start] | 0x20 != letter:
                break
            num_matched = 1
            while (
                num_matched < size
                and pos + num_matched < last
                and _lower(kept[pos + num_matched]) == rules.phrases[start + num_matched]
            ):
                num_matched += 1
            if num_matched == size:
                fault = min(fault, rules.kinds[index])
            index += 1
    return fault if fault < 8 else 0


@compiled_lean
def _lower(byte: int) -> int:
    return byte | 0x20 if 0x41 <= byte <= 0x5A else byte
