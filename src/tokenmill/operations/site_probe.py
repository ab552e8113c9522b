"""Generate a first site file from a cluster's SLURM configuration.

`tokenmill site` uses this module. A *site* file describes one cluster in YAML. Its settings at the top apply
to all jobs, and its sections ``cpu_jobs``, ``gpu_jobs`` and ``controllers`` override them for one kind of
job. A *charge* is a pair of account and QOS. Every generated setting gets a comment with the reason or the
alternatives, and facts that SLURM does not reveal are listed as NOT SEEN.
"""

import contextlib
import grp
import json
import math
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from tokenmill.backends.slurm.cluster.limits import ClusterFacts, count_gpus
from tokenmill.backends.slurm.cluster.nodes import count_nodes, node_size, without_reserved
from tokenmill.backends.slurm.policy.access import Charge, find_default_account, list_charges
from tokenmill.base.environment import variable
from tokenmill.executors.references.named_files import load_hardware, named_files
from tokenmill.executors.sites.site import DEFAULT_MAX_TASKS, Site
from tokenmill.run_folder.jobs.job import Resources
from tokenmill.run_folder.reporting.units import counted

_Setting = tuple[str, Any, str]
"""One line of a site file, as (key, value, comment)."""
_SHARE_OF_SUBMISSIONS = 0.5
"""Share of a user's limit on queued jobs that one launch may use. Downstream jobs need the remainder."""


def site_text(cluster: ClusterFacts) -> str:
    """Return the YAML of a site file for a cluster, with its limits and alternatives in comments.

    Raises:
        SubmissionError: there is no cluster to ask.
    """
    config = cluster.config
    lines = [f"# Cluster {config.get('ClusterName')}, SLURM {config.get('SLURM_VERSION')}. Its partitions:"]
    lines += [f"#   {name}: {_describe(cluster, name)}" for name in cluster.partitions]
    lines += [f"# NOT SEEN: {gap}" for gap in _list_gaps(cluster)]
    partitions = _choose_partitions(cluster)
    lines += map(_format_setting, _top_level_settings(cluster, partitions))
    for section, partition in partitions.items():
        settings = [
            *_charge_settings(cluster, partitions, section),
            *_node_settings(cluster, partition, section),
        ]
        if settings:
            lines.append(f"{section}:  # for partition {partition}")
            lines += [f"  {_format_setting(setting)}" for setting in settings]
    return "\n".join([*lines, "setup: []  # shell lines before every task, such as module load cuda", ""])


def _format_setting(setting: _Setting) -> str:
    key, value, comment = setting
    return f"{key}: {json.dumps(value)}  # {comment}"


def _list_gaps(cluster: ClusterFacts) -> Iterator[str]:
    """Yield a note for each fact that SLURM did not reveal, with the keys that the user must fill in."""
    private = cluster.config.get("PrivateData", "none")
    cause = "" if private == "none" else f" (PrivateData={private})"
    if not cluster.partitions:
        yield f"scontrol shows no partitions{cause}. Set partition and gpu_partition."
    if not cluster.nodes:
        yield f"sinfo shows no nodes{cause}. Set cores_per_node, memory_bytes_per_node and gpus_per_node."
    elif not any(count_gpus(node["gres"]) for node in cluster.nodes):
        yield "sinfo shows no GPUs. If there are some, set partition and gpus_per_node under gpu_jobs."
    elif not any(_gpu_types(cluster, name) for name in _list_usable_partitions(cluster)):
        yield "a partition with GPUs that is up and accepts your accounts. Set gpu_partition."
    if cluster.config.get("AccountingStorageEnforce", "none") != "none" and not cluster.associations:
        yield f"sacctmgr shows no account of yours{cause}. Set account and qos."
    if cluster.config.get("JobSubmitPlugins", "") not in ("", "(null)"):
        yield "the rules of the centre's JobSubmitPlugins. Its guide may demand a constraint or flags."
    yield "whether nodes can submit jobs. `tokenmill doctor --site NAME` tries it."


def _gpu_types(cluster: ClusterFacts, partition: str) -> set[str]:
    """Return the GPU types of a partition. GPUs without a type appear as an empty string."""
    gres = ",".join(node["gres"] for node in cluster.nodes if node["partition"] == partition)
    return _read_gpu_types(gres)


