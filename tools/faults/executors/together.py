"""All faults of tasks, driver and daemons in one run, in random order at random moments."""

import random
import signal
import time

from tools.faults.executors.harness import Case, Result, Shape, World, finish, moments, tally, wait_for_moment
from tools.lib.cluster import MESSAGE_TIMEOUT, inject_signal, kill
from tools.lib.runs import Process, wait_until

ON_PROCESSES = ("task", "task", "task", "freeze", "driver", "driver")
ON_SLURM = (*ON_PROCESSES, "task", "controller", "controller", "hang", "node")


def everything(world: World, seed: int) -> Result:
    """Row 21: tasks, driver, controller and a node's daemon die or hang during one run."""
    rng = random.Random(seed)
    slurm = world.executor == "slurm"
    events = list(ON_SLURM if slurm else ON_PROCESSES) * (1 if world.small else 2)
    rng.shuffle(events)
    result = Result(row=21, fault="tasks, drivers, daemons, in one run", seed=seed)
    shards = 60 if world.small else 240
    seconds = 2.0 if slurm else 0.8
    shape = Shape(shards=shards, tasks=16 if slurm else 4, seconds=seconds, lease_seconds=3.0)
    case = world.case("together", shape, is_held=True)
    last_moment = 1 - 2.5 * shape.tasks / shards  # tasks may finish two more shards before they are held
    driver = case.start()
    frozen: list[int] = []
    in_flight = 0
    for event, moment in zip(events, moments(rng, len(events)), strict=True):
        if case.num_done() < last_moment * shards:
            case.flag.unlink(missing_ok=True)
        wait_for_moment(case, rng, min(moment, last_moment))
        case.flag.touch()  # or the run could end during the first faults
        wait_until(lambda: len(case.workers()) > len(frozen) or case.is_complete(), 10)
        if driver.poll() is None:
            in_flight += len(case.workers()) if event in ("driver", "controller", "node") else 1
            has_happened = _inject(case, event, rng, driver, frozen)
            result.injected += has_happened
            if event == "driver" and has_happened:
                driver.wait()
                driver = case.command("resume", str(case.run_dir))
                result.resumes += 1
    case.flag.unlink()
    finish(result, case, driver)
    half = len(events) // 2  # a fault of a task may find none alive
    result.expect(result.injected >= half, f"only {result.injected} faults have happened")
    for pid in frozen:
        kill(pid, signal.SIGCONT)
    before = case.committed_files()
    wait_until(lambda: not set(frozen) & {worker.pid for worker in case.workers()}, 30)
    result.expect(case.committed_files() == before, "committed files changed by a task that woke up")
    result.allowed = in_flight
    tally(result, case)
    result.number = f"{result.lost} lost, {result.doubled} doubled"
    return result


def _inject(case: Case, event: str, rng: random.Random, driver: Process, frozen: list[int]) -> bool:
    """Inject one fault; returns whether it has happened."""
    workers = [worker.pid for worker in case.workers() if worker.pid not in frozen]
    if event == "driver":
        return inject_signal(driver.pid)
    if event in ("task", "freeze") and not workers:
        return False
    if event == "task":
        return inject_signal(rng.choice(workers))
    if event == "freeze":
        frozen.append(rng.choice(workers))
        return inject_signal(frozen[-1], signal.SIGSTOP)
    if event == "hang":
        has_happened = case.world.lab.signal("slurmctld", signal.SIGSTOP)
        time.sleep(MESSAGE_TIMEOUT + 2)
        case.world.lab.signal("slurmctld", signal.SIGCONT)
        return has_happened
    has_happened = case.world.lab.kill("slurmctld" if event == "controller" else "slurmd.n3")
    time.sleep(rng.uniform(0.2, 2.0))
    case.world.lab.start()
    return has_happened
