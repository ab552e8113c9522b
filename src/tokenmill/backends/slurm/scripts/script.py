"""The text of SLURM batch scripts, built from a launch and a site. Nothing is submitted here.

``batch_script`` writes the ``#SBATCH`` lines, the site's setup, and the command that starts workers. A site
describes a cluster, and its flags override ours; see sbatch(1). A chunk is one ``sbatch`` call of a launch.
A packed launch runs a pool of workers on each node. A part is a set of a gang's ranks with equal resources.

A gang with several parts is one heterogeneous job, with consecutive ranks::

    #SBATCH ...part 0...        srun --het-group=0 --ntasks=1 ... worker
    #SBATCH hetjob               :   --het-group=1 --ntasks=4 ... worker
    #SBATCH ...part 1...

The batch script of a gang runs ``supervisor``, which runs that ``srun`` as often as the ranks need a restart.
"""

import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from typing import Any

from tokenmill.backends.slurm.scripts.arithmetic import Packing, read_packing
from tokenmill.backends.slurm.scripts.command import (
    POOL_MODULE,
    SUPERVISOR_MODULE,
    pool_options,
    pool_step,
)
from tokenmill.backends.slurm.scripts.request import (
    Need,
    NodeOffer,
    flags_of,
    part_flags,
    request_flags,
    with_site,
)
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import NETWORK_INTERFACE
from tokenmill.executors.frozen.snapshot import code_lines
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.container import (
    HostView,
    container_lines,
    container_words,
    gpu_export,
    notice_signal,
)
from tokenmill.executors.sites.expansion import export_lines, original_lines
from tokenmill.executors.sites.flags import GPUS, Flags, canonical_name
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart, Resources

__all__ = [
    "NAME_PREFIX",
    "Flags",
    "LaunchChunk",
    "chunks_of",
    "escaped",
    "exported",
    "flags_of",
    "header_line",
    "setup_lines",
    "with_site",
]

NAME_PREFIX = "tokenmill"
_JOB_WIDE = ("comment", "dependency", "export", "job-name", "kill-on-invalid-dep", "open-mode", "output")
"""Flags of the first component that apply to the whole heterogeneous job."""
ALLOWED = ("PATH", "HOME", "USER", "LANG", "LC_ALL", "SHELL", "TMPDIR")
"""Variables that every job may see; a site allows more. With ALL, secrets may enter SLURM's database."""
_MODULES = 'test -r "$MODULESHOME/init/bash" && . "$MODULESHOME/init/bash"'
"""Defines the shell function ``module``, for Lmod and Environment Modules alike."""
_PROFILE = "type module >/dev/null 2>&1 || { own_path=$PATH; . /etc/profile; PATH=$own_path:$PATH; }"
_LOADS = re.compile(r"(^|[\s;&|(])(module|ml)\s")
_READS = re.compile(r"(^|[\s;&|(])(source|\.)\s")


@dataclass(frozen=True, kw_only=True)
class LaunchChunk:
    """One ``sbatch`` call of a launch."""

    number: int
    """Number of the chunk in its launch."""
    first_task: int
    """Number of its first task in the launch."""
    num_tasks: int
    """Array tasks (array), or ranks (gang)."""
    segment: int = 0
    """Index in a gang's chain of submissions."""
    is_single: bool = False
    """One task as a plain job, on a cluster without arrays."""
    packing: Packing | None = None
    """Division of a packed launch into SLURM jobs of many workers; None if the launch is not packed."""
    pool: GangPart | None = None
    """Resources of one SLURM job of a packed launch, with one rank for the pool of each node."""
    offers: tuple[NodeOffer, ...] = ()
    """The nodes of each part, as the cluster shows them; empty: as the site states them."""


def chunks_of(launch: Launch, max_array_size: int, packing: Packing | None = None) -> list[LaunchChunk]:
    """Cut a launch into arrays of at most ``max_array_size`` tasks with indices from 0, or into segments."""
    if launch.folder.job.layout == "gang":
        segments = range(launch.folder.job.resources.segments)
        return [LaunchChunk(number=k, first_task=0, num_tasks=launch.num_tasks, segment=k) for k in segments]
    packing = packing or read_packing(launch.folder.intent(launch.token))
    num_jobs = packing.num_jobs if packing else launch.num_tasks
    size = max_array_size or 1
    chunk = partial(LaunchChunk, is_single=not max_array_size, packing=packing)
    return [
        chunk(number=number, first_task=start, num_tasks=min(size, num_jobs - start))
        for number, start in enumerate(range(0, num_jobs, size))
    ]


