"""The child program that queues the run for a group of submitit calls.

``CallGroup.start`` runs this module and sends it the pickled group on stdin. Ordinary calls become a detached
map over their ids. A call with several tasks (a gang) becomes a script job. In both cases the workers run
``mapping.submitit.supervisor``, which executes the pickled calls.
"""

import functools
import json
import math
import os
import pickle
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import yaml

from tokenmill import recipes, storage
from tokenmill.api.arguments import build_overrides, called_from_python
from tokenmill.api.driving import RunMode
from tokenmill.api.mapping import MapOptions, load_map, start_map
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import output_of_function
from tokenmill.api.placement import PlacementOptions
from tokenmill.api.submitit.groups import JOB_IDS, CallGroup
from tokenmill.api.submitting import load_script, start_script
from tokenmill.base.child_python import python_command
from tokenmill.errors import TokenmillError
from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import Site, site_file_values
from tokenmill.mapping.submitit import supervisor
from tokenmill.mapping.submitit.call import NOTICE, CallSettings
from tokenmill.mapping.submitit.slurm_ids import write_srun_wrapper
from tokenmill.recipes.flags.typed import ImpliedFlag, read_keyword_flags
from tokenmill.run_folder.jobs.job import Resources

_SECTION = "submitit"
_MAX_ARRAY_WORKERS = 256  # submitit's default for array_parallelism
_MAX_GATHERED_WORKERS = 32  # the start of a worker costs as much as dozens of short calls
_MIN_MINUTES = 5  # with less, SLURM may send its notice as soon as a worker has started


class _SubmititMode(RunMode):
    """The mode of submitit's runs. A program may start hundreds, and waits for them through its jobs."""

    offers_outcome_job = False


def start_group(group: CallGroup, code_names: Sequence[str]) -> None:
    """Queue the run of a group. The modules behind ``code_names`` are included in its frozen code."""
    request = group.request
    site = _build_site(group)
    placement = PlacementOptions(
        site=_save_site(site, group.run_dir), dependency=group.run_dependency or None, **request.placement
    )
    flags = [
        ImpliedFlag(flag.name, flag.words, flag.python_value)
        for flag in read_keyword_flags(_build_resources(group))
    ]
    settings = CallSettings(
        folder=group.folder,
        module_folders=[os.getcwd(), *(path for path in sys.path if "/lib/python3" not in path)],
        limit_seconds=request.limit_seconds,
        notice_seconds=request.notice_seconds,
        stderr_to_stdout=request.stderr_to_stdout,
        is_gang=request.is_gang,
        array_size=group.array_size,
        wrapper_folder=write_srun_wrapper(os.path.dirname(group.run_dir)),
        awaited=group.awaited,
    )
    start_arguments = (_SubmititMode(detach=True), placement, NotifyOptions(), output_of_function(quiet=True))
    if request.is_gang:
        gang_site = site.for_kind(has_gpus="gpus_per_task" in request.resources, section=_SECTION)
        python = gang_site.container.python if gang_site.container else gang_site.python
        # A script job freezes the modules that the Python files in its command import, so write such a file.
        imports_file = f"{group.run_dir}.py"
        storage.write_atomic(imports_file, "".join(f"__import__({name!r})\n" for name in code_names).encode())
        words = (json.dumps(settings), *group.job_ids, imports_file)
        command = python_command("-u", "-m", supervisor.__name__, *words, python=python)
        overrides: dict[str, Any] = {"jobs.script.resources.section": _SECTION}
        if not any(name.startswith("mem") for name in request.resources):
            # The request names no memory, so a script's large default for GPUs must not rule out any nodes.
            overrides["jobs.script.resources.memory_bytes"] = Resources.memory_bytes
        start_script(
            load_script(command, group.run_dir, placement, flags, build_overrides(overrides)),
            *start_arguments,
        )
    else:
        overrides = {"jobs.map.resources.section": _SECTION, "jobs.map.config.code_names": code_names}
        overrides["jobs.map.config.project_folders"] = [os.getcwd(), os.path.abspath(sys.path[0])]
        options = MapOptions(label=request.name, flags=flags, overrides=build_overrides(overrides))
        function = functools.partial(supervisor.run_job, settings)
        start_map(load_map(function, group.job_ids, group.run_dir, placement, options), *start_arguments)
    storage.write_atomic(storage.join(group.run_dir, JOB_IDS), "\n".join(group.job_ids).encode())


def _build_resources(group: CallGroup) -> dict[str, Any]:
    """Return the resource keywords for a group's run, including its number of workers."""
    request = group.request
    keywords = request.resources | {
        "time": max(_MIN_MINUTES, math.ceil(request.limit_seconds / 60)),
        "signal": f"{signal.Signals(NOTICE).name.removeprefix('SIG')}@{request.notice_seconds}",
    }
    if request.is_gang:
        return keywords | {"nodes": request.num_nodes, "ntasks_per_node": request.tasks_per_node}
    is_array = "_" in group.job_ids[0]
    default_workers = _MAX_ARRAY_WORKERS if is_array or "gpus_per_task" in keywords else _MAX_GATHERED_WORKERS
    return keywords | {"ntasks": min(len(group.job_ids), request.max_parallel or default_workers)}


def _build_site(group: CallGroup) -> Site:
    """Return the user's site, with a section added for the calls' flags and setup commands.

    In a separate section they do not apply to the run's gate job.
    """
    request = group.request
    site = recipes.load_site(group.site) if group.site else Site(name=_SECTION)
    job_site = site.for_kind(has_gpus="gpus_per_task" in request.resources)
    flags = dict(request.sbatch_flags)
    if not any(name.startswith("mem") for name in (*request.resources, *job_site.flags, *flags)):
        flags["mem-per-cpu"] = ""  # use the cluster's default memory, as submitit does
    section = SiteSection(
        flags=flags,
        setup=(*job_site.setup, *request.setup),
        srun_args=(*job_site.srun_args, *request.srun_args),
        python=group.python or None,
        packing="never" if request.takes_all_memory else None,  # packed workers would divide the memory
    )
    # The gate gets the caller's variables too, since it submits the workers that continue the run.
    return replace(site, flags={"export": "ALL", **site.flags}, sections={_SECTION: section})


def _save_site(site: Site, run_dir: str) -> str:
    """Write a site file next to the run folder, and return its path.

    Only the user may read the file, since it may contain the URL of a webhook.
    """
    path = f"{run_dir}.yaml"
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w", encoding="utf-8", opener=functools.partial(os.open, mode=0o600)) as file:
        yaml.safe_dump(site_file_values(site), file)
    return path


if __name__ == "__main__":
    try:
        with called_from_python("submit"):
            start_group(*pickle.load(sys.stdin.buffer))  # noqa: S301 - from the parent process
    except TokenmillError as error:
        sys.exit(str(error))
