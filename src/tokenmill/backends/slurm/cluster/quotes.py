"""Predict the resources that SLURM will allocate and bill for a batch script.

Such a prediction is a *quote*. Quotes give the cost estimates before a run, and are stored with each
submission for its bill. Amounts are in SLURM's trackable resources (TRES): cpu, mem, node, gres/gpu and
billing.

The job's size is read from the script's ``#SBATCH`` lines, just as SLURM reads it. Spare nodes, packed and
shared allocations, and the site's extra flags are thus all counted in the same way.
"""

import contextlib
import functools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import MEGABYTE, ClusterFacts, count_gpus
from tokenmill.backends.slurm.cluster.nodes import count_nodes, node_size
from tokenmill.backends.slurm.commands.accounting import SlurmAccounting
from tokenmill.backends.slurm.commands.headers import read_headers, read_token
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize
from tokenmill.backends.slurm.scripts.script import parts_of
from tokenmill.base.environment import variable
from tokenmill.errors import SubmissionError, TokenmillError
from tokenmill.executors.sites.billing import (
    GPU,
    QUOTE_JSON,
    STARTED_JSON,
    Quote,
    parse_tres,
    parse_weights,
    split_pairs,
    weigh,
)
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.submissions import STATUS_SECONDS
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.jobs.job import Resources


def quote_script(
    script: str, resources: Resources | None, site: Site, cluster: ClusterFacts, *, is_least: bool = False
) -> list[Quote]:
    """Return one quote for each component of a (possibly heterogeneous) batch script.

    ``resources`` is the job's request, or None for a controller job. If SLURM can choose between node types,
    the quote is for the most likely type, or with ``is_least`` a lower bound over all types.
    """
    headers = read_headers(script)
    if resources is None:
        return [_quote(headers[0], Resources(), site.for_controller(), cluster, is_least=is_least)]
    parts = parts_of(resources)
    if len(headers) < len(parts):  # all parts run on the same kind of node
        parts = (max(parts, key=lambda part: part.gpus),)
    quotes = []
    for flags, part in zip(headers, parts, strict=True):
        task = Resources(cpus=part.cpus, gpus=part.gpus, memory_bytes=part.memory_bytes)
        part_site = site.for_kind(has_gpus=part.gpus > 0, section=resources.section)
        quotes.append(_quote(flags, task, part_site, cluster, is_least=is_least))
    return quotes


def record_quotes(folder_url: str, quotes: Sequence[Quote]) -> None:
    """Store a submission's quotes, so that its bill needs neither the site file nor the cluster."""
    data = storage.dump_json([asdict(quote) for quote in quotes])
    storage.write_atomic(storage.join(folder_url, QUOTE_JSON), data)


def record_controller_start(run_url: str) -> None:
    """Record when this controller job started, to estimate its cost on clusters without accounting."""
    token = read_token(variable("SLURM_JOB_NAME"))
    url = storage.join(run_url, "controllers", token)
    with contextlib.suppress(TokenmillError, OSError):  # the driver reports an outage of the storage
        if storage.exists(storage.join(url, QUOTE_JSON)):
            storage.publish_once(storage.join(url, STARTED_JSON), storage.dump_json({"token": token}))


def _quote(
    flags: Mapping[str, str], task: Resources, site: Site, cluster: ClusterFacts, *, is_least: bool
) -> Quote:
    """Return the quote for one component of a batch script, given its sbatch flags."""
    partition = (flags.get("partition") or cluster.default_partition).partition(",")[0]
    site = replace(site, partition=partition, constraint=flags.get("constraint", ""))
    node = node_size(site, cluster, task)
    if flags.get("exclusive") == "":  # --exclusive without a value
        node = replace(node, is_whole=True)
    if node.is_whole and not node.cores:
        warn_once(
            f"cost estimates are too low: site {site.name} allocates whole nodes of unknown size; "
            "set cores_per_node"
        )
    if is_least:
        tres = _allocate_least(flags, [node, *count_nodes(site, cluster, task)], task)
    else:
        tres = _allocate(flags, node, task)
    tres = with_billing(tres, partition, site, cluster)
    tres["billing"] = int(tres["billing"])  # SLURM truncates it
    config = cluster.config if cluster.partitions else {}  # a dry run may be away from the cluster
    account = flags.get("account", "")
    usage_factor = 1.0
    if "slurmdbd" in config.get("AccountingStorageType", ""):
        qos = flags.get("qos") or cluster.default_qos(partition, account) or "normal"
        usage_factor = _read_usage_factors(cluster).get(qos, 1.0)
    last_index = re.match(r"0-(\d+)", flags.get("array", ""))
    return Quote(
        tres=tres,
        num_jobs=int(last_index[1]) + 1 if last_index else 1,
        account=account,
        site_weights=parse_weights(site.billing_weights),
        priority_flags=config.get("PriorityFlags", ""),
        usage_factor=usage_factor,
        has_gpu_accounting=GPU in config.get("AccountingStorageTRES", "").split(","),
    )


