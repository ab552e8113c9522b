"""The faults of the soak test. Each acts as the world and its administrators, and types no tokenmill command.

A fault returns when it is over and repaired, with the host that it hit.
"""

import contextlib
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tools.faults.soak.observers import HOST, Webhook
from tools.lib.hosts import QueuedJob
from tools.lib.long_run import HOME, LongRun, Step, StuckError

__all__ = ["DEFAULT_KINDS", "KINDS", "LOSS_SPIKE", "Kind", "World", "plan_faults"]

STORAGE_SECONDS = 60.0
QUOTA_SECONDS = 15.0
REBOOT_SECONDS = 5.0
SLURMCTLD_REBOOT_SECONDS = 90.0
"""Long enough for an alert, as the reboot of a real server is."""
MAX_ALERT_SECONDS = 45.0
LOSS_SPIKE = "loss_spike"


@dataclass(frozen=True, kw_only=True)
class World:
    """All that a fault acts on."""

    run: LongRun
    webhook: Webhook
    generator: random.Random

    def choose_rank(self, avoided_host: str = "") -> Step:
        """The last step of a random rank."""
        last = [self.run.steps(rank)[-1] for rank in (0, 1)]
        return self.generator.choice([step for step in last if step.host != avoided_host])

    def job(self, name: str) -> QueuedJob:
        """The running job of the gang (``train``) or of the controller (``job``), once there is one."""
        found: list[QueuedJob | None] = [None]

        def is_running() -> bool:
            found[0] = self.run.running_job(name)
            return found[0] is not None

        self.run.wait_for(f"a running {'gang' if name == 'train' else 'controller'}", is_running)
        assert found[0] is not None
        return found[0]


def _await_alert(world: World, kind: str, began: float, host: str = "") -> None:
    """Wait for the alert of a fault that stops no step, so that it cannot be taken for the next one's."""
    with contextlib.suppress(StuckError):  # the row of the alert reports it
        world.run.wait_for("an alert", lambda: world.webhook.find(kind, began, host=host), MAX_ALERT_SECONDS)


# ranks and nodes


def _signal_rank(world: World, name: str) -> str:
    rank = world.choose_rank()
    world.run.hosts.signal(rank.host, rank.pid, name)
    world.run.wait_for_restart(rank)
    return rank.host


def killed_rank(world: World) -> str:
    """A rank is killed, as by the kernel when memory runs out."""
    return _signal_rank(world, "KILL")


def frozen_rank(world: World) -> str:
    """A rank stops and never continues."""
    return _signal_rank(world, "STOP")


def _crash(world: World, host: str) -> str:
    before = world.run.steps()[-1]
    world.run.hosts.crash(host)
    world.run.wait_for_restart(before)
    world.run.hosts.boot(host)
    return host


def node_crash(world: World) -> str:
    """The node of a rank loses its power, and is booted when the gang steps again."""
    return _crash(world, world.choose_rank(avoided_host=world.job("train").batch_host).host)


def batch_host_crash(world: World) -> str:
    """The node of the batch script loses its power."""
    return _crash(world, world.job("train").batch_host)


def broken_gpu(world: World) -> str:
    """Every step on a node raises an ECC error, for the rest of the run or until another GPU breaks."""
    rank = world.choose_rank()
    for earlier in list(world.run.world.glob("broken/*")):
        earlier.unlink()
    (world.run.world / "broken" / rank.host).touch()
    world.run.wait_for_restart(rank)
    return rank.host


def slow_node(world: World) -> str:
    """A node is slow until an alert names it, whereupon an administrator repairs it."""
    host = world.choose_rank().host
    began = time.time()
    mark = world.run.world / "slow" / host
    mark.touch()
    _await_alert(world, "straggler", began, host)
    mark.unlink()
    return host


def partition(world: World) -> str:
    """A node loses the network and the file server; its rank returns when the gang steps without it."""
    rank = world.choose_rank()
    world.run.hosts.cut(rank.host)
    world.run.wait_for_restart(rank)
    world.run.hosts.reconnect(rank.host)
    return rank.host


# storage and code


def _break_storage(world: World, fault: str, seconds: float) -> str:
    hosts = world.run.hosts
    hosts.set_storage(fault, hosts.cluster.host_names)
    time.sleep(seconds)
    hosts.set_storage("", hosts.cluster.host_names)
    return ""


def storage_away(world: World) -> str:
    """Every call of NFS fails with EIO on all hosts, for a minute."""
    return _break_storage(world, "eio", STORAGE_SECONDS)


def full_quota(world: World) -> str:
    """The quota is full for several checkpoints, and is then freed."""
    return _break_storage(world, "quota", QUOTA_SECONDS)


def changed_source(world: World) -> str:
    """The user's tokenmill and module are edited so that neither can be imported, for the rest of the run."""
    for name in ("tokenmill/__init__.py", "tokenmill/training/training_loop.py", "my_training.py"):
        with world.run.hosts.outside(f"{HOME}/src/{name}").open("a") as file:
            file.write(f"raise SystemExit('{name} as edited at {time.time()} was imported')\n")
    return ""


# login hosts, the controller and the scheduler


def _reboot(world: World, host: str, seconds: float) -> str:
    world.run.hosts.crash(host)
    time.sleep(seconds)
    world.run.hosts.boot(host)
    world.webhook.start()
    return host


def login_reboot(world: World) -> str:
    """The login host with the user's terminal, and so with the driver, reboots; it has the webhook too."""
    _reboot(world, HOST, REBOOT_SECONDS)
    world.job("job")
    return HOST


