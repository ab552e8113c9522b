"""Check that a training outlasts a month's faults unattended; as root, in about a quarter of an hour.

The real trainer runs on a SLURM cluster of separate hosts, on a model of NFS, as an ordinary user: two ranks
and a spare node, with the driver in a terminal and a webhook. No tokenmill command that changes anything
follows the first. Each fault comes as soon as the gang has saved after the last one.

The weights must equal those of an undisturbed run, every fault must have its alert,
and `status`, read by a colleague on another login host, must not differ from squeue for more than two polls.
The gang must train on through the reboots of login hosts.

All settings are the defaults but the time scales in tools/lib/long_run.py; faults.py has the faults.
Loss spikes come with the data and need `guard.spike_factor`, so they come only if --kinds names them.
"""

import argparse
import itertools
import math
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tools.faults.soak.faults import DEFAULT_KINDS, KINDS, LOSS_SPIKE, World, plan_faults
from tools.faults.soak.observers import HOST, StatusReader, Webhook, longest_error
from tools.lib import injection
from tools.lib.hosts import ClusterError, running_hosts
from tools.lib.long_run import POLL_SECONDS, LongRun, Step, StuckError, write_recipe
from tools.lib.program import TOKENMILL, Row, exit_on_sigterm, new_row, report, timed_row, work_folder
from tools.lib.runs import (
    PROCESSES,
    driver_environment,
    file_checksum,
    identical_row,
    output_files,
    print_versions,
)

from tokenmill.run_folder.ledger import JobFolder

NUM_NODES = 7
NUM_FAULTS = 27
STEP_SECONDS = 0.4
EXTRA_STEPS = 150
"""Steps beyond those of the faults; what is left after the last fault runs at full speed."""
ALERT_SECONDS = 30.0
"""Time for which missing alerts are awaited after the last fault."""
_NAMING_ALERTS = ("excluded_node", "straggler", "driver_lost")
"""Alerts that must name the host of their fault."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    """A fault that has happened; times are seconds since the epoch."""

    kind: str
    host: str
    began: float
    ended: float
    """Time at which the gang had saved again."""
    has_restarted: bool = False
    """Whether the gang's attempt was another one by then."""


def weights_of(run: Path) -> dict[str, str]:
    """Checksums of the bytes of the last checkpoint, by file."""
    files = [output_files(JobFolder(str(folder))) for folder in run.glob("jobs/train-*")]
    named = (item for each in files for item in each.items())
    return {name: file_checksum(path) for name, path in named if name.startswith("checkpoint/")}


def train_undisturbed(num_steps: int, spikes: Sequence[int]) -> dict[str, str]:
    """Return the weights of the stock entry on the same data, on two processes of this machine."""
    with work_folder() as folder:
        recipe = write_recipe(folder, "tokenmill.training.trainer.run", num_steps, spikes)
        command = [TOKENMILL, "run", str(recipe), "--run-dir", "run", "--quiet", *PROCESSES]
        subprocess.run(command, cwd=folder, env=driver_environment(), stdout=subprocess.DEVNULL, check=True)
        return weights_of(folder / "run")


def seconds_to_next_step(fault: Fault, steps: Sequence[Step]) -> float:
    """The longest time without a step between a fault and the save after it."""
    times = [fault.began, *(step.time for step in steps if fault.began < step.time <= fault.ended)]
    return max((later - earlier for earlier, later in itertools.pairwise(times)), default=math.inf)


def find_spikes(steps: Sequence[Step]) -> list[Fault]:
    """The rollbacks: steps that go back within an attempt. One that a restart repeats counts once."""
    spikes: dict[int, Fault] = {}
    for earlier, later in itertools.pairwise(steps):
        if later.attempt == earlier.attempt and later.step <= earlier.step:
            spike = Fault(kind=LOSS_SPIKE, host="", began=earlier.time, ended=later.time)
            spikes.setdefault(earlier.step, spike)
    return list(spikes.values())


def missing_alerts(fault: Fault, webhook: Webhook) -> list[str]:
    """The alerts of a fault that have not arrived."""
    # these interrupt no step, so their alerts may come after the next save
    end = math.inf if fault.kind in ("changed_source", "login_reboot") else fault.ended
    return [
        kinds
        for kinds in KINDS[fault.kind].alerts
        if not webhook.find(kinds, fault.began, end, host=fault.host if kinds in _NAMING_ALERTS else "")
    ]


def disturb(world: World, plan: Sequence[str], faults: list[Fault]) -> None:
    """Inject the faults into a started run, add them to ``faults``, and let the run finish."""
    run = world.run
    run.wait_for_save()
    for kind in plan:
        if (inject := KINDS[kind].inject) is None:
            continue
        attempt = run.steps()[-1].attempt
        began = time.time()
        print(f"{time.strftime('%T')} step {run.steps()[-1].step}: {kind}", end="", flush=True)
        host = inject(world) if injection.is_on() else ""
        run.hosts.resume_nodes()
        run.wait_for_save()
        has_restarted = run.steps()[-1].attempt != attempt
        faults.append(
            Fault(kind=kind, host=host, began=began, ended=time.time(), has_restarted=has_restarted)
        )
        pause = seconds_to_next_step(faults[-1], run.steps())
        last = run.steps()[-1]
        place = f"{last.host} and {run.steps(1)[-1].host}, job {last.job_id}, attempt {last.attempt}"
        print(f"{' of ' + host if host else ''}; {pause:.1f} s to the next step; on {place}", flush=True)
    deadline = time.monotonic() + ALERT_SECONDS
    while time.monotonic() < deadline and any(missing_alerts(fault, world.webhook) for fault in faults):
        time.sleep(0.5)
    run.set_step_seconds(0)
    run.wait_for("its end", run.is_complete)
    run.wait_for("an empty queue", lambda: run.hosts.queue() == [])


