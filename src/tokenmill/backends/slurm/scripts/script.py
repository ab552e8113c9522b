"""The text of SLURM batch scripts, built from a launch and a site. Nothing is submitted here.

A chunk is one ``sbatch`` call of a launch. ``batch_script`` builds its script, which has::

    #SBATCH --array=0-99 ...    1. the header
    module load cuda            2. the site's setup
    exec python -m ...worker    3. the command

A gang runs a supervisor, which starts the ranks with ``srun`` and restarts them after a failure. An array
runs one worker in each SLURM job, unless it is packed. Then each node runs a pool, a process that starts many
workers, and a ``Packing`` has the numbers. With 64 workers per node and 2 nodes per job, 256 tasks become::

    SLURM job 0    pool of tasks 0-63       pool of tasks 64-127
    SLURM job 1    pool of tasks 128-191    pool of tasks 192-255

A part is a set of a gang's ranks with equal resources; most gangs have one, and so has every array. A gang
with several parts is a heterogeneous job, with one component for each part::

    #SBATCH ...part 0...        srun --het-group=0 --ntasks=1 ... worker
    #SBATCH hetjob               :   --het-group=1 --ntasks=4 ... worker
    #SBATCH ...part 1...

A ``Need`` is what one part asks for: its ranks, their size and the time. Its offer is the size of the nodes
that it will run on. ``request_flags`` turns a need into ``#SBATCH`` flags.

A site is the user's description of a cluster, and its flags override ours. It may have sections with other
settings for some jobs, such as those with GPUs. Applying the sections that fit gives another ``Site``::

    site ─┬─► job_site     the settings of the whole job, such as its setup and its container
          └─► part_site    the settings of one part, such as its partition
"""

import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any

from tokenmill.backends.slurm.scripts.arithmetic import Packing, read_packing
from tokenmill.backends.slurm.scripts.command import POOL_MODULE, SUPERVISOR_MODULE, pool_options, pool_step
from tokenmill.backends.slurm.scripts.request import (
    Need,
    NodeOffer,
    flags_of,
    part_flags,
    request_flags,
)
from tokenmill.base.child_python import python_command
from tokenmill.base.environment import NETWORK_INTERFACE, SITE_BINDS_CORES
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
from tokenmill.executors.waiting.job_names import PREFIX_KEY, build_name, build_prefix
from tokenmill.migrations.job_names import FIXED_PREFIX
from tokenmill.run_folder.jobs.job import GangPart, Resources

NAME_PREFIX = "tokenmill"
_JOB_WIDE_FLAGS = (
    "comment",
    "dependency",
    "export",
    "job-name",
    "kill-on-invalid-dep",
    "open-mode",
    "output",
)
"""Flags of the first component that apply to the whole heterogeneous job."""
ALLOWED = ("PATH", "HOME", "USER", "LANG", "LC_ALL", "SHELL", "TMPDIR")
"""Variables that every job inherits. With ``--export=ALL``, secrets could enter SLURM's database."""
_DEFINE_MODULE = 'test -r "$MODULESHOME/init/bash" && . "$MODULESHOME/init/bash"'
"""Defines the shell function ``module``, for Lmod and Environment Modules alike."""
_READ_PROFILE = "type module >/dev/null 2>&1 || { own_path=$PATH; . /etc/profile; PATH=$own_path:$PATH; }"
"""Falls back on the login profile if ``module`` is still undefined."""
_BINDING_FLAGS = ("--cpu-bind", "--cpu_bind", "--hint", "--ntasks-per-core", "--threads-per-core")
"""The flags of srun that choose the cores of a task. It refuses the last three next to ``--cpu-bind``."""
_LOADS_MODULE = re.compile(r"(^|[\s;&|(])(module|ml)\s")
_SOURCES_FILE = re.compile(r"(^|[\s;&|(])(source|\.)\s")


@dataclass(frozen=True, kw_only=True)
class LaunchChunk:
    """One ``sbatch`` call of a launch."""

    number: int
    """Number of the chunk in its launch."""
    first_task: int
    """Index of the chunk's first SLURM job in an array launch. Without packing, this is a task index."""
    num_tasks: int
    """Number of SLURM jobs in the chunk for an array job, or number of ranks for a gang job."""
    segment: int = 0
    """Position in the chain of SLURM jobs that lets a gang job run longer than one time limit."""
    is_single: bool = False
    """Whether the chunk is a plain SLURM job rather than a job array, as on clusters without arrays."""
    packing: Packing | None = None
    """The layout of workers in SLURM jobs for a packed launch, or None if the launch is not packed."""
    pool: GangPart | None = None
    """Resources of one SLURM job of a packed launch, with one rank for the pool of each node."""
    offers: tuple[NodeOffer, ...] = ()
    """The size of the nodes for each group of ranks, as SLURM reports it. If empty, the site's apply."""


