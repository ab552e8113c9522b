"""The allocation that a user's batch script would get, for a dry run outside of any allocation.

Where SLURM answers, it names the nodes that the job would get, and their sizes follow SLURM's rules.
Elsewhere the sizes come from the ``#SBATCH`` lines and the site, and what they leave open is unknown.
"""

import getpass
import math
import os
import shlex

from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, count_gpus, is_exclusive
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.commands.clusters import on_cluster
from tokenmill.backends.slurm.header import trial
from tokenmill.backends.slurm.header.options import find_meant_option
from tokenmill.backends.slurm.header.reading import BatchHeader, HeaderOption, read_header
from tokenmill.backends.slurm.header.request import (
    GUESSED_NODES_WARNING,
    SIZE_OPTIONS,
    read_node_choice,
    read_request,
)
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors.planning.estimate import problem_text
from tokenmill.executors.refusals import RunCheck
from tokenmill.executors.sites.command_line import with_options
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.reporting import units

_PLACE_OPTIONS = frozenset({"partition", "account", "qos", "clusters"})
_PATH_OPTIONS = frozenset({"output", "error", "chdir"})
_LIFE_CYCLE_OPTIONS = frozenset({"job-name", "kill-on-invalid-dep", "open-mode", "requeue", "signal"})
"""Options that take effect although they say nothing about the allocation."""
_THREADS_PER_CORE = 2
"""A header may count hardware threads where the site counts cores."""
_ADVICE = 'edit the #SBATCH lines; if you give sbatch options, give them to the dry run: --sbatch-args="..."'


