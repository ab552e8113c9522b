"""The last ``--output FILE`` that a run was given, so that ``resume`` can remind the user of the file.

It is not in ``command.json``, since it decides no job, and earlier releases refuse unknown keys there.
"""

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

    def words(self) -> list[str]:
        """Return the flags that ask for the file."""
        words = ["--output", self.path]
        if self.keeps_columns:
            words.append("--keep-columns")
        return words


def save_output_request(run_dir: str, request: OutputRequest) -> None:
    """Write a request into a run's folder, in place of an earlier one."""
    storage.write_atomic(storage.join(run_dir, _FILE), storage.dump_json(asdict(request)))


def read_output_request(run_dir: str) -> OutputRequest | None:
    """Return the last request of a run, if it has one."""
    url = storage.join(run_dir, _FILE)
    if not storage.exists(url):
        return None
    return yaml_values.build(OutputRequest, storage.read_json(url), url)