def _read_gpu_types(gres: str) -> set[str]:
    # Matches both gpu:a100:4 and gpu:4.
    return set(re.findall(r"\bgpu:(?:([^:,(]+):)?\d+", gres))


def _describe(cluster: ClusterFacts, name: str) -> str:
    """Describe a partition's limits, GPUs and unusual settings in one line."""
    limits = cluster.limits(name)
    settings = cluster.partitions[name]
    notes = ["no time limit" if limits.seconds == math.inf else counted(round(limits.seconds / 60), "minute")]
    if limits.has_memory:
        memory_limits = {"task": limits.memory_bytes, "CPU": limits.memory_per_cpu_bytes}
        notes += [
            f"{size / 1e9:.1f} GB per {unit}" for unit, size in memory_limits.items() if size < math.inf
        ]
    notes += [f"GPUs {gpu_type}".strip() for gpu_type in sorted(_gpu_types(cluster, name))]
    # These settings are mentioned only if they differ from their usual values.
    usual_values = {"Hidden": "NO", "PreemptMode": "OFF", "GraceTime": "0", "State": "UP"}
    usual_values |= dict.fromkeys(("AllowAccounts", "AllowGroups", "AllowQos"), "ALL")
    notes += [
        f"{key}={settings[key]}" for key, usual in usual_values.items() if settings.get(key, usual) != usual
    ]
    return ", ".join(notes)


def _list_usable_partitions(cluster: ClusterFacts) -> list[str]:
    """Return the partitions that are up and accept the user's jobs.

    The default partition comes first, then partitions without GPUs.
    """
    user_groups = {"ALL"}
    for group_id in {os.getgid(), *os.getgroups()}:
        with contextlib.suppress(KeyError):
            user_groups.add(grp.getgrgid(group_id).gr_name)
    usable = []
    for name, settings in cluster.partitions.items():
        if cluster.associations:
            has_account = bool(list_charges(cluster, name))
        else:
            # The user's accounts are unknown. Assume that the default partition accepts one of them.
            has_account = settings.get("AllowAccounts", "ALL") == "ALL" or name == cluster.default_partition
        allowed_groups = {*settings.get("AllowGroups", "ALL").split(",")}
        if settings.get("State") == "UP" and has_account and user_groups & allowed_groups:
            usable.append(name)
    return sorted(
        usable, key=lambda name: (name != cluster.default_partition, bool(_gpu_types(cluster, name)))
    )


def _allocates_whole_nodes(cluster: ClusterFacts, partition: str) -> bool:
    """Return whether a partition gives every job whole nodes."""
    return node_size(Site(name="", partition=partition), cluster, Resources()).is_whole


def _choose_partitions(cluster: ClusterFacts) -> dict[str, str]:
    """Choose a partition for each section of the site file that the cluster needs."""
    usable = _list_usable_partitions(cluster)
    cpu_partition = next(iter(usable), cluster.default_partition)
    if not cpu_partition:
        return {}
    partition_by_section = {"cpu_jobs": cpu_partition}

    # For GPU jobs, prefer a partition with "gpu" in its name, and then the partition of the CPU jobs.
    gpu_partitions = [name for name in usable if _gpu_types(cluster, name)]
    if gpu_partitions:
        partition_by_section["gpu_jobs"] = min(
            gpu_partitions, key=lambda name: ("gpu" not in name, name != cpu_partition)
        )

    # A controller needs one core, so avoid giving it a whole node. Prefer a shared partition without GPUs and
    # with a long time limit.
    shared_partitions = [name for name in usable if not _allocates_whole_nodes(cluster, name)]
    if shared_partitions and _allocates_whole_nodes(cluster, cpu_partition):
        partition_by_section["controllers"] = min(
            shared_partitions, key=lambda name: (name in gpu_partitions, -cluster.limits(name).seconds)
        )
    return partition_by_section


