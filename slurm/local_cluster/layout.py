"""Options of a local cluster, and its configuration files as pure functions of them.

    Cluster ──files()──> {"etc/slurm.conf": text, "etc/n1/mpi.conf": text, "env.sh": text, ...}

All daemons of a cluster listen on loopback, at ports counted from one base, and keep everything below one
folder, so that several clusters live side by side and nothing in /etc is read or written. With ``hosts``, the
daemons run on separate hosts instead (machines.py), which see that folder as CLUSTER_MOUNT.
"""

import getpass
import shlex
from dataclasses import dataclass
from pathlib import Path

from profiles import PROFILES, Profile

PORTS_PER_CLUSTER = 200
MAX_NODES = 180
_FIRST_NODE_PORT = 10
_REAL_COUNTS = {"gpu": 520, "cpu": 256, "service": 4}
"""Nodes of each kind with ``real_size``: enough for the largest shipped recipe at one GPU a node."""
CHECKOUT = Path(__file__).resolve().parents[2]
RULES = Path(__file__).resolve().with_name("rules")

# of separate hosts
LOGIN_HOSTS = ("login", "login2")
CARDS = ("eth0", "ib0")
ACCOUNTS = {"user1": 2001, "user2": 2002}
GROUP_ID = 2000
CLUSTER_MOUNT = Path("/srv/cluster")
NFS = Path("/srv/nfs")
SCRATCH = Path("/srv/scratch")


def default_folder() -> Path:
    """Default folder of a user's cluster."""
    return Path("/var/tmp") / f"tokenmill-slurm-{getpass.getuser()}"  # noqa: S108 - per user, mode checked by munge


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """A SLURM cluster on one machine."""

    folder: Path
    """Holds configuration, logs, sockets, state."""
    host: str
    """Short name of this machine."""
    user: str
    """User that runs the daemons."""
    port: int
    """First port; see PORTS_PER_CLUSTER."""
    nodes: int = 4
    """Number of slurmd."""
    cpus: int = 8
    """CPUs that each node pretends to have."""
    memory: int = 16000
    """Megabytes that each node pretends to have."""
    gpus: int = 0
    """Pretended GPUs of each node in the first half of the nodes."""
    max_array_size: int = 1001
    """MaxArraySize: the largest array index is one less."""
    accounting: bool = False
    """Run a database and slurmdbd, so that sacct answers."""
    slurmd_timeout: int = 15
    """Seconds of silence after which a node is DOWN."""
    message_timeout: int = 20
    """Seconds that programs and daemons wait for an answer."""
    gpu_device: str = ""
    """Path prefix of the devices that represent GPUs; empty: GPUs are only counted."""
    profile: str = "plain"
    """Name in PROFILES."""
    member: str = ""
    """A further user of the profile's accounts."""
    hosts: bool = False
    """Every node is a separate host, and so are two login hosts."""
    name_cache_seconds: int = 30
    """Seconds for which the NFS of a separate host remembers that a name is missing."""
    shared: tuple[str, ...] = ()
    """Folders of this machine that separate hosts see read-only, also below /home, /root or /tmp."""
    binds_own_name: bool = False
    """The machine's name resolves to 127.0.0.1, so SLURM's own options keep it on loopback."""
    real_size: bool = False
    """A centre's nodes have their real size and number hundreds, but have no slurmd, so that no job runs."""

    @property
    def rules(self) -> Profile:
        """Its profile."""
        return PROFILES[self.profile]

    @property
    def socket(self) -> Path:
        """Socket of munged."""
        return self.local / "run/munge.sock"

    @property
    def mounted(self) -> Path:
        """The cluster's folder as its daemons see it."""
        return CLUSTER_MOUNT if self.hosts else self.folder

    @property
    def local(self) -> Path:
        """Folder of sockets, pid files and spools; that of a separate host is lost in a reboot."""
        return Path("/run/cluster") if self.hosts else self.folder

    @property
    def host_names(self) -> list[str]:
        """Names of the separate hosts; the first has slurmctld."""
        return [*LOGIN_HOSTS, *self.names]

    def address_of(self, host: str, card: str = CARDS[0]) -> str:
        """Address of a network card of a separate host."""
        return f"10.77.{CARDS.index(card)}.{self.host_names.index(host) + 1}"

    @property
    def names(self) -> list[str]:
        """Names of the nodes that have a slurmd."""
        if self.real_size:
            return []
        return [f"n{i + 1}" for i in range(self.nodes)]

    @property
    def gpu_nodes(self) -> int:
        """Number of nodes, counted from the first, that have GPUs."""
        return (self.nodes + 1) // 2 if self.gpus else 0

    def port_of(self, daemon: str) -> int:
        """Port of ``slurmctld``, ``slurmdbd``, ``mariadb`` or of a node by its name."""
        fixed = {"slurmctld": 0, "slurmdbd": 1, "mariadb": 2}
        place = fixed[daemon] if daemon in fixed else _FIRST_NODE_PORT + self.names.index(daemon)
        return self.port + place

    @property
    def ports(self) -> list[int]:
        """Every port that the cluster listens on."""
        database = ["slurmdbd", "mariadb"] if self.accounting else []
        return [self.port_of(name) for name in ["slurmctld", *database, *self.names]]


