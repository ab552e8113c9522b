"""The inspection of a run: for every job with documents, kept beside dropped, by domain.

Documents are drawn by a hash of their identity, so a page shows the same ones each time, and whatever the
shards were.
"""

import hashlib
import heapq
import io
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.data.document import EXTENSION, Document
from tokenmill.data.inspect import search, tokens
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.stats.groups import UNKNOWN, domain_of
from tokenmill.data.warc import Account
from tokenmill.errors import ConfigError
from tokenmill.executors.job import Piece
from tokenmill.executors.ledger import JobFolder
from tokenmill.executors.run_state import folders_of
from tokenmill.html import page, units
from tokenmill.operations.funnel import blocks_of

_EXCERPT = 1200
_SAMPLES = ("Kept documents", "Dropped documents")
"""Figures of every pipeline that say less than this page."""
_STYLE = (
    f"""<style>{tokens.STYLE}"""
    """
.pair { display: grid; grid-template-columns: 1fr 1fr; gap: 16px }
.pair > div { min-width: 0 } .pair blockquote { white-space: pre-wrap; overflow-wrap: anywhere }
@media (max-width: 760px) { .pair { grid-template-columns: 1fr } }
</style>"""
)


@dataclass(frozen=True, kw_only=True)
class InspectionSettings:
    """How much an inspection shows."""

    num_domains: int = 20
    """Domains with the most documents."""
    documents_per_domain: int = 10
    """Kept and dropped documents shown of each."""
    most_documents: int = 200_000
    """Documents read of every port of a job."""


@dataclass(kw_only=True)
class Domain:
    """What a job did to a domain."""

    kept: int = 0
    """Documents kept."""
    dropped: int = 0
    """Documents dropped."""
    reasons: dict[str, int] = field(default_factory=dict)
    """Dropped documents by block and reason."""
    samples: dict[str, list[tuple[int, int, Document]]] = field(
        default_factory=lambda: {"kept": [], "dropped": []}
    )
    """Drawn documents, each under the negative of its draw, as heaps."""

    @property
    def documents(self) -> int:
        """All documents."""
        return self.kept + self.dropped


@dataclass(kw_only=True)
class Inspection:
    """What was seen of a job's documents."""

    job: str
    """Name of the job."""
    domains: dict[str, Domain]
    """By name."""
    left_out: int
    """Files that were not read because enough documents were."""
    counters: Mapping[str, float]
    """The job's counters."""
    views: Sequence[tokens.TokenView] = ()
    """Its documents as tokens."""
    figures: Sequence[Mapping[str, Any]] = ()
    """What the job shows beside documents: lines and sentences that it took out, pairs side by side."""


def inspect_run(run_url: str, job: str, settings: InspectionSettings) -> list[Inspection]:
    """Inspect a job of a run, or all that have documents.

    Args:
        run_url: folder of the run.
        job: name; empty: all jobs.
        settings: how much.

    Raises:
        ConfigError: no such job, or nothing to look at.
    """
    found = []
    for name, folder in folders_of(run_url, job).items():
        ports = document_files(folder)
        views = tokens.token_views(name, folder, settings.documents_per_domain)
        if ports or views:
            found.append(_inspect(name, folder, ports, settings))
            found[-1].views = views
    if not found:
        raise ConfigError(
            "there are no documents to look at",
            where=f"{run_url} {job}".strip(),
            expected="a complete job that writes documents or token shards",
            fix="name another job, or wait until it is complete; `tokenmill status` tells",
        )
    return found


def document_files(folder: JobFolder) -> dict[str, list[Piece]]:
    """Documents files of a complete job by port, as pieces."""
    manifest = folder.manifest()
    ports: dict[str, list[Piece]] = {}
    for output in (manifest or {}).get("outputs", ()):
        name = output["name"]
        if name.endswith(EXTENSION):
            files = ports.setdefault(name.partition("/")[0], [])
            size = output["bytes"]
            url = folder.at(output["path"])
            files.append(Piece(url=url, name=name, file_index=len(files), start=0, end=size, num_bytes=size))
    return ports


def make_search_index(ports: Mapping[str, Sequence[Piece]], url: str) -> None:
    """Index the documents of a job, kept and dropped, into one file; see ``search``.

    Args:
        ports: documents files.
        url: the file, which appears whole or not at all.
    """
    documents = (document for pieces in ports.values() for piece in pieces for document in _documents(piece))
    with tempfile.TemporaryDirectory(prefix="tokenmill-index-") as folder:
        search.make_index(documents, Path(folder))
        buffer = io.BytesIO()
        search.pack(Path(folder), buffer)
    storage.write_atomic(url, buffer.getvalue())


def _inspect(
    name: str, folder: JobFolder, ports: Mapping[str, Sequence[Piece]], settings: InspectionSettings
) -> Inspection:
    domains: dict[str, Domain] = {}
    left_out = 0
    for pieces in ports.values():
        count = 0
        for index, piece in enumerate(pieces):
            if count >= settings.most_documents:
                left_out += len(pieces) - index
                break
            for document in _documents(piece):
                count += 1
                domain = domains.setdefault(domain_of(document.url) or UNKNOWN, Domain())
                _account(domain, document, settings.documents_per_domain)
    manifest = folder.manifest() or {}
    figures = [
        figure
        for figure in manifest.get("figures", ())
        if figure["kind"] in ("texts", "table") and figure["title"] not in _SAMPLES
    ]
    counters = manifest.get("counters", {})
    return Inspection(job=name, domains=domains, left_out=left_out, counters=counters, figures=figures)


