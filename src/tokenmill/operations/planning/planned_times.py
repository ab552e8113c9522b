"""Store the plan's time estimates, from which `tokenmill status` predicts how long waiting jobs take.

    estimates.json    {"seconds": {"jobs/NAME-IDENTITY": SECONDS}}

The driver writes this file. A job that has changed since then has another identity, and so no entry.
"""

import logging
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.reading import read_run

_NAME = "estimates.json"
_log = logging.getLogger("tokenmill")


def save_planned_seconds(run_url: str, seconds: Mapping[str, float]) -> None:
    """Store the estimated seconds of a run's jobs, given by name. An empty mapping changes nothing."""
    if not seconds:
        return
    run_url = storage.absolute(run_url)
    rows = read_run(run_url)["jobs"]
    by_folder = {row["folder"]: seconds[row["name"]] for row in rows if row["name"] in seconds}
    storage.write_atomic(storage.join(run_url, _NAME), storage.dump_json({"seconds": by_folder}))


def read_planned_seconds(run_url: str) -> dict[str, float]:
    """Return the stored estimates in seconds, by the URL of each job's folder."""
    url = storage.join(run_url, _NAME)
    try:
        stored = storage.read_json(url)["seconds"] if storage.exists(url) else {}
        return {storage.join(run_url, folder): float(seconds) for folder, seconds in stored.items()}
    except (TokenmillError, AttributeError, LookupError, TypeError, ValueError):
        _log.warning(
            "the estimate of the remaining time omits the waiting jobs, since %s cannot be read", url
        )
        return {}