def _lines(settings: dict[str, object]) -> str:
    return "".join(f"{key}={value}\n" for key, value in settings.items())


def _identity(cluster: Cluster) -> dict[str, object]:
    at = cluster.mounted
    login = LOGIN_HOSTS[0]
    controller = f"{login}({cluster.address_of(login)})" if cluster.hosts else f"{cluster.host}(127.0.0.1)"
    return {
        "ClusterName": "tokenmill",
        "SlurmctldHost": controller,
        "SlurmctldPort": cluster.port_of("slurmctld"),
        "SlurmUser": cluster.user,
        "SlurmdUser": cluster.user,
        "AuthType": "auth/munge",
        "CredType": "cred/munge",
        # a requeued job starts again only when its old credential has expired, after two minutes by default
        "AuthInfo": f"socket={cluster.socket},cred_expire=5",
        "StateSaveLocation": at / "state",
        "SlurmdSpoolDir": cluster.local / "spool/%n",
        "SlurmctldPidFile": cluster.local / "run/slurmctld.pid",
        "SlurmdPidFile": cluster.local / "run/slurmd.%n.pid",
        "SlurmctldLogFile": at / "log/slurmctld.log",
        "SlurmdLogFile": at / "log/slurmd.%n.log",
        "PlugStackConfig": at / "etc/plugstack.conf",
        "MailProg": "/bin/true",
    }


def _binding(cluster: Cluster) -> dict[str, object]:
    """Without these options SLURM listens on every interface, whatever NodeAddr is."""
    return {"CommunicationParameters": "NoCtldInAddrAny,NoInAddrAny"} if cluster.binds_own_name else {}


def _behaviour(cluster: Cluster) -> dict[str, object]:
    scheduler = ["batch_sched_delay=0", "sched_min_interval=0", "sched_interval=2", "bf_interval=3"]
    scheduler += [
        "default_queue_depth=10000",
        f"max_array_tasks={cluster.rules.max_array_tasks or cluster.max_array_size}",
    ]
    scheduler += [] if cluster.rules.has_prolog else ["nohold_on_prolog_fail"]
    return {
        # no cgroups: they need root and the host's consent
        "ProctrackType": "proctrack/linuxproc",
        "TaskPlugin": "task/none",
        "JobAcctGatherType": "jobacct_gather/linux",
        "JobAcctGatherFrequency": "task=2",
        "SelectType": "select/cons_tres",
        "SelectTypeParameters": "CR_CPU_Memory",
        "SlurmdParameters": "config_overrides",  # believe this file, not the hardware
        "SwitchType": "switch/none",
        "MpiDefault": "none",
        "GresTypes": "gpu",
        "SchedulerType": "sched/backfill",
        "SchedulerParameters": ",".join(scheduler),
        "PreemptType": "preempt/partition_prio",
        "PreemptMode": "REQUEUE",
        "SlurmctldParameters": "preempt_send_user_signal",
        "ReturnToService": 2,
        "SlurmctldTimeout": 30,
        "SlurmdTimeout": cluster.slurmd_timeout,
        "MessageTimeout": cluster.message_timeout,
        "BatchStartTimeout": 15,
        "UnkillableStepTimeout": 30,
        "KillWait": 5,
        "InactiveLimit": 0,
        "MinJobAge": 600,
        "JobRequeue": 1,
        "MaxArraySize": cluster.max_array_size,
        "MaxJobCount": 100000,
        "DefMemPerCPU": 100,
    }


