"""The ``extract`` block, which replaces the HTML of a web page with its main text.

The ``fast`` extractor runs in the task's own process. The other extractors run in a child process, so that a
page that crashes them is only dropped. The result never depends on the clock or on the load of the machine
(see ``tokenmill.data.extraction``).
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill.config.values import added
from tokenmill.data.document import Document
from tokenmill.data.extraction.budget import Budget
from tokenmill.data.extraction.fast.text import find_size_breach, main_text
from tokenmill.data.extraction.reuse import reusing
from tokenmill.data.extraction.worker import Extraction, Worker
from tokenmill.data.filters import dclm_rules
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.cell_rewriting import judge_cells
from tokenmill.data.formats.office import CONVERTED_KEY
from tokenmill.data.formats.pdf import PAGES_KEY
from tokenmill.data.row_text import RowText
from tokenmill.data.table_rows import TableRows
from tokenmill.data.text.html_detection import is_html, is_whole_page
from tokenmill.data.wiki.reader import REVISION_KEY
from tokenmill.run_folder.jobs.job import Piece, Task

_SPARED_PAGES = "spared_pages"
"""Counter of the table rows in which a whole HTML page was left unextracted (see ``table_cells``)."""


@dataclass(frozen=True, kw_only=True)
class ExtractConfig:
    """Settings of the extraction."""

    kind: Literal["extract"] = "extract"
    """Block type."""
    extractor: Literal["trafilatura", "fast", "resiliparse", "article", "best"] = "trafilatura"
    """The extractor to use.

    ``trafilatura`` is what FineWeb uses. ``fast`` is a learned classifier of text blocks, with trafilatura's
    F1 at over ten times its speed. ``resiliparse`` keeps more text. ``article`` finds the one element that
    holds the article. ``best`` keeps the text on which trafilatura, resiliparse and article agree.
    """
    version: Literal[2] = 2
    """Version of the weights and rules of the ``fast`` extractor."""
    favour_precision: bool = True
    """Prefer losing text to keeping boilerplate (trafilatura)."""
    tables: bool = True
    """Keep the text of tables (trafilatura, fast)."""
    comments: bool = added(False)
    """Keep the sections of readers' comments (resiliparse)."""
    alt_texts: bool = added(False)
    """Keep the descriptions of images (resiliparse)."""
    variant: Literal["default", "dclm"] = added("default")
    """With ``dclm``, also remove URLs, IP addresses and runs of empty lines, as DCLM does."""
    only_html: bool = added(False)
    """Extract only the pages of web archives and HTML files, and texts that begin like HTML."""
    table_cells: bool = added(True)
    """Also extract the HTML in the cells of CSV, Excel, JSON, Parquet and Arrow files.

    If false, a cell stays as it is even if it holds HTML, and only pages and other whole files are extracted.
    """
    max_characters: int = Budget.max_characters
    """Maximum length of a page, in characters."""
    max_tags: int = Budget.max_tags
    """Maximum number of ``<`` in a page, an upper bound on its elements."""
    max_depth: int = Budget.max_depth
    """Maximum nesting depth of HTML elements. ``fast`` ignores this limit and the ones below."""
    max_attributes: int = Budget.max_attributes
    """Maximum attributes per tag."""
    max_cpu_seconds: float = Budget.max_cpu_seconds
    """Last-resort limit on the CPU time of one page in the extraction process, in seconds."""
    max_memory_bytes: int = Budget.max_memory_bytes
    """Limit on the data memory of the extraction process, in bytes."""