def _choose_charges(cluster: ClusterFacts, partitions: Mapping[str, str]) -> dict[str, Charge]:
    """Choose the account and QOS of each section: the user's defaults if its partition accepts them."""
    charge_by_section = {}
    for section, partition in partitions.items():
        charges = list_charges(cluster, partition)
        accepted_accounts = {charge.account for charge in charges}
        user_accounts = {association["account"] for association in cluster.associations}
        chosen = charges[0] if charges else Charge("", "")
        # If any of the user's accounts would do and the default is unknown, leave the choice to SLURM. A
        # guess could spend another project's hours.
        if accepted_accounts == user_accounts and not find_default_account(cluster):
            chosen = chosen._replace(account="")
        charge_by_section[section] = chosen
    return charge_by_section


def _charge_settings(
    cluster: ClusterFacts, partitions: Mapping[str, str], section: str
) -> Iterator[_Setting]:
    """Yield the account and QOS settings for a section, or for the top of the file if ``section`` is empty.

    They are written at the top of the file if all sections agree, and otherwise in each section.
    """
    charge_by_section = _choose_charges(cluster, partitions)
    if not cluster.associations or not charge_by_section:
        return
    sections_agree = len(set(charge_by_section.values())) == 1
    belongs_here = not sections_agree if section else sections_agree
    if not belongs_here:
        return
    section = section or "cpu_jobs"
    chosen = charge_by_section[section]
    charges = list_charges(cluster, partitions[section])
    accounts = ", ".join(sorted({charge.account for charge in charges}))
    allowed_qos = {charge.qos for charge in charges if chosen.account in ("", charge.account)}
    qos_names = ", ".join(sorted(allowed_qos - {""}))
    yield "account", chosen.account, f"of {accounts}; empty: your default"
    yield "qos", chosen.qos, f"of {qos_names}; empty: your default"


def _node_settings(cluster: ClusterFacts, partition: str, section: str) -> Iterator[_Setting]:
    """Yield the settings that describe a section's nodes, so that planning works without the cluster."""
    if section == "controllers":
        yield "partition", partition, "its nodes are shared, and a controller needs one core"
        yield "whole_nodes", False, "unlike those of CPU jobs"
        return
    if _allocates_whole_nodes(cluster, partition):
        yield "whole_nodes", True, "a job gets whole nodes, whatever it asks for"
    has_gpus = section == "gpu_jobs"
    site = Site(name="", partition=partition)
    resources = Resources(gpus=int(has_gpus))
    sizes = [
        without_reserved(size, site, cluster, resources) for size in count_nodes(site, cluster, resources)
    ]
    names = ("cores", "memory_bytes", "gpus") if has_gpus else ("cores", "memory_bytes")
    for name in names:
        values = sorted({getattr(size, name) for size in sizes})
        if len(values) > 1:
            yield f"{name}_per_node", 0, f"0: ask SLURM, since its nodes have {values[0]} to {values[-1]}"
        elif any(values):
            yield f"{name}_per_node", values[0], "0: ask SLURM"


def _top_level_settings(cluster: ClusterFacts, partitions: Mapping[str, str]) -> Iterator[_Setting]:
    """Yield the settings at the top of the file."""
    if name := variable("SLURM_CLUSTERS"):
        yield "cluster", name, "from SLURM_CLUSTERS"
    partition = partitions.get("cpu_jobs", "")
    yield "partition", partition, "for jobs without GPUs; if you change it, revise cpu_jobs too"
    if gpu_partition := partitions.get("gpu_jobs"):
        candidates = ", ".join(name for name in _list_usable_partitions(cluster) if _gpu_types(cluster, name))
        gpu_types = sorted(_gpu_types(cluster, gpu_partition))
        yield "gpu_partition", gpu_partition, f"of {candidates}; if you change it, revise gpu_jobs too"
        yield "gpu_type", "" if len(gpu_types) > 1 else gpu_types[0], "empty: any"
        yield _hardware_setting(cluster, gpu_partition)
    yield from _charge_settings(cluster, partitions, "")
    yield from _task_settings(cluster, partitions)
    if not cluster.limits(partition).has_memory:
        yield "flags", {"mem": ""}, "nodes are configured without memory, so none is requested"