def _accounting(cluster: Cluster) -> dict[str, object]:
    if not cluster.accounting:
        return {"AccountingStorageType": "accounting_storage/none"}
    return {
        "AccountingStorageType": "accounting_storage/slurmdbd",
        "AccountingStorageHost": "127.0.0.1",
        "AccountingStoragePort": cluster.port_of("slurmdbd"),
        # clients of slurmdbd take the munge socket from here, not from AuthInfo
        "AccountingStoragePass": cluster.socket,
        "AccountingStorageTRES": "gres/gpu",
        "AccountingStoreFlags": "job_env,job_script",  # what jobs see is on record, as on many clusters
    }


def _nodes(cluster: Cluster) -> str:
    size = f"CPUs={cluster.cpus} RealMemory={cluster.memory}"
    lines = []
    for i, name in enumerate(cluster.names):
        gres = (
            f" Gres=gpu:{cluster.rules.gpu_type}:{cluster.gpus}".replace("::", ":")
            if i < cluster.gpu_nodes
            else ""
        )
        if cluster.rules.gpu_feature:
            gres += f" Features={cluster.rules.gpu_feature if i < cluster.gpu_nodes else 'cpu'}"
        host, address = (name, cluster.address_of(name)) if cluster.hosts else (cluster.host, "127.0.0.1")
        place = f"NodeHostname={host} NodeAddr={address} Port={cluster.port_of(name)}"
        lines.append(f"NodeName={name} {place} {size} State=UNKNOWN{gres}\n")
    return "".join(lines)


def _own_partitions(cluster: Cluster) -> str:
    half = (cluster.nodes + 1) // 2
    nodes = {"gpu": cluster.names[:half], "cpu": cluster.names[half:-1], "service": cluster.names[-1:]}
    return "".join(
        f"PartitionName={each.name} Nodes={','.join(nodes[each.nodes])} PreemptMode=OFF {each.options}\n"
        for each in cluster.rules.own_partitions
    )


def _real_nodes_and_partitions(cluster: Cluster) -> str:
    """Lines for cloud nodes that are powered down: slurmctld fits jobs to them, but never contacts them."""
    rules = cluster.rules
    lines = []
    for name, kind, options in rules.own_partitions:
        node = rules.real_nodes["gpu" if kind == "gpu" else "cpu"]
        names = f"{kind}[1-{_REAL_COUNTS[kind]}]"
        size = f"Sockets=1 CoresPerSocket={node.cpus // node.threads_per_core}"
        size += f" ThreadsPerCore={node.threads_per_core} RealMemory={node.megabytes}"
        if node.gpus:
            size += f" Gres=gpu:{node.gpus}"
        if rules.gpu_feature:
            size += f" Features={rules.gpu_feature if kind == 'gpu' else 'cpu'}"
        addresses = ",".join(["127.0.0.1"] * _REAL_COUNTS[kind])
        port = cluster.port + _FIRST_NODE_PORT
        lines.append(f"NodeName={names} {size} State=CLOUD Port={port} NodeAddr={addresses}\n")
        share = f"DefMemPerCPU={node.megabytes // node.cpus}"
        lines.append(f"PartitionName={name} Nodes={names} PreemptMode=OFF {share} {options}\n")
    return "".join(lines)


