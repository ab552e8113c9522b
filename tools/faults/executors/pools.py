"""Faults of the processes that serve the workers of a node: its pool, the pool's agent, and a fork server."""

import random
import signal

from tools.faults.executors.harness import Case, Result, Shape, World, finish, tally, wait_for_moment
from tools.lib.cluster import inject_signal, is_dead, kill, node_of
from tools.lib.runs import wait_until

_SHAPE = Shape(shards=48, tasks=8, seconds=1.0, lease_seconds=4.0)


def killed_pools(world: World, seed: int) -> Result:
    """Row 22: kill -9 of an agent, of a pool, and on one machine of the fork server."""
    victims = ["agent", "pool", *(["forks"] if world.executor == "processes" else [])]
    return _disturb(world, Result(row=22, fault="kill -9 in a pool", seed=seed), victims, signal.SIGKILL)


def frozen_pools(world: World, seed: int) -> Result:
    """Row 23: a worker, an agent, a pool, or all processes of a node stop, and wake when the run is over."""
    victims = ["worker", "agent", "pool", "node"]
    return _disturb(world, Result(row=23, fault="frozen in a pool", seed=seed), victims, signal.SIGSTOP)


def _disturb(world: World, result: Result, victims: list[str], number: int) -> Result:
    rng = random.Random(result.seed)
    for victim in victims:
        part = Result(row=result.row, fault=victim, allowed=2 * _SHAPE.tasks)
        case = world.case(victim, _SHAPE)
        case.site_values = {"packing": "always"}
        driver = case.start()
        pids = _choose(case, victim, rng)
        part.expect(sum(inject_signal(pid, number) for pid in pids) > 0, "no such process was hit")
        finish(part, case, driver)
        before = case.committed_files()
        _wake(pids)
        part.expect(case.committed_files() == before, "committed files changed by a process that woke up")
        result.add(tally(part, case), victim)
        if world.cluster:
            world.cluster.wait_until_idle()
    result.number = ", ".join(victims)
    return result


def _choose(case: Case, victim: str, rng: random.Random) -> list[int]:
    wait_until(lambda: bool(case.attempts()))
    wait_for_moment(case, rng, rng.uniform(0.0, 0.4))
    workers = [each.pid for each in case.workers()]
    if victim == "node":
        node = node_of(rng.choice(workers))
        return [
            pid for pid in (*case.helpers("pool"), *case.helpers("agent"), *workers) if node_of(pid) == node
        ]
    return [rng.choice(workers if victim == "worker" else case.helpers(victim))]


def _wake(pids: list[int]) -> None:
    for pid in pids:
        if not is_dead(pid):
            kill(pid, signal.SIGCONT)
    wait_until(lambda: all(map(is_dead, pids)), 30)
