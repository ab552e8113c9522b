"""Infer the original location of a run folder that was written by a release before 0.6.0.

That location is the run's *home*. ``run_folder.files.places`` compares it with the current location to detect
that the run was moved. The home is inferred from the paths under which the jobs recorded their inputs.
"""

from collections.abc import Mapping
from typing import Any


def infer_home(job_record: Mapping[str, Any]) -> str:
    """Return the run's original location according to one job's record, or "" if it does not say.

    >>> infer_home({"sources": {"text": {"folder": "/scratch/run/jobs/clean-0123456789"}}})
    '/scratch/run'
    """
    if "first_home" in job_record:
        return str(job_record["first_home"])
    for source in job_record["sources"].values():
        if source["folder"]:
            return str(source["folder"].rpartition("/jobs/")[0])
    return ""
