"""Apply a block that may change text to a row with several text cells, and write the changes back.

A *row* is a record of a table or a conversation, and its document's text is *joined* from its cells (see
``data.row_text``). The base classes of blocks call this module. A block's ``rewrite_unit`` selects the
method:

    cell      The block gets each cell as a document, including system messages and arguments of tool calls.
              It also gets the keys of those arguments, and each decoded key and value of the JSON in a cell.
    line      The block gets the joined text, and removes or edits lines. Each line goes back into its cell.
    unknown   A user's block gets the joined text. If it changes that text, it also gets each cell. Otherwise
              it gets the cells outside the text, such as system messages.

JSON is also decoded within a longer message, as between ``<tool_response>`` tags or on several lines. JSON in
Markdown code is rewritten as code and is not decoded, and neither is a string that was cut off. A cue further
away in the cell counts too, so a number near a key such as ``phone`` may be replaced. If that would break the
JSON or merge two keys, the row is dropped as ``replacement_breaks_json``.
"""

import bisect
import copy
import re
import string
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any, Literal

from tokenmill.data.document import Document
from tokenmill.data.formats.kept_rows import list_cell_keys
from tokenmill.data.formats.text_cells import TextCell, join_cells
from tokenmill.data.row_layout import RowLayout
from tokenmill.data.row_text import RowText, has_joined_text, read_cells, write_back
from tokenmill.data.text.json_text import (
    count_distinct_keys,
    find_embedded_json,
    is_json_container,
    quote_replaced_numbers,
    rewrite_scalars,
)
from tokenmill.data.text.structure import find_code
from tokenmill.errors import ConfigError, FormatError, TokenmillError

RewriteUnit = Literal["cell", "line", "unknown"]
Judge = Callable[[Document], str | None]
Process = Callable[[Iterator[Document]], Iterable[Document]]
Rewrite = Callable[[Document], object]
"""A function that changes the text of a document which holds one column value or message of a row."""
Frame = Callable[[str, str], tuple[str, str]]
"""A function that takes a key and its value, and returns the texts to put before and after the value.

The block can then use the key, such as ``phone``, as a cue for what the value is.
"""
# Only keys and values that match these patterns are shown to the block together.
_CUE = re.compile(r"\w[\w.: -]{0,80}")
_SHORT_VALUE = re.compile(r"""[^\n"'`]{1,200}""")
_JSON_START = re.compile(r'^[ \t]*(?:\{\s*"|\[\s*["{])', re.MULTILINE)


class _CellJudge:
    """Calls a block on each column value or message of one row, until the block drops the row."""

    def __init__(self, document: Document, judge: Judge, frame: Frame | None) -> None:
        self._document = document
        self._judge = judge
        self._frame = frame
        self.metadata = dict(document.metadata)
        self.reason: str | None = None

    def rewrite(self, key: str, text: str) -> str:
        """Return the new text of a column value or message. JSON in it is rewritten value by value."""
        if is_json_container(text):
            return rewrite_scalars(text, self.rewrite)
        parts = []
        copied_until = 0
        for start, end in _find_json_outside_code(text):
            parts += [
                self.rewrite_whole(text[copied_until:start]),
                rewrite_scalars(text[start:end], self.rewrite),
            ]
            copied_until = end
        if parts:
            return "".join([*parts, self.rewrite_whole(text[copied_until:])])
        return self._rewrite_value(key, text)

    def _rewrite_value(self, key: str, text: str) -> str:
        """Rewrite a value together with its key, or alone if the block also changes the key's text."""
        if self._frame is None or not _CUE.fullmatch(key) or not _SHORT_VALUE.fullmatch(text):
            return self.rewrite_whole(text)
        prefix, suffix = self._frame(key, text)
        # If the block left the added prefix and suffix intact, the text between them is the new value.
        framed = self.rewrite_whole(prefix + text + suffix)
        if framed.startswith(prefix) and framed.endswith(suffix):
            return framed.removeprefix(prefix).removesuffix(suffix)
        return self.rewrite_whole(text)

    def rewrite_whole(self, text: str) -> str:
        """Return a text as the block rewrites it, without looking for JSON in the text."""
        return self._call(self._judge, text)

    def rewrite_in_context(self, text: str, judge: Judge) -> str:
        """Rewrite a column value or message that holds JSON once more, as a whole.

        The hint that a value is sensitive may be elsewhere in the JSON than in its own key. This pass edits
        the JSON as plain text. If that breaks the JSON or merges two keys, the row is dropped.
        """
        key_counts = _count_json_entries(text)
        if not key_counts:
            return text
        new_text = quote_replaced_numbers(text, self._call(judge, text))
        if new_text != text and _count_json_entries(new_text) != key_counts:
            self.reason = self.reason or "replacement_breaks_json"
        return new_text

    def _call(self, judge: Judge, text: str) -> str:
        """Run ``judge`` on a text, record its verdict and metadata, and return the new text."""
        if self.reason is not None or not text:
            return text
        cell_document = _wrap_text(text, self._document, self.metadata)
        self.reason = judge(cell_document)
        self.metadata = cell_document.metadata
        return cell_document.text