def _read_flag_number(flags: Mapping[str, str], name: str) -> int:
    """Return the first number in a flag value such as ``4``, ``a100:4`` or ``4-8``, or 0 if unset."""
    match = re.match(r"\d+", flags.get(name, "").rpartition(":")[2])
    return int(match[0]) if match else 0


def _allocate(flags: Mapping[str, str], node: NodeSize, task: Resources) -> dict[str, float]:
    """Return the TRES that SLURM allocates to one job with these sbatch flags."""
    flag = functools.partial(_read_flag_number, flags)
    # Each amount comes from the first of its possible flags that is set.
    num_tasks = flag("ntasks") or (flag("nodes") or 1) * (flag("ntasks-per-node") or 1)
    tasks_per_node = flag("ntasks-per-node") or max(1, node.count_workers(task))
    num_nodes = flag("nodes") or math.ceil(num_tasks / tasks_per_node)
    gpus_per_node = flag("gpus-per-node") or count_gpus(flags.get("gres", ""))
    gpus = flag("gpus") or num_tasks * flag("gpus-per-task") or num_nodes * gpus_per_node
    gpus = gpus or num_tasks * task.gpus  # a site may give GPUs without a flag
    cpus = gpus * flag("cpus-per-gpu") or num_tasks * (flag("cpus-per-task") or 1)
    if node.is_whole:  # sbatch(1), --exclusive: all CPUs and GRES, but only the memory that is asked for
        cpus = max(cpus, num_nodes * node.cores)
        gpus = max(gpus, num_nodes * node.gpus)
    megabytes = 0.0
    for name, multiplier in (("mem", num_nodes), ("mem-per-cpu", cpus), ("mem-per-gpu", gpus)):
        megabytes += multiplier * parse_tres(f"mem={flags.get(name, '')}").get("mem", 0.0)
    # With --mem=0, or with a whole node and no memory flag, count all of the nodes' memory.
    if not megabytes and (node.is_whole or "mem" in flags):
        megabytes = num_nodes * node.memory_bytes / MEGABYTE
    return {"cpu": cpus, "mem": megabytes, "node": num_nodes, GPU: gpus}


def _allocate_least(flags: Mapping[str, str], nodes: Sequence[NodeSize], task: Resources) -> dict[str, float]:
    """Return the minimum of each TRES over all node types. ``nodes[0]`` is the most likely type."""
    if "mem-per-cpu" not in flags:  # SLURM does not know a task's memory
        task = replace(task, memory_bytes=0)
    allocations = []
    fitting_nodes = [node for node in nodes if node.count_workers(task)]
    for node in fitting_nodes or nodes[:1]:
        is_size_unknown = not node.cores or (task.gpus and not node.gpus)
        # If the node's size is unknown, all tasks might fit on one node.
        default_flags = {"nodes": "1"} if is_size_unknown and "ntasks-per-node" not in flags else {}
        node_type = replace(node, is_whole=nodes[0].is_whole)
        allocations.append(_allocate({**default_flags, **flags}, node_type, task))
    return {name: min(tres[name] for tres in allocations) for name in allocations[0]}


def with_billing(
    tres: dict[str, float], partition: str, site: Site, cluster: ClusterFacts
) -> dict[str, float]:
    """Return ``tres`` plus the entries that SLURM derives: the typed GPU count and ``billing``."""
    if site.gpu_type:
        tres = tres | {f"{GPU}:{site.gpu_type.lower()}": tres[GPU]}
    priority_flags = cluster.config.get("PriorityFlags", "") if cluster.partitions else ""
    weights = parse_weights(split_pairs(cluster.partitions.get(partition, {}).get("TRESBillingWeights", "")))
    return tres | {"billing": weigh(tres, weights, priority_flags)}


@functools.lru_cache(maxsize=8)
def _read_usage_factors(cluster: ClusterFacts) -> dict[str, float]:
    """Return the UsageFactor of each QOS. The query runs once per ``ClusterFacts``."""
    try:
        return SlurmAccounting(STATUS_SECONDS).query_usage_factors()
    except SubmissionError as error:
        warn_once(f"cost estimates assume a UsageFactor of 1 for every QOS: {error.what}")
        return {}