def chunks_of(launch: Launch, max_array_size: int, packing: Packing | None = None) -> list[LaunchChunk]:
    """Cut a launch into chunks: one for each segment of a gang, or as many job arrays as its tasks need.

    ``max_array_size`` is the cluster's limit on a job array, and 0 if the cluster allows no job arrays.
    """
    if launch.folder.job.layout == "gang":
        segments = range(launch.folder.job.resources.segments)
        return [LaunchChunk(number=k, first_task=0, num_tasks=launch.num_tasks, segment=k) for k in segments]
    packing = packing or read_packing(launch.folder.intent(launch.token))
    num_jobs = packing.num_jobs if packing else launch.num_tasks
    size = max_array_size or 1
    return [
        LaunchChunk(
            number=number,
            first_task=start,
            num_tasks=min(size, num_jobs - start),
            is_single=not max_array_size,
            packing=packing,
        )
        for number, start in enumerate(range(0, num_jobs, size))
    ]


def batch_script(
    launch: Launch,
    chunk: LaunchChunk,
    site: Site,
    parent_ids: Sequence[str],
    previous: str = "",
    view: HostView | None = None,
    snapshot: str = "",
) -> str:
    """Return the batch script of one chunk of a launch. This is a pure function of its arguments.

    Args:
        launch: the job and the tasks to start.
        chunk: the part of the launch that this script submits.
        site: the cluster's settings, with all sections.
        parent_ids: SLURM ids of all arrays of all parent jobs. The chunk waits until all have succeeded.
        previous: SLURM id of the gang job's previous segment, which must have ended, in any state.
        view: the host's folders and code that the site's container sees, if the site has a container.
        snapshot: path of the run's frozen code, if it has any.
    """
    resources = launch.asked
    needs = list_needs(resources, chunk.offers, is_gang=launch.folder.job.layout == "gang")
    if chunk.pool:  # a packed array requests its pools instead of single tasks
        needs = [Need(kind="pools", part=chunk.pool, seconds=resources.time_seconds)]
    command = _build_command(launch, chunk, site, view)

    # Each part gets its own size and partition. The first part's settings also apply to the job as a whole.
    sites = part_sites([need.part for need in needs], site, resources.section)
    job_site = sites[0]
    common = job_flags(launch, chunk, job_site, parent_ids, previous)
    components = [
        request_flags(need, part_site, common) for need, part_site in zip(needs, sites, strict=True)
    ]
    header = _required_flags(launch, chunk, common) | components[0]

    lines = ["#!/bin/bash", "", "# Parameters"]
    lines += [header_line(name, value) for name, value in sorted(header.items())]
    setup = [*setup_lines(job_site), *code_lines(snapshot)]
    if setup:
        lines += ["", "# setup", *setup]
    if job_site.container:
        container_setup = container_lines(job_site.container, view or HostView(), passed_variables(job_site))
        if container_setup:
            lines += ["", "# container", *container_setup]
    # SUBMITIT_EXECUTOR lets the job's code use submitit.JobEnvironment.
    lines += ["", "# command", "export SUBMITIT_EXECUTOR=slurm", command, ""]
    return _add_components("\n".join(lines), components[1:])


# 1. The header


def parts_of(resources: Resources) -> tuple[GangPart, ...]:
    """Return a job's parts, its groups of ranks with equal resources. Most jobs have just one."""
    if resources.parts:
        return resources.parts
    ranks = max(1, resources.tasks)
    return (
        GangPart(ranks=ranks, cpus=resources.cpus, gpus=resources.gpus, memory_bytes=resources.memory_bytes),
    )


def list_needs(resources: Resources, offers: Sequence[NodeOffer], *, is_gang: bool) -> list[Need]:
    """Return what to request from SLURM for each group of equal ranks, or for one task of an array."""
    return [
        Need(
            part=part if is_gang else replace(part, ranks=1),
            seconds=resources.time_seconds,
            tasks_per_node=resources.tasks_per_node,
            spare_nodes=resources.spare_nodes,
            max_nodes=max(resources.node_counts, default=0),
            offer=offer,
        )
        for part, offer in zip_longest(parts_of(resources), offers)
    ]


