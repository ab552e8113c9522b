"""A first site file, generated from a cluster's SLURM configuration."""

import json
import math
import re
from collections.abc import Iterator
from typing import Any

from tokenmill.executors.backends.slurm.limits import ClusterFacts
from tokenmill.executors.sites.site import Site

__all__ = ["site_text"]

_SHARE_OF_SUBMISSIONS = 0.5
"""Share of a user's job limit for one launch; the rest is for downstream jobs."""


def site_text(cluster: ClusterFacts) -> str:
    """YAML, with the limits and the other choices in comments; raises SubmissionError without a cluster."""
    config = cluster.config
    lines = [f"# Cluster {config.get('ClusterName')}, SLURM {config.get('SLURM_VERSION')}. Its partitions:"]
    lines += [f"#   {name}: {_describe(cluster, name)}" for name in cluster.partitions]
    lines += [f"{key}: {json.dumps(value)}  # {note}" for key, value, note in _settings(cluster)]
    return "\n".join([*lines, "setup: []  # shell lines before every task, such as module load cuda", ""])


def _gpu_types(cluster: ClusterFacts, partition: str) -> set[str]:
    """GPU types of a partition; an empty string for GPUs without a type."""
    gres = ",".join(each["gres"] for each in cluster.nodes if each["partition"] == partition)
    return set(re.findall(r"\bgpu:(?:([^:,(]+):)?\d+", gres))


def _describe(cluster: ClusterFacts, name: str) -> str:
    limits, settings = cluster.limits(name), cluster.partitions[name]
    notes = ["no time limit" if limits.seconds == math.inf else f"{limits.seconds / 60:.0f} minutes"]
    sizes = {"task": limits.memory_bytes, "CPU": limits.memory_per_cpu_bytes} if limits.has_memory else {}
    notes += [f"{size / 1e9:.1f} GB a {what}" for what, size in sizes.items() if size < math.inf]
    notes += [f"GPUs {kind}".strip() for kind in sorted(_gpu_types(cluster, name))]
    defaults = {"Hidden": "NO", "PreemptMode": "OFF", "GraceTime": "0", "State": "UP"}
    defaults |= dict.fromkeys(("AllowAccounts", "AllowGroups", "AllowQos"), "ALL")
    notes += [
        f"{key}={settings[key]}" for key, value in defaults.items() if settings.get(key, value) != value
    ]
    return ", ".join(notes)


def _settings(cluster: ClusterFacts) -> Iterator[tuple[str, Any, str]]:
    """Key, value and comment."""
    accounts = sorted({each["account"] for each in cluster.associations})
    usable = [
        name
        for name, each in cluster.partitions.items()
        if each.get("State") == "UP" and {"ALL", *accounts} & {*each.get("AllowAccounts", "ALL").split(",")}
    ]
    partition = cluster.default_partition or next(iter(usable), "")
    yield "partition", partition, "for jobs without GPUs"
    if with_gpus := [name for name in usable if _gpu_types(cluster, name)]:
        chosen = min(with_gpus, key=lambda name: ("gpu" not in name, name != partition))
        gpu_types = sorted(_gpu_types(cluster, chosen))
        yield "gpu_partition", chosen, f"of {', '.join(with_gpus)}"
        yield "gpu_type", "" if gpu_types[1:] else gpu_types[0], "empty: any"
    if accounts:
        yield "account", "" if accounts[1:] else accounts[0], f"of {', '.join(accounts)}; empty: your default"
        qualities = sorted({name for each in cluster.associations for name in each["qos"].split(",")})
        yield "qos", "", f"of {', '.join(qualities)}; empty: your default"
    if (jobs := cluster.policy(partition, "", "")[1]) < math.inf:
        tasks = min(Site.max_tasks, math.ceil(_SHARE_OF_SUBMISSIONS * jobs))
        yield "max_tasks", tasks, f"you may queue {jobs} jobs, array tasks included"
    elif (arrays := cluster.array_size()) and not arrays[0]:
        yield "max_tasks", 100, "there are no arrays, so every task is a call of sbatch"
    if not cluster.limits(partition).has_memory:
        yield "flags", {"mem": ""}, "nodes are configured without memory, so none is requested"
