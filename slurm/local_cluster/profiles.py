"""Rules of real sites for the local cluster. A centre's go with the site file of the same name."""

from dataclasses import dataclass, field
from typing import Literal, NamedTuple


class Partition(NamedTuple):
    """A partition of a centre."""

    name: str
    nodes: Literal["gpu", "cpu", "service"]
    """The first half of the nodes, the others but the last, or the last."""
    options: str


class NodeType(NamedTuple):
    """The size of a centre's nodes, as SLURM counts it."""

    cpus: int
    megabytes: int
    gpus: int = 0
    threads_per_core: int = 1


@dataclass(frozen=True, kw_only=True)
class Profile:
    """Rules like those of a real site."""

    settings: dict[str, object] = field(default_factory=dict)
    """Lines of slurm.conf."""
    partitions: str = ""
    """Options of every partition."""
    max_time: str = "INFINITE"
    """Of the partitions but ``short``."""
    max_array_tasks: int = 0
    """Tasks of an array; 0: as MaxArraySize allows."""
    has_prolog: bool = False
    """A prolog fails once if the file ``fail-prolog`` is in the cluster's folder, and the job is held."""
    own_partitions: tuple[Partition, ...] = ()
    """Partitions in place of the usual ones."""
    qos: dict[str, str] = field(default_factory=dict)
    """Name of a QOS -> its limits, as sacctmgr takes them."""
    accounts: dict[str, str] = field(default_factory=dict)
    """Name of an account -> options of its users' associations."""
    gpu_feature: str = ""
    """Feature of the nodes with GPUs; the others then have the feature ``cpu``."""
    submit_filter: str = ""
    """File in ``rules`` with which slurmctld checks every job."""
    wrapper: str = ""
    """Program of SLURM that is replaced by the script of its name in ``rules``."""
    gpu_type: str = ""
    """Type of the GPUs."""
    real_nodes: dict[str, NodeType] = field(default_factory=dict)
    """The nodes of ``--real-size``, by their kind in ``Partition.nodes``; service nodes are like cpu's."""
    options: dict[str, object] = field(default_factory=dict)
    """Options of ``start`` that it implies."""


_WHOLE = "OverSubscribe=EXCLUSIVE"
# With `safe`, a job starts only if the hours that are left cover its time limit.
_ENFORCED: dict[str, object] = {
    "AccountingStorageEnforce": "limits,qos,safe",
    "EnforcePartLimits": "ALL",
    "DefMemPerCPU": 4000,
}
_CENTRE: dict[str, object] = {"accounting": True, "nodes": 6, "cpus": 4}

