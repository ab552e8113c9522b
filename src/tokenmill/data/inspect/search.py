"""Full-text search in documents, using Tantivy's inverted index and BM25 scores.

``tokenmill inspect`` queries the indexes, and a removal of documents rebuilds them. A packed index is a zip
file of Tantivy's files, stored without compression because those files are already compressed. The job
``run`` writes one index per shard. A search queries all of them and merges the best hits.

Index format 1 did not include the documents' columns, and did not split scripts that are written without
spaces. An index of that format is rebuilt in a temporary folder for each query.

Robertson and Zaragoza 2009, "The Probabilistic Relevance Framework: BM25 and Beyond".
"""

import logging
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from html import escape
from pathlib import Path
from typing import IO, Any, cast

import orjson

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.base.internals import missing_internal
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.document import ByteSink, Document, dump_metadata
from tokenmill.data.document_sources import take_source
from tokenmill.data.groups import domain_of
from tokenmill.data.inspect.queries import GAP, WORD_FIELDS, ParsedQuery, build_analyzer, mark_gaps
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.row_layout import LAYOUT_KEY, find_layout
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.user_values import list_user_values
from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.masking import Mask
from tokenmill.storage.temporary import temporary_folder

EXAMPLE_QUERY = '"exact words" AND (one OR other) -without'
FORMAT = 2
"""Version of the index format that this release writes."""
_INFO_FILE = "tokenmill.json"
"""The file in an index that holds its format, its number of documents and whether it has columns."""
_SEGMENTS_FILE = "meta.json"
"""Tantivy's file that lists the segments of an index."""
_HEAP_BYTES = 128 << 20
_SNIPPET_CHARACTERS = 300
_ANALYZER = "words"
_RAW_FIELDS = ("id", "url", "domain", "reason")
"""Fields that are matched as whole values, without being split into words."""
FIELDS = ("text", *_RAW_FIELDS, "columns")
_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class SearchIndexConfig:
    """Options of the search index."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Options for reading the documents to index."""


@dataclass(frozen=True, kw_only=True)
class Hit:
    """A document that matches a query."""

    score: float
    """BM25 score; larger is better. Comparable across indexes of similar documents."""
    id: str
    url: str
    """The document's URL, or empty if it is unknown."""
    reason: str
    """The block that dropped the document and its reason, or empty if the document was kept."""
    snippet: str
    """The text around the matches, as HTML with the matches in ``<b>``.

    If the query matched only another field, such as the URL, this is the start of the text.
    """
    column: str = "text"
    """The column that the snippet is from."""


@role("inspection")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("index",)))
def run(config: SearchIndexConfig, task: Task) -> None:
    """Build a full-text search index of each shard's documents."""
    account = account_of(task)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    with temporary_index_folder() as folder:
        count = make_index(documents, folder)
        with task.output(f"index/{task.shard_name}.zip") as file:
            pack(folder, file)
    report_reading(task, account)
    task.counters.add("index/documents", count)


def is_search_index(output_name: str) -> bool:
    """Return whether a job's output is a search index. Other kinds of index use the port ``index`` too."""
    return output_name.startswith("index/") and output_name.endswith(".zip")


def temporary_index_folder() -> AbstractContextManager[Path]:
    """Return a context manager for a temporary index folder, whose removal is retried if it fails.

    Tantivy reloads each index in a thread that cannot be joined. A reload in progress creates its lock file
    again, even while the folder is being removed. No reload starts once meta.json is gone, so a later attempt
    succeeds.
    """
    return temporary_folder("tokenmill-index-")


def make_index(documents: Iterable[Document], folder: Path, *, has_columns: bool = True) -> int:
    """Build an index of the documents in an empty folder, and return the number of documents.

    A query searches the fields ``text`` and ``columns`` by default. It can also name ``id``, ``url``,
    ``domain`` and ``reason`` (why a document was dropped). Pass ``has_columns=False`` for documents that were
    read from an index without columns.
    """
    tantivy = optional("tantivy", "full-text search")
    index = tantivy.Index(_schema(tantivy), path=str(folder))
    index.register_tokenizer(_ANALYZER, build_analyzer())
    writer = index.writer(heap_size=_HEAP_BYTES, num_threads=1)
    count = 0
    for document in documents:
        metadata = document.metadata
        drop_reason = (
            f"{metadata['rejected_by']}: {metadata.get('reason', '')}" if "rejected_by" in metadata else ""
        )
        fields = {
            "id": document.id,
            "url": document.url,
            "domain": domain_of(document.url),
            "reason": drop_reason,
            "text": mark_gaps(document.text),
            "columns": [mark_gaps(value) for _, value in list_user_values(document)],
            "metadata": dump_metadata(document),
        }
        writer.add_document(tantivy.Document(**{name: value for name, value in fields.items() if value}))
        count += 1
    writer.commit()
    writer.wait_merging_threads()
    (folder / _INFO_FILE).write_bytes(
        orjson.dumps({"format": FORMAT, "documents": count, "columns": has_columns})
    )
    return count