class Extract(Filter, takes_batches=True):
    """Replaces a page's HTML with its main text.

    A page is dropped if it has no main text or if the extractor fails on it.

    Args:
        config: settings.
        pieces: the input files, whose types show which documents are table rows.
        task: the running task, which then keeps the extraction process for its next shard.
    """

    def __init__(self, config: ExtractConfig, pieces: Iterable[Piece] = (), task: Task | None = None) -> None:
        super().__init__(config.kind)
        self._task = None if config.extractor == "fast" else task
        self._rows = TableRows(pieces)
        options = {"precision": config.favour_precision, "tables": config.tables}
        options |= {"comments": config.comments, "alt_texts": config.alt_texts}
        budget = Budget(
            max_characters=config.max_characters,
            max_tags=config.max_tags,
            max_depth=config.max_depth,
            max_attributes=config.max_attributes,
            max_cpu_seconds=config.max_cpu_seconds,
            max_memory_bytes=config.max_memory_bytes,
        )
        enabled_options = frozenset(name for name, is_on in options.items() if is_on)
        self._config = config
        self._budget = budget
        # With batches, ``process`` would stop the child process after each one. Only ``fast`` needs no child.
        self.takes_batches &= config.extractor == "fast"
        # The process starts with the first page.
        self._worker = Worker(config.extractor, enabled_options, budget)

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Keep or drop each document, then stop the extraction process or keep it for the next shard."""
        with reusing(self._worker, self._task) if self._task else self._worker as worker:
            self._worker = worker
            yield from super().process(documents)

    def judge(self, document: Document) -> str | None:
        """Replace the document's HTML with its main text, or return the reason to drop it.

        The HTML of a dropped page is not kept. Its file and offset are in the metadata.
        """
        scanned = document.scanned
        document.scanned = None
        # The readers of PDFs, wiki dumps and office files have already extracted the text.
        if document.metadata.keys() & {PAGES_KEY, REVISION_KEY, CONVERTED_KEY}:
            return None
        is_exempt_row = not self._config.table_cells and document in self._rows
        if is_exempt_row and is_whole_page(document.text):
            self.tally.event(_SPARED_PAGES)
        if is_exempt_row or (self._config.only_html and not self._is_page(document)):
            return None if document.text.strip() else "no_text"
        try:
            if self._config.extractor == "fast":
                result = self._extract_here(document, scanned)
            else:
                result = self._extract_in_child(document.text)
        finally:
            document.text = ""
        if result.reason:
            document.annotate({"error": result.detail})
            return result.reason
        text = dclm_rules.clean(result.text) if self._config.variant == "dclm" else result.text
        document.text = text.strip()
        return None if document.text else "no_text"

    def _is_page(self, document: Document) -> bool:
        # A real page may begin with anything, such as the warning of a server's script.
        return self._rows.is_raw_page(document) or is_html(document.content)

    def judge_row(self, document: Document) -> str | None:
        """Extract the main text from the text columns of a table row, and drop the row if none remains."""
        reason = None
        if self._config.table_cells:
            reason = judge_cells(document, self._judge_cell, only_joined=True)
        elif any(is_whole_page(cell.text) for cell in RowText(document).joined_cells):
            self.tally.event(_SPARED_PAGES)
        return reason or (None if document.text.strip() else "no_text")

    def _judge_cell(self, cell: Document) -> str | None:
        """Extract the main text of one table cell. A cell without main text does not drop its row."""
        text = cell.text
        reason = self.judge(cell)
        if reason == "no_text" and not is_html(text):  # keep plain text, such as a title next to the page
            cell.text = text
        return None if reason == "no_text" else reason

    def _extract_here(self, document: Document, scanned: tuple[str | bytes, Any] | None) -> Extraction:
        """Run the ``fast`` extractor in this process.

        Its parser takes linear time and cannot crash on a page, so it needs no child process.
        """
        if reason := find_size_breach(document, self._budget):
            html = document.text
            return Extraction(reason=reason, detail=f"{len(html)} characters, {html.count('<')} tags")
        config = self._config
        page = document.content
        # Reuse the page that the ``page_language`` block has parsed, unless the content has changed since.
        if scanned and scanned[0] is page:
            page = scanned[1]
        try:
            return Extraction(text=main_text(page, tables=config.tables))
        except (ArithmeticError, LookupError, RecursionError, ValueError) as error:
            # As with the other extractors, the page is counted under its error, and the job continues.
            kind = type(error).__name__
            return Extraction(reason=f"error_{kind}", detail=f"{kind}: {error}"[:500])

    def _extract_in_child(self, html: str) -> Extraction:
        """Extract a page in the child process, and count the CPU time and any restarts."""
        num_starts_before = self._worker.num_starts
        result = self._worker.extract(html)
        self.tally.seconds += result.cpu_seconds
        if num_starts_before and self._worker.num_starts > num_starts_before:
            self.tally.event("restarts", self._worker.num_starts - num_starts_before)
        return result
