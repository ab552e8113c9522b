"""Kill and freeze the pools of a job on separate hosts, on a model of NFS; as root, in about five minutes.

Each fault has a run of its own, on three nodes of two workers. Its files must equal those of a run without
faults, and `status`, which reads the pools' journals, must count the attempts that the records have.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

from tools.faults.executors import entries
from tools.lib import injection
from tools.lib.hosts import Hosts, running_hosts
from tools.lib.long_run import HOME, LongRun
from tools.lib.program import Row, exit_on_sigterm, new_row, report
from tools.lib.runs import disk_checksums, print_versions, run_cli, wait_until, write_yaml

from tokenmill.run_folder.reading import folders_of

NUM_SHARDS = 120
"""Enough for journals and for folding."""
LEASE_SECONDS = 12
FAULTS = {
    "killed_pool": ("KILL", "$pool"),
    "frozen_pool": ("STOP", "$pool"),
    "frozen_agent": ("STOP", "$(pgrep -P $pool -x tokenmill-agent)"),
    "frozen_node": ("STOP", "$pool $(pgrep -P $pool)"),
    "frozen_worker": ("STOP", "$worker"),
}
"""The signal, and its victims for a shell on the host of a worker."""


def write_project(hosts: Hosts) -> Path:
    """Write the user's entry, input, recipe and site; return the user's home."""
    LongRun(hosts, "unused").prepare(num_steps=1, step_seconds=0)
    home = hosts.outside(HOME)
    shutil.copy(entries.__file__, home / "src/my_jobs.py")
    (home / "text.jsonl").write_text("".join(f"line {number:04d}\n" for number in range(NUM_SHARDS)))
    job = {
        "entry": "my_jobs.upper",
        "inputs": {"lines": "text"},
        "sharding": {"target_bytes": 10},
        "resources": {"tasks": 6, "memory_bytes": 200_000_000, "lease_seconds": LEASE_SECONDS},
    }
    write_yaml(
        home / "recipe.yaml", {"name": "pools", "inputs": {"text": "text.jsonl"}, "jobs": {"upper": job}}
    )
    write_yaml(home / "site.yaml", {"environment": ["PYTHONPATH"], "poll_seconds": 2, "packing": "always"})
    return home


def inject(hosts: Hosts, fault: str, expected: object) -> list[Row]:
    """Disturb a run while every worker is in its first shard."""
    run = LongRun(hosts, fault)
    flag = f"/srv/scratch/{fault}"
    hosts.outside(flag).touch()
    words = [
        "env",
        f"PYTHONPATH={HOME}/src",
        "tokenmill",
        "run",
        "recipe.yaml",
        "--run-dir",
        run.url,
        "--quiet",
    ]
    words += ["--executor", "slurm", "--site", "site.yaml", "--set", "is_held=true", "--set", f"flag={flag}"]
    driver = subprocess.Popen([*hosts.enter("login", "user1"), *words], env={"PATH": "/usr/bin:/bin"})
    if not wait_until(lambda: len(folders_of(str(run.folder))["upper"].attempts()) == 6, 240, 0.5):
        sys.exit("the workers have not started")
    job = folders_of(str(run.folder))["upper"]
    victim = job.read_attempts()[-1]
    pool = int(hosts.administer(victim.host, "ps", "-o", "ppid=", str(victim.pid)))
    name, victims = FAULTS[fault]
    pids = hosts.administer(
        victim.host, "sh", "-c", f"pool={pool} worker={victim.pid}; echo {victims}"
    ).split()
    injection.act(hosts.administer, victim.host, "kill", f"-{name}", *pids)
    states = (victim.host, "ps", "-o", "state=", *pids)
    is_hit = wait_until(lambda: set(hosts.on(*states).stdout.split()) <= {"T", "Z"}, 10, 0.5)
    hosts.outside(flag).unlink()
    code = driver.wait(300)
    hosts.on(victim.host, "sh", "-c", f"kill -CONT {pool} $(pgrep -P {pool})")
    wait_until(lambda: hosts.queue() == [], 120, 1)
    [shown] = json.loads(run.tokenmill("login2", "user1", "status", run.url, "--json").stdout)["jobs"]
    counted = sum(shown["usage"]["attempts"].values())
    return [
        new_row(f"{fault}: its victims are stopped or dead", int(is_hit), "faults", at_least=1),
        new_row(f"{fault}: exit code", code, "", at_least=0, at_most=0),
        new_row(
            f"{fault}: files as without a fault",
            NUM_SHARDS,
            "files",
            ok=disk_checksums(run.folder) == expected,
        ),
        new_row(f"{fault}: attempts in the status", counted, "attempts", ok=counted == len(job.attempts())),
    ]


def main() -> int:
    """Print the table and the JSON line."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--keep", type=Path, help="a new folder in which the cluster's files stay")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    with running_hosts(3, options.keep, num_cpus=2) as hosts:
        home = write_project(hosts)
        local = ("--run-dir", "reference", "--executor", "local")
        run_cli("run", "recipe.yaml", *local, cwd=home, env={"PYTHONPATH": str(home / "src")})
        expected = disk_checksums(home / "reference")
        rows = [row for fault in options.faults for row in inject(hosts, fault, expected)]
    return report("faults/pools", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
