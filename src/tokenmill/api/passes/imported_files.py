"""Verification of the files outside a run that its imports read in place, which no repair can restore."""

import contextlib
from collections.abc import Iterator

from tokenmill import storage
from tokenmill.checkpoint.index import INDEX_NAME, read_index
from tokenmill.checkpoint.sources import SourceReader
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.reading import folders_of

__all__: list[str] = []


def list_source_problems(run_url: str, job: str = "") -> list[str]:
    """Return a line for each file that a reader of an imported checkpoint would refuse."""
    problems = []
    for name, folder in folders_of(run_url, job).items():
        urls = []
        with contextlib.suppress(TokenmillError, OSError, KeyError, TypeError, ValueError):  # it is damaged
            urls = [folder.at(each["path"]) for each in (folder.manifest() or {}).get("outputs", ())]
        for url in urls:
            if url.endswith(f"/{INDEX_NAME}"):
                problems += [f"{name}: {problem}" for problem in _check_sources(url)]
    return problems


def _check_sources(index_url: str) -> Iterator[str]:
    try:
        digests = read_index(index_url).get("sources", {})
    except TokenmillError:  # it is released, reported as damaged, or the index of something else
        return
    reader = SourceReader(index_url.rpartition("/")[0], digests)
    for url in filter(storage.is_local, digests):  # readers download a file of the Hub again
        try:
            reader.find_unchanged(url)
        except TokenmillError as error:
            yield f"{error.what}: {url}"
        except OSError as error:
            yield f"a file of the model cannot be read: {error}"
