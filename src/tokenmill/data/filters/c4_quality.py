"""The quality rules of C4, which drop single lines as well as whole documents.

    C4Quality      the published rules, followed by their kernels
    StructuredC4   a variant that leaves code, tables, formulas and lists whole
    ProseC4        a variant of that for extracted main text, which removes only buttons, counters and notices
    C4Paragraphs   the rule of multilingual C4 on long lines, a block of its own

``on_prose`` chooses the variant. The rule on bad words needs a list, and is in ``c4_bad_words``.

A *fault* is the code of the rule that a line breaks, or 0. Lorem ipsum and curly brackets drop the whole
document, and the other faults drop only the line. The line rules run as Numba kernels on UTF-8 bytes.

Raffel et al. 2020, "Exploring the Limits of Transfer Learning", JMLR 21(140), section 2.2. The line rules on
word length and policies follow the published code of C4.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from heapq import nlargest
from itertools import groupby
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.jit import compiled, compiled_inner
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.plain import NO_BREAK_SPACES, Plain, bytes_of, plain_of
from tokenmill.data.text.prose import KINDS_KEY, Prose, ProseLine, prose_of
from tokenmill.data.text.structure import TABLES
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


@compiled_inner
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


@compiled_inner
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


@compiled_inner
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


@compiled_inner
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


@compiled_inner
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


@compiled_inner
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


@compiled_inner
def _lower(byte: int) -> int:
    return byte | 0x20 if 0x41 <= byte <= 0x5A else byte


# The variant for Markdown, which leaves code, tables, formulas and lists whole. Only lines of prose are
# removed. C4's rules on curly brackets and JavaScript were meant to remove code. In a text with code or
# formulas, they are narrowed to three cases: an unfilled template, a program outside a code fence, which the
# line rules would break, and a request to turn JavaScript on.

_TOO_SHORT = (FEW_WORDS, NO_END)
_NUMBER = r"(?:[0-9]{1,9}|[A-Za-z]|[ivx]{2,7}|[IVX]{2,7})[.)]"
_ITEM = re.compile(rf"[ \t]*(?:[-*+]|{_NUMBER}) ")
_ORDERED_OR_NESTED = re.compile(rf"\n(?:[ \t]+[-*+]|[ \t]*{_NUMBER}) ")
_TERM = re.compile(r"\w\(|^--?\w|[^\W\d][_.][^\W\d]|::")
"""Matches a signature, an option or a qualified name.

In technical text, such a line is the heading of the lines after it.
"""
_SCRIPT_NOTICE = re.compile(
    r"\b(?:enabled?|disabled|activate|turn(?:ed)? o(?:n|ff)|requires)\b", re.IGNORECASE
)
_CITATION_NOT_INDEX = re.compile(rf"\[edit]|(?<=[.,;:!?\"”])(?:{CITATION.pattern})+")
"""Matches citation marks only after punctuation, so that an index such as ``x[0]`` stays."""


class StructuredC4(C4Quality, takes_batches=True):
    """A C4 filter that spares Markdown structure. Without any, it decides as ``C4Quality`` does."""

    citation = CITATION
    """The marks that are removed from a text without code or formulas."""

    def __init__(self, config: C4QualityConfig) -> None:
        super().__init__(config)
        self._technical_rules = build_rules(replace(config, curly_bracket=False))

    def judge(self, document: Document) -> str | None:
        """Filter the document's lines of prose. If the document is dropped, its text is left unchanged."""
        prose = prose_of(document)
        document.annotate({KINDS_KEY: prose.kinds})
        if not prose.has_structure and not _ORDERED_OR_NESTED.search(document.text):
            return super().judge(document)
        is_technical = has_notation(prose)
        texts = prose.masked_lines
        faults = self._find_faults(texts, is_technical)
        if fatal := next((fault for fault in faults if fault in (LOREM_IPSUM, CURLY_BRACKET)), 0):
            return FAULTS[fatal]
        sentences = "".join(f"{text}\n" for text, fault in zip(texts, faults, strict=True) if not fault)
        if not self._enough_sentences(sentences, document):
            return "too_few_sentences"
        return self._cut(document, texts, faults)

    def _cut(self, document: Document, texts: Sequence[str], faults: Sequence[int]) -> str | None:
        """Remove citation marks and the lines that break a rule, except those that the structure needs.

        ``faults`` holds the code of the C4 rule that each line breaks, or 0. Returns the drop reason "empty"
        if no text is left, and otherwise None.
        """
        prose = prose_of(document)
        is_technical = has_notation(prose)
        kept = []
        needed = _find_needed(texts, faults) if any(faults) else [False] * len(faults)
        for line, fault, is_needed in zip(prose.lines, faults, needed, strict=True):
            # A line that is merely too short stays if it introduces or labels other lines, or belongs to a
            # list.
            is_term = is_technical and fault and _TERM.search(line.pieces[0])
            is_spared = fault in _TOO_SHORT and (line.is_lead_in or is_needed or is_term)
            if not fault or line.has_spans or is_spared:
                kept.append(self._write(line, is_technical))
            else:
                self.tally.event(f"lines_dropped/{FAULTS[fault]}")
        text = "\n".join(kept).strip("\r\n")
        if text != document.text:
            document.text = text
            # Keep the detected kinds of text. A forum thread is still a thread without its shortest lines.
            prose_of(document).kinds = prose.kinds
        return None if text else "empty"

    def _find_faults(self, texts: Sequence[str], is_technical: bool) -> list[int]:
        """Return the code of the C4 rule that each line breaks, or 0 for a line that passes.

        With ``is_technical``, the rules on JavaScript and curly brackets are narrower.
        """
        data = Plain("\n".join(texts).replace("\r", " ") + "\n").data
        faults: list[int] = line_faults(data, self._technical_rules if is_technical else self._rules).tolist()
        if not is_technical:
            return faults
        for index, text in enumerate(texts):
            if faults[index] == JAVASCRIPT and not _SCRIPT_NOTICE.search(text):
                faults[index] = 0
            if faults[index] or not self._config.curly_bracket:
                continue
            has_template_or_program = "{{" in text or text.rstrip().endswith("{")
            if has_template_or_program:
                faults[index] = CURLY_BRACKET
        return faults

    def _write(self, line: ProseLine, is_technical: bool) -> str:
        """Return a line without the citation marks in its prose, keeping its indentation."""
        text = "".join(line.pieces)
        if line.is_block or not self._config.remove_citations or "[" not in text:
            return text
        citation = _CITATION_NOT_INDEX if is_technical else self.citation
        pieces = line.pieces.copy()
        # The pieces alternate between prose and protected spans, such as inline code.
        pieces[::2] = [citation.sub("", piece) for piece in pieces[::2]]
        return "".join(pieces)