def fault_rows(faults: Sequence[Fault], world: World) -> list[Row]:
    """Rows of the alerts and of the seconds to the next step, by kind."""
    rows = []
    for name, kind in KINDS.items():
        same = [fault for fault in faults if fault.kind == name]
        if not same:
            continue
        pauses = [seconds_to_next_step(fault, world.run.steps()) for fault in same]
        work = f"{name}: to the next step, median of {len(same)}"
        rows.append(new_row(work, statistics.median(pauses), "s", 1, each=[round(one, 1) for one in pauses]))
        if kind.keeps_gang:
            num_kept = sum(not fault.has_restarted for fault in same)
            rows.append(
                new_row(f"{name}: the same attempt continues", num_kept, "faults", at_least=len(same))
            )
        missing = [alerts for fault in same if (alerts := missing_alerts(fault, world.webhook))]
        work = f"{name}: with the alert {' and '.join(kind.alerts).replace('|', ' or ')}"
        rows.append(new_row(work, len(same) - len(missing), "faults", at_least=len(same), missing=missing))
    return rows


def status_rows(reader: StatusReader) -> list[Row]:
    """Rows of the colleague's readings."""
    seconds, first = longest_error(reader.readings)
    if first:
        print(
            f"status was wrong longest from {time.strftime('%T', time.localtime(first.time))}: {first.error}"
        )
    num_wrong = sum(bool(reading.error) for reading in reader.readings)
    return [
        new_row("status: readings", len(reader.readings), f"of which {num_wrong} were wrong", at_least=1),
        timed_row("status: longest time wrong", seconds, "s", 1, at_most=2 * POLL_SECONDS),
    ]


def soak(run: LongRun, plan: Sequence[str], seed: int) -> list[Row]:
    """Rows of a prepared run under the planned faults, all but that of its weights."""
    world = World(run=run, webhook=Webhook(run), generator=random.Random(seed))
    reader = StatusReader(run)
    faults: list[Fault] = []
    world.webhook.start()
    notify = ("--notify", world.webhook.write_target())
    if "login_reboot" in plan:
        run.start_in_terminal(HOST, *notify)
    else:  # some faults need a controller job
        run.start(*notify)
    reader.start()
    try:
        disturb(world, plan, faults)
    except (StuckError, ClusterError) as error:
        print(f"\nerror: {error}\n{run.tokenmill('login2', 'user2', 'explain', run.url, 'train').stdout}")
    reader.finish()
    faults += find_spikes(run.steps())
    for alert in world.webhook.alerts():
        print(f"{time.strftime('%T', time.localtime(alert['time']))} alert {alert['kind']}: {alert['text']}")
    ends = [message.get("state") for message in world.webhook.messages() if message.get("event") != "alert"]
    alerted = [one for one in faults if not missing_alerts(one, world.webhook)]
    return [
        new_row("faults survived", len(faults), "faults", at_least=len(plan)),
        new_row("of them with their alerts", len(alerted), "faults", at_least=len(plan)),
        new_row("kinds survived", len({fault.kind for fault in faults}), "kinds", at_least=len(set(plan))),
        *fault_rows(faults, world),
        *status_rows(reader),
        new_row("notifications of the end", len(ends), f"messages: {ends}", ok=ends == ["complete"]),
    ]


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--seed", type=int, default=0, help="of the faults' order and targets (0)")
    parser.add_argument("--faults", type=int, help=f"their number ({NUM_FAULTS}; with --kinds, one of each)")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, metavar="KIND", help=", ".join(KINDS))
    parser.add_argument("--work", type=Path, help="new folder that keeps the cluster's files, with the run")
    options = parser.parse_args()
    if options.faults is None:
        options.faults = len(set(options.kinds)) if options.kinds else NUM_FAULTS
    if options.faults < 1:
        parser.error(f"--faults {options.faults}: expected at least 1")
    return options


def main() -> int:
    """Run the test; returns the exit code."""
    options = parse()
    exit_on_sigterm()
    began = time.monotonic()
    plan = plan_faults(
        [name for name in KINDS if name in (options.kinds or DEFAULT_KINDS)], options.faults, options.seed
    )
    print_versions(f"seed {options.seed}")
    # shortly after the checkpoints that a spike rolls back to, so that few steps are repeated
    spikes = [KINDS[LOSS_SPIKE].num_steps * (number + 1) for number in range(plan.count(LOSS_SPIKE))]
    if not injection.is_on():
        spikes.clear()
    num_steps = EXTRA_STEPS + sum(KINDS[name].num_steps for name in plan)
    with running_hosts(NUM_NODES, keep=options.work) as hosts:
        run = LongRun(hosts, "soak")
        run.prepare(num_steps=num_steps, step_seconds=STEP_SECONDS, spikes=spikes)
        try:
            rows = soak(run, plan, options.seed)
        except StuckError as error:
            sys.exit(f"error: {error}")
        weights = weights_of(run.folder)
    expected = train_undisturbed(num_steps, spikes) if weights else {}
    rows.append(identical_row("weights against an undisturbed run", weights, expected))
    rows.append(new_row("the whole test", (time.monotonic() - began) / 60, "minutes", 1))
    return report("soak", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
