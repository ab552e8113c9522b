"""Check that the doctor passes a sound cluster, and names a rank that is slowed, hangs or is killed.

Four ranks run on four nodes of a real SLURM on this machine. Faults are signals from outside: the slowed rank
is stopped four fifths of the time until the ranks connect. The setting that the doctor prints is then put
into the site, and the next gang must pass without that node.
"""

import json
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from tools.lib import injection
from tools.lib.cluster import Cluster, is_dead, kill, running_cluster
from tools.lib.program import Row, exit_on_sigterm, new_row, report, work_folder
from tools.lib.runs import print_versions, running_driver, slurm_options, try_cli, wait_until

NODES = 4
HANG_SECONDS = 20
MAX_SECONDS = 900


@dataclass(frozen=True)
class Victim:
    """A rank of a running doctor."""

    run: Path
    rank: int

    def journal(self) -> dict[str, Any]:
        """Its journal; one without checks before it has begun."""
        paths = list(self.run.rglob(f"journals/*/{self.rank}.json"))
        return dict(json.loads(paths[0].read_text())) if paths else {"checks": {}}

    def has_done(self, group: str) -> bool:
        """Whether it has finished a check of a group."""
        return any(name.startswith(group) for name in self.journal()["checks"])

    def attempt(self, after: str) -> dict[str, Any]:
        """The executor's record with its pid and host, after a check of the group ``after``."""
        assert wait_until(lambda: self.has_done(after), MAX_SECONDS), (
            f"rank {self.rank} did not get to {after}"
        )
        [path] = self.run.rglob(f"attempts/*.rank{self.rank}.json")
        return dict(json.loads(path.read_text()))


def slow_down(victim: Victim) -> None:
    """Stop the rank four fifths of the time."""
    pid = victim.attempt("node")["pid"]
    while not victim.has_done("connect") and not is_dead(pid):
        injection.act(kill, pid, signal.SIGSTOP)
        time.sleep(0.08)
        kill(pid, signal.SIGCONT)
        time.sleep(0.02)


def send(signum: int, after: str) -> Callable[[Victim], object]:
    """The fault of one signal after a check of some group."""
    return lambda victim: injection.act(kill, victim.attempt(after)["pid"], signum)


FAULTS = {
    "slowed": ("slow", 2, slow_down),
    "hangs_alone": ("hangs", 0, send(signal.SIGSTOP, "kernel")),
    "hangs_in_collective": ("hangs", 3, send(signal.SIGSTOP, "collective")),
    "killed": ("broken", 1, send(signal.SIGKILL, "collective")),
}
"""Case -> the kind of finding that is expected, the rank, and the fault."""


@dataclass(frozen=True)
class Lab:
    """Cluster and folder of the cases."""

    cluster: Cluster
    work: Path

    def doctor(
        self, name: str, *more: str, fault: Callable[[], object] = lambda: None, **site: Any
    ) -> dict[str, Any]:
        """Run the command while a fault is injected; returns its JSON with ``code`` and ``seconds``."""
        began, run = time.monotonic(), self.work / name
        path = slurm_options(self.work / f"{name}.yaml", **site)[-1]
        args = [
            "doctor",
            "--site",
            path,
            "--nodes",
            str(NODES),
            "--gpus-per-node",
            "0",
            "--run-dir",
            str(run),
        ]
        with running_driver(*args, *more, log=self.work / f"{name}.log", cluster=self.cluster) as process:
            fault()
            code = process.wait(MAX_SECONDS)
        result = dict(json.loads((run / "doctor.json").read_text()))
        for finding in result["findings"]:
            print(f"{name}: {finding['kind']}: {finding['text']}", flush=True)
        self.cluster.wait_until_idle()
        return result | {"code": code, "seconds": time.monotonic() - began}


def sound(lab: Lab) -> list[Row]:
    """No fault; plan takes the hardware file."""
    result = lab.doctor("sound")
    num_checks = min(len(rank["checks"]) for rank in result["ranks"])
    nodes = {rank["node"] for rank in result["ranks"]}
    plan = ["plan", "own-model", "--run-dir", str(lab.work / "plan"), "--only-layouts"]
    code, _ = try_cli(*plan, "--hardware", result["hardware_file"] or "none")
    return [
        new_row(
            f"sound: passes {num_checks} checks a rank", result["seconds"], "s", 1, ok=result["code"] == 0
        ),
        new_row("sound: nodes checked", len(nodes), "nodes", at_least=NODES),
        new_row("sound: plan with its hardware file", code, "exit code", at_most=0),
    ]


def recipe(lab: Lab) -> list[Row]:
    """With ``--recipe``, a small ``llama-8b`` is checked on its own two ranks, without its data."""
    sizes = "--set=jobs.train.config+={preset: test, vocab_size: 64, seq_len: 16, dtype: float32}"
    ranks = "--set=jobs.train.resources={tasks: 2}"
    result = lab.doctor("recipe", "--nodes", "1", "--recipe", "llama-8b", sizes, ranks)
    [job] = result["recipe"]["jobs"]
    is_passed = [each["outcome"] for each in job["verdicts"].values()] == ["passed"]
    return [
        new_row("recipe: its first step passes", job["ranks"], "ranks", ok=is_passed and not result["code"])
    ]


def faulty(lab: Lab, name: str) -> list[Row]:
    """One fault: it alone is named; for the slowed rank, the setting is tried too."""
    kind, rank, fault = FAULTS[name]
    victim = Victim(lab.work / name, rank)
    limit = ["--set", f"jobs.doctor.resources.hang_seconds={HANG_SECONDS}"] if kind == "hangs" else []
    result = lab.doctor(name, *limit, fault=lambda: fault(victim))
    node = victim.attempt("node")["host"]
    faults = {(each["kind"], *each["ranks"]) for each in result["findings"] if each["kind"] != "warning"}
    is_named = faults == {(kind, rank)} and result["bad_nodes"] == [node] and result["code"] == 1
    rows = [
        new_row(
            f"{name}: rank {rank} on {node} is named, and no other", result["seconds"], "s", 1, ok=is_named
        )
    ]
    if kind == "slow" and is_named:
        again = lab.doctor("excluded", "--nodes", str(NODES - 1), **yaml.safe_load(result["setting"]))
        is_left_out = again["code"] == 0 and node not in {each["node"] for each in again["ranks"]}
        rows.append(
            new_row(f"{name}: passes with {result['setting']}", again["seconds"], "s", 1, ok=is_left_out)
        )
    return rows


def main() -> int:
    """Run the cases; returns the exit code."""
    faultless = {"sound": sound, "recipe": recipe}
    parser, cases = injection.new_parser(__doc__), [*faultless, *FAULTS]
    parser.add_argument("--only", nargs="+", choices=cases, default=cases, help="names of cases")
    parser.add_argument("--lab", type=Path, help="folder of a local cluster that runs (default: start one)")
    parser.add_argument("--work", type=Path, help="a new folder for the runs (default: a temporary one)")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    with work_folder(options.work) as work, running_cluster(existing=options.lab) as cluster:
        lab = Lab(cluster, work)
        rows = [
            row
            for name in options.only
            for row in (faultless[name](lab) if name in faultless else faulty(lab, name))
        ]
    return report("doctor_faults", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
