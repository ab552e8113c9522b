"""The table of input file formats, with each format's reader, extensions and planning properties.

Readers, shard plans, token budgets and estimates all use ``FILE_FORMATS``, so they agree with each other. To
add a format, write its reader in ``tokenmill.data.formats``, and add its name to ``Format`` and its record to
the table.

>>> FORMAT_BY_EXTENSION["feather"].name, is_splittable("a.feather"), is_splittable("a.csv")
('arrow', True, False)
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from tokenmill.storage import paths

Format = Literal[
    "auto",
    "jsonl",
    "warc",
    "arc",
    "parquet",
    "arrow",
    "csv",
    "text",
    "html",
    "pdf",
    "xlsx",
    "mediawiki",
    "code",
    "office",
    "mail",
    "mbox",
]
COMPRESSIONS = ("gz", "zst", "bz2", "xz")


@dataclass(frozen=True, kw_only=True)
class TextYield:
    """An estimate of how much text a format contains, for use before any file is opened."""

    source: Literal["text", "compressed_text", "pages", "wiki", "converted"]
    """The form in which a file holds its text.

    A file's size predicts its number of tokens well only for ``text`` and ``compressed_text``.
    """
    tokens_per_byte: float
    """Tokens that remain after filtering, per byte of a file that has no outer compression.

    The rates are deliberately low. With too high a rate, a token budget would leave needed text unread.
    """


PLAIN_TEXT = TextYield(source="text", tokens_per_byte=0.2)


@dataclass(frozen=True, kw_only=True)
class FileFormat:
    """A format of input files."""

    name: Format
    """The value of ``reader.format`` that selects this format."""
    reader: str
    """The function that reads a piece of a file.

    It is given as ``module:name``, because the readers are in a higher layer and cannot be imported here.
    """
    extensions: tuple[str, ...]
    """The file extensions, in lower case and without a compression suffix."""
    holds: Literal["rows", "records", "documents"]
    """The kind of content.

    ``rows`` have columns. ``records`` are the pages of a crawl or a dump. A file of ``documents`` was written
    by a person, and is not part of a data set.
    """
    text_yield: TextYield
    splittable: tuple[str, ...] = ()
    """The name endings of the files that the reader can start to read in the middle."""
    is_split_only_locally: bool = False
    """Whether only local files can be split among shards.

    The reader memory-maps its files, so reading the first piece of a remote file would read all of it.
    """
    streamed: tuple[str, ...] = ()
    """The extensions of the files whose columns are known after reading the first rows."""
    also_beside_documents: tuple[str, ...] = ()
    """The extensions that are also common on shared drives, and so do not prove an input is a data set."""
    is_self_compressed: bool = False
    """Whether the format is compressed internally, and cannot be read with an outer compression."""


_FORMATS = "tokenmill.data.formats"
FILE_FORMATS: tuple[FileFormat, ...] = (
    FileFormat(
        name="jsonl",
        reader=f"{_FORMATS}.jsonl:read_jsonl",
        extensions=("jsonl", "ndjson", "json"),
        holds="rows",
        text_yield=PLAIN_TEXT,
        splittable=(".jsonl", ".ndjson", ".jsonl.zst"),
        streamed=("jsonl", "ndjson"),
        also_beside_documents=("json",),
    ),
    FileFormat(
        name="warc",
        reader=f"{_FORMATS}.warc:read_warc",
        extensions=("warc", "wet", "wat"),
        holds="records",
        text_yield=TextYield(source="pages", tokens_per_byte=0.005),
        splittable=(".warc", ".warc.gz", ".warc.zst", ".wet", ".wet.gz", ".wet.zst"),
    ),
    FileFormat(
        name="arc",
        reader=f"{_FORMATS}.arc:read_arc",
        extensions=("arc",),
        holds="records",
        text_yield=TextYield(source="pages", tokens_per_byte=0.005),
        splittable=(".arc", ".arc.gz"),
    ),
    FileFormat(
        name="parquet",
        reader=f"{_FORMATS}.columns:read_parquet",
        extensions=("parquet",),
        holds="rows",
        text_yield=TextYield(source="compressed_text", tokens_per_byte=0.35),
        splittable=(".parquet",),
        streamed=("parquet",),
        is_self_compressed=True,
    ),
    FileFormat(
        name="arrow",
        reader=f"{_FORMATS}.columns:read_arrow",
        extensions=("arrow", "feather", "ipc"),
        holds="rows",
        text_yield=PLAIN_TEXT,
        splittable=(".arrow", ".feather", ".ipc"),
        is_split_only_locally=True,
        is_self_compressed=True,
    ),
    FileFormat(
        name="csv",
        reader=f"{_FORMATS}.csv:read_csv",
        extensions=("csv", "tsv"),
        holds="rows",
        text_yield=PLAIN_TEXT,
        streamed=("csv", "tsv"),
        also_beside_documents=("csv", "tsv"),
    ),
    FileFormat(
        name="xlsx",
        reader=f"{_FORMATS}.xlsx:read_xlsx",
        extensions=("xlsx",),
        holds="rows",
        text_yield=TextYield(source="converted", tokens_per_byte=0.02),
        also_beside_documents=("xlsx",),
        is_self_compressed=True,
    ),
    FileFormat(
        name="text",
        reader=f"{_FORMATS}.text:read_text",
        extensions=("txt", "md", "rst"),
        holds="documents",
        text_yield=PLAIN_TEXT,
    ),
    FileFormat(
        name="html",
        reader=f"{_FORMATS}.html:read_html",
        extensions=("html", "htm"),
        holds="documents",
        text_yield=TextYield(source="pages", tokens_per_byte=0.02),
    ),
    FileFormat(
        name="pdf",
        reader=f"{_FORMATS}.pdf:read_pdf",
        extensions=("pdf",),
        holds="documents",
        text_yield=TextYield(source="pages", tokens_per_byte=0.01),
    ),
    FileFormat(
        name="mediawiki",
        reader="tokenmill.data.wiki.reader:read_mediawiki",
        extensions=("xml",),
        holds="records",
        text_yield=TextYield(source="wiki", tokens_per_byte=0.05),
        also_beside_documents=("xml",),
    ),
    FileFormat(
        name="code",
        reader="tokenmill.data.source_files.reader:read_code",
        extensions=(),  # selected only by `reader.format`
        holds="records",
        text_yield=PLAIN_TEXT,
    ),
    FileFormat(
        name="office",
        reader=f"{_FORMATS}.office:read_office",
        extensions=(
            *("docx", "docm", "dotx", "doc", "odt", "ott", "rtf", "epub"),
            *("pptx", "pptm", "ppsx", "potx", "ppt", "odp", "otp"),
            *("xlsm", "xltx", "xls", "ods", "ots"),
        ),
        holds="documents",
        text_yield=TextYield(source="converted", tokens_per_byte=0.005),
    ),
    FileFormat(
        name="mail",
        reader=f"{_FORMATS}.office:read_mail",
        extensions=("eml", "msg"),
        holds="documents",
        text_yield=TextYield(source="converted", tokens_per_byte=0.005),
    ),
    FileFormat(
        name="mbox",
        reader=f"{_FORMATS}.office:read_mbox",
        extensions=("mbox",),
        holds="documents",
        text_yield=TextYield(source="converted", tokens_per_byte=0.005),
        splittable=(".mbox",),
    ),
)
FORMAT_BY_NAME: Mapping[str, FileFormat] = {record.name: record for record in FILE_FORMATS}
FORMAT_BY_EXTENSION: Mapping[str, FileFormat] = {
    extension: record for record in FILE_FORMATS for extension in record.extensions
}
SPLITTABLE = tuple(ending for record in FILE_FORMATS for ending in record.splittable)
"""Name endings of the files that can be read from the middle. See ``is_splittable``."""


def is_splittable(name: str, *, split_dumps: bool = True) -> bool:
    """Return whether a file can be read from the middle, so that a plan may split it among shards.

    With ``split_dumps``, a MediaWiki dump counts too, unless it is compressed with gzip, zstd or xz.
    """
    if split_dumps and paths.is_wiki_dump(name):  # the parts of a wiki dump have no fixed suffix
        return not name.lower().endswith((".gz", ".zst", ".xz"))
    return name.lower().endswith(SPLITTABLE)