def _partitions(cluster: Cluster) -> str:
    if cluster.rules.own_partitions:
        return _own_partitions(cluster)
    every = f"n[1-{cluster.nodes}]"
    rows = [
        ("cpu", every, "Default=YES MaxTime=INFINITE PriorityTier=10 PreemptMode=OFF"),
        ("low", every, "MaxTime=INFINITE PriorityTier=1 PreemptMode=REQUEUE GraceTime=10"),
        ("high", every, "MaxTime=INFINITE PriorityTier=100 PreemptMode=OFF"),
        ("short", every, "MaxTime=1 PriorityTier=10 PreemptMode=OFF"),
    ]
    if cluster.gpus:
        rows.append(("gpu", f"n[1-{cluster.gpu_nodes}]", "MaxTime=INFINITE PriorityTier=10 PreemptMode=OFF"))
    lines = (
        f"PartitionName={name} Nodes={nodes} {rest}{cluster.rules.partitions}\n" for name, nodes, rest in rows
    )
    return "".join(lines).replace("INFINITE", cluster.rules.max_time)


def slurm_conf(cluster: Cluster) -> str:
    """Text of slurm.conf; sources: slurm.conf(5) of Slurm 22.05."""
    settings = {**_identity(cluster), **_behaviour(cluster), **_accounting(cluster), **cluster.rules.settings}
    settings |= _binding(cluster)
    settings |= {"Prolog": cluster.mounted / "etc/prolog.sh"} if cluster.rules.has_prolog else {}
    if cluster.rules.submit_filter:
        settings["JobSubmitPlugins"] = "lua"
    if cluster.real_size:
        settings |= {"SuspendProgram": "/bin/true", "ResumeProgram": "/bin/true", "SuspendTime": 3600}
        settings["SelectTypeParameters"] = "CR_Core_Memory"
        settings["PrivateData"] = "cloud"  # sinfo 22.05 hides such nodes without it
        return _lines(settings) + _real_nodes_and_partitions(cluster)
    return _lines(settings) + _nodes(cluster) + _partitions(cluster)


def slurmdbd_conf(cluster: Cluster) -> str:
    """Text of slurmdbd.conf, whose file only its owner may read."""
    return _lines(
        {
            "AuthType": "auth/munge",
            "AuthInfo": f"socket={cluster.socket}",
            "DbdHost": cluster.host,
            "DbdAddr": "127.0.0.1",
            "DbdPort": cluster.port_of("slurmdbd"),
            "SlurmUser": cluster.user,
            "LogFile": cluster.folder / "log/slurmdbd.log",
            "PidFile": cluster.folder / "run/slurmdbd.pid",
            "StorageType": "accounting_storage/mysql",
            "StorageHost": "127.0.0.1",
            "StoragePort": cluster.port_of("mariadb"),
            "StorageUser": "slurm",
            "StoragePass": "slurm",
            "StorageLoc": "slurm_acct",
            **_binding(cluster),
        }
    )


def database_changes(cluster: Cluster) -> list[str]:
    """Commands of sacctmgr that add the cluster, and the profile's QOS, accounts and users."""
    changes = ["add cluster tokenmill"]
    for name, limits in cluster.rules.qos.items():
        changes.append(f"modify qos normal set {limits}" if name == "normal" else f"add qos {name} {limits}")
        if cluster.real_size:  # a job beyond a limit would otherwise be queued, and look like any other
            changes.append(f"modify qos {name} set Flags=DenyOnLimit")
    users = ",".join(sorted({cluster.user, cluster.member or cluster.user}))
    for name, options in cluster.rules.accounts.items():
        changes += [f"add account {name}", f"add user {users} account={name} {options}"]
    return changes


