"""The paths of a run: the one place that builds them and takes them apart.

>>> path = parse_job_path("/runs/a/jobs/clean-0123456789/data/documents/00000.jsonl.zst")
>>> path.run_url, path.job, path.port
('/runs/a', 'clean', 'documents')
"""

import re
from typing import NamedTuple

from tokenmill import storage
from tokenmill.checkpoint.index import step_folder
from tokenmill.storage.names import JOB_YAML, MANIFEST_JSON, RUN_JSON

__all__: list[str] = []

JOBS = "jobs"
JOB_FOLDER = rf"{JOBS}/[^/]+-[0-9a-f]{{10}}"
"""Pattern of the path of a job's folder in its run."""
_IN_JOB = re.compile(rf"(?:(.*)/)?({JOB_FOLDER})(?:/(.*))?", re.DOTALL)
_IN_LATEST = re.compile(r"(.+)/latest/([\w-]+)(?:/([^/*?\[]+)(?=/|$))?(?:/(.*))?", re.DOTALL)
_RESULT = re.compile(r"(.+):([\w-]+)(?:\.([^/.*?]*))?")
_GLOB_OF_JOBS = re.compile(rf"(.+)/{JOBS}/([\w-]+?)-?\*(?:/data/([\w-]+))?")


class JobPath(NamedTuple):
    """A path in the folder of a job."""

    run_url: str
    folder_name: str
    """``NAME-IDENTITY``, which stays the same when the run is moved or copied."""
    inner: str = ""
    """The rest of the path, below the job's folder."""

    @property
    def job(self) -> str:
        """The job's name in its recipe."""
        return name_job(self.folder_name)

    @property
    def job_url(self) -> str:
        """The job's folder."""
        return locate_job_folder(self.run_url, self.folder_name)

    @property
    def url(self) -> str:
        """The whole path."""
        return f"{self.job_url}/{self.inner}" if self.inner else self.job_url

    @property
    def port(self) -> str:
        """The port in whose folder the path lies; empty for any other path."""
        first, _, rest = self.inner.partition("/")
        return rest.partition("/")[0] if first == "data" else ""


class ResultPath(NamedTuple):
    """The output of a job, as a user names it."""

    run_url: str
    job: str
    port: str
    inner: str = ""
    """The rest of a path through ``latest``."""


def name_job(folder_name: str) -> str:
    """Return a job's name, given that of its folder."""
    return folder_name.rpartition("-")[0]


def locate_job_folder(run_url: str, folder_name: str) -> str:
    """Return the URL of a job's folder; with an empty ``run_url``, its path in the run."""
    return storage.join(run_url, JOBS, folder_name) if run_url else f"{JOBS}/{folder_name}"


def locate_branch_point(run_url: str, name: str) -> str:
    """Return the folder of the checkpoint that a job's ``branched_from`` names.

    >>> locate_branch_point("/runs/a", "train-0123456789@20")
    '/runs/a/jobs/train-0123456789/progress/step-000020'
    """
    folder_name, _, step = name.rpartition("@")
    return step_folder(storage.join(locate_job_folder(run_url, folder_name), "progress"), int(step))


def list_folder_names(run_url: str) -> list[str]:
    """Return the names of all job folders of a run, those of earlier options too."""
    return storage.list_names(storage.join(run_url, JOBS))


def split_job_url(job_url: str) -> JobPath:
    """Return the parts of the URL of a job's folder; ``run_url`` is empty if the job is in no run."""
    run_url, _, rest = job_url.rstrip("/").rpartition(f"/{JOBS}/")
    return JobPath(run_url, rest.rpartition("/")[2])


def parse_job_path(url: str) -> JobPath | None:
    """Return the parts of a path or glob that lies in a job's folder, by its form alone; else None."""
    match = _IN_JOB.fullmatch(url)
    if match is None:
        return None
    return JobPath(match[1] or "", match[2].partition("/")[2], match[3] or "")


def parse_latest_path(url: str) -> ResultPath | None:
    """Return the parts of ``RUN/latest/JOB[/PORT[/…]]``; None for any other path."""
    match = _IN_LATEST.fullmatch(url)
    return ResultPath(*match.groups("")) if match else None


def parse_result_name(text: str) -> ResultPath | None:
    """Return the parts of ``RUN:JOB[.PORT]``; None for any other text."""
    match = _RESULT.fullmatch(text)
    return ResultPath(*match.groups("")) if match else None


def parse_output(text: str) -> ResultPath | None:
    """Return the output that a text names in any of the ways above, or by a glob over a job's folders."""
    if path := parse_job_path(text):
        return ResultPath(path.run_url, path.job, path.port)
    if match := _GLOB_OF_JOBS.match(text):
        return ResultPath(*match.groups(""))
    named = parse_result_name(text)
    return named if named and named.port else parse_latest_path(text)


def find_run(url: str) -> str:
    """Return the run whose output a text names, by its form alone; empty if there is none."""
    output = parse_output(url)
    return output.run_url if output else ""


def locate_run_file(run_url: str) -> str:
    """Return the URL of the file that lists a run's jobs."""
    return storage.join(run_url, RUN_JSON)


def is_run(url: str) -> bool:
    """Whether a folder holds a run."""
    return storage.exists(locate_run_file(url))


def is_job(url: str) -> bool:
    """Whether a folder holds a job, which may not have started yet."""
    return storage.exists(storage.join(url, JOB_YAML))


def has_manifest(job_url: str) -> bool:
    """Whether a job is complete."""
    return storage.exists(storage.join(job_url, MANIFEST_JSON))
