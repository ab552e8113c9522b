"""The UI's view of the documents that were dropped for one reason, to which the Data view links.

Each request advances the search by one step, and the page's polls continue it until it is complete. A
duplicate is shown beside the document that was kept in its place.
"""

import threading
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.cli.dashboard.caching import RecentResults
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.data.conditions.columns import RowColumns
from tokenmill.data.conditions.syntax import list_tests, parse_condition
from tokenmill.data.document import Document
from tokenmill.data.formats.cells import format_cell
from tokenmill.data.inspect.dropped import MAX_CHARACTERS, DroppedPage, DropSelection
from tokenmill.data.inspect.page import render_document, render_pair
from tokenmill.errors import InputError
from tokenmill.operations.funnel import list_conditions
from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.masking import Mask, read_masks
from tokenmill.run_folder.removals import list_removal_files, refuse_unfinished
from tokenmill.run_folder.reporting.markup import Html, join, link, note, tag
from tokenmill.run_folder.reporting.units import counted

_MAX_SEARCHES = 4
"""The number of a run's pages of documents that stay in memory."""
_MAX_CELL_CHARACTERS = 200
"""A longer cell is not shown. It is not shortened, since a mask may miss a part of an address."""
_NEVER_STORED = "writer: removed"
"""The reason for documents that a removal has kept out of the run."""


def locate_documents(run: OpenRun, report: Mapping[str, Any], selection: Mapping[str, str]) -> str:
    """Return the address of the view for a selection of dropped documents, or "" if it has none."""
    jobs = [row["name"] for row in report["funnel"] if selection["reason"] in dict(row["dropped"])]
    if not jobs or selection["reason"] == _NEVER_STORED:
        return ""
    # A source's reasons are added up over all jobs, so its selection names no job.
    parameters: dict[str, str | list[str]] = {"job": jobs, **selection}
    return Query().address(run=run.name, view="dropped", **parameters)


def render(run: OpenRun, query: Query) -> list[Html]:
    """Return a heading, one part for each document of the page, and the link to the next page."""
    now = run.now
    jobs = [Query([("job", name)]).choice("job", now.jobs) for name in query.values("job")]
    if not (jobs and query.text("reason")):
        raise InputError("the address names no job or no reason", fix="choose a reason on the Data tab")
    searches = run.remember("searches of dropped documents", None, lambda: RecentResults(_MAX_SEARCHES))
    version = [(now.stage(job), run.find_mask(job)) for job in jobs]
    search = searches.get(query.address(), version, lambda: _Search(run, jobs, query))
    return search.advance()


class _Search:
    """The search behind one page of the view, with its rendered parts. It is thread-safe."""

    def __init__(self, run: OpenRun, jobs: Sequence[str], query: Query) -> None:
        self._run = run
        self._jobs = jobs
        self._query = query
        self._selection = DropSelection(
            reason=query.text("reason"), source=query.text("source"), content=query.text("content")
        )
        self._lock = threading.Lock()
        self._start()

    def _start(self) -> None:
        folders = [self._run.now.folder(job) for job in self._jobs]
        start = (self._query.count("file"), self._query.count("position"))
        self._page = DroppedPage(folders, self._selection, *start)
        self._parts: list[Html] = []
        block = self._selection.reason.partition(": ")[0]
        conditions = (list_conditions(folder.job.config).get(block) for folder in folders)
        self._conditions = list(dict.fromkeys(filter(None, conditions)))
        tests = (test for condition in self._conditions for test in list_tests(parse_condition(condition)))
        self._tested_columns = list(dict.fromkeys(test.column for test in tests))
        # Survivors may be documents of earlier runs, whose removals and masks apply too.
        original_runs = {find_run(file.url) for file in self._page.originals.files}
        earlier_runs = sorted(original_runs - {"", self._run.url})
        self._removals = {url: list_removal_files(url) for url in [self._run.url, *earlier_runs]}
        masks: list[Mask | None] = [self._run.find_mask(job) for job in self._jobs]
        masks += [mask for url in earlier_runs for mask in read_masks(url).values()]
        self._mask = next(filter(None, masks), None)

    def advance(self) -> list[Html]:
        """Do one step of the search unless it is complete, and return the parts of the view."""
        with self._lock:
            if any(list_removal_files(url) != names for url, names in self._removals.items()):
                self._start()  # the documents that were found may have been removed since
            for url in self._removals:
                refuse_unfinished(url)
            if not (self._parts and self._page.is_complete):
                self._page.advance()
                documents = map(self._render_document, self._page.documents)
                self._parts = [self._render_heading(), *documents, self._render_pages()]
            return self._parts

    def _render_heading(self) -> Html:
        selection = self._selection
        counter = selection.reason.replace(": ", "/dropped/", 1)
        count = sum(self._run.now.jobs[job].status.counters.get(counter, 0) for job in self._jobs)
        facts = [f"{counted(int(count), 'document')} dropped by {', '.join(self._jobs)}."] if count else []
        conditions = map(self._mask.text, self._conditions) if self._mask else self._conditions
        facts += [f"Condition: {condition}." for condition in conditions]
        if selection.source:
            facts.append(f"Only those of the source {selection.source} are shown.")
        if selection.content:
            facts.append(f"Only those with {selection.content} are shown.")
        if self._mask:
            facts.append("Whatever may be personal data is masked.")
        return tag("div.list-heading", tag("h2", selection.reason), note(" ".join(facts)))

    def _render_document(self, document: Document) -> Html:
        if self._page.has_duplicates:
            content = render_pair(self._render_survivor(document), document, MAX_CHARACTERS)
        else:
            content = render_document(document, MAX_CHARACTERS)
        if self._tested_columns:
            content = join(content, self._render_tested_cells(document))
        part = tag("section.document", content)
        return self._mask.markup(part) if self._mask else part

    def _render_tested_cells(self, document: Document) -> Html:
        """Render a row's values in the columns that the condition names."""
        row = RowColumns(document)
        shown = []
        for column in self._tested_columns:
            cell = row.find(column)
            text = (cell.spelling or format_cell(cell.value)) if cell else ""
            if len(text) <= _MAX_CELL_CHARACTERS:
                shown.append(f"{column}: {text or 'null'}")
        return tag("p.quiet", " · ".join(shown))

    def _render_survivor(self, dropped: Document) -> Html:
        survivor = self._page.get_survivor(dropped)
        if survivor is not None:
            return render_document(survivor, MAX_CHARACTERS)
        if self._page.is_complete:
            return note("The original was not recorded, is not stored, or is outside the served folders.")
        return note("Searching for the original…")

    def _render_pages(self) -> Html:
        """Render the progress of the search or why it has found nothing, and the links to other pages."""
        page = self._page
        remark = ""
        if not page.has_all_documents:
            remark = f"Searching: {page.rejected.share:.0%} of the dropped documents have been read."
        elif not page.is_complete:
            remark = f"Searching for originals: {page.originals.share:.0%} of the documents have been read."
        elif any(self._run.now.jobs[job].status.state != "complete" for job in self._jobs):
            remark = "A job's dropped documents can be read once the job is complete."
        elif not page.rejected.files:
            remark = "The dropped documents were not stored, or have been deleted to save space."
        elif not page.documents:
            remark = "No such document is stored."
        links = []
        if self._query.text("file"):
            links.append(link("← first page", self._query.address(file="", position="")))
        if page.has_next_page:
            address = self._query.address(file=page.rejected.file_number, position=page.rejected.position)
            links.append(link("next →", address))
        return join(note(remark) if remark else "", tag("nav.more-documents", *links))
