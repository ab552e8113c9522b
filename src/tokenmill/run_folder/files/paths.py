"""Build and parse the paths in a run folder.

A run has ``run.json`` and one folder ``jobs/NAME-IDENTITY`` per job, where IDENTITY is a hash of the job's
definition. The files of a job's output (a *port*) are in ``data/PORT`` below that folder.

>>> path = parse_job_path("/runs/a/jobs/clean-0123456789/data/documents/00000.jsonl.zst")
>>> path.run_url, path.job, path.port
('/runs/a', 'clean', 'documents')
"""

import re
from typing import NamedTuple

from tokenmill import storage
from tokenmill.run_folder.files.checkpoint_index import step_folder
from tokenmill.storage.names import JOB_YAML, MANIFEST_JSON, RUN_JSON

JOBS = "jobs"
JOB_FOLDER = rf"{JOBS}/[^/]+-[0-9a-f]{{10}}"
"""The regular expression for the path of a job's folder, relative to its run."""
SHEETS = "sheets"
"""The folder of a run in which its jobs share the parsed sheets of workbooks."""
SHEET_FILE = rf"{SHEETS}/[0-9a-f]{{64}}\.zst"
# RUN/jobs/NAME-IDENTITY/REST
_IN_JOB = re.compile(rf"(?:(.*)/)?({JOB_FOLDER})(?:/(.*))?", re.DOTALL)
# RUN/latest/JOB/PORT/REST, where PORT has no glob characters
_IN_LATEST = re.compile(r"(.+)/latest/([\w-]+)(?:/([^/*?\[]+)(?=/|$))?(?:/(.*))?", re.DOTALL)
# RUN:JOB.PORT
_RESULT = re.compile(r"(.+):([\w-]+)(?:\.([^/.*?]*))?")
# RUN/jobs/JOB-*/data/PORT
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
        """The output port whose folder contains the path, or an empty string if it is in no port."""
        first, _, rest = self.inner.partition("/")
        return rest.partition("/")[0] if first == "data" else ""


class ResultPath(NamedTuple):
    """The output of a job, as a user names it."""

    run_url: str
    job: str
    port: str
    inner: str = ""
    """For a path below ``latest/JOB/PORT``, the rest of the path."""


def name_job(folder_name: str) -> str:
    """Return the job name in a job folder name of the form ``NAME-IDENTITY``."""
    return folder_name.rpartition("-")[0]


def locate_job_folder(run_url: str, folder_name: str) -> str:
    """Return the URL of a job's folder. With an empty ``run_url``, the path is relative to the run."""
    return storage.join(run_url, JOBS, folder_name) if run_url else f"{JOBS}/{folder_name}"


def locate_branch_point(run_url: str, name: str) -> str:
    """Return the folder of the checkpoint that a job's ``branched_from`` names.

    >>> locate_branch_point("/runs/a", "train-0123456789@20")
    '/runs/a/jobs/train-0123456789/progress/step-000020'
    """
    folder_name, _, step = name.rpartition("@")
    return step_folder(storage.join(locate_job_folder(run_url, folder_name), "progress"), int(step))


def list_folder_names(run_url: str) -> list[str]:
    """Return the names of all job folders of a run, including those left from earlier options."""
    return storage.list_names(storage.join(run_url, JOBS))


def split_job_url(job_url: str) -> JobPath:
    """Split the URL of a job's folder into its parts. ``run_url`` is empty if the job is in no run."""
    run_url, _, rest = job_url.rstrip("/").rpartition(f"/{JOBS}/")
    return JobPath(run_url, rest.rpartition("/")[2])


def parse_job_path(url: str) -> JobPath | None:
    """Parse a path or glob inside a job folder, without accessing storage. Other paths give None."""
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
    """Parse any of the ways to name a job's output, or return None if the text is none of them.

    The forms are a path in a job folder, a glob over a job's folders, ``RUN:JOB.PORT``, and a path below
    ``RUN/latest``.
    """
    if path := parse_job_path(text):
        return ResultPath(path.run_url, path.job, path.port)
    if match := _GLOB_OF_JOBS.match(text):
        return ResultPath(*match.groups(""))
    result = parse_result_name(text)
    return result if result and result.port else parse_latest_path(text)


def find_run(url: str) -> str:
    """Return the run whose output ``url`` names, judged by its form, or else an empty string."""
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
    """Return whether a job has published its manifest, which means that it is complete."""
    return storage.exists(storage.join(job_url, MANIFEST_JSON))
