"""Build the page of ``tokenmill inspect``, with each job's kept and dropped documents by domain.

Documents are sampled by a hash of their id, so the page is reproducible and independent of the sharding.
"""

import io
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill import storage
from tokenmill.data.document import EXTENSION, Document
from tokenmill.data.groups import UNKNOWN, domain_of
from tokenmill.data.inspect import search, tokens
from tokenmill.data.inspect.atlas import add_to_sample
from tokenmill.data.inspect.duplicates import DuplicatePair, find_pairs, list_earlier_files
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import ConfigError
from tokenmill.operations.funnel import blocks_of
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.masking import Mask, read_masks
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting import page, units
from tokenmill.run_folder.reporting.markup import Html, join, tag

_EXCERPT_CHARACTERS = 1200
_SAMPLES = ("Kept documents", "Dropped documents")
"""Titles of the pipeline's own figures that are left out, since this page shows such samples itself."""
_PAIRS_TITLE = "Duplicates side by side"
_STYLE = Html(f"<style>{tokens.STYLE}</style>")


@dataclass(frozen=True, kw_only=True)
class InspectionSettings:
    """Size limits of an inspection."""

    num_domains: int = 20
    """Number of domains to show. Those with the most documents are chosen."""
    documents_per_domain: int = 10
    """Number of kept documents, and of dropped documents, to show for each domain."""
    most_documents: int = 200_000
    """Number of documents of each job output after which no further file is read."""


@dataclass(kw_only=True)
class Domain:
    """A job's kept and dropped documents of one domain."""

    kept: int = 0
    dropped: int = 0
    reasons: dict[str, int] = field(default_factory=dict)
    """The number of dropped documents by block and reason."""
    samples: dict[str, list[tuple[int, int, Document]]] = field(
        default_factory=lambda: {"kept": [], "dropped": []}
    )
    """The sampled ``kept`` and ``dropped`` documents, as heaps for ``add_to_sample``."""

    @property
    def documents(self) -> int:
        """The number of kept and dropped documents together."""
        return self.kept + self.dropped


@dataclass(kw_only=True)
class Inspection:
    """Summary of a job's documents."""

    job: str
    domains: dict[str, Domain]
    left_out: int
    """The number of files that were not read because the document limit was reached."""
    counters: Mapping[str, float]
    views: Sequence[tokens.TokenView] = ()
    """Samples of the job's tokenized documents."""
    figures: Sequence[Mapping[str, Any]] = ()
    """The job's own figures: removed lines and sentences, duplicate pairs."""
    pairs: Sequence[DuplicatePair] = ()
    """Dropped duplicates with their survivors, if the job has dropped them after a check."""
    mask: Mask | None = None
    """Hides personal data, if the job sees documents from before the run's PII removal."""


def inspect_run(run_url: str, job: str, settings: InspectionSettings) -> list[Inspection]:
    """Inspect one job of a run or, if ``job`` is empty, all jobs that have documents.

    Raises:
        ConfigError: there is no such job, or nothing to inspect.
    """
    inspections = []
    masks = read_masks(run_url)
    for name, folder in folders_of(run_url, job).items():
        ports = document_files(folder)
        # A text that is shown token by token cannot be masked.
        views = [] if name in masks else tokens.token_views(name, folder, settings.documents_per_domain)
        if ports or views:
            inspections.append(_inspect(name, folder, ports, settings))
            inspections[-1].views = views
            inspections[-1].mask = masks.get(name)
    if not inspections:
        raise ConfigError(
            "there are no documents to inspect",
            where=f"{run_url} {job}".strip(),
            expected="a complete job whose documents or token shards have not been deleted to save space",
            fix="name another job, or wait until it is complete; see `tokenmill status`",
        )
    return inspections


def document_files(folder: JobFolder) -> dict[str, list[Piece]]:
    """Return a complete job's documents files, by the name of their output.

    Outputs that were deleted to save space are left out.
    """
    manifest = folder.manifest()
    deleted_outputs = released_ports(folder.url)
    files_by_port: dict[str, list[Piece]] = {}
    for output in (manifest or {}).get("outputs", ()):
        name = output["name"]
        port = name.partition("/")[0]
        if name.endswith(EXTENSION) and port not in deleted_outputs:
            files = files_by_port.setdefault(port, [])
            size = output["bytes"]
            url = folder.at(output["path"])
            files.append(Piece(url=url, name=name, file_index=len(files), start=0, end=size, num_bytes=size))
    return files_by_port


