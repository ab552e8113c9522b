"""The last ``--output FILE`` that a run was given, so that ``resume`` can write the file.

It is not in ``command.json``, since it decides no job, and earlier releases refuse unknown keys there.
"""

import os
from dataclasses import asdict, dataclass

from tokenmill import storage
from tokenmill.config import yaml_values

__all__: list[str] = []

_FILE = "output_files/last.request"


@dataclass(frozen=True, kw_only=True)
class OutputRequest:
    """A file to write once the run is complete."""

    path: str
    keeps_columns: bool
    run_url: str
    """Where the run was at the time, which tells it from its copies."""

    def words(self) -> list[str]:
        """Return the flags that ask for the file."""
        words = ["--output", self.path]
        if self.keeps_columns:
            words.append("--keep-columns")
        return words

    def is_own(self, run_dir: str) -> bool:
        """Return whether this user saved the request in this very folder; a bucket shows no owner."""
        if self.run_url != storage.absolute(run_dir) or not storage.is_local(self.run_url):
            return False
        return os.stat(storage.local_path(storage.join(self.run_url, _FILE))).st_uid == os.getuid()


def save_output_request(request: OutputRequest) -> None:
    """Write a request into its run's folder, in place of an earlier one."""
    storage.write_atomic(storage.join(request.run_url, _FILE), storage.dump_json(asdict(request)))


def read_output_request(run_dir: str) -> OutputRequest | None:
    """Return the last request of a run, if it has one."""
    url = storage.join(run_dir, _FILE)
    if not storage.exists(url):
        return None
    return yaml_values.build(OutputRequest, storage.read_json(url), url)
