r"""Join the files of a repository into documents, and split such documents into files again.

A large repository becomes several documents, called *parts*. Each holds consecutive files, and is one
document in the token shards.

    text       PATH \n CONTENT \n PATH \n CONTENT \n ...
    metadata   files: [{"id", "path", "length"}, ...], where length is the content's number of characters

The text has no special tokens. ``layout`` inserts their ids between the files that the metadata marks.
"""

from collections import Counter
from collections.abc import Sequence

from tokenmill.data.document import Document
from tokenmill.data.filters.code_origin import path_of
from tokenmill.data.source_files.licences import join_licences
from tokenmill.data.terms_of_use.stated_licences import read_licences
from tokenmill.errors import FormatError


def repository_of(document: Document) -> str:
    """Return the name of a file's repository, or "" if it has none."""
    name = document.metadata.get("repository")
    return name if isinstance(name, str) else ""


def join_files(files: Sequence[Document], number: int) -> Document:
    """Join files of one repository into a document. ``number`` counts the repository's documents.

    A file without a repository keeps its own id.
    """
    first = files[0]
    repository = repository_of(first)
    characters_by_language: Counter[str] = Counter()
    for file in files:
        characters_by_language[str(file.metadata.get("lang") or "")] += len(file.text)
    metadata = {
        "repository": repository,
        "files": [{"id": file.id, "path": path_of(file, "path"), "length": len(file.text)} for file in files],
        "licence": join_licences(name for file in files for name in read_licences(file)),
        "lang": characters_by_language.most_common(1)[0][0],
        "language": "code",
    }
    return Document(
        id=f"{repository}#part={number}" if repository else first.id,
        text="".join(f"{path_of(file, 'path')}\n{file.text}\n" for file in files),
        url=first.url,
        metadata=metadata,
        source=first.source,
    )


def split_files(part: Document) -> list[tuple[str, str]]:
    """Return the path and the content of each file in a document that ``join_files`` has built.

    Raises:
        FormatError: the document has no list of files, or its text was changed after the files were joined.
    """
    try:
        listed_files = [(str(entry["path"]), int(entry["length"])) for entry in part.metadata["files"]]
    except (KeyError, TypeError, ValueError):
        listed_files = []
    files = []
    end = 0
    for path, length in listed_files:
        start = end + len(path) + 1
        end = start + length + 1
        files.append((path, part.text[start : end - 1]))
    if not files or "".join(f"{path}\n{content}\n" for path, content in files) != part.text:
        raise FormatError(
            "a document does not consist of the files that its metadata lists",
            where=f"document {part.id!r}",
            expected="an unchanged document from tokenmill.data.code.grouping.run_join",
            fix="run the jobs that change texts before run_join; or tokenize plain text: "
            "--set jobs.JOB.config.repositories=null",
        )
    return files