def _schema(tantivy: Any) -> Any:
    builder = tantivy.SchemaBuilder()
    for name in _RAW_FIELDS:
        builder.add_text_field(name, stored=True, tokenizer_name="raw")
    builder.add_text_field("text", stored=True, tokenizer_name=_ANALYZER)
    builder.add_text_field("columns", tokenizer_name=_ANALYZER)
    builder.add_bytes_field("metadata", stored=True, indexed=False)
    return builder.build()


def read_indexed(folder: Path) -> Iterator[Document]:
    """Yield the documents of an unpacked index, in order."""
    tantivy = optional("tantivy", "full-text search")
    searcher = tantivy.Index.open(str(folder)).searcher()
    found = searcher.search(tantivy.Query.all_query(), max(1, searcher.num_docs)).hits
    for _, address in sorted(found, key=lambda hit: (hit[1].segment_ord, hit[1].doc)):
        yield _restore(searcher.doc(address))


def _restore(stored: Any) -> Document:
    """Rebuild a document from the fields that Tantivy has stored for it."""
    identity, text, url, drop_reason = (
        stored.get_first(key) or "" for key in ("id", "text", "url", "reason")
    )
    metadata = orjson.loads(bytes(stored.get_first("metadata") or b"{}"))
    if drop_reason and not metadata:  # an index of format 1 has the drop reason, but no metadata
        metadata["rejected_by"], _, metadata["reason"] = drop_reason.partition(": ")
    layout = find_layout(metadata)
    metadata.pop(LAYOUT_KEY, None)
    document = Document(identity, text.replace(GAP, ""), url, metadata, row_layout=layout)
    take_source(document)
    return document


def pack(folder: Path, file: ByteSink) -> None:
    """Write the files of an index folder as one zip file, leaving out the lock files."""
    with zipfile.ZipFile(cast("IO[bytes]", file), "w", zipfile.ZIP_STORED) as archive:
        for path in sorted(folder.iterdir()):
            if not path.name.endswith(".lock"):
                archive.writestr(zipfile.ZipInfo(path.name), path.read_bytes())


@contextmanager
def open_index(url: str, *others: str) -> Iterator[Path]:
    """Unpack one or more indexes into a temporary folder, and yield that folder.

    Several indexes are merged into one index that lists the segments of all of them.

    Raises:
        FormatError: a file is not an index, or has an unsupported format version.
    """
    with temporary_index_folder() as folder:
        metas = [_unpack(index_url, folder) for index_url in (url, *others)]
        if not all("segments" in meta for meta in metas):
            raise missing_internal(f"tantivy.Index that lists its segments in {_SEGMENTS_FILE}", url)
        segments = [segment for meta in metas for segment in meta["segments"]]
        (folder / _SEGMENTS_FILE).write_bytes(orjson.dumps(metas[0] | {"segments": segments}))
        yield folder


def holds_columns(url: str) -> bool:
    """Return whether a zipped index covers the documents' other columns, and not only their texts."""
    with _open_archive(url) as archive:
        return bool(orjson.loads(archive.read(_INFO_FILE)).get("columns"))


def warn_of_missing_columns(url: str) -> None:
    """Log a warning if a zipped index covers only the documents' texts, and not their other columns."""
    if not holds_columns(url):
        _log.warning(
            "only texts, ids and URLs are searched, since the index %s has format 1. To search "
            "all columns, name the job that has the documents: tokenmill inspect RUN JOB --search QUERY",
            url,
        )


def _unpack(url: str, folder: Path) -> Any:
    """Unpack an index into ``folder``, and return its parsed meta.json, which lists its segments."""
    with _open_archive(url) as archive:
        archive.extractall(folder)
        return orjson.loads(archive.read(_SEGMENTS_FILE))


