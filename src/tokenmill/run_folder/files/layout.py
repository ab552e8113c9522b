"""The layout of the files in a job's folder, which keeps every folder below 10,000 entries.

Files are spread over subfolders by *group*, which is a thousand consecutive shards or tasks. The ledger and
the executors build their paths here::

    attempts/00003.1a2b-3c.rank0.json         a file of the first group has no subfolder
    attempts/00017/17003.1a2b-4d.rank0.json   each further group has one; logs and leases do the same
    data/documents/00003.1a2b-3c.jsonl.zst    an output of a job with up to a thousand shards
    data/documents/00000/00003.1a2b-3c.…      a larger job has all outputs in subfolders, to fit one glob
    ../clean-5e6f/data/documents/…            a *reference*: an output that is a file of another job
"""

import re
from collections.abc import Callable

from tokenmill import storage
from tokenmill.errors import FormatError
from tokenmill.run_folder.files.paths import JOB_FOLDER, locate_run_file, parse_job_path

PER_GROUP = 1000
"""The number of shards, or tasks, whose files share a folder."""
MAX_ENTRIES = 10_000
_MAX_OUTPUTS = 8000
"""The maximum outputs in one folder. The rest of ``MAX_ENTRIES`` is for subfolders and dead attempts."""
_FLAT_RANKS = 64
"""The number of ranks whose files share a folder with other attempts. Higher ranks use a subfolder."""
_SUBFOLDER = re.compile(r"(/\d{5,})?(/\d{5,}-\d+)?$")
"""Matches the subfolders that ``output_subfolder`` adds: the group, then a shard's overflow folder."""
_UP = "../"


def locate_job(run_url: str, folder: str) -> str:
    """Return the URL of a job's folder, given its path in ``run.json``.

    Raises:
        FormatError: the path leads elsewhere, where commands would then write and remove files.
    """
    if not re.fullmatch(JOB_FOLDER, folder):
        raise FormatError(
            "the run's record names a job folder that is not inside the run folder",
            where=locate_run_file(run_url),
            expected="jobs/NAME-IDENTITY",
            got=folder,
            fix="correct the path in that file",
        )
    return storage.join(run_url, folder)


def group_name(group: int) -> str:
    """Return the name of the subfolder for a group of a thousand shards."""
    return f"{group:05d}"


def number_of(path: str) -> int:
    """Return the shard or task index at the start of a file's name.

    >>> number_of("logs/00017/17003.1a2b-4d.log")
    17003
    """
    return int(path.rpartition("/")[2].partition(".")[0])


