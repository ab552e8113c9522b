"""The folder in which a run lay when a release before 0.6.0 wrote its records."""

import contextlib

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import list_folder_names, locate_job_folder, split_job_url
from tokenmill.storage.names import JOB_YAML

__all__: list[str] = []


def guess_home(run_url: str, folder_name: str = "") -> str:
    """Return the folder in which the run's jobs expect each other; ``folder_name`` is asked first.

    A run in which no job reads another one counts as not moved.
    """
    if folder_name and (home := _read_home(run_url, folder_name)):
        return home
    homes = (_read_home(run_url, name) for name in list_folder_names(run_url))
    return next(filter(None, homes), run_url)


def _read_home(run_url: str, folder_name: str) -> str:
    with contextlib.suppress(TokenmillError, LookupError, TypeError):  # the job's reader reports the damage
        record = storage.read_json(storage.join(locate_job_folder(run_url, folder_name), JOB_YAML))
        if "first_home" in record:
            return str(record["first_home"])
        for source in record["sources"].values():
            if source["folder"]:
                return split_job_url(source["folder"]).run_url
    return ""