def job_name(launch: Launch, chunk: LaunchChunk) -> str:
    """Name of a chunk at the scheduler: holds the launch's token."""
    if launch.allocation:
        return f"{NAME_PREFIX}-shared-{launch.allocation}-c0"
    return f"{NAME_PREFIX}-{launch.folder.job.name}-{launch.token}-c{chunk.number}"


def batch_script(
    launch: Launch,
    chunk: LaunchChunk,
    site: Site,
    parent_ids: Sequence[str],
    previous: str = "",
    view: HostView | None = None,
    snapshot: str = "",
) -> str:
    """The batch script of a chunk: a pure function of its arguments.

    Args:
        launch: what to start.
        chunk: which tasks of it.
        site: the cluster, with all its sections.
        parent_ids: ids of all arrays of all parents; the chunk waits until every one has succeeded.
        previous: id of the gang's segment before this one, which must have ended, in any state.
        view: mounts of the site's container, if it has one.
        snapshot: path of the run's frozen code, if it has any.
    """
    gang = launch.folder.job.layout == "gang"
    needs = list_needs(launch.asked, chunk.offers, is_gang=gang)
    if chunk.pool:
        needs = [Need(kind="pools", part=chunk.pool, seconds=launch.asked.time_seconds)]
    command = _command(launch, chunk, site, view)
    sites = part_sites([need.part for need in needs], site, launch.asked.section)
    site = sites[0]
    flags = job_flags(launch, chunk, site, parent_ids, previous)
    own, *others = (request_flags(need, place, flags) for need, place in zip(needs, sites, strict=True))
    header: Flags = {name: flags[name] for name in ("open-mode", "output", "signal")}  # sites cannot unset
    header["job-name"] = job_name(launch, chunk)
    if not gang:
        header["nodes"] = "1"
    if not gang and not chunk.is_single:
        header["array"] = f"0-{chunk.num_tasks - 1}%{chunk.num_tasks}"
    lines = ["#!/bin/bash", "", "# Parameters"]
    lines += [header_line(*flag) for flag in sorted((header | own).items())]
    if setup := [*setup_lines(site), *code_lines(snapshot)]:
        lines += ["", "# setup", *setup]
    if site.container and (
        start := container_lines(site.container, view or HostView(), passed_variables(site))
    ):
        lines += ["", "# container", *start]
    # the variable lets entries use submitit.JobEnvironment
    lines += ["", "# command", "export SUBMITIT_EXECUTOR=slurm", command, ""]
    return _add_components("\n".join(lines), others)


def list_needs(resources: Resources, offers: Sequence[NodeOffer], *, is_gang: bool) -> list[Need]:
    """Return what to request from SLURM for each part of a gang, or for one task of an array."""
    return [
        Need(
            part=part if is_gang else replace(part, ranks=1),
            seconds=resources.time_seconds,
            tasks_per_node=resources.tasks_per_node,
            spare_nodes=resources.spare_nodes,
            offer=offer,
        )
        for part, offer in zip_longest(parts_of(resources), offers)
    ]


def job_flags(
    launch: Launch, chunk: LaunchChunk, site: Site, parent_ids: Sequence[str], previous: str
) -> dict[str, Any]:
    """The flags of a chunk that do not depend on its size."""
    gang = launch.folder.job.layout == "gang"
    output = f"chunk{chunk.number}.{'%j' if gang or chunk.is_single else '%A_%a'}.out"
    # The notice is the signal before the time limit. SLURM sends it to the srun step, or with "B:" to the
    # batch shell, which the worker or its container runtime has replaced.
    notice = notice_signal(site.container) if gang or _has_step(chunk, site) else "B:USR1"
    flags: dict[str, Any] = {
        "comment": f"{NAME_PREFIX}:{launch.token}",
        # As under sbatch, a user's script finds the environment from which it was submitted.
        "export": "ALL" if launch.folder.job.kind.role == "script" else exported(site),
        "open-mode": "append",
        "output": f"{escaped(launch.url)}/{output}",
        "signal": f"{notice}@{launch.asked.notice.seconds or site.signal_seconds}",
        # Either SLURM or the driver restarts, never both. SLURM requeues a gang after preemption or the
        # failure of a node without a spare; the driver relaunches a gang whose supervisor has given up,
        # and all lost shards of an array.
        "requeue" if gang else "no-requeue": True,
        "no-kill": launch.asked.spare_nodes > 0,  # the job outlives a failed node
        "exclude": ",".join(launch.exclude),
    }
    # a segment waits for the parents as well: the one before it may never have run
    waits = [f"afterany:{previous}"] if previous else []
    if parent_ids:
        waits.append("afterok:" + ":".join(parent_ids))
        flags["kill-on-invalid-dep"] = "yes"  # else a child of a failed parent waits for ever
    flags["dependency"] = ",".join(waits)
    return flags