def part_sites(parts: Sequence[GangPart], site: Site, section: str) -> list[Site]:
    """Return the site's settings for each of a job's groups of ranks (its parts).

    One script starts all parts, so they share the setup, Python, container and srun arguments.
    """
    job_site = site.for_kind(has_gpus=any(part.gpus for part in parts), section=section)
    shared = {key: getattr(job_site, key) for key in ("setup", "python", "container", "srun_args")}
    return [replace(site.for_kind(has_gpus=part.gpus > 0, section=section), **shared) for part in parts]


def job_flags(
    launch: Launch, chunk: LaunchChunk, site: Site, parent_ids: Sequence[str], previous: str
) -> dict[str, Any]:
    """Return the sbatch flags that do not depend on a job's size, such as logs and dependencies."""
    is_gang = launch.folder.job.layout == "gang"
    job_id_pattern = "%j" if is_gang or chunk.is_single else "%A_%a"
    # The notice is the signal that warns of the time limit. SLURM sends it to the tasks of srun. Without
    # srun, "B:" sends it to the batch shell, which the worker has replaced by exec.
    uses_srun = is_gang or _array_needs_srun(chunk, site)
    notice = notice_signal(site.container) if uses_srun else "B:USR1"
    # Either SLURM or the driver restarts, never both. SLURM requeues a gang that was preempted or lost a
    # node. The driver relaunches the lost shards of an array.
    requeue_flag = "requeue" if is_gang else "no-requeue"
    flags: dict[str, Any] = {
        "comment": f"{NAME_PREFIX}:{launch.token}",
        # As under sbatch, a user's script finds the environment from which it was submitted.
        "export": "ALL" if launch.folder.job.kind.role == "script" else exported(site),
        "open-mode": "append",
        "output": f"{escaped(launch.url)}/chunk{chunk.number}.{job_id_pattern}.out",
        "signal": f"{notice}@{launch.asked.notice.seconds or site.signal_seconds}",
        requeue_flag: True,
        "no-kill": bool(launch.asked.spare_nodes or launch.asked.max_nodes),  # the job outlives a failed node
        "exclude": ",".join(launch.exclude),
    }
    # A later segment also waits for the parents, because the previous segment may never have run.
    dependencies = [f"afterany:{previous}"] if previous else []
    if parent_ids:
        dependencies.append("afterok:" + ":".join(parent_ids))
        flags["kill-on-invalid-dep"] = "yes"  # else a child of a failed parent waits for ever
    flags["dependency"] = ",".join(dependencies)
    return flags


def _required_flags(launch: Launch, chunk: LaunchChunk, common: Mapping[str, Any]) -> Flags:
    """Return the flags that a site cannot remove. A site may still give them other values."""
    flags: Flags = {name: common[name] for name in ("open-mode", "output", "signal")}
    flags["job-name"] = job_name(launch, chunk)
    if launch.folder.job.layout != "gang":
        flags["nodes"] = "1"
        if not chunk.is_single:
            flags["array"] = f"0-{chunk.num_tasks - 1}%{chunk.num_tasks}"
    return flags


def job_name(launch: Launch, chunk: LaunchChunk) -> str:
    """Return the SLURM job name for one ``sbatch`` call, which contains the launch's unique token."""
    intent = launch.folder.intent(launch.allocation or launch.token)  # empty before the submission
    prefix = intent.get(PREFIX_KEY, FIXED_PREFIX) if intent else build_prefix(launch.folder.run_url)
    if launch.allocation:
        return build_name(prefix, "shared", launch.allocation)
    return build_name(prefix, launch.folder.job.name, launch.token, chunk.number)


def exported(site: Site) -> str:
    """Return the value of ``--export``: the names of the variables that a job inherits."""
    modules = ("MODULESHOME", "MODULEPATH") if _uses_modules(site) else ()
    return ",".join(dict.fromkeys((*ALLOWED, *modules, *site.environment)))


def escaped(path: str) -> str:
    """Escape a path so that SLURM does not expand filename patterns such as ``%j`` in it."""
    return path.replace("\\", "\\\\").replace("%", "%%")


def header_line(name: str, value: object) -> str:
    """Format a flag as an ``#SBATCH`` line."""
    return f"#SBATCH --{name}" if value is True else f"#SBATCH --{name}={shlex.quote(str(value))}"


def _add_components(script: str, components: Sequence[Flags]) -> str:
    """Insert the further components of a heterogeneous job after the script's last ``#SBATCH`` line."""
    if not components:
        return script
    lines = script.splitlines(keepends=True)
    end = max(number for number, line in enumerate(lines) if line.startswith("#SBATCH")) + 1
    added: list[str] = []
    for flags in components:
        added.append("#SBATCH hetjob\n")
        added += [f"{header_line(key, flags[key])}\n" for key in sorted(flags) if key not in _JOB_WIDE_FLAGS]
    return "".join([*lines[:end], *added, *lines[end:]])