def make_search_index(ports: Mapping[str, Sequence[Piece]], url: str) -> None:
    """Atomically write one search index of a job's kept and dropped documents; see ``search``."""
    documents = (document for pieces in ports.values() for piece in pieces for document in read_piece(piece))
    with search.temporary_index_folder() as folder:
        search.make_index(documents, folder)
        buffer = io.BytesIO()
        search.pack(folder, buffer)
    storage.write_atomic(url, buffer.getvalue())


def _inspect(
    name: str, folder: JobFolder, ports: Mapping[str, Sequence[Piece]], settings: InspectionSettings
) -> Inspection:
    """Count and sample a job's kept and dropped documents by domain, and collect its figures."""
    domains: dict[str, Domain] = {}
    num_unread_files = 0
    for pieces in ports.values():
        num_documents = 0
        for index, piece in enumerate(pieces):
            if num_documents >= settings.most_documents:
                num_unread_files += len(pieces) - index
                break
            for document in read_piece(piece):
                num_documents += 1
                domain = domains.setdefault(domain_of(document.url) or UNKNOWN, Domain())
                _count_document(domain, document, settings.documents_per_domain)
    manifest = folder.manifest() or {}
    figures = [
        figure
        for figure in manifest.get("figures", ())
        if figure["kind"] in ("texts", "table") and figure["title"] not in _SAMPLES
    ]
    counters = manifest.get("counters", {})
    pairs = _find_duplicate_pairs(folder, ports, settings.most_documents)
    if pairs:
        figures = [figure for figure in figures if figure["title"] != _PAIRS_TITLE]
    return Inspection(
        job=name, domains=domains, left_out=num_unread_files, counters=counters, figures=figures, pairs=pairs
    )


def _find_duplicate_pairs(
    folder: JobFolder, ports: Mapping[str, Sequence[Piece]], max_documents: int
) -> list[DuplicatePair]:
    """Return some of the duplicates that a job has dropped, with survivors from this or an earlier run."""
    if not (folder.job.kind.is_built_in_for("dedup_filter") and folder.job.config.get("is_checked")):
        return []

    def read(pieces: Iterable[Piece]) -> Iterator[Document]:
        documents = (
            document for piece in pieces if storage.exists(piece.url) for document in read_piece(piece)
        )
        return itertools.islice(documents, max_documents)

    writer = folder.job.config["writer"]
    return find_pairs(
        read(ports.get(writer["rejected_port"], ())),
        {
            "duplicate": read(ports.get(writer["port"], ())),
            "duplicate_of_earlier": read(list_earlier_files(folder)),
        },
    )


def read_piece(piece: Piece) -> Iterator[Document]:
    """Yield the documents that begin in a piece of a documents file."""
    yield from read_documents([piece], ReaderConfig(format="jsonl"))


def _count_document(domain: Domain, document: Document, num_samples: int) -> None:
    reason = reason_of(document)
    if reason:
        domain.dropped += 1
        domain.reasons[reason] = domain.reasons.get(reason, 0) + 1
    else:
        domain.kept += 1
    add_to_sample(domain.samples["dropped" if reason else "kept"], document, num_samples)


def reason_of(document: Document) -> str:
    """Return "BLOCK: REASON" for a dropped document, or "" for a kept one."""
    block = document.metadata.get("rejected_by")
    return f"{block}: {document.metadata.get('reason', '')}" if block else ""


def write_page(run_url: str, inspections: Sequence[Inspection], settings: InspectionSettings) -> str:
    """Write ``inspect.html`` into the run's folder, and return its URL."""
    url = storage.join(storage.absolute(run_url), "inspect.html")
    storage.write_atomic(url, html_of(run_url, inspections, settings).encode("utf-8", "replace"))
    return url


def html_of(run_url: str, inspections: Sequence[Inspection], settings: InspectionSettings) -> Html:
    """Render the inspection page as self-contained HTML without scripts."""
    links = Html(
        " · ".join(tag("a", inspection.job, href=f"#job-{inspection.job}") for inspection in inspections)
    )
    header = tag(
        "header",
        tag("p.kicker", "tokenmill inspect"),
        tag("h1", run_url),
        tag(
            "p.quiet",
            f"Up to {settings.documents_per_domain} kept and {settings.documents_per_domain} dropped "
            f"documents for each of the {settings.num_domains} largest domains. ",
            links,
        ),
    )
    body = [_STYLE, header, *(_section(inspection, settings) for inspection in inspections)]
    return page.full_page("tokenmill inspect", body)


def _section(inspection: Inspection, settings: InspectionSettings) -> Html:
    """Render a job's section of the page, with its documents and its token samples."""
    parts = [_documents_part(inspection, settings)] if inspection.domains else []
    if inspection.mask is not None:
        parts = list(map(inspection.mask.markup, parts))
    parts += map(tokens.html_of, inspection.views)
    return tag("div", page.card(inspection.job, join(*parts)), id=f"job-{inspection.job}")