PROFILES = {
    "plain": Profile(),
    "campus": Profile(
        settings={"MaxMemPerCPU": 2000, "EnforcePartLimits": "NO", "JobAcctGatherParams": "OverMemoryKill"},
        partitions=" Hidden=YES",
        max_time="240",
        max_array_tasks=7,
        has_prolog=True,
    ),
    "national": Profile(
        settings={
            "MaxMemPerNode": 12000,
            "EnforcePartLimits": "ALL",
            "AccountingStorageEnforce": "limits,qos",
        },
        max_time="240",
        qos={"normal": "MaxSubmitJobsPerUser=20"},
        accounts={"lab": ""},
        gpu_type="a100",
        options={"accounting": True, "gpus": 2},
    ),
    "minimal": Profile(
        settings={"MaxArraySize": 0, "SelectTypeParameters": "CR_CPU", "DefMemPerCPU": 0},
        options={"memory": 1},
    ),
    "whole-node": Profile(partitions=f" {_WHOLE}", options={"accounting": True}),
    "jean-zay": Profile(
        settings=_ENFORCED,
        real_nodes={
            "cpu": NodeType(80, 160_000, threads_per_core=2),
            "gpu": NodeType(192, 480_000, 4, threads_per_core=2),
        },
        own_partitions=(
            Partition("cpu_p1", "cpu", "Default=YES MaxTime=100:00:00 AllowAccounts=project@cpu"),
            Partition("gpu_p6", "gpu", "MaxTime=100:00:00 AllowAccounts=project@h100"),
            Partition("prepost", "service", "MaxTime=20:00:00"),
        ),
        qos={
            "qos_cpu-t3": "MaxWall=20:00:00",
            "qos_gpu_h100-t3": "MaxWall=20:00:00",
            "qos_gpu_h100-t4": "MaxWall=100:00:00",
        },
        accounts={
            "project@cpu": "qos=qos_cpu-t3 DefaultQOS=qos_cpu-t3",
            "project@h100": "qos=qos_gpu_h100-t3,qos_gpu_h100-t4 DefaultQOS=qos_gpu_h100-t3",
        },
        gpu_feature="h100",
        submit_filter="jean-zay.lua",
        options=_CENTRE | {"gpus": 4},
    ),
    "alps": Profile(
        settings=_ENFORCED,
        real_nodes={"gpu": NodeType(288, 460_000, 4)},
        own_partitions=(Partition("normal", "gpu", f"Default=YES MaxTime=12:00:00 MaxNodes=128 {_WHOLE}"),),
        accounts={"project": ""},
        wrapper="srun",
        options=_CENTRE | {"gpus": 4},
    ),
    "lumi": Profile(
        settings=_ENFORCED,
        real_nodes={
            "cpu": NodeType(256, 229_376, threads_per_core=2),
            "gpu": NodeType(112, 491_520, 8, threads_per_core=2),
        },
        own_partitions=(
            Partition("standard", "cpu", f"MaxTime=2-0 MaxNodes=512 QOS=standard {_WHOLE}"),
            Partition("standard-g", "gpu", f"MaxTime=2-0 MaxNodes=1024 QOS=standard-g {_WHOLE}"),
            Partition("small", "service", "MaxTime=3-0 MaxNodes=4 QOS=small"),
        ),
        qos={
            "standard": "MaxJobsPerUser=100 MaxSubmitJobsPerUser=120",
            "standard-g": "MaxJobsPerUser=200 MaxSubmitJobsPerUser=210",
            "small": "MaxJobsPerUser=200 MaxSubmitJobsPerUser=220",
        },
        accounts={"project": ""},
        options=_CENTRE | {"gpus": 8},
    ),
    "leonardo": Profile(
        settings=_ENFORCED,
        real_nodes={"cpu": NodeType(112, 494_000), "gpu": NodeType(32, 494_000, 4)},
        own_partitions=(
            Partition("dcgp_usr_prod", "cpu", "MaxTime=1-0 QOS=dcgp AllowAccounts=project_0"),
            Partition("boost_usr_prod", "gpu", "MaxTime=1-0 AllowAccounts=project"),
            Partition("lrd_all_serial", "service", "Default=YES MaxTime=4:00:00 MaxNodes=1"),
        ),
        qos={
            "dcgp": "MaxTRESPerJob=node=16 MaxSubmitJobsPerUser=1000",
            "normal": "MaxTRESPerJob=node=64",
            "boost_qos_bprod": "MinTRESPerJob=node=65 MaxTRESPerJob=node=256",
        },
        accounts={"project": "qos=normal,boost_qos_bprod DefaultQOS=normal", "project_0": ""},
        options=_CENTRE | {"gpus": 4},
    ),
    "nersc": Profile(
        settings=_ENFORCED,
        real_nodes={
            "cpu": NodeType(256, 487_802, threads_per_core=2),
            "gpu": NodeType(128, 229_902, 4, threads_per_core=2),
        },
        own_partitions=(
            Partition("regular_cpu", "cpu", f"Default=YES AllowAccounts=project {_WHOLE}"),
            Partition("regular_gpu", "gpu", f"AllowAccounts=project_g {_WHOLE}"),
            Partition("shared_cpu", "service", "MaxNodes=1 AllowAccounts=project"),
        ),
        qos=dict.fromkeys(("regular", "shared"), "MaxWall=2-0 MaxSubmitJobsPerUser=5000"),
        accounts=dict.fromkeys(("project", "project_g"), "qos=regular,shared DefaultQOS=regular"),
        gpu_feature="gpu",
        submit_filter="nersc.lua",
        options=_CENTRE | {"gpus": 4},
    ),
    "tacc": Profile(
        settings=_ENFORCED,
        real_nodes={"cpu": NodeType(144, 237_000), "gpu": NodeType(72, 116_000)},
        own_partitions=(
            Partition("gg", "cpu", f"QOS=gg {_WHOLE}"),
            Partition("gh", "gpu", f"QOS=gh {_WHOLE}"),
        ),
        qos={
            name: f"MaxWall=2-0 MaxJobsPerUser=20 MaxSubmitJobsPerUser=40 {nodes}"
            for name, nodes in [
                ("gg", "MaxTRESPerJob=node=32 MaxTRESPerUser=node=128"),
                ("gh", "MaxTRESPerJob=node=64 MaxTRESPerUser=node=192"),
            ]
        },
        accounts={"project": ""},
        submit_filter="tacc.lua",
        wrapper="sbatch",
        options=_CENTRE,  # SLURM does not know of the GPUs
    ),
}
