"""Turn a page's marked text into its final form: one line per heading, paragraph and list item.

This is the last step of ``render`` (wikitext) and ``rendered`` (HTML), and gives the same form as the
extractor for web pages. The text arrives with the control characters of ``marks``. A *hole* is a place where
a template or tag could not be written. A sentence with a hole would be missing words, so it is left out.
The *shelf* (``marks.Shelf``) holds the texts for which the marked text has placeholders.
"""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from tokenmill.data.extraction.fast.inline import resolve_marks
from tokenmill.data.wiki import marks
from tokenmill.data.wiki.preprocess import write_listing
from tokenmill.data.wiki.sections import ArticleLine, LineKind, drop_appendices
from tokenmill.data.wiki.sentences import is_continuation, is_unfinished, split_sentences

_SIGNS = re.compile(f"{marks.NOTHING}*((?:{marks.ITEM}.)+)")
"""Matches the list signs (``*``, ``#``, ``;`` and ``:``) at the start of a list item."""
_SIGN = re.compile(f"{marks.ITEM}(.)")
_QUOTES = re.compile("'{2,}")
_LEVEL = re.compile(f"{marks.HEADING}.")
_INVISIBLE = re.compile(f"[{marks.NOTHING}\xad\u200b\u200e\u200f\u2060\ufeff]")
_HOLE = f"(?:{marks.NOTHING}|{marks.LOST}[0-9]+.)"
_FILLER = f"(?:[ ,;]|{_HOLE}){{0,40}}"
_EMPTY_BRACKETS = re.compile(f" ?[(（](?=[ ,;]{{0,9}}{_HOLE}){_FILLER}[)）]")
"""Matches brackets that contain nothing but holes and punctuation."""
_LOOSE_SIGNS = re.compile(
    f"(?<=\\()(?={_HOLE}){_FILLER}|[,;]? {_HOLE}{{1,20}}(?=\\))| {_HOLE}{{1,20}}(?=[,.;](?: |$))"
)
"""Matches spaces and punctuation that only led up to something which is left out."""
_SWITCH = re.compile(r"__(?:NO|FORCE)?(?:TOC|EDITSECTION|INDEX|GALLERY)__|__DISAMBIG__")
"""Matches MediaWiki's behaviour switches, such as __NOTOC__."""
_SWITCH_LINE = re.compile(r"(?:\s*__[^\W_]\w*__)+\s*")
_TABLE_MARKUP = re.compile(r"\{\||\|[-}+ ]|! ")
_AFTER_WHOLE_NUMBER = re.compile(f"(?<=[0-9]){marks.FRACTION}")
_MAX_DEPTH = 8
"""Maximum number of list levels that the indentation shows."""


@dataclass(frozen=True, kw_only=True)
class Article:
    """The final text of a page, and the names of the templates and tags that could not be written."""

    text: str
    lost_inline: list[str]
    """The lost templates and tags within a line or a table. Their sentences are left out."""
    lost_blocks: list[str]
    """The lost templates and tags that stood alone, such as infoboxes and navigation boxes."""
    shortened: list[str] = field(default_factory=list)
    """The templates that are written in a shorter form, such as a quantity without its conversion."""
    num_left_out: int = 0
    """Number of sentences left out because of a hole, including those in headings, list items and cells."""