def slurmctld_reboot(world: World) -> str:
    """The login host with slurmctld reboots."""
    return _reboot(world, "login", SLURMCTLD_REBOOT_SECONDS)


def killed_controller(world: World) -> str:
    """The processes of the controller job are killed."""
    old = world.job("job")
    began = time.time()
    world.run.hosts.administer("login", "scancel", "--full", "--signal=KILL", old.id)
    world.run.wait_for("a new controller", lambda: (world.run.running_job("job") or old).id != old.id)
    _await_alert(world, "restart", began)
    return old.batch_host


def controller_crash(world: World) -> str:
    """The node of the controller job loses its power."""
    old = world.job("job")
    began = time.time()
    world.run.hosts.crash(old.batch_host)
    world.run.wait_for(
        "a new controller", lambda: (world.run.running_job("job") or old).batch_host != old.batch_host
    )
    world.run.hosts.boot(old.batch_host)
    _await_alert(world, "restart", began)
    return old.batch_host


def time_limit(world: World) -> str:
    """The time limit is moved so near that SLURM's next check sends the notice."""
    job = world.job("train")
    before = world.run.steps()[-1]
    limit = f"TimeLimit={job.used_minutes + 2}"
    world.run.hosts.administer("login", "scontrol", "update", f"JobId={job.id}", limit)
    world.run.wait_for_restart(before)
    return ""


def preemption(world: World) -> str:
    """A colleague's job of a higher partition takes the node of a rank."""
    rank = world.choose_rank()
    options = ("--partition=high", f"--nodelist={rank.host}", "--exclusive", "--output=/dev/null")
    world.run.hosts.administer("login2", "sbatch", *options, "--wrap=sleep 3", user="user2")
    world.run.wait_for_restart(rank)
    return rank.host


def requeue(world: World) -> str:
    """An administrator requeues the gang."""
    job = world.job("train")
    before = world.run.steps()[-1]
    world.run.hosts.administer("login", "scontrol", "requeue", job.id)
    world.run.wait_for_restart(before)
    return ""


@dataclass(frozen=True, kw_only=True)
class Kind:
    """A kind of fault, and the alerts that it must cause."""

    inject: Callable[[World], str] | None
    """None: the fault is in the data."""
    alerts: tuple[str, ...]
    """Each must arrive; ``a|b``: one of the two."""
    keeps_gang: bool = False
    """The gang must train on, in the same attempt."""
    is_repeated: bool = False
    """It is short enough to fill the plan."""
    num_steps: int = 30
    """Steps that the gang may make during it, which the training must have left."""


KINDS = {
    "killed_rank": Kind(inject=killed_rank, alerts=("restart",), is_repeated=True),
    "frozen_rank": Kind(inject=frozen_rank, alerts=("stall", "restart"), is_repeated=True),
    "node_crash": Kind(inject=node_crash, alerts=("restart",), is_repeated=True),
    "batch_host_crash": Kind(inject=batch_host_crash, alerts=("restart",)),
    "broken_gpu": Kind(inject=broken_gpu, alerts=("excluded_node", "restart"), is_repeated=True),
    "slow_node": Kind(inject=slow_node, alerts=("straggler",), is_repeated=True),
    "partition": Kind(inject=partition, alerts=("restart",), is_repeated=True),
    "storage_away": Kind(inject=storage_away, alerts=("storage_outage",), num_steps=170),
    "full_quota": Kind(inject=full_quota, alerts=("low_disk|storage_outage",)),
    "changed_source": Kind(inject=changed_source, alerts=("code_changed",)),
    "login_reboot": Kind(inject=login_reboot, alerts=("driver_lost",), keeps_gang=True, num_steps=180),
    "slurmctld_reboot": Kind(
        inject=slurmctld_reboot, alerts=("scheduler_outage",), keeps_gang=True, num_steps=260
    ),
    "killed_controller": Kind(inject=killed_controller, alerts=("restart",), num_steps=80),
    "controller_crash": Kind(inject=controller_crash, alerts=("restart",), num_steps=80),
    "time_limit": Kind(inject=time_limit, alerts=("restart",), num_steps=100),
    "preemption": Kind(inject=preemption, alerts=("restart",)),
    "requeue": Kind(inject=requeue, alerts=("restart",), is_repeated=True),
    LOSS_SPIKE: Kind(inject=None, alerts=("loss_spike",), num_steps=105),
}
DEFAULT_KINDS = tuple(name for name in KINDS if name != LOSS_SPIKE)
"""The kinds that a training must survive with default settings."""


def plan_faults(kinds: Sequence[str], num_faults: int, seed: int) -> list[str]:
    """Return the kinds of the faults in their order: each kind once, then short ones at random.

    A second loss spike is the first repetition, since it meets what the first has left. Changed source files
    come first, so that every later start could import them. The reboot of the driver's host follows, since
    the controller that other faults hit exists only from then on.
    """
    generator = random.Random(seed)
    plan = generator.sample(list(kinds), min(len(kinds), num_faults))
    if LOSS_SPIKE in plan and len(plan) < num_faults:
        plan.append(LOSS_SPIKE)
    repeated = [name for name in kinds if KINDS[name].is_repeated] or list(kinds)
    plan += generator.choices(repeated, k=num_faults - len(plan))
    generator.shuffle(plan)
    return sorted(plan, key=lambda name: (name != "changed_source", name != "login_reboot"))