def _hardware_setting(cluster: ClusterFacts, partition: str) -> _Setting:
    """Return the setting that names the GPUs of a partition, if all its GPU nodes fit one description."""
    matches = set()
    for node in cluster.node_types or cluster.nodes:  # only the first list has features
        if node["partition"] == partition:
            features = node.get("features", "").split(",")
            gpu_types = _read_gpu_types(node["gres"])
            matches |= {tuple(list_matching_hardware(gpu_type, features)) for gpu_type in gpu_types}
    if len(matches) > 1:
        return "hardware", "", "NOT SEEN: its GPUs differ. Set gpu_type or constraint, and then this key"
    names = next(iter(matches), ())
    if not names:
        return "hardware", "", "NOT SEEN: a name in configs/hardware, or the file that `doctor` writes"
    if len(names) > 1:
        return "hardware", names[0], f"NOT SEEN: which of {', '.join(names)}. None has less memory than this"
    return "hardware", names[0], "the GPUs, for estimates and budgets"


def _task_settings(cluster: ClusterFacts, partitions: Mapping[str, str]) -> Iterator[_Setting]:
    """Yield a ``max_tasks`` setting if the cluster's limits call for one.

    There is none if a chosen partition allocates whole nodes. Workers are packed onto such nodes, and the
    limit would keep them from filling the nodes.
    """
    if any(_allocates_whole_nodes(cluster, name) for name in partitions.values()):
        return
    partition = partitions.get("cpu_jobs", "")
    account, qos = _choose_charges(cluster, partitions).get("cpu_jobs", Charge("", ""))
    _, max_queued_jobs = cluster.policy(partition, account, qos)
    if max_queued_jobs < math.inf:
        max_tasks = min(DEFAULT_MAX_TASKS, math.ceil(_SHARE_OF_SUBMISSIONS * max_queued_jobs))
        # Nothing is written if the limit on running jobs is the tighter one.
        max_running_jobs = cluster.user_limits(partition, account, qos).max_jobs
        if max_running_jobs >= min(max_queued_jobs, DEFAULT_MAX_TASKS):
            comment = f"you may queue {max_queued_jobs} jobs; for more workers, set max_packed_workers"
            yield "max_tasks", max_tasks, comment
    else:
        array_limit = cluster.array_size()
        are_arrays_disabled = array_limit is not None and array_limit[0] == 0
        if are_arrays_disabled:
            yield "max_tasks", 100, "job arrays are disabled, so every task needs its own sbatch call"


# Recognizing a partition's GPUs, for the key ``hardware``. SLURM knows only the GPU type and the node
# features that the administrators have chosen, such as ``nvidia_a100-sxm4-40gb``, or the type ``a100`` with
# the feature ``hbm40g``.

_OTHER_VARIANTS = re.compile(r"pcie|nvl\b|\dg\.\d+gb")
"""Matches variants that have no hardware file: PCIe cards, and slices of a GPU (MIG)."""
_MEMORY_TOLERANCE = 0.05
"""The share by which a GPU's usable memory may differ from the gigabytes in its name."""


def list_matching_hardware(gpu_type: str, features: Iterable[str]) -> list[str]:
    """Return the hardware descriptions that fit a node's GPUs, the one with the least memory first.

    >>> list_matching_hardware("a100", []), list_matching_hardware("", ["A100", "hbm80g"])
    (['a100-40gb', 'a100-64gb', 'a100'], ['a100'])
    """
    labels = [label.lower() for label in (gpu_type, *features)]
    memory_by_name: dict[str, float] = {}
    for name in named_files("configs/hardware"):
        # The GPU type decides, if there is one. Both mi250 and mi250x name the MI250X.
        model = re.escape(name.partition("-")[0].removesuffix("x"))
        naming = [label for label in labels if re.search(rf"(?<![a-z0-9]){model}x?(?![a-z0-9])", label)]
        if name == "cpu" or not naming or (gpu_type and labels[0] not in naming):
            continue
        if any(_OTHER_VARIANTS.search(label) for label in naming):
            continue
        # Other features may give the memory of the host, so only those about GPUs are read.
        about_gpus = " ".join([*naming, *(label for label in labels if re.search("hbm|gpu|vram", label))])
        sizes = [int(number) for number in re.findall(r"(\d+)gb?(?![a-z])", about_gpus)]
        memory_bytes = load_hardware(name).memory_bytes
        if not sizes or any(abs(memory_bytes / 2**30 - size) <= _MEMORY_TOLERANCE * size for size in sizes):
            memory_by_name[name] = memory_bytes
    return sorted(memory_by_name, key=lambda name: (memory_by_name[name], name))