@contextmanager
def _open_archive(url: str) -> Iterator[zipfile.ZipFile]:
    """Open a zipped index, and raise FormatError if it is not an index of a supported format."""
    try:
        with storage.open_input(url) as file, zipfile.ZipFile(file) as archive:
            version = orjson.loads(archive.read(_INFO_FILE)).get("format")
            if version not in (1, FORMAT):
                raise FormatError(
                    "the search index has an unsupported format version",
                    where=url,
                    expected=str(FORMAT),
                    got=str(version),
                )
            yield archive
    except (zipfile.BadZipFile, KeyError, orjson.JSONDecodeError) as error:
        raise FormatError("the file is not a search index", where=url, got=str(error)) from error


def search_folder(folder: Path, query: str, limit: int, mask: Mask | None = None) -> tuple[int, list[Hit]]:
    """Search an unpacked index, and return the number of matching documents and the best hits.

    Args:
        folder: the folder of the unpacked index.
        query: words to search for. It may also use ``"a phrase"``, ``AND``, ``OR``, ``-not`` and
            ``field:value``.
        limit: the maximum number of hits.
        mask: hides the personal data in the hits.

    Raises:
        ConfigError: the query cannot be parsed.
    """
    tantivy = optional("tantivy", "full-text search")
    if orjson.loads((folder / _INFO_FILE).read_bytes())["format"] != FORMAT:
        # The index has an older format. Rebuild it in the current format and search the copy.
        with temporary_index_folder() as rebuilt:
            make_index(read_indexed(folder), rebuilt)
            return search_folder(rebuilt, query, limit, mask)
    index = tantivy.Index.open(str(folder))
    index.register_tokenizer(_ANALYZER, build_analyzer())
    try:
        parsed = ParsedQuery(index, query)
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            "the search query cannot be parsed",
            expected=f"words, or FIELD:VALUE with one of {', '.join(FIELDS)}; a value with spaces in quotes",
            got=f"{query!r}: {error}",
            fix=f"write it like {EXAMPLE_QUERY}",
        ) from error
    searcher = index.searcher()
    result = searcher.search(parsed.query, limit)
    snippet_generators = {}
    for name in WORD_FIELDS:
        snippet_generators[name] = tantivy.SnippetGenerator.create(searcher, parsed.query, index.schema, name)
        snippet_generators[name].set_max_num_chars(_SNIPPET_CHARACTERS)
    hits = [
        _build_hit(score, searcher.doc(address), parsed, snippet_generators, mask)
        for score, address in result.hits
    ]
    return int(result.count), hits


def _build_hit(
    score: float, stored: Any, parsed: ParsedQuery, snippet_generators: Mapping[str, Any], mask: Mask | None
) -> Hit:
    """Build the hit for a document that Tantivy has found, with a snippet that highlights the matches."""
    document = _restore(stored)
    columns = [("text", document.text), *list_user_values(document)]
    # Take the snippet from the first column that contains a query term, or else from the text.
    matching_columns = ((name, content) for name, content in columns if parsed.has_term(content))
    column, value = next(matching_columns, columns[0])
    index_field = "text" if value is document.text else "columns"
    reason = stored.get_first("reason") or ""
    if mask is not None and (reason or not mask.cleans_kept):
        value = mask.text(value)  # before the snippet is cut, which could split an address
        document.id = mask.text(document.id)
        document.url = mask.text(document.url)
    snippet_source = optional("tantivy", "full-text search").Document(**{index_field: mark_gaps(value)})
    snippet = snippet_generators[index_field].snippet_from_doc(snippet_source).to_html()
    # Join adjacent highlights, and remove the markers that ``mark_gaps`` has inserted.
    snippet = snippet.replace("</b><b>", "").replace(GAP, "").replace("<b></b>", "")
    if not snippet:  # the query matched another field, such as the URL
        is_cut = len(value) > _SNIPPET_CHARACTERS
        snippet = escape(value[:_SNIPPET_CHARACTERS]) + (" …" if is_cut else "")
    return Hit(score=score, id=document.id, url=document.url, reason=reason, snippet=snippet, column=column)


def search(urls: Sequence[str], query: str, limit: int = 10) -> tuple[int, list[Hit]]:
    """Search several zipped indexes, and return the number of matching documents and the best hits.

    The indexes are those that ``run`` writes. See ``search_folder`` for the query syntax.
    """
    total = 0
    hits: list[Hit] = []
    for url in urls:
        warn_of_missing_columns(url)
        with open_index(url) as folder:
            count, found = search_folder(folder, query, limit)
        total += count
        hits += found
    return total, best(hits, limit)


def best(hits: Iterable[Hit], limit: int) -> list[Hit]:
    """Return the ``limit`` hits with the highest scores, breaking ties by id."""
    return sorted(hits, key=lambda hit: (-hit.score, hit.id))[:limit]
