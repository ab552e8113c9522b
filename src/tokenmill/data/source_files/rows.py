"""Read source files from the rows of a data set, such as The Stack v1 and v2.

The code reader calls ``read_rows`` for tables. The content, path, repository and revision of a file are
looked up under the column names that such data sets commonly use.
"""

import pkgutil
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, BinaryIO

from tokenmill.data.document import Document
from tokenmill.data.filters.licence_names import ROW_AS_SOURCE
from tokenmill.data.formats.reading import ReadContext, ReaderConfig
from tokenmill.data.source_files.files import describe_file
from tokenmill.data.source_files.licences import join_licences
from tokenmill.data.terms_of_use.stated_licences import read_licences
from tokenmill.errors import InputError
from tokenmill.run_folder.listing.file_formats import FORMAT_BY_EXTENSION

_TEXT_KEYS = ("text", "content", "code")
_PATH_KEYS = ("path", "max_stars_repo_path", "file_path", "filename")
_REPOSITORY_KEYS = ("repository", "repo_name", "max_stars_repo_name", "repo")
_REVISION_KEYS = ("revision", "revision_id", "max_stars_repo_head_hexsha")
_GITHUB_KEYS = ("max_stars_repo_name", "blob_id")
"""Columns that identify The Stack, whose repositories are all on GitHub."""


def read_rows(file: BinaryIO, source: ReadContext, extension: str) -> Iterator[Document]:
    """Yield a source file document for each row in a shard's part of a table.

    Raises:
        InputError: the first row has no content, and ``missing_column`` is ``stop``.
    """
    config = source.config
    source = replace(source, max_column_rows=1)
    has_custom_text_key = config.text_key != ReaderConfig.text_key
    # Without a text key the readers put every column into the metadata, where the content is then looked up.
    source_without_text = replace(source, config=replace(config, text_key="", metadata_keys=None))
    read_table = pkgutil.resolve_name(FORMAT_BY_EXTENSION[extension].reader)
    documents = read_table(file, source if has_custom_text_key else source_without_text)
    for number, document in enumerate(documents):
        if has_custom_text_key or _take_text(document, source, is_first=number == 0):
            _describe_row(document, source)
            yield document


def _take_text(document: Document, source: ReadContext, *, is_first: bool) -> bool:
    """Move a row's content from its metadata to its text, and return whether it had any.

    A row without content is counted as skipped or faulty.
    """
    key = next((key for key in _TEXT_KEYS if key in document.metadata), "")
    if not key and is_first and source.is_first and source.config.missing_column == "stop":
        fix = "name the column: --set jobs.JOB.config.reader.text_key=COLUMN"
        if "blob_id" in document.metadata:
            fix = "The Stack v2 has only file ids: add a column `content`, filled from Software Heritage"
        raise InputError(
            "no column with the content of the source files was found",
            where=source.piece.url,
            expected=" or ".join(_TEXT_KEYS),
            got=" ".join(document.metadata),
            fix=fix,
        )
    text = document.metadata.pop(key, None)
    if isinstance(text, str):
        document.text = text
        return True
    source.account.documents -= 1  # the table's reader has counted the row as a document
    if key and text is None:
        source.account.skip("empty")
    else:
        source.fault("text_type" if key else "no_text", f"record {document.position}")
    return False


def _describe_row(document: Document, source: ReadContext) -> None:
    """Fill in the standard metadata of a source file from the columns of its row."""
    metadata = document.metadata
    path = _first_of(metadata, _PATH_KEYS).replace("\\", "/").lstrip("/")
    if repository := _first_of(metadata, _REPOSITORY_KEYS):
        if path and document.id == f"{source.piece.name}/{document.position}":  # the row has no id
            document.id = f"{repository}/{path}"
        _locate_repository(document, repository)
        metadata["repository"] = repository
    if revision := _first_of(metadata, _REVISION_KEYS):
        metadata["revision"] = revision
    # In The Stack v2, `language` is the programming language. Elsewhere the key means a natural language.
    if "blob_id" in metadata and "language" in metadata:
        metadata["lang"] = metadata.pop("language")
    # Keep the data set's flags only if they are true. Otherwise ``describe_file`` decides.
    if metadata.get("is_vendor") is True:
        metadata["is_vendored"] = True
    if metadata.get("is_generated") is not True:
        metadata.pop("is_generated", None)
    if document.num_bytes > source.config.max_line_bytes:
        document.text = ""
        metadata["excluded"] = "too_large"
    metadata["path"] = path or document.id
    stated = read_licences(document) or read_licences(document, "gha_license_id")
    describe_file(document, metadata["path"], join_licences(stated))
    if repository:
        metadata["licence_file"] = ROW_AS_SOURCE


def _locate_repository(document: Document, repository: str) -> None:
    """Set a document's URL to that of its repository, and move the file's own URL to ``file_url``.

    The repository's URL is then also the one that token shards record for the file.
    """
    metadata = document.metadata
    url = _first_of(metadata, ("repo_url",))
    if not url and any(key in metadata for key in _GITHUB_KEYS):
        url = f"https://github.com/{repository}"
    if not url and document.url:
        # Cut the file's URL after the repository's name, or else after the host.
        before_name, name, _ = document.url.partition(f"/{repository}")
        url = before_name + name if name else "/".join(document.url.split("/")[:3])
    if document.url not in ("", url):
        metadata["file_url"] = document.url
    document.url = url


def _first_of(metadata: Mapping[str, Any], keys: tuple[str, ...]) -> str:
    """Return the first non-empty string under one of ``keys``, or ""."""
    return next((metadata[key] for key in keys if isinstance(metadata.get(key), str) and metadata[key]), "")
