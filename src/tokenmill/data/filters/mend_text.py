"""The block ``ftfy``, which fixes mojibake: text that was decoded with the wrong encoding.

Speer 2019, "ftfy", doi 10.5281/zenodo.2591652. The defaults keep characters that a model should learn: curly
quotes, ligatures, full-width characters. No document is dropped.

ftfy fixes each line separately, and is slow even on a line that needs nothing. So one quick search finds the
lines that it may change, and only those are passed to it.
"""

import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal

from tokenmill.base.extras import optional
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import judge_cells
from tokenmill.data.table_rows import TableRows
from tokenmill.run_folder.jobs.job import Piece

_ALWAYS_FIXED = r"\x00-\x08\x0b\x0e-\x1f\x7f-\x9f\u206a-\u206f\ud800-\udfff\ufeff\ufff9-\ufffc"
"""Control characters and surrogates, which ftfy changes wherever they stand."""
_NOT_ASCII = r"\x80-\U0010ffff"
_ORDINARY_CATEGORIES = ("common", "lower_accented", "lower_common", "upper_common")
"""ftfy's categories of characters that are no sign of mojibake unless a rarer character is next to them."""
_MAX_MOJIBAKE_CHARACTERS = 8
"""Upper bound for the length of a sequence by which ftfy recognizes mojibake."""


@dataclass(frozen=True, kw_only=True)
class MendTextConfig:
    """Options of ftfy, under their original names."""

    kind: Literal["ftfy"] = "ftfy"
    """Block type."""
    unescape_html: Literal["auto"] | bool = "auto"
    """Decode HTML entities such as ``&amp;``. With ``auto``, only texts without ``<`` are decoded."""
    unescape_in_cells: bool = added(True)
    """Apply ``unescape_html`` to the rows of tables too, where an entity may be quoted as source code. This
    option is not one of ftfy's."""
    remove_terminal_escapes: bool = True
    """Remove terminal escape sequences such as colours."""
    fix_encoding: bool = True
    """Undo wrong decodings: ``âœ”`` becomes ``✔``."""
    restore_byte_a0: bool = True
    """Treat a space as byte A0 if that makes a decoding work."""
    replace_lossy_sequences: bool = True
    """Fix the recoverable parts of a text that lost bytes."""
    decode_inconsistent_utf8: bool = True
    """Fix mojibake that affects only part of a text."""
    fix_c1_controls: bool = True
    """Interpret C1 control characters as Windows-1252."""
    fix_latin_ligatures: bool = False
    """Replace ligatures by letters."""
    fix_character_width: bool = False
    """Replace full-width and half-width characters. This is wrong for Chinese and Japanese punctuation."""
    uncurl_quotes: bool = False
    """Replace curly quotes by straight ones."""
    fix_line_breaks: bool = False
    """Replace other line breaks by newlines."""
    fix_surrogates: bool = True
    """Join pairs of surrogates, and replace lone ones."""
    remove_control_chars: bool = True
    """Remove control characters without a use in text."""
    normalization: Literal["NFC", "NFD", "NFKC", "NFKD"] | None = None
    """The Unicode normal form to convert to. With null, the text is not normalised."""


class MendText(Filter, takes_batches=True):
    """Fixes texts with ftfy, and counts the changed ones in the counter ``mended``.

    Args:
        config: the block's settings.
        pieces: the parts of the input files that are read. Their formats show which documents are table rows.
    """

    rewrite_unit = "cell"

    def __init__(self, config: MendTextConfig, pieces: Iterable[Piece] = ()) -> None:
        super().__init__(config.kind)
        self._ftfy = optional("ftfy", "fixing text encodings")
        values = asdict(config)
        del values["kind"], values["unescape_in_cells"]
        self._settings = self._ftfy.TextFixerConfig(**values, explain=False)
        self._cell_settings = self._settings
        if not config.unescape_in_cells:
            self._cell_settings = self._settings._replace(unescape_html=False)
        self._rows = TableRows(pieces)
        self._suspect = _build_suspect_pattern(config, self._ftfy.badness.MOJIBAKE_CATEGORIES)

    def judge(self, document: Document) -> None:
        """Fix the document's text with ftfy."""
        self._fix(document, is_cell=False)

    def judge_row(self, document: Document) -> str | None:
        """Fix each text column or message of a row separately with ftfy."""
        return judge_cells(document, functools.partial(self._fix, is_cell=True))

    def _fix(self, document: Document, *, is_cell: bool) -> None:
        text = document.text
        lines = list(self._find_suspect_lines(text))
        if not lines:
            return
        settings = self._cell_settings if is_cell or document in self._rows else self._settings
        fixed = self._fix_lines(text, lines, settings)
        if fixed != text:
            document.text = fixed
            self.tally.event("mended")

    def _find_suspect_lines(self, text: str) -> Iterator[tuple[int, int]]:
        """Yield the start and the end of each line that ftfy may change, including its line end."""
        position = 0
        while match := self._suspect.search(text, position):
            position = match.end()
            if match.lastgroup == "mojibake":
                start = max(0, position - _MAX_MOJIBAKE_CHARACTERS)
                if not self._ftfy.badness.is_bad(text[start : position + _MAX_MOJIBAKE_CHARACTERS]):
                    continue
            position = text.find("\n", position) + 1 or len(text)
            yield text.rfind("\n", 0, match.start()) + 1, position

    def _fix_lines(self, text: str, lines: Iterable[tuple[int, int]], settings: Any) -> str:
        """Return a text in which ftfy has fixed the lines with the given starts and ends."""
        first_tag = text.find("<")
        parts = []
        previous_end = 0
        for start, end in lines:
            # With `auto`, ftfy decodes no entities after the first line that looks like HTML.
            if settings.unescape_html == "auto" and 0 <= first_tag < start:
                settings = settings._replace(unescape_html=False)
            parts += [text[previous_end:start], self._ftfy.fix_text(text[start:end], settings)]
            previous_end = end
        return "".join([*parts, text[previous_end:]])


def _build_suspect_pattern(config: MendTextConfig, categories: Mapping[str, str]) -> re.Pattern[str]:
    """Build a pattern that matches in every line that ftfy changes.

    A match of the group ``mojibake`` is only a hint, which ftfy's own test can confirm from the characters
    around it.

    Args:
        config: the block's settings.
        categories: the character classes with which ftfy describes mojibake, by name.
    """
    fixed = _ALWAYS_FIXED
    if config.fix_line_breaks:
        fixed += r"\r\u2028\u2029"
    if config.uncurl_quotes:
        fixed += r"\u02bc\u2018-\u201f"
    if config.fix_latin_ligatures or config.fix_character_width or config.normalization:
        fixed += _NOT_ASCII
    # Every sequence that ftfy takes for mojibake has one of these characters.
    rare = "".join(members for name, members in categories.items() if name not in _ORDINARY_CATEGORIES) + "Ђœ"
    # The pattern begins with a single class, since `re` skips all other characters in a fast loop.
    return re.compile(
        rf"""
        [{fixed}&{rare}]
        (?: (?<=[{fixed}])
          | (?<=&) \#?[0-9A-Za-z]+;     # an HTML entity
          | (?<=[ÃÂ]) [ ]               # à or a no-break space, whose second byte has become a space
          | (?P<mojibake> (?=[{_NOT_ASCII}]) | (?<=[{_NOT_ASCII}].) | (?<=[Œœ]) )
        )
        """,
        re.VERBOSE,
    )