def escaped(path: str) -> str:
    """A path with SLURM's filename patterns escaped."""
    return path.replace("\\", "\\\\").replace("%", "%%")


def _command(launch: Launch, chunk: LaunchChunk, whole_site: Site, view: HostView | None) -> str:
    """Return the script's last lines, which start a gang's supervisor, an srun step, or the worker itself."""
    site = whole_site.for_job(launch.asked)
    python = site.container.python if site.container else site.python
    options = view.python_options if view else ()
    module = POOL_MODULE if chunk.packing else "tokenmill.executors.worker"
    first_task = chunk.first_task * (chunk.packing.workers_per_job if chunk.packing else 1)
    words = [
        *python_command("-u", *options, "-m", module, python=python),
        *("--job-folder", launch.folder.url, "--launch", launch.token),
        *("--first-task", str(first_task), "--num-tasks", str(launch.num_tasks)),
        *("--signal-seconds", str(site.signal_seconds)),
        *(("--code", view.code) if view and view.code else ()),
        *(pool_options(chunk.packing, is_array=not chunk.is_single) if chunk.packing else ()),
    ]
    parts = parts_of(launch.asked)
    if launch.folder.job.layout == "gang":
        words += ["--segment", str(chunk.segment)]
        srun = shlex.join(srun_words(parts, whole_site, words, view, launch.asked.section))
        return "\n".join([*gpu_lines(parts, site), *_supervised(srun, launch, chunk, site)])
    if _has_step(chunk, site):
        step = srun_words(
            [chunk.pool or replace(parts[0], ranks=1)], replace(site, srun_args=()), words, view
        )
        return "exec " + shlex.join(pool_step(step) if chunk.pool else step)
    return "exec " + shlex.join([*_container_words(parts[0], site, view), *words])


def _supervised(srun: str, launch: Launch, chunk: LaunchChunk, site: Site) -> list[str]:
    """Shell lines that run the srun command of a gang under its supervisor."""
    python = site.python or sys.executable
    words = [
        *python_command("-u", "-m", SUPERVISOR_MODULE, python=python),
        *("--job-folder", launch.folder.url, "--launch", launch.token),
        *("--segment", str(chunk.segment), "--signal-seconds", str(site.signal_seconds)),
        *("--notice", notice_signal(site.container), "--poll-seconds", f"{site.poll_seconds:g}"),
        *("--spare-nodes", str(launch.asked.spare_nodes)),
    ]
    command = f"exec {shlex.join(words)} -- \\\n    {srun}"
    if site.container is None:
        return [command]
    # The supervisor runs outside of the container, and the nodes of such a site may have no tokenmill there.
    note = f"{python} cannot import tokenmill on this node, so the ranks are not restarted in the allocation"
    has_module = shlex.join(python_command("-c", f"import {SUPERVISOR_MODULE}.restarts", python=python))
    return [f"{has_module} 2>/dev/null && {command}", f"echo {shlex.quote(note)}", f"exec {srun}"]


def _has_step(chunk: LaunchChunk, site: Site) -> bool:
    """Whether the script of an array needs ``srun``."""
    if chunk.pool and chunk.pool.ranks > 1:
        return True
    return site.container is not None and site.container.starts_with_srun


def passed_variables(site: Site) -> list[str]:
    """Names of the site's variables, which a container gets."""
    return [*site.environment, *sorted(_set_variables(site))]


def _set_variables(site: Site) -> dict[str, str]:
    """Variables whose values the script sets."""
    interface = {NETWORK_INTERFACE: site.network_interface} if site.network_interface else {}
    return {**interface, **site.variables}


def _has_gpus(part: GangPart, site: Site) -> bool:
    """Whether a part gets GPUs, by its own resources or by the site's flags."""
    return part.gpus > 0 or any(canonical_name(*flag) in GPUS for flag in part_flags({}, part, site).items())


def _container_words(part: GangPart, site: Site, view: HostView | None) -> list[str]:
    if site.container is None:
        return []
    return container_words(
        site.container, view or HostView(), passed_variables(site), has_gpus=_has_gpus(part, site)
    )


def parts_of(resources: Resources) -> tuple[GangPart, ...]:
    """The parts of a gang; one if all ranks are alike."""
    if resources.parts:
        return resources.parts
    ranks = max(1, resources.tasks)
    return (
        GangPart(ranks=ranks, cpus=resources.cpus, gpus=resources.gpus, memory_bytes=resources.memory_bytes),
    )