# 2. The setup


def setup_lines(site: Site) -> list[str]:
    """Return the shell lines that run the site's setup and set its variables."""
    lines = [*original_lines(site.variables)]  # saves the values from before the setup
    if _uses_modules(site):
        lines.append(_DEFINE_MODULE)
    if any(_LOADS_MODULE.search(line) for line in site.setup):
        lines.append(_READ_PROFILE)
    return [*lines, *site.setup, *export_lines(_assigned_variables(site))]


def _uses_modules(site: Site) -> bool:
    """Return whether the site's setup loads modules, or sources a file that may."""
    return any(_LOADS_MODULE.search(line) or _SOURCES_FILE.search(line) for line in site.setup)


def _assigned_variables(site: Site) -> dict[str, str]:
    """Return the environment variables that the batch script sets, with their values."""
    interface = {NETWORK_INTERFACE: site.network_interface} if site.network_interface else {}
    binding = {SITE_BINDS_CORES: "1"} if _binds_cores(site) else {}
    return {**interface, **binding, **site.variables}


def _binds_cores(site: Site) -> bool:
    """Return whether the site's ``srun_args`` decide on which cores a rank runs."""
    return any(word.partition("=")[0] in _BINDING_FLAGS for word in site.srun_args)


def passed_variables(site: Site) -> list[str]:
    """Return the names of the site's environment variables, which are passed into a container."""
    return [*site.environment, *sorted(_assigned_variables(site))]


# 3. The command


def _build_command(launch: Launch, chunk: LaunchChunk, site: Site, view: HostView | None) -> str:
    """Return the script's last lines, which start the workers."""
    job_site = site.for_job(launch.asked)
    worker = _worker_words(launch, chunk, job_site, view)
    parts = parts_of(launch.asked)
    if launch.folder.job.layout == "gang":
        srun = srun_words(parts, site, worker, view, launch.asked.section)
        lines = gpu_lines(parts, job_site)
        if _ranks_bind_themselves(launch, job_site):
            # srun would give each rank some cores wherever they are. A step without a count of cores gets all
            # of the job's, so that each rank finds those near its GPU (``parallel.core_binding``).
            lines.append("unset SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK")
            srun = ["--cpu-bind=none" if word.startswith("--cpus-per-task=") else word for word in srun]
        return "\n".join([*lines, *_supervisor_lines(shlex.join(srun), launch, chunk, job_site)])
    if not _array_needs_srun(chunk, job_site):
        return "exec " + shlex.join([*_container_words(parts[0], job_site, view), *worker])
    part = chunk.pool or replace(parts[0], ranks=1)
    # The site's arguments of srun are meant for gangs, so an array gets none.
    srun = srun_words([part], replace(job_site, srun_args=()), worker, view)
    if chunk.pool:
        srun = pool_step(srun)  # lets the other pools continue when one fails
    return "exec " + shlex.join(srun)


def _ranks_bind_themselves(launch: Launch, site: Site) -> bool:
    """Return whether a gang is a built-in training whose ranks may choose their cores."""
    kind = launch.folder.job.kind
    has_equal_gpu_ranks = launch.asked.gpus > 0 and not launch.asked.parts
    # A site's own binding of GPUs may depend on the cores of each task.
    is_left_open = not _binds_cores(site) and not _binds_gpus(site)
    return kind.is_built_in and kind.is_training and has_equal_gpu_ranks and is_left_open


def _worker_words(launch: Launch, chunk: LaunchChunk, site: Site, view: HostView | None) -> list[str]:
    """Return the command line of a worker, or of a pool if the launch is packed."""
    python = site.container.python if site.container else site.python
    python_options = view.python_options if view else ()
    module = POOL_MODULE if chunk.packing else "tokenmill.executors.worker"
    workers_per_job = chunk.packing.workers_per_job if chunk.packing else 1
    first_worker = chunk.first_task * workers_per_job  # a chunk counts SLURM jobs
    words = python_command("-u", *python_options, "-m", module, python=python)
    words += ["--job-folder", launch.folder.url, "--launch", launch.token]
    words += ["--first-task", str(first_worker), "--num-tasks", str(launch.num_tasks)]
    words += ["--signal-seconds", str(site.signal_seconds)]
    if view and view.code:
        words += ["--code", view.code]
    if chunk.packing:
        words += pool_options(chunk.packing, is_array=not chunk.is_single)
    if launch.folder.job.layout == "gang":
        words += ["--segment", str(chunk.segment)]
    return words


