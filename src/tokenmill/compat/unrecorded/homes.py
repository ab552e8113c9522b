"""Infer the original location of a run folder that was written by a release before 0.6.0.

That location is the run's *home*. ``run_folder.files.places`` compares it with the current location to detect
that the run was moved. The home is inferred from the paths under which the jobs recorded their inputs.
"""

import contextlib

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.files.paths import list_folder_names, locate_job_folder, split_job_url
from tokenmill.storage.names import JOB_YAML


def guess_home(run_url: str, folder_name: str = "") -> str:
    """Return the path of the run folder at the time when the run's jobs were recorded.

    The job folder ``folder_name`` is checked first. If no job reads the output of another job, the run counts
    as not moved, and ``run_url`` is returned.
    """
    if folder_name:
        home = _read_home(run_url, folder_name)
        if home:
            return home
    homes = (_read_home(run_url, name) for name in list_folder_names(run_url))
    return next(filter(None, homes), run_url)


def _read_home(run_url: str, folder_name: str) -> str:
    """Return the run's original location according to one job's record, or "" if it does not say."""
    # A damaged record is reported by the code that reads the job itself.
    with contextlib.suppress(TokenmillError, LookupError, TypeError):
        record = storage.read_json(storage.join(locate_job_folder(run_url, folder_name), JOB_YAML))
        if "first_home" in record:
            return str(record["first_home"])
        for source in record["sources"].values():
            if source["folder"]:
                return split_job_url(source["folder"]).run_url
    return ""