class FileLayout:
    """Builds and lists the paths of the files that a job has for each shard or task.

    Args:
        url: the job's folder.
        is_flat: returns whether the job was started in format 1, which has no subfolders. It is not called
            for small jobs.
    """

    def __init__(self, url: str, is_flat: Callable[[], bool]) -> None:
        self.url = url
        self._is_flat = is_flat

    def path(self, folder: str, name: str) -> str:
        """Return the path in ``folder`` for the file ``name``, which starts with a shard or task index."""
        group = number_of(name) // PER_GROUP
        return f"{folder}/{group_name(group)}/{name}" if group and not self._is_flat() else f"{folder}/{name}"

    def rank_path(self, folder: str, name: str, attempt: str, rank: int) -> str:
        """Return the path for a rank's file. The high ranks of a large gang get a folder per attempt."""
        has_attempt_folder = rank >= _FLAT_RANKS and not self._is_flat()
        return f"{folder}/{attempt}/{name}" if has_attempt_folder else self.path(folder, name)

    def paths(self, folder: str, group: int | None = None) -> list[str]:
        """Return the paths of all shard or task files in ``folder``.

        With ``group``, only the files of that thousand shards or tasks are returned.
        """
        if group and not self._is_flat():
            return self._inside(f"{folder}/{group_name(group)}")
        paths = []
        for name in storage.list_names(storage.join(self.url, folder)):
            if is_numbered(name):
                paths.append(f"{folder}/{name}")
            elif "." in name:  # some other file
                continue
            elif group is None or not name.isdigit():  # the subfolder of a group, or of a gang's attempt
                paths += self._inside(f"{folder}/{name}")
        return paths if group is None else [path for path in paths if number_of(path) // PER_GROUP == group]

    def _inside(self, folder: str) -> list[str]:
        """Return the paths of the shard or task files directly in ``folder``."""
        names = storage.list_names(storage.join(self.url, folder))
        return [f"{folder}/{name}" for name in names if is_numbered(name)]


def parse_numbers(names: list[str], ending: str) -> list[int]:
    """Return the numbers of the file names of the form ``NUMBER + ending``.

    Other names, such as a user's copy of a record, are ignored.
    """
    stems = (name.removesuffix(ending) for name in names if name.endswith(ending))
    return [int(stem) for stem in stems if stem.isdecimal()]


def is_numbered(name: str) -> bool:
    """Return whether a file name is that of a shard's or task's record or log, not a user's file."""
    return name.partition(".")[0].isdecimal() and name.endswith((".json", ".log"))


def output_subfolder(shard: int, num_shards: int, number: int) -> str:
    """Return the subfolder, with a trailing slash, for the ``number``-th file that a shard outputs.

    Each shard has an equal share of its group's folder. Its further files go into overflow folders.

    >>> output_subfolder(3, 1000, 0), output_subfolder(3, 1001, 0), output_subfolder(0, 1, 8000)
    ('', '00000/', '00000-0/')
    """
    group_folder = f"{group_name(shard // PER_GROUP)}/" if num_shards > PER_GROUP else ""
    shards_per_folder = max(1, min(num_shards, PER_GROUP))
    files_per_shard = _MAX_OUTPUTS // PER_GROUP * (PER_GROUP // shards_per_folder)
    if number < files_per_shard:
        return group_folder
    overflow_index = (number - files_per_shard) // _MAX_OUTPUTS
    return f"{group_folder}{shard:05d}-{overflow_index}/"


def subfolder_of(name: str, path: str) -> str:
    """Return the subfolder that ``output_subfolder`` gave an output, from its logical name and path.

    >>> subfolder_of("documents/17003.jsonl.zst", "data/documents/00017/17003.1a2b-4d.jsonl.zst")
    '00017/'
    """
    match = _SUBFOLDER.search(path.rpartition("/")[0])
    suffix = match[0] if match else ""  # empty, or starts with a slash
    # A numbered folder that is part of the logical name was chosen by the job, not by `output_subfolder`.
    logical_folder = f"/{name}".rpartition("/")[0]
    return "" if logical_folder.endswith(suffix) else f"{suffix[1:]}/"


def is_reference(path: str) -> bool:
    """Whether the path of an output leads to a file of another job."""
    return path.startswith(_UP)


def reference_to(url: str) -> str:
    """Return the relative path by which a job refers to the file ``url`` of another job in its run.

    >>> reference_to("/runs/a/jobs/clean-0123456789/data/documents/x")
    '../clean-0123456789/data/documents/x'
    """
    path = parse_job_path(url)
    assert path is not None, "only outputs of jobs are referred to"
    return f"{_UP}{path.folder_name}/{path.inner}"


def resolve(job_url: str, *parts: str) -> str:
    """Return the URL of a path in a job's folder, or of a reference to another job's file.

    A leading ``..`` is resolved here, since object stores do not support it.

    >>> resolve("s3://bucket/jobs/b-2", "../a-1/data/x")
    's3://bucket/jobs/a-1/data/x'
    """
    if parts and is_reference(parts[0]):
        return storage.join(job_url.rpartition("/")[0], parts[0].removeprefix(_UP), *parts[1:])
    return storage.join(job_url, *parts)