def gres_conf(cluster: Cluster) -> str:
    """Text of gres.conf; with devices, SLURM sets CUDA_VISIBLE_DEVICES."""
    if not cluster.gpus or cluster.real_size:
        return ""
    device = f" File={cluster.gpu_device}[0-{cluster.gpus - 1}]" if cluster.gpu_device else ""
    kind = f" Type={cluster.rules.gpu_type}" if cluster.rules.gpu_type else ""
    return f"NodeName=n[1-{cluster.gpu_nodes}] Name=gpu{kind} Count={cluster.gpus}{device}\n"


def env_sh(cluster: Cluster) -> str:
    """Text of the file to source before sbatch, srun or squeue; with separate hosts, before ``hosts``."""
    if cluster.hosts:
        program = shlex.quote(str(CHECKOUT / "slurm/local_cluster/hosts"))
        return f'hosts() {{ {program} --folder {cluster.folder} "$@"; }}\n'
    wrappers = f'export PATH="{cluster.folder}/bin:$PATH"\n' if cluster.rules.wrapper else ""
    return wrappers + (
        f"export SLURM_CONF={cluster.folder}/etc/slurm.conf\n"
        'case ":$PATH:" in *:/usr/sbin:*) ;; *) export PATH="$PATH:/usr/sbin" ;; esac\n'
        "# the nodes share one host, so ranks must meet over loopback and not through shared memory\n"
        "export GLOO_SOCKET_IFNAME=lo OMPI_MCA_pml=ob1 OMPI_MCA_btl=tcp,self OMPI_MCA_btl_tcp_if_include=lo\n"
    )


def host_files(cluster: Cluster, host: str) -> dict[str, str]:
    """Files of a separate host's /etc that differ from the machine's: name -> text."""
    names = ["127.0.0.1 localhost", f"127.0.1.1 {host}"]  # as Debian and Ubuntu write it
    names += [f"{cluster.address_of(other)} {other}" for other in cluster.host_names if other != host]
    names += [f"{cluster.address_of(other, CARDS[1])} {other}-ib" for other in cluster.host_names]
    users = ["root:x:0:0::/root:/bin/sh", "nobody:x:65534:65534::/:/bin/false"]
    users += [f"{user}:x:{number}:{GROUP_ID}::/home/{user}:/bin/bash" for user, number in ACCOUNTS.items()]
    lines = {
        "hosts": names,
        "passwd": users,
        "group": ["root:x:0:", f"lab:x:{GROUP_ID}:"],
        "nsswitch.conf": ["passwd: files", "group: files", "hosts: files"],
    }
    return {name: "\n".join(text) + "\n" for name, text in lines.items()}


def files(cluster: Cluster) -> dict[str, str]:
    """Every configuration file: path below the cluster's folder -> text."""
    shared = {
        "slurm.conf": slurm_conf(cluster),
        "gres.conf": gres_conf(cluster),
        "cgroup.conf": "CgroupPlugin=cgroup/v1\n",
        "plugstack.conf": "",
    }
    out = {f"etc/{name}": text for name, text in shared.items()}
    for host in cluster.host_names if cluster.hosts else ():
        out |= {f"hosts/{host}/etc/{name}": text for name, text in host_files(cluster, host).items()}
    # one folder each, as PMIx needs a temporary folder of its own on every node
    for node in () if cluster.hosts else cluster.names:
        out |= {f"etc/{node}/{name}": text for name, text in shared.items()}
        out[f"etc/{node}/mpi.conf"] = f"PMIxCliTmpDirBase={cluster.folder}/spool/{node}.pmix\n"
    if cluster.rules.has_prolog:
        out["etc/prolog.sh"] = f"#!/bin/sh\n! /bin/rm {cluster.mounted}/fail-prolog\n"
    if name := cluster.rules.submit_filter:
        out["etc/job_submit.lua"] = (RULES / name).read_text() + (RULES / "job_submit.lua").read_text()
    if program := cluster.rules.wrapper:
        out[f"bin/{program}"] = (RULES / f"{program}.sh").read_text()
    if cluster.accounting:
        out["etc/slurmdbd.conf"] = slurmdbd_conf(cluster)
    return out | {"env.sh": env_sh(cluster)}
