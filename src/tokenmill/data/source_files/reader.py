"""The format ``code``: checkouts, source trees, archives and rows give one document for each file.

A file without text, such as an image or a link, is a document too, with its reason under ``excluded``.
The block ``code_source`` drops it, so the port of rejected documents names every file that was left out.
"""

import os
import posixpath
from collections.abc import Iterator
from typing import BinaryIO

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.formats.reading import ReadContext
from tokenmill.data.source_files.files import decode_file, describe_file
from tokenmill.data.source_files.licence_scope import FolderLicences, bears_on_licence, find_deciding_file
from tokenmill.data.source_files.licences import states_licence
from tokenmill.data.source_files.origin import LinguistAttributes
from tokenmill.data.source_files.rows import read_rows
from tokenmill.data.source_files.sources import (
    Repository,
    RepositoryFile,
    UnreadableRepositoryError,
    printable,
)
from tokenmill.data.source_files.spool import Spool, temporary_file
from tokenmill.data.source_files.wheels import find_licence_files
from tokenmill.errors import InputError
from tokenmill.listing.repositories import ARCHIVE, ROWS, commit_of, is_checkout
from tokenmill.storage import paths

__all__: list[str] = []


def is_folder(url: str) -> bool:
    """Return whether a piece is a checkout or a source tree, and no file."""
    return storage.is_local(url) and os.path.isdir(storage.local_path(url))


def suggest_recipe(url: str) -> str:
    """Return the start of a fix for a file that no other format reads, if it is in a git checkout."""
    parents = storage.local_path(url).parents if storage.is_local(url) else ()
    root = next((str(folder) for folder in parents if is_checkout(str(folder))), "")
    return f"to read the git checkout as code: tokenmill run code --code {root}; else " if root else ""


def read_code(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield the files of a repository in the order of their paths, or those of the rows of a piece.

    Raises:
        InputError: the file is neither an archive nor rows.
    """
    url = paths.plain_url(source.piece.url)
    repository = Repository(source.config.max_line_bytes)
    if is_folder(url):
        # The planned commit, so that a pull during the run does not change what a repeated shard reads.
        files = repository.read_folder(str(storage.local_path(url)), commit_of(source.piece.version))
        yield from _read_repository(repository, files, source)
    elif ARCHIVE.search(url):
        yield from _read_repository(repository, repository.read_archive(file), source)
    elif rows := ROWS.search(url):
        yield from read_rows(file, source, rows[1].lower())
    else:
        raise InputError(
            "a file is neither an archive of source code nor rows of it",
            where=source.piece.url,
            expected="a git checkout or a folder on a file system; .tar.gz, .tar.xz, .zip; .parquet, .jsonl",
            fix="name the folder that holds the file; for an object store, pack each repository: git archive",
        )


def _read_repository(
    repository: Repository, files: Iterator[RepositoryFile], source: ReadContext
) -> Iterator[Document]:
    """Read all files before the first is given, since its licence may come last, or be in a damaged part."""
    with temporary_file() as file:
        spool: Spool[str] = Spool(file)
        excluded = {}
        try:
            for each in files:
                text, reason = _decode(each, source.config.encoding)
                spool.add(each.path, text.encode())
                excluded[each.path] = each.excluded or reason
        except UnreadableRepositoryError as error:
            source.account.fault(error.args[0], source.piece.url, error.args[1])
            return
        yield from _build_documents(repository, spool, excluded, source)


def _decode(file: RepositoryFile, encoding: str) -> tuple[str, str]:
    text, reason = decode_file(file.data, encoding)
    if reason == "not_utf8" and states_licence(file.path):  # its terms hold all the same
        text = file.data.decode("latin-1")
    return text, reason


def _build_documents(
    repository: Repository, spool: Spool[str], excluded: dict[str, str], source: ReadContext
) -> Iterator[Document]:
    keys = spool.sorted_keys()
    is_archive = not is_folder(source.piece.url)
    top = _find_top_folder(keys) if is_archive else ""
    stored = {key.removeprefix(top): key for key in keys}
    name = repository.url.split("/", 3)[-1] or printable(ARCHIVE.sub("", source.piece.name))
    version = source.config.licence_version
    stating = {path: path for path in stored if bears_on_licence(path, version)}
    stating |= find_licence_files(posixpath.basename(source.piece.name), stored)
    texts = {place: spool.read(stored[path]).decode() for place, path in stating.items()}
    unread = {place for place, path in stating.items() if excluded[stored[path]] not in ("", "link")}
    licences = FolderLicences(texts, version, unread)
    attribute_files = [path for path in stored if posixpath.basename(path) == ".gitattributes"]
    attributes = LinguistAttributes({path: spool.read(stored[path]).decode() for path in attribute_files})
    for position, (path, key) in enumerate(stored.items()):
        terms = licences.find(path)
        stated = attributes.find(path)
        optional = {
            "revision": repository.revision,
            "excluded": excluded[key],
            "is_vendored": terms.is_foreign,
        }
        metadata = {
            "repository": name,
            "path": path,
            **{key: value for key, value in optional.items() if value},
        }
        document = Document(
            id=f"{name}/{path}",
            text=spool.read(key).decode(),
            url=repository.url,
            metadata=metadata | stated,
            file_index=source.piece.file_index,
            position=position,
        )
        describe_file(document, path, terms.licence, version)
        if version > 1:
            deciding = find_deciding_file(path, document.metadata["licence"], terms)
            document.metadata["licence_file"] = stating.get(deciding, deciding)
        if "is_vendored" not in stated and terms.is_foreign_file(document.text, document.metadata["licence"]):
            document.metadata["is_vendored"] = True
        source.account.documents += 1
        yield document


def _find_top_folder(names: list[str]) -> str:
    """Return the one folder that holds all files of an archive, with its slash; empty if there is none."""
    # The tar of macOS puts ._NAME beside the folder.
    tops = {name[: name.find("/") + 1] for name in names if not name.startswith("._")}
    return tops.pop() if len(tops) == 1 else ""