class ArticleWriter:
    """Converts the marked text of one page into its final text."""

    def __init__(self, shelf: marks.Shelf) -> None:
        self._shelf = shelf
        self._left_out_of_tables: dict[str, int] = {}
        """The number of sentences left out of each table, by the table's placeholder."""
        self._numbers: list[int] = []
        """The number of the current list item at each depth, or 0 in an unnumbered list."""

    def write_article(self, marked: str) -> Article:
        """Return the finished text, without appendices and empty sections."""
        lines = drop_appendices(list(self._read_lines(marked)))
        lost_inline: set[str] = set()
        lost_blocks: set[str] = set()
        texts: list[str] = []
        for line in lines:
            if line.text or line.num_left_out:
                lost_inline.update(line.lost)
            else:
                lost_blocks.update(line.lost)
            if line.text.startswith("|") and texts and texts[-1].endswith("|"):
                texts.append("")  # without a blank line, two tables would read as one
            if line.text:
                texts.append(line.text)
        return Article(
            text="\n".join(texts),
            lost_inline=sorted(lost_inline),
            lost_blocks=sorted(lost_blocks),
            num_left_out=sum(line.num_left_out for line in lines),
        )

    def write_inline(self, marked: str) -> str:
        """Convert marked text into a single line of final text."""
        lines = [_SIGN.sub(" ", line) for line in marked.split("\n")]
        return self._finish_line(self._drop_broken_sentences(" ".join(map(_strip_emphasis, lines))))

    def _drop_broken_sentences(self, marked: str) -> str:
        """Return a line without the sentences that have a hole."""
        if marks.LOST not in marked:
            return marked
        return "".join(sentence for sentence in split_sentences(marked) if marks.LOST not in sentence)

    def _count_broken_sentences(self, marked: str) -> int:
        """Count the sentences of a line that are left out because they have a hole."""
        if marks.LOST not in marked:
            return 0
        return sum(marks.LOST in sentence for sentence in split_sentences(marked))

    def _build_line(self, text: str, kind: LineKind, marked: str, level: int = 0) -> ArticleLine:
        """Build an ``ArticleLine`` from its final text, and record what was lost from its marked text."""
        # A paragraph of only holes, such as an infobox, has no sentence to count.
        stands_alone = kind == "paragraph" and not _strip_holes(marked)
        num_left_out = 0 if stands_alone else self._count_broken_sentences(marked)
        return ArticleLine(text, kind, self._list_lost(marked), level, num_left_out)

    def put_table(self, text: str, cells: Sequence[str]) -> str:
        """Put a finished table on the shelf, and return its placeholder.

        ``cells`` are the marked texts of its cells, whose lost templates are recorded with the table.
        """
        lost = "".join(match[0] for cell in cells for match in marks.LOST_PLACEHOLDER.finditer(cell))
        placeholder = self._shelf.put(marks.BLOCK, text + lost)
        self._left_out_of_tables[placeholder] = sum(map(self._count_broken_sentences, cells))
        return placeholder

    def _read_lines(self, marked: str) -> Iterator[ArticleLine]:
        """Yield the finished lines of a page, converting each run of marked lines of one kind together."""
        all_lines = marked.split("\n")
        kinds = list(map(_find_kind, all_lines))
        _join_holes(all_lines, kinds)
        for kind, group in itertools.groupby(zip(kinds, all_lines, strict=True), key=lambda pair: pair[0]):
            lines = [line for _, line in group]
            if kind not in ("item", "hidden"):
                self._numbers = []
            if kind == "paragraph":
                yield from self._read_paragraph(" ".join(map(_strip_emphasis, lines)))
            elif kind == "preformatted":
                code = "\n".join(self._restore(_strip_emphasis(line[1:])) for line in lines)
                listing = self._build_line(write_listing(code), "block", "".join(lines))
                yield listing._replace(text="") if listing.num_left_out else listing
            elif kind == "table_markup":
                yield ArticleLine("", "paragraph", ("<table>",))
            else:
                yield from itertools.chain.from_iterable(self._read_line(line, kind) for line in lines)

    def _read_line(self, line: str, kind: str) -> Iterator[ArticleLine]:
        """Yield the finished lines for a heading or a list item.

        Other lines yield only their lost templates.
        """
        if kind == "heading":
            yield self._build_line(self.write_inline(line), "heading", line, int(line[1]))
        elif signs := _SIGNS.match(line):
            yield from self._read_item(signs[1].replace(marks.ITEM, ""), _strip_emphasis(line[signs.end() :]))
        elif lost := self._list_lost(line):
            yield ArticleLine("", "paragraph", lost)

    def _read_paragraph(self, marked: str) -> Iterator[ArticleLine]:
        """Yield the finished lines of a paragraph, which is split at tables, listings and line breaks."""
        for part in marks.BLOCK_PLACEHOLDER.split(marked):
            if part.startswith(marks.BLOCK):
                text = self._shelf.texts[int(part[1:-1])]
                line = ArticleLine(marks.LOST_PLACEHOLDER.sub("", text), "block", self._list_lost(text))
                yield line._replace(num_left_out=self._left_out_of_tables.get(part, 0))
            else:
                for segment in part.split(marks.BREAK):
                    yield self._build_line(
                        self._write_paragraph_line(self._drop_broken_sentences(segment)), "paragraph", segment
                    )

    def _read_item(self, signs: str, marked: str) -> Iterator[ArticleLine]:
        """Yield the finished lines of a list item. ``signs`` are its wiki list signs, such as ``*#``."""
        if signs[-1] not in "*#":  # terms, definitions and indented lines have no marker
            term, _, definition = marked.partition(f"{marks.ITEM}:")
            yield from self._read_paragraph(f"{term.rstrip()}: {definition}" if definition else term)
            return
        # A table or a listing ends the item. It and the text after it get lines of their own.
        item_text, *rest = marks.BLOCK_PLACEHOLDER.split(marked, maxsplit=1)
        text = self._finish_line(self._drop_broken_sentences(item_text))
        is_shown = any(character not in " .,;:–—-" for character in text)
        item = ""
        if is_shown:
            list_signs = signs.replace(":", "").replace(";", "")
            item = self._next_marker(list_signs[-_MAX_DEPTH:]) + text
        yield self._build_line(item, "item", item_text)
        yield from self._read_paragraph("".join(rest))

    def _next_marker(self, signs: str) -> str:
        """Advance the list numbering, and return the indented marker of an item with these wiki signs."""
        depth = len(signs) - 1
        numbers = [*self._numbers, *[0] * len(signs)]
        item_number = numbers[depth] + 1 if signs[-1] == "#" else 0
        self._numbers = [*numbers[:depth], item_number]
        markers = [f"{number}. " if number else "- " for number in self._numbers]
        return " " * len("".join(markers[:-1])) + markers[-1]

    def _write_paragraph_line(self, marked: str) -> str:
        """Return the final text of one line of a paragraph, or "" if only punctuation is left.

        A formula on a line of its own is written as display math.
        """
        if formula := marks.FORMULA_LINE.fullmatch(_strip_holes(marked)):
            return f"$${self._shelf.texts[int(formula[1])]}{formula[2]}$$"
        text = self._finish_line(marked)
        if text.startswith("```"):  # escape it, or it would open a Markdown code fence
            return f"\\{text}"
        return text if text.strip(" .,;:") else ""

    def _finish_line(self, marked: str) -> str:
        """Return marked text as one line of final text, without the punctuation that holes leave behind."""
        marked = _SIGN.sub(" ", marked).replace(marks.BREAK, " ")
        marked = _LOOSE_SIGNS.sub("", _EMPTY_BRACKETS.sub("", marked))
        return " ".join(self._restore(_SWITCH.sub("", marked)).split())

    def _restore(self, marked: str) -> str:
        """Replace the placeholders with their texts from the shelf, and write exponents and inline code."""
        text = marks.PLACEHOLDER.sub(self._resolve_placeholder, _LEVEL.sub("", marked))
        text = _AFTER_WHOLE_NUMBER.sub(" ", _INVISIBLE.sub("", text)).replace(marks.FRACTION, "")
        return marks.CONTROL.sub("", resolve_marks(text))

    def _resolve_placeholder(self, placeholder: re.Match[str]) -> str:
        """Return the text that replaces a placeholder, which is empty for a lost template or tag."""
        text = self._shelf.texts[int(placeholder[2])]
        if placeholder[1] == marks.FORMULA:
            return f"${text}$"
        return "" if placeholder[1] == marks.LOST else marks.LOST_PLACEHOLDER.sub("", text)

    def _list_lost(self, marked: str) -> Sequence[str]:
        """Return the names of the lost templates and tags in a marked text."""
        return [self._shelf.texts[int(number)] for number in marks.LOST_PLACEHOLDER.findall(marked)]