def has_notation(prose: Prose) -> bool:
    """Return whether a text has code or formulas. In such a text, brackets do not indicate junk."""
    return any(span.kind != TABLES for span in prose.spans)


def _find_needed(texts: Sequence[str], faults: Sequence[int]) -> list[bool]:
    """Return for each line whether the text's structure needs it, even if it is too short.

    A line is needed if it is in a numbered or nested list, or if it ends in a colon and introduces a kept
    line. A list in which no item passes the rules is a menu, and may be removed as a whole.
    """
    needed: list[bool] = []
    for is_list, run in groupby(texts, key=lambda text: bool(_ITEM.match(text))):
        items = list(run)
        item_faults = faults[len(needed) : len(needed) + len(items)]
        is_kept_list = is_list and 0 in item_faults
        needed += [is_kept_list and bool(_ORDERED_OR_NESTED.search("\n".join(items)))] * len(items)
    for index, text in enumerate(texts[:-1]):
        if faults[index] and text.rstrip().endswith(":"):
            needed[index] |= needed[index + 1] or not faults[index + 1]
    return needed


# The variant for main text, from which an extractor has removed menus and banners. C4 read all the text of a
# page, where a short line is most often a link, and a line with "JavaScript" is a warning. In the main text,
# such lines are headings, list items, replies in a dialogue and paragraphs on programming. So this variant
# removes a line only if it reads like a button, a counter or a notice. The phrases are English, as are C4's.

_BUTTON = lazy_pattern(
    r"[(«<←]*+ ?(?:advertisements?|ad|sponsored|share|share this|tweet|print|quote|reply|close|menu|play|tags"
    r"|subscribe|log ?in|sign (?:in|up)|register now|follow us|attachments|loading|go back|skip ad|\[edit]"
    r"|(?:read|learn|show|see|view|load) (?:more|less|all)|continue reading|click here|(?:shop|buy) now"
    r"|related(?: links| articles| posts| stories| topics| products| content)?|featured article"
    r"|privacy policy|cookie (?:policy|settings)|enable javascript"
    r"|[\d.,]++k? (?:likes?|repl(?:y|ies)|comments?|shares?|views?))(?:\.\.\.|[ :)»›→>…]*+)"
)
"""Matches a whole line, in lower case, that is the label of a button or a link."""
_COUNTER = lazy_pattern(r"#?\d{1,3}|\d\d?[/:]\d{0,2}|[.+←→✕\u00d7]")
"""Matches a vote count, the number of a post or a slide, the length of a video, or an icon."""
_MAX_NOTICE = 400
"""Maximum length, in characters, of a line that can count as a notice because it contains a phrase."""
_NOTICES = {
    JAVASCRIPT: lazy_pattern(
        r"\b(?:enable|activate|turn on|requires?|not support) javascript\b"
        r"|\bjavascript (?:\w+ ){0,3}(?:enabled|disabled|required|turned o(?:n|ff))\b"
    ),
    POLICY: lazy_pattern(
        r"\b(?:we|(?:this|our) (?:web ?)?site)(?: \w+){0,4} uses? cookies"
        r"|\byou (?:\w+ )?(?:agree|accept|consent)"
        r"|\bour (?:terms of use|privacy policy|cookie policy|use of cookies)"
        r"|(?:^|[|·.] ?)(?:terms of use|privacy policy|cookie policy)(?:$| ?[|·])"
    ),
}
_LEGAL_HEADING = lazy_pattern(r"(?:terms of use|privacy policy|cookie policy):")
_TEMPLATE = lazy_pattern(r"\{\{|\{\s*$")
_LEAKED_CODE = lazy_pattern(r"""\{[{%]|\{\s*$|\$\{|\) ?\{|\{ ?["']?[\w-]+["']? ?[:=]""")
"""Matches a template, a script, a style sheet or JSON.

Prose uses curly brackets only in place of round ones.
"""
_ATTACHED_CITATION = lazy_pattern(
    r"\[edit]|\[citation\sneeded]|(?:(?<=\S)|(?<=[.,;:!?\"”]) (?=\[\d{1,3}](?:\[|\s*$|\s[A-Z])))\[\d{1,3}]"
)
"""Matches a citation mark that is attached to a word or follows punctuation.

A free-standing mark is part of its sentence, as in "shown in [3]" or "Smith v Jones [2019]".
"""