def _array_needs_srun(chunk: LaunchChunk, site: Site) -> bool:
    """Return whether an array needs ``srun``: for pools on several nodes, or to start a container."""
    if chunk.pool and chunk.pool.ranks > 1:
        return True
    return site.container is not None and site.container.starts_with_srun


def srun_words(
    parts: Sequence[GangPart],
    site: Site,
    worker: Sequence[str],
    view: HostView | None = None,
    section: str = "",
) -> list[str]:
    """Return the ``srun`` command that starts ``worker`` on all ranks of a gang as one step."""
    words = ["srun"]
    sites = part_sites(parts, site, section)
    for number, (part, part_site) in enumerate(zip(parts, sites, strict=True)):
        if number > 0:
            words.append(":")  # begins the next component, which inherits no flags
        export = "--export=ALL"  # otherwise srun would drop the variables that the setup has set
        if part_site.container:
            has_gpus = _has_gpus(part, part_site)
            export += gpu_export(part_site.container, passed_variables(part_site), has_gpus=has_gpus)
        words += [export, "--kill-on-bad-exit=1"]
        if len(parts) > 1:
            words.append(f"--het-group={number}")
        words.append(f"--ntasks={part.ranks}")
        requested = part_flags({}, part, part_site)
        if "cpus-per-task" in requested:  # srun 22.05 does not take it from the job
            words.append(f"--cpus-per-task={requested['cpus-per-task']}")
        words += [*part_site.srun_args, *_container_words(part, part_site, view), *worker]
    return words


def _supervisor_lines(srun: str, launch: Launch, chunk: LaunchChunk, site: Site) -> list[str]:
    """Return the shell lines that run the srun command of a gang under its supervisor."""
    python = site.python or sys.executable
    words = [
        *python_command("-u", "-m", SUPERVISOR_MODULE, python=python),
        *("--job-folder", launch.folder.url, "--launch", launch.token),
        *("--segment", str(chunk.segment), "--signal-seconds", str(site.signal_seconds)),
        *("--notice", notice_signal(site.container), "--poll-seconds", f"{site.poll_seconds:g}"),
        *("--spare-nodes", str(launch.asked.spare_nodes)),
    ]
    if counts := launch.asked.node_counts:
        words += ["--node-counts", *map(str, (counts.start, counts[-1], counts.step))]
        words += ["--tasks-per-node", str(launch.asked.tasks_per_node)]
    command = f"exec {shlex.join(words)} -- \\\n    {srun}"
    if site.container is None:
        return [command]
    # The supervisor runs outside of the container, and the nodes of such a site may have no tokenmill there.
    note = f"{python} cannot import tokenmill on this node, so the ranks are not restarted in the allocation"
    has_module = shlex.join(python_command("-c", f"import {SUPERVISOR_MODULE}.restarts", python=python))
    return [f"{has_module} 2>/dev/null && {command}", f"echo {shlex.quote(note)}", f"exec {srun}"]


def gpu_lines(parts: Sequence[GangPart], site: Site) -> list[str]:
    """Shell lines after which the ranks of a gang see all GPUs of the job on their node.

    srun inherits --gpus-per-task and binds each rank to its GPU, from which NCCL cannot reach the others
    (NVIDIA/nccl#1066). With --gpu-bind=none, SLURM 22.05 leaves CUDA_VISIBLE_DEVICES unset, so that ranks
    may take GPUs of other jobs. So the script unsets the variables through which srun inherits the flag.
    """
    if _binds_gpus(site) or not any(part.gpus for part in parts):
        return []
    return ["unset ${!SLURM_GPUS_PER_TASK*} ${!SLURM_TRES_PER_TASK*} ${!SLURM_TRES_BIND*}"]


def _binds_gpus(site: Site) -> bool:
    """Return whether the site's flags or ``srun_args`` decide which GPUs a rank sees."""
    srun_flags = [word.partition("=")[0].lstrip("-") for word in site.srun_args]
    return bool({"gpu-bind", "tres-bind"} & {*flags_of(site, has_gpus=True), *srun_flags})


def _container_words(part: GangPart, site: Site, view: HostView | None) -> list[str]:
    if site.container is None:
        return []
    return container_words(
        site.container, view or HostView(), passed_variables(site), has_gpus=_has_gpus(part, site)
    )


def _has_gpus(part: GangPart, site: Site) -> bool:
    """Return whether a group of ranks gets GPUs, by its own resources or by the site's flags."""
    if part.gpus > 0:
        return True
    return any(canonical_name(name, value) in GPUS for name, value in part_flags({}, part, site).items())