def _documents(piece: Piece) -> Iterator[Document]:
    yield from read_documents([piece], ReaderConfig(format="jsonl"), Account())


def _account(domain: Domain, document: Document, most: int) -> None:
    reason = _reason_of(document)
    if reason:
        domain.dropped += 1
        domain.reasons[reason] = domain.reasons.get(reason, 0) + 1
    else:
        domain.kept += 1
    heap = domain.samples["dropped" if reason else "kept"]
    digest = hashlib.blake2b(document.id.encode("utf-8", "replace"), digest_size=8).digest()
    entry = (-int.from_bytes(digest, "big"), -document.key, document)
    if len(heap) < most:
        heapq.heappush(heap, entry)
    elif entry[:2] > heap[0][:2]:
        heapq.heapreplace(heap, entry)


def _reason_of(document: Document) -> str:
    block = document.metadata.get("rejected_by")
    return f"{block}: {document.metadata.get('reason', '')}" if block else ""


def write_page(run_url: str, inspections: Sequence[Inspection], settings: InspectionSettings) -> str:
    """Write ``inspect.html`` into the run's folder; returns its URL."""
    url = storage.join(storage.absolute(run_url), "inspect.html")
    storage.write_atomic(url, html_of(run_url, inspections, settings).encode("utf-8", "replace"))
    return url


def html_of(run_url: str, inspections: Sequence[Inspection], settings: InspectionSettings) -> str:
    """The page, self-contained and without script."""
    links = " · ".join(f'<a href="#job-{escape(found.job)}">{escape(found.job)}</a>' for found in inspections)
    header = (
        f'<header><p class="kicker">tokenmill inspect</p><h1>{escape(run_url)}</h1>'
        f'<p class="quiet">Kept beside dropped, {settings.documents_per_domain} documents of each for every '
        f"one of the {settings.num_domains} largest domains. {links}</p></header>"
    )
    body = [_STYLE, header, *(_section(found, settings) for found in inspections)]
    return page.whole_page("tokenmill inspect", body)


def _section(found: Inspection, settings: InspectionSettings) -> str:
    parts = [_documents_part(found, settings)] if found.domains else []
    parts += map(tokens.html_of, found.views)
    return f'<div id="job-{escape(found.job)}">{page.page_section(found.job, "".join(parts))}</div>'


def _documents_part(found: Inspection, settings: InspectionSettings) -> str:
    order = sorted(found.domains, key=lambda name: (-found.domains[name].documents, name))
    shown = order[: settings.num_domains]
    kept = sum(domain.kept for domain in found.domains.values())
    dropped = sum(domain.dropped for domain in found.domains.values())
    note = f"{kept:,} kept, {dropped:,} dropped, {len(order):,} domains"
    if found.left_out:
        note += f"; {found.left_out:,} files were not read"
    content = [f'<p class="quiet">{note}</p>', _funnel(found.counters), _table(found, shown)]
    content += [_domain(name, found.domains[name]) for name in shown]
    return "".join([*content, page.figure_grid(found.figures)])


def _funnel(counters: Mapping[str, float]) -> str:
    """Documents and bytes that go into and out of each block of a pipeline."""
    rows = [
        [
            block["name"],
            int(block["documents_in"]),
            int(block["documents"]),
            units.size(int(block["bytes_in"])),
            units.size(int(block["bytes"])),
        ]
        for block in blocks_of(counters, {})
    ]
    columns = ["block", "documents in", "documents out", "text in", "text out"]
    return f"<h3>What each block lets through</h3>{page.table(columns, rows)}" if rows else ""


def _table(found: Inspection, shown: Sequence[str]) -> str:
    rows = []
    for name in shown:
        domain = found.domains[name]
        reasons = sorted(domain.reasons.items(), key=lambda item: (-item[1], item[0]))[:3]
        share = f"{100 * domain.kept / domain.documents:.0f} %"
        why = ", ".join(f"{reason} {count:,}" for reason, count in reasons)
        rows.append([name, domain.kept, domain.dropped, share, why])
    columns = ["domain", "kept", "dropped", "kept share", "most frequent reasons"]
    return f"<h3>The largest domains</h3>{page.table(columns, rows)}"


def _domain(name: str, domain: Domain) -> str:
    columns = []
    for title in ("kept", "dropped"):
        drawn = [
            document
            for _, _, document in sorted(domain.samples[title], key=lambda item: (-item[0], -item[1]))
        ]
        articles = "".join(map(_article, drawn)) or '<p class="quiet">none</p>'
        columns.append(f"<div><h4>{title}</h4>{articles}</div>")
    summary = f"{escape(name)} <small>{domain.kept:,} kept, {domain.dropped:,} dropped</small>"
    return (
        f'<details><summary>{summary}</summary><div class="pair samples">{"".join(columns)}</div></details>'
    )


def _article(document: Document) -> str:
    text = document.text
    shown = text if len(text) <= _EXCERPT else f"{text[:_EXCERPT]} … ({len(text):,} characters)"
    notes = [_reason_of(document), _facts(document.metadata)]
    note = "".join(f'<p class="quiet">{escape(text)}</p>' for text in notes if text)
    title = escape(document.url or document.id)
    return f"<article><h4>{title}</h4>{note}<blockquote>{escape(shown) or '(no text)'}</blockquote></article>"


def _facts(metadata: Mapping[str, Any]) -> str:
    names = ("language", "language_score", "perplexity", "cluster_size", "error")
    return ", ".join(f"{name} {metadata[name]}" for name in names if name in metadata)
