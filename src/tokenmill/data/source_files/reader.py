"""The reader for the format ``code``, which yields one document per source file.

``data.readers`` calls ``read_code`` for a git checkout, a source tree, an archive, or a table with one file
per row. A file without text, such as an image or a link, becomes a document too, with the reason in its
metadata key ``excluded``. The block ``code_source`` then drops it, so that such a file is listed among the
rejected documents.
"""

import os
import posixpath
from collections.abc import Iterator
from typing import Any, BinaryIO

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
from tokenmill.run_folder.listing.repositories import ARCHIVE, ROWS, commit_of, is_checkout
from tokenmill.storage import paths


def is_folder(url: str) -> bool:
    """Return whether a URL is a local folder, such as a checkout or a source tree."""
    return storage.is_local(url) and os.path.isdir(storage.local_path(url))


def suggest_recipe(url: str) -> str:
    """Suggest the recipe ``code`` for an unreadable file that is inside a git checkout.

    The result is the beginning of an error's fix, or "" if the file is not in a checkout.
    """
    parents = storage.local_path(url).parents if storage.is_local(url) else ()
    root = next((str(folder) for folder in parents if is_checkout(str(folder))), "")
    return f"to read the git checkout as code: tokenmill run code --code {root}; otherwise " if root else ""


def read_code(file: BinaryIO, source: ReadContext) -> Iterator[Document]:
    """Yield one document for each source file of a repository, or for each row of a table.

    The files of a repository are yielded in the order of their paths.

    Raises:
        InputError: the input is not a folder, an archive or a table.
    """
    url = paths.plain_url(source.piece.url)
    repository = Repository(source.config.max_line_bytes)
    if is_folder(url):
        # Read the commit that the plan recorded, so that a `git pull` during the run does not change what a
        # retried shard reads.
        files = repository.read_folder(str(storage.local_path(url)), commit_of(source.piece.version))
        yield from _read_repository(repository, files, source)
    elif ARCHIVE.search(url):
        yield from _read_repository(repository, repository.read_archive(file), source)
    elif table_match := ROWS.search(url):
        yield from read_rows(file, source, table_match[1].lower())
    else:
        raise InputError(
            "a file is neither an archive of source code nor a table of source files",
            where=source.piece.url,
            expected="a git checkout or a folder on a file system; .tar.gz, .tar.xz, .zip; .parquet, .jsonl",
            fix="name the folder that holds the file; for an object store, pack each repository: git archive",
        )


def _read_repository(
    repository: Repository, files: Iterator[RepositoryFile], source: ReadContext
) -> Iterator[Document]:
    """Spool all files of a repository, and then yield their documents.

    Nothing is yielded before all files are read, because the licence file may come last or be in a damaged
    part of an archive.
    """
    with temporary_file() as file:
        spool: Spool[str] = Spool(file)
        excluded = {}
        try:
            for repository_file in files:
                text, reason = _decode(repository_file, source.config.encoding)
                spool.add(repository_file.path, text.encode())
                excluded[repository_file.path] = repository_file.excluded or reason
        except UnreadableRepositoryError as error:
            fault_reason, detail = error.args
            source.account.fault(fault_reason, source.piece.url, detail)
            return
        yield from _build_documents(repository, spool, excluded, source)


def _decode(file: RepositoryFile, encoding: str) -> tuple[str, str]:
    """Return a file's text, and the reason to exclude it, which is "" if it has been decoded."""
    text, reason = decode_file(file.data, encoding)
    if reason == "not_utf8" and states_licence(file.path):  # a licence applies whatever its encoding
        text = file.data.decode("latin-1")
    return text, reason


def _build_documents(
    repository: Repository, spool: Spool[str], excluded: dict[str, str], source: ReadContext
) -> Iterator[Document]:
    """Yield a document for each spooled file, with its licence and origin in the metadata."""
    # The spool's keys are the stored paths. If those of an archive share a top folder, it is removed.
    keys = spool.sorted_keys()
    is_archive = not is_folder(source.piece.url)
    top_folder = _find_top_folder(keys) if is_archive else ""
    key_by_path = {key.removeprefix(top_folder): key for key in keys}
    # The repository is named by the path of its remote, or else by its folder or archive.
    name = repository.url.split("/", 3)[-1] or printable(ARCHIVE.sub("", source.piece.name))

    def read_text(path: str) -> str:
        return spool.read(key_by_path[path]).decode()

    # Collect the files that determine licences. Each key is the path at which the file takes effect, which
    # for a wheel differs from its real path.
    real_paths = {path: path for path in key_by_path if bears_on_licence(path)}
    real_paths |= find_licence_files(posixpath.basename(source.piece.name), key_by_path)
    licence_texts = {path: read_text(real_path) for path, real_path in real_paths.items()}
    unread_paths = {
        path for path, real_path in real_paths.items() if excluded[key_by_path[real_path]] not in ("", "link")
    }
    licences = FolderLicences(licence_texts, unread_paths)

    attribute_paths = [path for path in key_by_path if posixpath.basename(path) == ".gitattributes"]
    attributes = LinguistAttributes({path: read_text(path) for path in attribute_paths})

    for position, (path, key) in enumerate(key_by_path.items()):
        terms = licences.find(path)
        linguist_flags = attributes.find(path)
        metadata: dict[str, Any] = {"repository": name, "path": path}
        if repository.revision:
            metadata["revision"] = repository.revision
        if excluded[key]:
            metadata["excluded"] = excluded[key]
        if terms.is_foreign:
            metadata["is_vendored"] = True
        document = Document(
            id=f"{name}/{path}",
            text=read_text(path),
            url=repository.url,
            metadata=metadata | linguist_flags,
            file_index=source.piece.file_index,
            position=position,
        )
        describe_file(document, path, terms.licence)
        licence = document.metadata["licence"]
        deciding_path = find_deciding_file(path, licence, terms)
        document.metadata["licence_file"] = real_paths.get(deciding_path, deciding_path)
        # The repository's own .gitattributes take precedence over this guess.
        if "is_vendored" not in linguist_flags and terms.is_foreign_file(document.text, licence):
            document.metadata["is_vendored"] = True
        source.account.documents += 1
        yield document


def _find_top_folder(names: list[str]) -> str:
    """Return the single top-level folder of an archive with its slash, or "" if there is none."""
    # macOS's tar adds a file ._NAME next to the folder. Any other top-level file gives "".
    top_folders = {name[: name.find("/") + 1] for name in names if not name.startswith("._")}
    return top_folders.pop() if len(top_folders) == 1 else ""
