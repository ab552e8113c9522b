"""Verify the model files outside a run that its imported checkpoints read in place.

``verify`` reports problems with these files separately, because no repair can restore them.
"""

import contextlib
from collections.abc import Iterator

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.models.checkpoint.sources import SourceReader
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, read_index
from tokenmill.run_folder.reading import folders_of


def list_source_problems(run_url: str, job: str = "") -> list[str]:
    """Return a message for each source file of an imported checkpoint that has changed or is unreadable."""
    problems = []
    for name, folder in folders_of(run_url, job).items():
        urls = []
        # The manifest may be damaged, which is not reported here.
        with contextlib.suppress(TokenmillError, OSError, KeyError, TypeError, ValueError):
            urls = [folder.at(output["path"]) for output in (folder.manifest() or {}).get("outputs", ())]
        for url in urls:
            if url.endswith(f"/{INDEX_NAME}"):
                problems += [f"{name}: {problem}" for problem in _check_sources(url)]
    return problems


def _check_sources(index_url: str) -> Iterator[str]:
    try:
        digests = read_index(index_url).get("sources", {})
    except TokenmillError:  # the index was deleted, is reported as damaged, or is not a checkpoint's
        return
    reader = SourceReader(index_url.rpartition("/")[0], digests)
    for url in filter(storage.is_local, digests):  # a file from the Hub can be downloaded again
        try:
            reader.find_unchanged(url)
        except TokenmillError as error:
            yield f"{error.what}: {url}"
        except OSError as error:
            yield f"a file of the model cannot be read: {error}"