def _count_json_entries(text: str) -> list[int]:
    """Return the number of distinct keys in each JSON span of a text, or -1 for an invalid span."""
    spans = [(0, len(text))] if is_json_container(text) else _find_json_outside_code(text)
    return [count_distinct_keys(text[start:end]) for start, end in spans]


def _find_json_outside_code(text: str) -> list[tuple[int, int]]:
    """Return the spans of JSON in a text, except those inside Markdown code.

    Code is left whole, since blocks have their own rules for it.
    """
    spans = list(find_embedded_json(text))
    if not spans:
        return []
    borders = [border for code in find_code(text) for border in (code.start, code.end)]
    # An offset with an even number of code borders before it is outside code.
    return [span for span in spans if bisect.bisect_right(borders, span[0]) % 2 == 0]


def judge_cells(
    document: Document,
    judge: Judge,
    *,
    only_joined: bool = False,
    frame: Frame | None = None,
    context_judge: Judge | None = None,
) -> str | None:
    """Judge each text cell (a column value or message) of a row, and write the new texts back.

    If the block drops one cell, that reason is returned for the whole row, and the cells stay unchanged.

    Args:
        document: a row whose text was joined from cells.
        judge: gets each cell as a document.
        only_joined: judge only the cells that make up the text, and do not decode JSON in them.
        frame: lets the block see a short value together with its key.
        context_judge: afterwards gets each whole cell that holds JSON, with its escapes and all its keys.
    """
    row = read_cells(document)
    if row is None:
        return judge(document)
    cell_judge = _CellJudge(document, judge, frame)
    if only_joined:
        edits = [(cell, cell_judge.rewrite_whole(cell.text)) for cell in row.joined_cells]
    else:
        edits = [(cell, cell_judge.rewrite(cell.key, cell.text)) for cell in row.cells]
        if context_judge is not None:
            edits = [(cell, cell_judge.rewrite_in_context(text, context_judge)) for cell, text in edits]
        edits += [(key, cell_judge.rewrite_whole(key.text)) for key in row.argument_keys]
    # Copy the metadata that the block added or replaced to the row.
    metadata = cell_judge.metadata
    row_metadata = document.metadata
    document.annotate(
        {
            key: item
            for key, item in metadata.items()
            if key not in row_metadata or item is not row_metadata[key]
        }
    )
    if cell_judge.reason is None:
        row.write(document, edits)
    return cell_judge.reason


def judge_lines(document: Document, judge: Judge) -> str | None:
    """Judge a text that was joined from a row's columns, and write the remaining lines back.

    The row is dropped if the block has cut a passage from a cell of JSON, and the rest is no longer JSON.
    It is also dropped if a line cannot be traced to its cell.
    """
    text = document.text
    old_cells = RowText(document).joined_cells if _JSON_START.search(text) else []
    reason = judge(document)
    if reason is not None or document.text == text:
        return reason
    try:
        write_back(document)
    except FormatError:
        return "lines_not_traced"
    json_addresses = {cell.address for cell in old_cells if _is_valid_json(cell.text)}
    if json_addresses and has_joined_text(document):
        for cell in RowText(document).joined_cells:
            if cell.address in json_addresses and not _is_valid_json(cell.text):
                return "replacement_breaks_json"
    return None


def _is_valid_json(text: str) -> bool:
    return is_json_container(text) and count_distinct_keys(text) >= 0


def judge_with_unknown_block(
    document: Document, judge: Judge, block_name: str, spare_rewrite: Rewrite | None = None
) -> str | None:
    """Judge a text that was joined from a row's columns with a user's block, which may edit it freely.

    ``spare_rewrite`` is a copy of the block. It gets the other cells of a row whose text stays unchanged, so
    that a block which only filters keeps its state.

    Raises ConfigError if the change cannot be written back into the columns.
    """
    text = document.text
    reason = judge(document)
    if reason is None and has_joined_text(document):
        is_text_edited = document.text != text
        rewrite = judge if is_text_edited else spare_rewrite or judge
        _write_change(document, rewrite, block_name, is_text_edited=is_text_edited)
    return reason


def process_with_unknown_block(
    documents: Iterator[Document],
    process: Process,
    rewrite: Rewrite | None,
    block_name: str,
) -> Iterator[Document]:
    """Run a user's ``process`` generator, and write its text changes back into the columns of rows.

    The generator may change, copy or split rows. Raises ConfigError if a change cannot be written back.
    """
    inputs = _BlockInputs()
    for result in process(inputs.record(documents)):
        if not inputs.has_rows:
            yield result
            continue
        # Work on a copy, since the generator may reuse the same object for its next result.
        document = replace(result, row_layout=result.row_layout or inputs.find_layout(result))
        if has_joined_text(document) and isinstance(document.text, str):
            _write_change(document, rewrite, block_name, is_text_edited=inputs.is_text_edited(document))
        yield document


