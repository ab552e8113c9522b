"""The part of a record that follows from a run's folder alone."""

import json
from typing import Literal

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_job, locate_run_file
from tokenmill.run_folder.record.fields import EarlierJob, RunRecord, RunSoftware
from tokenmill.storage.names import JOB_YAML

__all__: list[str] = []


def guess_record(run_url: str) -> RunRecord:
    """Return the record of a run that has none, with its choices left open."""
    run = storage.read_json(locate_run_file(run_url))
    root = storage.join(run_url, "jobs")
    urls = {name: storage.join(root, name) for name in storage.list_names(root)}
    return RunRecord(
        choices=None,
        software=(RunSoftware(since=run.get("created", 0.0), release=run.get("tokenmill", "")),),
        earlier_jobs={name: _guess_job(url) for name, url in urls.items() if is_job(url)},
    )


def _guess_job(url: str) -> EarlierJob:
    try:
        job = json.loads(storage.read_bytes(storage.join(url, JOB_YAML)))["job"]
    except (ValueError, KeyError, TypeError):  # the driver reports the damage, if the run still has this job
        return EarlierJob(former_defaults="all")
    # An empty former_config marks values that a user set, which must not outlast their --set. But no user of
    # a release without ``sized`` can have set an option that came with it.
    defaults: Literal["all", "of_new_options", "none"] = "all"
    if job.get("former_config") == {}:
        defaults = "none" if "sized" in job else "of_new_options"
    if job.get("workload") is not None:  # its sizes are open, or a user set them
        return EarlierJob(former_defaults=defaults)
    sizes = {key: job["sharding"][key] for key in ("target_bytes", "count")}
    return EarlierJob(former_defaults=defaults, shard_sizes=sizes)
