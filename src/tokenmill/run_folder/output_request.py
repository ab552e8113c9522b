"""Store the last ``--output FILE`` given to a run, so that ``resume`` writes the file too.

The request is not stored in ``command.json``, since it affects no job.
"""

import os
from dataclasses import asdict, dataclass, replace

from tokenmill import storage
from tokenmill.config.values import build

_FILE = "output_files/last.request"


@dataclass(frozen=True, kw_only=True)
class OutputRequest:
    """The user's request to write a run's results to a file once the run is complete."""

    path: str
    keeps_columns: bool
    """Whether ``--keep-columns`` was given."""
    run_url: str = ""
    """The run folder that has saved the request, which a copy of the run does not share. Empty if unknown."""

    def belongs_to(self, run_dir: str) -> bool:
        """Return whether the request was saved in this very folder, and not copied with it."""
        return self.run_url == _locate(run_dir)

    def words(self) -> list[str]:
        """Return the command-line arguments that make this request."""
        words = ["--output", self.path]
        if self.keeps_columns:
            words.append("--keep-columns")
        return words


def _locate(run_dir: str) -> str:
    url = storage.absolute(run_dir)
    return os.path.realpath(url) if storage.is_local(url) else url


def save_output_request(run_dir: str, request: OutputRequest) -> None:
    """Save an output request in the run folder, replacing any earlier request."""
    request = replace(request, run_url=_locate(run_dir))
    storage.write_atomic(storage.join(run_dir, _FILE), storage.dump_json(asdict(request)))


def read_output_request(run_dir: str) -> OutputRequest | None:
    """Return the last output request of a run, or None if it has none."""
    url = storage.join(run_dir, _FILE)
    if not storage.exists(url):
        return None
    return build(OutputRequest, storage.read_json(url), url)