class PlannedAllocation:
    """The allocation that ``sbatch ARGUMENTS PATH`` would get.

    Attributes:
        nodes: the size of each node, by its name. 0 cores or bytes mean unknown.
        has_unknown_gpus: whether the job gets whole nodes that may have GPUs, although it asks for none.

    Raises:
        ConfigError: sbatch would refuse the file, an option's name or an option's value.
    """

    def __init__(self, path: str, arguments: str, site: Site) -> None:
        self.header = read_header(path, arguments)
        self.request = read_request(self.header, max_node_gpus=site.for_kind(has_gpus=True).gpus_per_node)
        self.has_unknown_gpus = False
        self._site = site
        self._cluster = ClusterFacts()
        self._answer = trial.TrialAnswer()
        with on_cluster(self.header.read("clusters").partition(",")[0]):
            self._is_slurm_here = bool(self._cluster.partitions)
            if self._is_slurm_here:
                self._answer = trial.try_script(self.header)
            self._refuse_unknown_options()
            self.nodes = self._measure_nodes() or self._assume_nodes(site)

    def _refuse_unknown_options(self) -> None:
        """Refuse an option that sbatch has not recognized or, away from the cluster, that is misspelt."""
        for option in self.header.unknown:
            meant = find_meant_option(option.name)
            is_unrecognized = f"unrecognized option '--{option.name}" in self._answer.refusal
            if is_unrecognized or (meant and not self._is_slurm_here):
                raise ConfigError(
                    f"sbatch has no option --{option.name}",
                    where=option.where,
                    fix=f"did you mean --{meant}?" if meant else "`sbatch --help` lists the options",
                )

    def _measure_nodes(self) -> dict[str, NodeSize]:
        """Return the job's share of the nodes that SLURM has named, or nothing if it has named none."""
        names = self._answer.nodes
        if not names:
            return {}
        command = ["sinfo", "--all", "--Node", "--noheader", f"--nodes={','.join(names)}"]
        try:
            lines = run_client([*command, "--format=%N|%c|%m|%G"]).splitlines()
            config = self._cluster.config
        except SubmissionError:
            return {}
        request = read_request(self.header, len(names))
        partition = self._cluster.partitions.get(self._answer.partition, {})
        is_linear = config.get("SelectType") == "select/linear"
        is_whole = request.is_exclusive or is_exclusive(partition) or is_linear
        nodes = {}
        for name, cpus, megabytes, gres in (line.split("|") for line in lines):
            # SLURM's count includes the cores that it adds, for hardware threads, GPUs or memory.
            cores = int(cpus) if is_whole else max(request.cores, self._answer.num_cores // len(names))
            memory_bytes = request.memory_bytes
            if memory_bytes is None:
                memory_bytes = cores * request.bytes_per_core or self._find_default_bytes(partition, cores)
            node_bytes = int(megabytes) * MEGABYTE if int(megabytes) > 1 else 0  # 1: it is not configured
            gpus = count_gpus(gres) if is_whole else request.gpus
            nodes[name] = NodeSize(cores, min(memory_bytes, node_bytes) or node_bytes, gpus)
        return nodes

    def _find_default_bytes(self, partition: dict[str, str], cores: int) -> int:
        """Return the memory per node of a job that asks for none, or 0 if it gets all of the node's."""
        if "MEMORY" not in self._cluster.config.get("SelectTypeParameters", ""):
            return 0
        for settings in (partition, self._cluster.config):
            if settings.get("DefMemPerCPU", "").isdigit():
                return cores * int(settings["DefMemPerCPU"]) * MEGABYTE
            if settings.get("DefMemPerNode", "").isdigit():
                return int(settings["DefMemPerNode"]) * MEGABYTE
        return 0

    def _assume_nodes(self, site: Site) -> dict[str, NodeSize]:
        """Return the nodes as far as the header and the site describe them."""
        request = self.request
        site = site.for_kind(has_gpus=request.gpus > 0)
        is_whole = request.is_exclusive or bool(site.whole_nodes)
        cores = 0  # without an option for cores, the cluster's defaults decide
        if is_whole:
            cores = site.cores_per_node
        elif request.names_cores:
            cores = request.cores
        memory_bytes = request.memory_bytes or cores * request.bytes_per_core
        if request.memory_bytes == 0:
            memory_bytes = site.memory_bytes_per_node
        self.has_unknown_gpus = is_whole and not request.gpus
        size = NodeSize(cores, memory_bytes, request.gpus)
        return {f"node{number}": size for number in range(request.num_nodes)}

    def check(self, check: RunCheck) -> None:
        """Add the findings about the batch script to ``check``."""
        check.is_remote = not self._is_slurm_here
        check.notes.append(self._describe())
        check.warnings += self.header.warnings
        if self.request.has_guessed_nodes and not self._answer.nodes:
            check.warnings.append(f"{self.header.path}: {GUESSED_NODES_WARNING}")
        if not os.path.samefile(self._find_working_folder(), "."):
            check.warnings.append(
                f"the job starts in {self.header.read('chdir')}, but this dry run has read relative paths "
                "from the current directory"
            )
        if not self._is_slurm_here:
            self._check_without_slurm(check)
            self._check_node_size(check)
            return
        with on_cluster(self.header.read("clusters").partition(",")[0]), check.collecting():
            self._check_trial(check)
            self._check_time_limit(check)
            for mistake in find_path_mistakes(self.header, self._cluster.config.get("SLURM_VERSION", "")):
                check.refuse(mistake)

    def _find_working_folder(self) -> str:
        folder = self.header.read("chdir")
        return folder if os.path.isdir(folder) else "."

    def _describe(self) -> str:
        """Describe the allocation, and name the options that have had no effect on it."""
        size = min(self.nodes.values(), key=lambda size: (size.gpus, size.cores))
        amounts = [units.counted(size.gpus, "GPU")] if size.gpus else []
        if size.cores:
            amounts.append(units.counted(size.cores, "core"))
        if size.memory_bytes:
            amounts.append(f"{size.memory_bytes / 2**30:.4g}G")
        text = (
            f"the plan is for the allocation of {self.header.path}: {units.counted(len(self.nodes), 'node')}"
        )
        if amounts:
            *first_amounts, last_amount = amounts
            listed = f"{', '.join(first_amounts)} and {last_amount}" if first_amounts else last_amount
            text += f" with {listed} each" if len(self.nodes) > 1 else f" with {listed}"
        if self.request.seconds < math.inf:
            text += f", for {_describe_limit(self.request.seconds)}"
        used = SIZE_OPTIONS | _PATH_OPTIONS | _LIFE_CYCLE_OPTIONS
        if self._is_slurm_here:
            used |= _PLACE_OPTIONS
        if self.request.gpus:  # these options choose the hardware
            used |= {"partition", "constraint"}
        unused = [
            str(option)
            for option in (*self.header.options.values(), *self.header.unknown)
            if option.name not in used
        ]
        return f"{text}. #SBATCH options that the plan does not use: {' '.join(unused)}" if unused else text

    def _check_without_slurm(self, check: RunCheck) -> None:
        check.unchecked.append(
            "SLURM does not answer here, so the partition, account, time limit and node sizes in the "
            "#SBATCH lines were not compared with the cluster"
        )
        check.warnings += [
            f"{option.where}: sbatch knows --{option.name} only if a plugin of the cluster adds it"
            for option in self.header.unknown
        ]
        if not (self.request.names_cores or self.request.is_exclusive):
            check.warnings.append(
                f"{self.header.path} asks for no cores, so on shared nodes it gets one for each task: "
                "add #SBATCH --exclusive or --cpus-per-task=N"
            )
        check.warnings += [
            f"on this machine, {problem_text(mistake)}" for mistake in find_path_mistakes(self.header, "")
        ]

    def _check_node_size(self, check: RunCheck) -> None:
        """Warn if the header asks for more than a node has according to the site, where 0 means unknown."""
        request = self.request
        site = with_options(self._site, read_node_choice(self.header)).for_kind(has_gpus=request.gpus > 0)
        memory_bytes = request.memory_bytes or request.cores * request.bytes_per_core
        excesses = []
        if 0 < site.gpus_per_node < request.gpus:
            excesses.append(f"{request.gpus} GPUs, but a node has {site.gpus_per_node}")
        if 0 < site.cores_per_node * _THREADS_PER_CORE < request.cores:
            excesses.append(f"{request.cores} cores, but a node has {site.cores_per_node}")
        if 0 < site.memory_bytes_per_node < memory_bytes:
            node_gibibytes = site.memory_bytes_per_node // 2**30
            excesses.append(f"{memory_bytes / 2**30:.4g}G of memory, but a node has {node_gibibytes}G")
        if excesses:
            check.warnings.append(
                f"{self.header.path} does not fit the nodes of site {self._site.name}: it asks for "
                f"{'; and for '.join(excesses)}. To fix this, {_ADVICE}"
            )

    def _check_trial(self, check: RunCheck) -> None:
        refusal = self._answer.refusal
        if not refusal:
            return
        if not (trial.is_final(refusal, self.header, self._cluster) or self._has_too_few_nodes()):
            check.risks.append(f"SLURM cannot place {self.header.path} at the moment: {refusal}")
            return
        is_about_nodes = trial.lacks_nodes(refusal) or "partition" in refusal
        check.refuse(
            SubmissionError(
                "SLURM would not run this batch script",
                where=self.header.path,
                expected=trial.describe_offer(self.header, self._cluster) if is_about_nodes else "",
                got=refusal,
                fix=_ADVICE,
            )
        )

    def _has_too_few_nodes(self) -> bool:
        """Return whether the job's partitions cannot hold it even when all of their nodes work."""
        if not trial.list_node_types(self.header, self._cluster):
            return False
        request = trial.read_cluster_request(self.header, self._cluster)
        return trial.count_fitting_nodes(request, self.header, self._cluster) < request.num_nodes

    def _check_time_limit(self, check: RunCheck) -> None:
        """Refuse a time above the limit, which a trial passes unless the cluster enforces it at once."""
        header = self.header
        if self.request.seconds == math.inf or header.options.keys() & {"reservation", "time-min"}:
            return
        partitions = trial.list_partitions(header, self._cluster)
        max_seconds = max(
            self._cluster.user_limits(name, header.read("account"), header.read("qos")).max_seconds
            for name in partitions
        )
        if self.request.seconds > max_seconds:
            check.refuse(
                SubmissionError(
                    "the time limit is longer than SLURM allows, so the job would never start",
                    where=header.options["time"].where,
                    expected=f"at most {max_seconds // 60:.0f} min in partition {','.join(partitions)}",
                    got=str(header.options["time"]),
                    fix=f"write --time={max_seconds // 60:.0f}, or choose another partition",
                )
            )


def _describe_limit(seconds: float) -> str:
    """Format a time limit, which SLURM rounds up to whole minutes.

    >>> _describe_limit(600), _describe_limit(86_400), _describe_limit(5400)
    ('10 min', '24 h', '1 h 30 min')
    """
    hours, minutes = divmod(math.ceil(seconds / 60), 60)
    return " ".join(f"{count} {unit}" for count, unit in ((hours, "h"), (minutes, "min")) if count)


# The paths in a batch script's options. sbatch accepts any path. The job then fails at its start, and leaves
# no log that would say why.

_FIRST_VERSION_THAT_CREATES_FOLDERS = "23.02"


def find_path_mistakes(header: BatchHeader, slurm_version: str) -> list[ConfigError]:
    """Return an error for each path that a job could not use. An empty version counts as an old one."""
    working_folder = header.read("chdir") or "."
    if not os.path.isdir(working_folder):
        option = header.options["chdir"]
        fix = f"mkdir -p {shlex.quote(working_folder)}"
        return [
            ConfigError("the job's directory does not exist", where=option.where, got=str(option), fix=fix)
        ]
    creates_folders = slurm_version >= _FIRST_VERSION_THAT_CREATES_FOLDERS
    logs = [header.options[name] for name in ("output", "error") if name in header.options]
    mistakes = [_check_log(log, header, creates_folders=creates_folders) for log in logs]
    return [mistake for mistake in mistakes if mistake]


def _check_log(option: HeaderOption, header: BatchHeader, *, creates_folders: bool) -> ConfigError | None:
    job_name = header.read("job-name") or os.path.basename(header.path)
    filled = option.value.replace("%x", job_name).replace("%u", getpass.getuser())
    path = os.path.join(header.read("chdir"), filled)
    if os.path.isdir(path):
        fix = f"name a file, such as {os.path.join(option.value, '%j.out')}"
        return ConfigError("the job's log is a folder", where=option.where, got=str(option), fix=fix)
    folder = os.path.dirname(path) or "."
    while creates_folders and not os.path.lexists(folder):
        folder = os.path.dirname(folder) or "."
    if os.access(path, os.W_OK) or (os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK)):
        return None
    if os.path.lexists(folder):
        fix = f"choose another place, since you cannot write into {folder}"
    elif "%" in folder or folder.startswith("~"):
        fix = "name a folder that exists, without ~ or a job id in its path"
    else:
        fix = f"mkdir -p {shlex.quote(folder)}"
    return ConfigError(
        "SLURM cannot create the job's log, so the job would fail without a message",
        where=option.where,
        got=str(option),
        fix=fix,
    )