def _documents_part(inspection: Inspection, settings: InspectionSettings) -> Html:
    """Render a job's totals, its tables, the samples of its largest domains, and its figures."""
    domains_by_size = sorted(inspection.domains, key=lambda name: (-inspection.domains[name].documents, name))
    shown = domains_by_size[: settings.num_domains]
    kept = sum(domain.kept for domain in inspection.domains.values())
    dropped = sum(domain.dropped for domain in inspection.domains.values())
    note = f"{kept:,} kept, {dropped:,} dropped, {units.counted(len(domains_by_size), 'domain')}"
    if inspection.left_out:
        note += f"; {units.counted(inspection.left_out, 'file')} not read"
    content = [tag("p.quiet", note), _funnel(inspection.counters), _table(inspection, shown)]
    content += [_domain(name, inspection.domains[name]) for name in shown]
    if inspection.pairs:
        selection = f"These are the least similar of up to {settings.most_documents:,} dropped documents."
        content += [tag("h3", _PAIRS_TITLE), tag("p.quiet", selection)]
        content += map(_duplicate_pair, inspection.pairs)
    return join(*content, page.figure_grid(inspection.figures))


def _duplicate_pair(pair: DuplicatePair) -> Html:
    metadata = pair.dropped.metadata
    if pair.survivor is not None:
        survivor = render_document(pair.survivor)
    elif "duplicate_of" in metadata:
        survivor = tag(
            "p.quiet", f"{metadata['duplicate_of']}, which is not among the documents that were read"
        )
    else:
        survivor = tag("p.quiet", "a document of an earlier run, whose text is gone")
    return render_pair(survivor, pair.dropped)


def render_pair(survivor: Html, dropped: Document, max_characters: int = _EXCERPT_CHARACTERS) -> Html:
    """Render a dropped duplicate beside its rendered survivor, in two columns."""
    similarity = dropped.metadata.get("duplicate_similarity")
    title = "dropped" if similarity is None else f"dropped, with the similarity {similarity}"
    kept_column = tag("div", tag("h4", "kept"), survivor)
    dropped_column = tag("div", tag("h4", title), render_document(dropped, max_characters))
    return tag("div.pair.samples", kept_column, dropped_column)


def _funnel(counters: Mapping[str, float]) -> Html:
    """Render a table of the documents and bytes that go into and out of each block of a pipeline."""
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
    return join(tag("h3", "What each block lets through"), page.table(columns, rows)) if rows else Html()


def _table(inspection: Inspection, shown: Sequence[str]) -> Html:
    """Render a table of the kept and dropped documents of the ``shown`` domains."""
    rows = []
    for name in shown:
        domain = inspection.domains[name]
        reasons = sorted(domain.reasons.items(), key=lambda item: (-item[1], item[0]))[:3]
        share = f"{100 * domain.kept / domain.documents:.0f} %"
        why = ", ".join(f"{reason} {count:,}" for reason, count in reasons)
        rows.append([name, domain.kept, domain.dropped, share, why])
    columns = ["domain", "kept", "dropped", "kept share", "most frequent reasons"]
    return join(tag("h3", "The largest domains"), page.table(columns, rows))


def _domain(name: str, domain: Domain) -> Html:
    """Render the samples of a domain in two columns, kept and dropped."""
    columns = []
    for title in ("kept", "dropped"):
        # The heap entries are negated, so this sorts the samples by ascending hash.
        entries = sorted(domain.samples[title], key=lambda item: (-item[0], -item[1]))
        articles = join(*(render_document(document) for _, _, document in entries)) or tag("p.quiet", "none")
        columns.append(tag("div", tag("h4", title), articles))
    summary = join(f"{name} ", tag("small", f"{domain.kept:,} kept, {domain.dropped:,} dropped"))
    return tag("details", tag("summary", summary), tag("div.pair.samples", *columns))


def render_document(document: Document, max_characters: int = _EXCERPT_CHARACTERS) -> Html:
    """Render a document's URL or id, the reason why it was dropped, and the beginning of its text."""
    text = document.text
    shown = text if len(text) <= max_characters else f"{text[:max_characters]} … ({len(text):,} characters)"
    notes = [reason_of(document), _metadata_note(document.metadata)]
    note = tag("p.quiet", " · ".join(filter(None, notes))) if any(notes) else ""
    title = document.url or document.id
    return tag("article", tag("h4", title), note, tag("blockquote", shown or "(no text)"))


def _metadata_note(metadata: Mapping[str, Any]) -> str:
    names = ("language", "language_score", "perplexity", "cluster_size", "duplicate_of", "error")
    return ", ".join(f"{name} {metadata[name]}" for name in names if name in metadata)