def _strip_holes(marked: str) -> str:
    """Return a marked text without its holes, its ``NOTHING`` marks and the whitespace at its ends."""
    return marks.LOST_PLACEHOLDER.sub("", marked).replace(marks.NOTHING, "").strip()


def _find_kind(line: str) -> str:
    """Classify a line of marked text. A "hidden" line has only holes or markup that shows nothing."""
    if line.startswith(marks.HEADING):
        return "heading"
    if _SIGNS.match(line):
        return "item"
    shown = _strip_holes(line)
    if not shown or (shown.startswith("__") and shown.isupper() and _SWITCH_LINE.fullmatch(shown)):
        return "hidden" if line.strip() else "blank"
    if _TABLE_MARKUP.match(line):
        return "table_markup"
    is_indented = line.startswith(" ") and marks.BLOCK not in line and not marks.FORMULA_LINE.match(shown)
    return "preformatted" if is_indented else "paragraph"


def _join_holes(lines: Sequence[str], kinds: list[str]) -> None:
    """Reclassify a line with only a lost template as part of the paragraph whose sentence it interrupts."""
    is_in_sentence = False
    for index, line in enumerate(lines):
        if kinds[index] != "hidden" or marks.LOST not in line:
            is_in_sentence = kinds[index] == "paragraph" and is_unfinished(line)
            continue
        is_before_paragraph = kinds[index + 1 : index + 2] == ["paragraph"]
        if is_in_sentence or (is_before_paragraph and is_continuation(lines[index + 1])):
            kinds[index] = "paragraph"


def _strip_emphasis(line: str) -> str:
    """Remove the apostrophes of bold and italic text, and keep those that belong to words."""
    lengths = [len(run) for run in _QUOTES.findall(line)]
    if not lengths:
        return line
    num_italic = sum(length == 2 or length >= 5 for length in lengths)
    num_bold = sum(length >= 3 for length in lengths)
    # If both counts are odd, one run of three is an apostrophe plus the end of italics, as in ''Hamlet'''s.
    if num_italic % 2 and num_bold % 2:
        line = re.sub(r"(?<=[^\s'])'''(?!')", f"'{marks.NOTHING}''", line, count=1)
    # Four apostrophes are one real apostrophe plus bold. In a longer run, all beyond five are real.
    return _QUOTES.sub(lambda run: "'" if len(run[0]) == 4 else run[0][5:], line)