class _BlockInputs:
    """Remembers the documents that a user's generator has read, to relate its results to them."""

    def __init__(self) -> None:
        self._layouts: dict[tuple[str, ...], RowLayout] = {}  # the latest for each choice of text columns
        self._text_hashes: set[int] = set()
        self._text_hashes_by_id: dict[str, set[int]] = {}
        self._other_id_hashes: set[int] = set()  # of the documents whose text was not joined from cells

    @property
    def has_rows(self) -> bool:
        """Whether any document so far had a text that was joined from cells."""
        return bool(self._layouts)

    def record(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Yield the same documents, and remember each one."""
        for document in documents:
            layout = document.row_layout
            if layout is not None and layout.text_from:
                self._layouts[layout.text_from] = layout
                self._text_hashes.add(hash(document.text))
                self._text_hashes_by_id.setdefault(document.id, set()).add(hash(document.text))
            else:
                self._other_id_hashes.add(hash(document.id))
            yield document

    def find_layout(self, result: Document) -> RowLayout | None:
        """Return the layout for a new document into whose metadata the block copied a row's text columns."""
        # A page may have the key ``title`` in its metadata, like the rows of a table in the same input.
        if hash(result.id) in self._other_id_hashes and result.id not in self._text_hashes_by_id:
            return None
        for layout in self._layouts.values():
            if any(key in result.metadata for key in list_cell_keys(layout)):
                return layout
        return None

    def is_text_edited(self, result: Document) -> bool:
        """Return False if the block has kept a row's text, and has at most edited its cells in the metadata.

        An edited text may equal the text of another row, so a result is compared with the row of its id.
        """
        known = self._text_hashes_by_id.get(result.id, self._text_hashes)
        return hash(result.text) not in known or hash(RowText(result).text) in known


def _write_change(
    document: Document, rewrite: Rewrite | None, block_name: str, *, is_text_edited: bool
) -> None:
    """Make a row's cells agree with its text, after a user's block has processed the joined text.

    A cell is a column value or a message. The block runs again on each cell. It may have state, or skip short
    texts, so that result is used only if it has the same words as the edited text. Otherwise the lines of the
    edited text go back into their cells.

    Raises:
        ConfigError: the edited lines cannot be assigned to cells either.
    """
    row = RowText(document)
    if not row.is_complete or not row.joined_cells or not isinstance(document.text, str):
        write_back(document)
        return
    if not is_text_edited or document.text == row.text:
        document.text = row.text  # the block may have edited a cell in the metadata
        if rewrite:
            _rewrite_other_cells(row, document, rewrite)
        return
    # First try the block on each cell.
    edits = _rewrite_cells(row.cells, document, rewrite) if rewrite else []
    rewritten = join_cells(cell._replace(value=text) for cell, text in edits)
    if edits and _collect_words(rewritten) == _collect_words(document.text):
        row.write(document, edits)
        return
    # That gave other words, so divide the edited text among the cells instead.
    division = row.divide(document.text)
    if not division.is_certain:
        raise ConfigError(
            "a block has changed a row's text so that it cannot be written back into the row's cells",
            where=f"{block_name} on document {document.id!r}",
            expected="removed or edited lines, or the same change applied to each cell",
            got=f"{len(row.joined_cells)} cells, and the text {document.text[:60]!r}",
            fix='give the block a `judge` method and the attribute rewrite_unit = "cell", so it gets one '
            "cell at a time; or name a single plain column with --text-column",
        )
    other_edits = [(cell, text) for cell, text in edits if cell.kind != "joined" and text]
    row.write(document, [*other_edits, *zip(row.joined_cells, division.parts, strict=True)])


def _rewrite_other_cells(row: RowText, document: Document, rewrite: Rewrite) -> None:
    """Apply a block to the cells outside a row's text, which may hold the only thing that it replaces."""
    edits = []
    other_cells = [cell for cell in row.cells if cell.kind != "joined"]
    for cell in other_cells:
        try:
            edits += _rewrite_cells([cell], document, rewrite)
        except TokenmillError:
            # A filter may need a whole text. The error is harmless only if the block accepts the cell after
            # the row's text, and replaces nothing there.
            longer = cell._replace(value=f"{row.text}\n{cell.text}")
            if _rewrite_cells([longer], document, rewrite) != [(longer, longer.text)]:
                raise
    if changes := [(cell, text) for cell, text in edits if text and text != cell.text]:
        row.write(document, changes)


def _rewrite_cells(
    cells: Iterable[TextCell], document: Document, rewrite: Rewrite
) -> list[tuple[TextCell, str]]:
    metadata = copy.deepcopy(document.metadata)  # the row keeps the annotations of its joined text
    edits = []
    for cell in cells:
        cell_document = _wrap_text(cell.text, document, metadata)
        rewrite(cell_document)
        edits.append((cell, cell_document.text))
    return edits


def _wrap_text(text: str, document: Document, metadata: dict[str, Any]) -> Document:
    """Return a document with a cell's text and the ID, URL and position of its row."""
    return Document(document.id, text, document.url, metadata, document.file_index, document.position)


def _collect_words(text: str) -> set[str]:
    return {word.strip(string.punctuation) for word in text.split()}
