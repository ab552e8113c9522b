"""Keeps the smoke test of a user's command away from the files of a real run.

A command writes where it always does, and a test interrupts it. The real run would not notice the damage,
since its records still say that the work is done.
"""

import shlex
from collections.abc import Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.api.driving import RecipeRun
from tokenmill.api.map_identity import find_last_call
from tokenmill.api.map_jobs import runs_items
from tokenmill.api.mapping import MapRun
from tokenmill.config.values import build
from tokenmill.errors import ConfigError
from tokenmill.executors.launch import Executor
from tokenmill.mapping.restarts import find_checkpoint
from tokenmill.mapping.reuse import MapJob, list_jobs
from tokenmill.mapping.script import ScriptConfig
from tokenmill.run_folder.reading import driver_of, list_job_folders

_OTHER_RUN_DIR = "If you use --run-dir, or the command stays the same, also pass a new --run-dir"


def refuse_to_disturb_script(run: RecipeRun) -> None:
    """Raise ConfigError if the script, which starts at step 0 in a test, has files of a real run."""
    job = run.recipe.jobs[0]
    config = build(ScriptConfig, job.config, job.name)
    fix = "point the script at another output folder for the test"
    path = find_checkpoint(config.checkpoint, config.working_dir) if config.checkpoint else ""
    if path:
        what = "the smoke test would overwrite the script's checkpoint"
        raise ConfigError(what, where=path, fix=f"{fix}, and change --checkpoint to match")
    # Earlier jobs count too, since an edited script still writes to the same files.
    if any(folder.launch_order() for folder in list_job_folders(storage.absolute(run.run_dir))):
        what = "this command has a real run, whose files the script would overwrite in a smoke test"
        raise ConfigError(what, where=shlex.quote(run.run_dir), fix=f"{fix}. {_OTHER_RUN_DIR}")


def list_untouched_items(map_run: MapRun, executor: Executor) -> list[Sequence[str]]:
    """Return the items that the real map has not started, and is not about to start.

    Raises:
        ConfigError: the map has items, and none of them is untouched.
    """
    touched: set[int] = set()
    for job in _list_jobs_of_command(map_run):
        is_active = bool(job.is_current and driver_of(job.folder.run_url)) or runs_items([job], executor)
        if is_active:  # it may reach any of its items during the test
            touched.update(job.indices)
            continue
        # The records do not say how far an attempt got in its shard, so all items of the shard count.
        for shard in job.folder.done() | {record.shard for record in job.folder.read_attempts()}:
            touched.update(job.list_indices(shard))
    untouched = [item for index, item in enumerate(map_run.items) if index not in touched]
    if map_run.items and not untouched:
        raise ConfigError(
            "a real map has finished, started or queued all these items, "
            "and a smoke test would overwrite their files",
            where=shlex.quote(map_run.run_dir),
            fix="test other items, or point the command at another output folder for the test. "
            + _OTHER_RUN_DIR,
        )
    return untouched


def _list_jobs_of_command(map_run: MapRun) -> list[MapJob]:
    """Return the real jobs of a mapped command, including those from before an edit of its script."""
    call = map_run.config
    last_dir, _ = find_last_call(map_run.run_dir, call)
    if not last_dir:
        return []
    run_url = storage.absolute(last_dir)
    digests = {call.function_digest}
    for folder in list_job_folders(run_url):
        if folder.job.config.get("pickled") == call.pickled:
            digests.add(folder.job.config["function_digest"])
    versions = [replace(call, function_digest=digest) for digest in digests]
    return [job for version in versions for job in list_jobs(run_url, version, map_run.item_digests)]
