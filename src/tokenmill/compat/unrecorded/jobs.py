"""Rebuild the record of an old run, as far as it follows from the run folder alone.

``run_folder.record.stored`` calls this module for a run without ``run_record.json``.
"""

import json
from typing import Literal

from tokenmill import storage
from tokenmill.run_folder.files.paths import is_job, locate_run_file
from tokenmill.run_folder.record.fields import EarlierJob, RunRecord, RunSoftware
from tokenmill.storage.names import JOB_YAML


def guess_record(run_url: str) -> RunRecord:
    """Return an inferred record for a run that has none.

    The record's ``choices`` are None, because they can only be inferred together with a command.
    """
    run = storage.read_json(locate_run_file(run_url))
    root = storage.join(run_url, "jobs")
    urls = {name: storage.join(root, name) for name in storage.list_names(root)}
    return RunRecord(
        choices=None,
        software=(RunSoftware(since=run.get("created", 0.0), release=run.get("tokenmill", "")),),
        earlier_jobs={name: _guess_job(url) for name, url in urls.items() if is_job(url)},
    )


def _guess_job(url: str) -> EarlierJob:
    """Infer which defaults and shard sizes of a job came from its release rather than from the user."""
    try:
        job = json.loads(storage.read_bytes(storage.join(url, JOB_YAML)))["job"]
    except (ValueError, KeyError, TypeError):  # the driver reports the damage, if the run still has this job
        return EarlierJob(former_defaults="all")
    # An empty former_config means that the user set the values, so they must not persist once the --set is
    # dropped. But a job without the key "sized" is from a release that lacked the options introduced together
    # with that key, so the user cannot have set those options.
    former_defaults: Literal["all", "of_new_options", "none"] = "all"
    if job.get("former_config") == {}:
        former_defaults = "none" if "sized" in job else "of_new_options"
    if job.get("workload") is not None:  # the shard sizes are chosen from the input, or were set by the user
        return EarlierJob(former_defaults=former_defaults)
    sizes = {key: job["sharding"][key] for key in ("target_bytes", "count")}
    return EarlierJob(former_defaults=former_defaults, shard_sizes=sizes)