class ProseC4(StructuredC4, takes_batches=True):
    """A C4 filter that removes only buttons, counters, notices and citation marks from the text."""

    citation = _ATTACHED_CITATION

    def judge(self, document: Document) -> str | None:
        """Filter the document's lines of prose. If the document is dropped, its text is left unchanged."""
        prose = prose_of(document)
        document.annotate({KINDS_KEY: prose.kinds})
        lines_of_prose = prose.masked_lines
        joined = "\n".join(lines_of_prose)
        # Apply C4's line rules, and then clear the faults of the lines that are real content.
        faults: list[int] = line_faults(
            bytes_of(joined.replace("\u00a0", " ") + "\n"), self._technical_rules
        ).tolist()
        is_short = [fault == FEW_WORDS for fault in faults]
        for index, fault in enumerate(faults):
            if fault and _is_content(lines_of_prose, index, fault):
                faults[index] = 0
        if self._config.curly_bracket and "{" in joined:
            code_pattern = _TEMPLATE if has_notation(prose) else _LEAKED_CODE
            if any(
                code_pattern.search(text)
                for text, short in zip(lines_of_prose, is_short, strict=True)
                if not short
            ):
                return FAULTS[CURLY_BRACKET]
        if LOREM_IPSUM in faults:
            return FAULTS[LOREM_IPSUM]
        # Short lines are kept, but do not count towards ``min_sentences``.
        lines = zip(lines_of_prose, faults, is_short, strict=True)
        sentences = "".join([f"{text}\n" for text, fault, short in lines if not (fault or short)])
        if not self._enough_sentences(sentences, document):
            return "too_few_sentences"
        # Rewrite the text only if it has a line to remove, or may have a citation mark.
        if any(faults) or "[" in joined:
            return self._cut(document, lines_of_prose, faults)
        return None if document.text.strip() else "empty"


def _is_content(texts: Sequence[str], index: int, fault: int) -> bool:
    """Return whether line ``index``, which C4 would remove for ``fault``, is real content."""
    line = texts[index].strip().lower()
    if fault in _NOTICES:
        if _LEGAL_HEADING.match(line):
            return False
        return len(line) > _MAX_NOTICE or line[0] in '"“' or not _NOTICES[fault].search(line)
    if fault != FEW_WORDS:
        return False
    # A lone number after a line that ends in a colon is a value, and not a counter.
    if _COUNTER.fullmatch(line):
        return index > 0 and texts[index - 1].rstrip().endswith(":")
    return not _BUTTON.fullmatch(line)


# Multilingual C4's rule that a page must have several long lines. Xue et al. 2021, "mT5", NAACL, section 3.1:
# three lines of at least 200 characters.


@dataclass(frozen=True, kw_only=True)
class C4ParagraphsConfig:
    """Settings of the paragraphs filter."""

    kind: Literal["c4_paragraphs"] = "c4_paragraphs"
    """Block type."""
    min_paragraphs: int = 3
    """Minimum number of long lines."""
    min_characters: int = 200
    """Minimum number of characters of a long line."""


class C4Paragraphs(Filter, takes_batches=True):
    """Drops documents with few long lines."""

    def __init__(self, config: C4ParagraphsConfig) -> None:
        super().__init__(config.kind)
        self._config = config

    def judge(self, document: Document) -> str | None:
        """Drop the document unless it has ``min_paragraphs`` lines of at least ``min_characters``."""
        config = self._config
        longest = nlargest(config.min_paragraphs, map(len, plain_of(document).text.split("\n")))
        if len(longest) < config.min_paragraphs or (longest and longest[-1] < config.min_characters):
            return "too_few_paragraphs"
        return None
