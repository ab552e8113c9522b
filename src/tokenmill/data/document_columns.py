"""Consecutive documents of one file, kept as columns until a ``Document`` is needed.

For a short row, building and freeing its ``Document`` costs more than parsing it. So the readers of JSON
lines, Parquet and Arrow pass on a batch of uniform rows as ``DocumentColumns``. Most jobs build all documents
of such a batch at once. Tokenization needs only ids, texts and URLs, and takes them with ``list_field``.
"""

import itertools
import operator
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, overload

from tokenmill.data.document import Document
from tokenmill.data.packed_texts import PackedTexts
from tokenmill.data.row_layout import RowLayout

Columns = Mapping[str, Sequence[Any]]


@dataclass(slots=True, kw_only=True)
class DocumentColumns(Sequence[Document]):
    """A sequence of documents that are built anew on each access. Use ``list`` to change or keep them."""

    ids: Sequence[str]
    texts: Sequence[str]
    urls: Sequence[str]
    metadata: Columns
    """A column for each key of the metadata, or the single column ``metadata`` with each document's dict."""
    positions: Sequence[int]
    file_index: int
    row_layout: RowLayout | None
    source: str = ""

    def __len__(self) -> int:
        return len(self.ids)

    def __iter__(self) -> Iterator[Document]:
        return iter(self.build_documents())

    @overload
    def __getitem__(self, index: int) -> Document: ...

    @overload
    def __getitem__(self, index: slice) -> "DocumentColumns": ...

    def __getitem__(self, index: int | slice) -> "Document | DocumentColumns":
        if not isinstance(index, slice):
            start = range(len(self))[index]  # resolves a negative index, and raises IndexError
            return self[start : start + 1].build_documents()[0]
        return DocumentColumns(
            ids=self.ids[index],
            texts=self.texts[index],
            urls=self.urls[index],
            metadata={name: column[index] for name, column in self.metadata.items()},
            positions=self.positions[index],
            file_index=self.file_index,
            row_layout=self.row_layout,
            source=self.source,
        )

    def select(self, mask: Sequence[bool]) -> "DocumentColumns":
        """Return the rows for which ``mask`` is True."""
        texts = self.texts
        return DocumentColumns(
            ids=list(itertools.compress(self.ids, mask)),
            texts=texts.select(mask) if type(texts) is PackedTexts else list(itertools.compress(texts, mask)),
            urls=list(itertools.compress(self.urls, mask)),
            metadata={name: list(itertools.compress(column, mask)) for name, column in self.metadata.items()},
            positions=list(itertools.compress(self.positions, mask)),
            file_index=self.file_index,
            row_layout=self.row_layout,
            source=self.source,
        )

    def build_documents(self, kind: type[Document] = Document) -> list[Document]:
        """Return the documents as instances of ``kind``."""
        metadata = self.metadata.get("metadata") or list_records(self.metadata, len(self))
        file_indices = itertools.repeat(self.file_index)
        documents = list(map(kind, self.ids, self.texts, self.urls, metadata, file_indices, self.positions))
        row_layout = self.row_layout
        source = self.source
        if row_layout is not None or source:
            for document in documents:
                document.row_layout = row_layout
                document.source = source
        return documents


ReadItem = Document | DocumentColumns
"""An item that a format's reader yields. See ``ReadContext.max_column_rows``."""


def unpack_items(items: Iterable[ReadItem]) -> Iterator[Document]:
    """Yield each document of a reader's items."""
    for item in items:
        if isinstance(item, Document):
            yield item
        else:
            yield from item


def list_records(columns: Columns, num_records: int) -> list[dict[str, Any]]:
    """Convert columns to a list of records."""
    records: list[dict[str, Any]] = [{} for _ in range(num_records)]
    for name, column in columns.items():
        for record, cell in zip(records, column, strict=True):
            record[name] = cell
    return records


def list_field(documents: Sequence[Document], name: Literal["id", "text", "url"]) -> Sequence[str]:
    """Return one field of all documents, without building those that are kept as columns.

    >>> list_field([Document("a", "A text."), Document("b", "Another.")], "id")
    ['a', 'b']
    """
    if type(documents) is DocumentColumns:
        return {"id": documents.ids, "text": documents.texts, "url": documents.urls}[name]
    return list(map(operator.attrgetter(name), documents))


def list_file_indices(documents: Sequence[Document]) -> list[int]:
    """Return the ``file_index`` of all documents, without building those that are kept as columns."""
    if type(documents) is DocumentColumns:
        return [documents.file_index] * len(documents)
    return [document.file_index for document in documents]