def part_sites(parts: Sequence[GangPart], site: Site, section: str) -> list[Site]:
    """Return the site's settings for each part of a gang. One script starts all, so they share its setup."""
    job = site.for_kind(has_gpus=any(part.gpus for part in parts), section=section)
    shared = {key: getattr(job, key) for key in ("setup", "python", "container", "srun_args")}
    return [replace(site.for_kind(has_gpus=part.gpus > 0, section=section), **shared) for part in parts]


def with_components(
    script: str,
    flags: Mapping[str, str],
    parts: Sequence[GangPart],
    site: Site,
    minutes: int,
    section: str = "",
) -> str:
    """Add the other parts as components to the script of the first; ``flags`` are those of the whole job."""
    placed = zip(parts[1:], part_sites(parts, site, section)[1:], strict=True)
    others = [request_flags(Need(part=part, seconds=60 * minutes), place, flags) for part, place in placed]
    return _add_components(script, others)


def _add_components(script: str, components: Sequence[Flags]) -> str:
    """Insert the further components of a heterogeneous job after the script's last ``#SBATCH`` line."""
    if not components:
        return script
    lines = script.splitlines(keepends=True)
    end = max(number for number, line in enumerate(lines) if line.startswith("#SBATCH")) + 1
    added: list[str] = []
    for own in components:
        added.append("#SBATCH hetjob\n")
        added += [f"{header_line(key, own[key])}\n" for key in sorted(own) if key not in _JOB_WIDE]
    return "".join([*lines[:end], *added, *lines[end:]])


def gpu_lines(parts: Sequence[GangPart], site: Site) -> list[str]:
    """Shell lines after which the ranks of a gang see all GPUs of the job on their node.

    srun inherits --gpus-per-task and binds each rank to its GPU, from which NCCL cannot reach the others
    (NVIDIA/nccl#1066). With --gpu-bind=none, SLURM 22.05 leaves CUDA_VISIBLE_DEVICES unset, so that ranks
    may take GPUs of other jobs.
    """
    asked = {*flags_of(site, has_gpus=True), *(word.partition("=")[0].lstrip("-") for word in site.srun_args)}
    if asked & {"gpu-bind", "tres-bind"} or not any(part.gpus for part in parts):
        return []
    return ["unset ${!SLURM_GPUS_PER_TASK*} ${!SLURM_TRES_PER_TASK*} ${!SLURM_TRES_BIND*}"]


def srun_words(
    parts: Sequence[GangPart],
    site: Site,
    worker: Sequence[str],
    view: HostView | None = None,
    section: str = "",
) -> list[str]:
    """The ``srun`` command that starts ``worker`` on all ranks of a gang as one step."""
    # the batch shell holds the allowed variables and the site's; srun alone would drop the latter
    words = ["srun"]
    sites = part_sites(parts, site, section)
    for number, part in enumerate(parts):
        site = sites[number]
        group = [f"--het-group={number}"] if len(parts) > 1 else []
        export = "--export=ALL"
        if site.container:
            export += gpu_export(site.container, passed_variables(site), has_gpus=_has_gpus(part, site))
        flags = [export, "--kill-on-bad-exit=1", *group]  # no component takes them from another
        asked = part_flags({}, part, site)
        size = [f"--ntasks={part.ranks}"]
        if "cpus-per-task" in asked:  # srun 22.05 does not take it from the job
            size.append(f"--cpus-per-task={asked['cpus-per-task']}")
        words += [*([":"] if number else []), *flags, *size, *site.srun_args]
        words += [*_container_words(part, site, view), *worker]
    return words


def header_line(name: str, value: object) -> str:
    """A flag as a line of a batch script."""
    return f"#SBATCH --{name}" if value is True else f"#SBATCH --{name}={shlex.quote(str(value))}"


def _uses_modules(site: Site) -> bool:
    """True if the setup loads modules, or reads a file that may."""
    return any(_LOADS.search(line) or _READS.search(line) for line in site.setup)


def exported(site: Site) -> str:
    """Value of ``--export``."""
    modules = ("MODULESHOME", "MODULEPATH") if _uses_modules(site) else ()
    return ",".join(dict.fromkeys((*ALLOWED, *modules, *site.environment)))


def setup_lines(site: Site) -> list[str]:
    """Shell lines before the command."""
    modules = [_MODULES] * _uses_modules(site) + [_PROFILE] * any(map(_LOADS.search, site.setup))
    return [*original_lines(site.variables), *modules, *site.setup, *export_lines(_set_variables(site))]
