"""Paths below a job's folder, such that no folder holds more than 10,000 entries.

attempts/00003.1a2b-3c.rank0.json          the first thousand shards
attempts/00017/17003.1a2b-4d.rank0.json    each further thousand; logs, leases and so on alike
data/documents/00003.1a2b-3c.jsonl.zst     an output of a job of up to a thousand shards
data/documents/00000/00003.1a2b-3c.…       of a larger one: all in subfolders, so one glob finds them
../clean-5e6f/data/documents/…             a reference: an output that is a file of another job
"""

import re
from collections.abc import Callable

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.run_folder.files.paths import JOB_FOLDER, locate_run_file, parse_job_path

__all__ = [
    "MAX_ENTRIES",
    "PER_GROUP",
    "FileLayout",
    "group_name",
    "is_reference",
    "number_of",
    "output_subfolder",
    "reference_to",
    "resolve",
    "subfolder_of",
]

PER_GROUP = 1000
"""Shards, or tasks, whose files share a folder."""
MAX_ENTRIES = 10_000
_MAX_OUTPUTS = 8000
"""Outputs in one folder; the rest of ``MAX_ENTRIES`` is for subfolders and files of dead attempts."""
_FLAT_RANKS = 64
"""Ranks of a gang whose files are beside those of other attempts."""
_SUBFOLDER = re.compile(r"(/\d{5,})?(/\d{5,}-\d+)?$")
_UP = "../"


def locate_job(run_url: str, folder: str) -> str:
    """Return the URL of a job's folder, given its path in ``run.json``.

    Raises:
        FormatError: the path leads elsewhere, where commands would then write and remove files.
    """
    if not re.fullmatch(JOB_FOLDER, folder):
        raise FormatError(
            "the run names a job's folder that is not in the run",
            where=locate_run_file(run_url),
            expected="jobs/NAME-IDENTITY",
            got=folder,
            fix="correct the path in that file",
        )
    return storage.join(run_url, folder)


def group_name(group: int) -> str:
    """Name of the folder of a thousand shards."""
    return f"{group:05d}"


def number_of(path: str) -> int:
    """The shard or task with which the name of a file begins.

    >>> number_of("logs/00017/17003.1a2b-4d.log")
    17003
    """
    return int(path.rpartition("/")[2].partition(".")[0])


class FileLayout:
    """Paths of the files that a job has for each shard or task.

    Args:
        url: the job's folder.
        is_flat: whether the job was begun in format 1, which has no subfolders; not called for small jobs.
    """

    def __init__(self, url: str, is_flat: Callable[[], bool]) -> None:
        self.url, self._is_flat = url, is_flat

    def path(self, folder: str, name: str) -> str:
        """Path of the file ``name``, which begins with the number of its shard or task."""
        group = number_of(name) // PER_GROUP
        return f"{folder}/{group_name(group)}/{name}" if group and not self._is_flat() else f"{folder}/{name}"

    def rank_path(self, folder: str, name: str, attempt: str, rank: int) -> str:
        """As ``path``; an attempt of a large gang has a folder of its own."""
        is_apart = rank >= _FLAT_RANKS and not self._is_flat()
        return f"{folder}/{attempt}/{name}" if is_apart else self.path(folder, name)

    def paths(self, folder: str, group: int | None = None) -> list[str]:
        """Paths of all files of a folder, or of those of one thousand shards."""
        if group and not self._is_flat():
            return self._inside(f"{folder}/{group_name(group)}")
        found = []
        for name in storage.list_names(storage.join(self.url, folder)):
            if "." in name:
                found += [f"{folder}/{name}"] if is_numbered(name) else []
            elif group is None or not name.isdigit():
                found += self._inside(f"{folder}/{name}")
        return found if group is None else [path for path in found if number_of(path) // PER_GROUP == group]

    def _inside(self, folder: str) -> list[str]:
        names = storage.list_names(storage.join(self.url, folder))
        return [f"{folder}/{name}" for name in names if is_numbered(name)]


def parse_numbers(names: list[str], ending: str) -> list[int]:
    """Return the numbers of the records among some names; a user's file, such as a copy, is no record."""
    stems = (name.removesuffix(ending) for name in names if name.endswith(ending))
    return [int(stem) for stem in stems if stem.isdecimal()]


def is_numbered(name: str) -> bool:
    """Return whether a file is of a shard or a task; a user may have put others beside those."""
    return name.partition(".")[0].isdecimal() and name.endswith((".json", ".log"))


def output_subfolder(shard: int, num_shards: int, number: int) -> str:
    """Subfolder, with its slash, of the output ``number`` that a shard writes to one folder.

    >>> output_subfolder(3, 1000, 0), output_subfolder(3, 1001, 0), output_subfolder(0, 1, 8000)
    ('', '00000/', '00000-0/')
    """
    group = f"{group_name(shard // PER_GROUP)}/" if num_shards > PER_GROUP else ""
    share = _MAX_OUTPUTS // PER_GROUP * (PER_GROUP // max(1, min(num_shards, PER_GROUP)))
    return group if number < share else f"{group}{shard:05d}-{(number - share) // _MAX_OUTPUTS}/"


def subfolder_of(name: str, path: str) -> str:
    """The result of ``output_subfolder`` for an output, from its logical name and its path.

    >>> subfolder_of("documents/17003.jsonl.zst", "data/documents/00017/17003.1a2b-4d.jsonl.zst")
    '00017/'
    """
    match = _SUBFOLDER.search(path.rpartition("/")[0])
    found = match[0] if match else ""
    return "" if f"/{name}".rpartition("/")[0].endswith(found) else f"{found[1:]}/"


def is_reference(path: str) -> bool:
    """Whether the path of an output leads to a file of another job."""
    return path.startswith(_UP)


def reference_to(url: str) -> str:
    """Path by which a job refers to the file ``url`` of another job of its run.

    >>> reference_to("/runs/a/jobs/clean-0123456789/data/documents/x")
    '../clean-0123456789/data/documents/x'
    """
    path = parse_job_path(url)
    assert path is not None, "only outputs of jobs are referred to"
    return f"{_UP}{path.folder_name}/{path.inner}"


def resolve(job_url: str, *parts: str) -> str:
    """URL of a path below a job's folder, or of a reference; object stores know no ``..``.

    >>> resolve("s3://bucket/jobs/b-2", "../a-1/data/x")
    's3://bucket/jobs/a-1/data/x'
    """
    if parts and is_reference(parts[0]):
        return storage.join(job_url.rpartition("/")[0], parts[0].removeprefix(_UP), *parts[1:])
    return storage.join(job_url, *parts)
