"""The block ``ftfy``, which fixes mojibake: text that was decoded with the wrong encoding.

Speer 2019, "ftfy", doi 10.5281/zenodo.2591652. The defaults keep characters that a model should learn: curly
quotes, ligatures, full-width characters. No document is dropped.
"""

import functools
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import Literal

from tokenmill.base.extras import optional
from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import judge_cells
from tokenmill.data.table_rows import TableRows
from tokenmill.run_folder.jobs.job import Piece

# ftfy does not change ASCII text without entities, escapes or control characters.
_SUSPECT = re.compile(r"[&\x00-\x08\x0b\x0c\r\x0e-\x1f\x7f]")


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

    def judge(self, document: Document) -> None:
        """Fix the document's text with ftfy."""
        self._fix(document, is_cell=False)

    def judge_row(self, document: Document) -> str | None:
        """Fix each text column or message of a row separately with ftfy."""
        return judge_cells(document, functools.partial(self._fix, is_cell=True))

    def _fix(self, document: Document, *, is_cell: bool) -> None:
        text = document.text
        if text.isascii() and not _SUSPECT.search(text):
            return
        settings = self._cell_settings if is_cell or document in self._rows else self._settings
        fixed = self._ftfy.fix_text(text, settings)
        if fixed != text:
            document.text = fixed
            self.tally.event("mended")
