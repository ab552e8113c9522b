"""The executor through which the real driver submits its launches to the simulated cluster.

It sizes arrays and packs workers by the rules of the SLURM executor, and counts the SLURM commands that a
real run would call.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from tokenmill.backends.pool.workers import MAX_REPLACEMENTS
from tokenmill.backends.slurm.scripts.arithmetic import NodeSize, PackingRules
from tokenmill.backends.slurm.scripts.script import chunks_of
from tokenmill.errors import ConfigError
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.sites.billing import GPU, Quote, parse_weights
from tokenmill.operations.simulation.cluster import AllocationShape, Cluster
from tokenmill.operations.simulation.tasks import SimulatedJob
from tokenmill.run_folder.jobs.job import Resources


class SimulatedExecutor:
    """An executor that runs tasks on a simulated cluster."""

    name = "simulated"
    queues = True

    def __init__(self, cluster: Cluster, jobs: Mapping[str, SimulatedJob]) -> None:
        self.cluster = cluster
        self.jobs = jobs
        self.poll_seconds = cluster.machines.poll_seconds
        self.settle_seconds = cluster.machines.settle_seconds
        self.calls: Counter[str] = Counter()
        machines = cluster.machines
        self._rules = PackingRules(
            node=NodeSize(
                machines.slots_per_node,
                machines.memory_bytes_per_node,
                machines.gpus_per_node,
                machines.whole_nodes,
            ),
            is_forced=machines.packing == "always",
            max_tasks=machines.max_tasks,
            max_running=machines.max_jobs or math.inf,
            max_nodes=max(1, machines.slots // machines.slots_per_node),
        )

    def count_tasks(self, resources: Resources, num_shards: int) -> int:
        """Return the number of workers for a launch, by the rules of the SLURM executor."""
        if self.cluster.machines.packing == "never":
            return self.num_tasks(resources.tasks_for(num_shards))
        return self._rules.count_tasks(resources, num_shards)

    def bound_workers(self, resources: Resources) -> Resources:
        """Return the resources unchanged, since a scenario puts no limit on requests."""
        return resources

    def num_tasks(self, wanted: int) -> int:
        """Return the wanted number of tasks, capped at the cluster's limit."""
        return min(wanted, self.cluster.machines.max_tasks)

    def free_slots(self) -> int:
        """Return the maximum tasks of a launch, since the scheduler queues tasks that cannot start yet."""
        return self.cluster.machines.max_tasks

    def launch(self, launch: Launch) -> None:
        """Queue a launch's tasks, in job arrays as the SLURM executor would."""
        record_intent(launch, self.name)
        crews = self.cluster.crews
        parents = tuple(crews[parent.token] for parent in launch.after if parent.token in crews)
        crew = self.jobs[launch.folder.job.name].crew(launch, parents)
        crew.shape = self._find_shape(launch, crew.width)
        tasks_per_array = self.cluster.machines.max_array_size * crew.shape.num_tasks
        chunks = chunks_of(launch, tasks_per_array)
        self.calls["sbatch"] += len(chunks)
        is_gang = crew.width > 1  # all its ranks are simulated as one task
        arrays = [(chunk.first_task, 1 if is_gang else chunk.num_tasks) for chunk in chunks]
        self.cluster.submit(crew, arrays)

    def _find_shape(self, launch: Launch, num_ranks: int) -> AllocationShape:
        """Return the size and price of each SLURM job of a launch.

        Raises ``ConfigError`` if the cluster allocates whole nodes and a task does not fit on one.
        """
        resources = launch.asked
        node = self._rules.node
        tasks_per_node_limit = node.count_workers(resources)
        if node.is_whole and not tasks_per_node_limit:
            raise ConfigError(
                "a task is larger than a node of the simulated cluster",
                where=f"job {launch.folder.job.name}",
                got=f"cpus={resources.cpus}, memory_bytes={resources.memory_bytes}, gpus={resources.gpus}",
                fix="--sim-set machines.KEY=VALUE for slots_per_node, memory_bytes_per_node or gpus_per_node",
            )
        # Count the nodes of one SLURM job, and the tasks whose resources it holds, including spare nodes.
        packing = None
        if launch.folder.job.layout == "array" and self.cluster.machines.packing != "never":
            packing = self._rules.pack(resources, launch.num_tasks)
        if packing:
            num_nodes = packing.nodes_per_job
            num_billed_tasks = packing.workers_per_job
        else:
            ranks_per_node = resources.tasks_per_node or max(1, min(tasks_per_node_limit, num_ranks))
            num_nodes = math.ceil(num_ranks / ranks_per_node) + resources.spare_nodes
            num_billed_tasks = num_ranks + resources.spare_nodes * ranks_per_node
        # TRES are SLURM's trackable resources, from which the job is billed. Memory is in MiB.
        tres = {
            "cpu": num_billed_tasks * resources.mean_cpus,
            GPU: num_billed_tasks * resources.mean_gpus,
            "node": num_nodes,
        }
        tres["mem"] = num_billed_tasks * resources.memory_bytes / 2**20
        num_slots = num_billed_tasks if packing else num_ranks
        # With whole nodes, all their cores and GPUs are billed.
        if node.is_whole:
            num_slots = num_nodes * node.cores
            tres |= {"cpu": num_slots, GPU: max(tres[GPU], num_nodes * node.gpus)}
        weights = parse_weights(self.cluster.machines.billing_weights or {"cpu": 1})
        return AllocationShape(
            num_slots=num_slots,
            num_tasks=num_billed_tasks if packing else 1,
            max_replacements=MAX_REPLACEMENTS if packing else 0,
            quote=Quote(tres=tres, site_weights=weights),
        )

    def live(self, launches: Sequence[Launch]) -> set[str]:
        """Return the tokens of the launches that have a running or queued task."""
        self.calls["squeue"] += 1 if launches else 0
        crews = self.cluster.crews
        return {launch.token for launch in launches if launch.token in crews and crews[launch.token].live}

    def tasks_left(self, launch: Launch) -> None:
        """Return None for unknown. The driver needs no list, since simulated tasks start before they die."""

    def ends(self, launch: Launch) -> dict[str, str]:
        """Return the failure class of each dead task of a launch, by its scheduler id."""
        self.calls["sacct"] += 1
        crew = self.cluster.crews.get(launch.token)
        return {f"{launch.token}_{task}": kind for task, kind in crew.ends.items()} if crew else {}

    def end_launch(self, launch: Launch) -> None:
        """Let the children of a complete job start, and take its pending tasks out of the queue."""
        self.cluster.release(launch.token)

    def nudge(self, launches: Sequence[Launch]) -> None:
        """Do nothing: tasks poll by themselves."""

    def cancel(self, launches: Sequence[Launch]) -> None:
        """Cancel all tasks of the given launches."""
        self.calls["scancel"] += len(launches)
        self.cluster.cancel([launch.token for launch in launches])

    def preview(self, launch: Launch) -> list[str]:
        """Return no batch scripts, since a simulation submits none."""
        return []
