"""Submit the scripts of every shipped recipe to SLURM, with the rules and the real nodes of six centres.

    python -m tools.faults.real_size
    python -m tools.faults.real_size --centres lumi --recipes sft llama-8b web

Each recipe is planned by its own example, on the inputs of tools/check_examples and with the shipped site.
One that reads a crawl is also planned for a whole dump, of sparse files. sbatch must accept every script,
and those of a controller and a gate, unless the plan names a stop. SLURM must then confirm the stop, and
accept the scripts of a plan with the fixes that are offered.

Jobs are queued with --begin and cancelled. With --hold or --test-only, SLURM accepts jobs that no node fits.
"""

import contextlib
import functools
import io
import itertools
import json
import math
import os
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from tools.lib import injection
from tools.lib.cluster import running_cluster
from tools.lib.flags_as_set import replace_flags
from tools.lib.program import (
    TOOLS,
    Row,
    exit_on_sigterm,
    new_row,
    report,
    shared_data,
    work_folder,
)

from tokenmill import recipes
from tokenmill.api import plan_view
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.backends.slurm.cluster import limits
from tokenmill.backends.slurm.commands.client import run_client
from tokenmill.backends.slurm.controller import Controller, controller_script
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.job import Recipe

CENTRES = ("jean-zay", "alps", "lumi", "leonardo", "nersc", "tacc")
DUMP_BYTES = 90 * 10**12
NUM_DUMP_FILES = 900
"""A dump has a hundred times as many, whose listing would take most of the time."""
MAX_FIXES = 3
"""The fix for one limit may bring another to light, as a QOS allows fewer nodes than its partition."""
DISK_STOP = "the disk may fill up"
"""This stop is about the machine that runs the check."""
PlannedJob = dict[str, Any]


@dataclass
class Tally:
    """The results of one centre."""

    num_plans: int = 0
    num_accepted: int = 0
    num_stopped: int = 0
    num_oversized_refused: int = 0
    faults: list[str] = field(default_factory=list)


@functools.cache
def load_examples() -> dict[str, Any]:
    """Return the names that tools/check_examples defines."""
    return runpy.run_path(str(TOOLS / "check_examples"))


def make_inputs(data: Path) -> None:
    """Write the files that the examples name into the working folder, and a dump that takes no disk."""
    if not Path("adapter").exists():
        load_examples()["make_inputs"](data)
    if Path("dump").exists():
        return
    Path("dump").mkdir()
    head = min(Path("crawl").iterdir()).read_bytes()[:16_384]
    for number in range(NUM_DUMP_FILES):
        with Path(f"dump/{number:05}.warc.gz").open("wb") as file:
            file.write(head)
            file.truncate(DUMP_BYTES // NUM_DUMP_FILES)


def list_commands(name: str, centre: str) -> dict[str, list[str]]:
    """Return the commands that plan a recipe at a centre, by their labels."""
    examples = load_examples()
    shards = f"{name}.tokens" if name in examples["VOCABULARIES"] else "earlier:tokens.train"
    words = read_example(name)
    for pattern, value in (examples["STAND_INS"] | {r"\w*SHARDS$": shards}).items():
        words = [re.sub(pattern, value, word) for word in words]
    words += examples["ADDED"].get(name, "").split()
    if "--site" in words:
        words[words.index("--site") + 1] = centre
    else:
        words += ["--executor", "slurm", "--site", centre]
    commands = {name: words}
    large = [word.replace("=crawl/", "=dump/") for word in words]
    if large != words:
        commands[f"{name} on a dump"] = large
    return commands


@functools.cache
def read_example(name: str) -> list[str]:
    """Return the arguments of a recipe's example."""
    return replace_flags(shlex.split(load_examples()["call"]("recipes", name, "--quiet"))[1:])


@functools.cache
def load_once(name: str, *overrides: str) -> Recipe:
    """Return a recipe as ``plan`` loads it, which is the same at every centre."""
    return plan_view.load_for_plan(name, "run", overrides, "", Output(json=True))


def make_plan(words: Sequence[str]) -> Any:
    """Return what a command prints with ``--dry-run --json``."""
    if words[0] != "run":  # doctor and serve make their recipes from the site
        return json.loads(load_examples()["call"](*words, "--dry-run", "--json"))
    overrides = [value for option, value in itertools.pairwise(words) if option == "--set"]
    placement = PlacementOptions(executor="slurm", site=words[words.index("--site") + 1])
    with contextlib.redirect_stdout(io.StringIO()) as printed, contextlib.redirect_stderr(io.StringIO()):
        recipe = load_once(words[1], *overrides)
        plan_view.show_plan(Output(json=True), recipe, "run", make_executor(placement, only_look=True))
    return json.loads(printed.getvalue())


def submit(scripts: Sequence[str], *options: str) -> str:
    """Queue the scripts of one job and cancel them; return SLURM's refusal, or an empty text."""
    ids: list[str] = []
    try:
        for script in scripts:
            # A segment waits for the one before it, whose id a plan does not know.
            text = re.sub(r"ID_OF_[\w.-]+", ids[-1], script) if ids else script
            command = ["sbatch", "--parsable", "--begin=now+1day", *options]
            done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
            if done.returncode:
                return " ".join(done.stderr.split()) or f"exit code {done.returncode}"
            ids.append(done.stdout.strip().partition(";")[0])
    finally:
        if ids:
            subprocess.run(["scancel", *ids], check=True)
    return ""


def read_node_bytes(*, has_gpus: bool = False) -> int:
    """Return the memory of the nodes for jobs with or without GPUs, as SLURM shows it."""
    lines = subprocess.check_output(["sinfo", "--noheader", "--format=%N %m %R"], text=True).splitlines()
    megabytes = {line.partition("[")[0]: int(line.split()[1]) for line in lines}
    return 2**20 * megabytes["gpu" if has_gpus or "cpu" not in megabytes else "cpu"]


def find_subject(stop: str) -> tuple[str, int]:
    """Return the job that a stop names, and the number of further jobs for which it stands."""
    match = re.match(r"(?:each (?:shard|task) of |a worker of job )?([\w-]+)(?: and (\d+) more)?", stop)
    assert match, stop
    return match[1], int(match[2] or 0)


def is_true(stop: str, jobs: dict[str, PlannedJob], refusals: dict[str, str]) -> bool:
    """Return whether SLURM confirms a stop."""
    name, _ = find_subject(stop)
    if stop.startswith("each shard"):
        size = jobs[name]["size"]
        minutes = math.ceil(size["seconds"] / size["num_shards"] / 60)
        return name not in refusals and bool(submit(jobs[name]["scripts"][:1], f"--time={minutes}"))
    # Some centres take no flag for memory, so sbatch cannot be asked.
    if match := re.search(r"expected to need ([\d.]+) ?([GTP])B of memory", stop):
        return bool(float(match[1]) * 1000 ** (3 + "GTP".index(match[2])) > read_node_bytes())
    if match := re.search(r"it needs memory_bytes=(\d+)", stop):
        return int(match[1]) > read_node_bytes(has_gpus=jobs[name]["gpu_hours"] > 0)
    return name in refusals


def check_plan(label: str, words: Sequence[str], tally: Tally) -> list[str]:
    """Plan a command and submit its scripts; return the options with which its stops are to be fixed."""
    tally.num_plans += 1
    try:
        plan = make_plan(words)
    except TokenmillError as error:
        tally.faults.append(f"{label}: no plan: {error}")
        return []
    jobs = {job["name"]: job for job in plan["jobs"]}
    stops = [stop for stop in plan["summary"]["stops"] if not stop.startswith(DISK_STOP)]
    refusals = {}
    for name, job in jobs.items():
        if refusal := submit(job["scripts"]):
            refusals[name] = refusal
        else:
            tally.num_accepted += len(job["scripts"])
    subjects = dict(map(find_subject, stops))
    unnamed = sorted(refusals.keys() - subjects.keys())
    if len(unnamed) > sum(subjects.values()):
        tally.faults += [f"{label}, job {name}: {refusals[name]}" for name in unnamed]
    tally.num_stopped += bool(stops)
    fixes = []
    for stop in stops:
        print(f"  {label} stops: {stop}", flush=True)
        if not is_true(stop, jobs, refusals):
            tally.faults.append(f"{label}: SLURM does not confirm: {stop}")
        fixes += re.findall(r"--set ([\w.-]+=(?!NAME)\w+)", stop.partition("to try anyway")[0])
    return [word for fix in fixes for word in ("--set", fix)]


def check_recipe(name: str, centre: str, tally: Tally) -> None:
    """Check the plans of a recipe, and again with the fixes that they offer."""
    for label, words in list_commands(name, centre).items():
        fixes = check_plan(label, words, tally)
        applied: list[str] = []
        for _ in range(MAX_FIXES):
            if fixes:
                applied += fixes
                fixes = check_plan(f"{label} with its fix", [*words, *applied], tally)
        if fixes:
            tally.faults.append(f"{label}: it still stops after {' '.join(applied)}")


def check_controllers(centre: str, tally: Tally) -> None:
    """Submit the scripts of a controller and of a gate, and as a control with more CPUs than any node has."""
    executor = SlurmExecutor(recipes.load_site(centre))
    for kind in ("job", "gate"):
        controller = Controller(run_url=str(Path("earlier").resolve()), kind=kind, token="0" * 8)
        script = controller_script(controller, executor, ())
        oversized = ["--cpus-per-task=9999"] if injection.is_on() else []
        tally.num_oversized_refused += bool(submit([script], *oversized))
        if refusal := submit([script]):
            tally.faults.append(f"--controller {kind}: {refusal}")
        else:
            tally.num_accepted += 1


def check_centre(centre: str, names: Sequence[str]) -> list[Row]:
    """Return the rows of one centre, and print its stops and faults."""
    print(centre, flush=True)
    tally = Tally()
    with (
        running_cluster(centre, real_size=True) as cluster,
        mock.patch.dict(os.environ, cluster.environment, clear=True),
        # Most of a plan's time would go into the cluster's settings, which stay as they are, and into the
        # search for faster layouts of a training, on which no script depends.
        mock.patch.object(limits, "run_client", functools.cache(run_client)),
        mock.patch.object(plan_view, "estimate_jobs", return_value={}),
    ):
        check_controllers(centre, tally)
        for name in names:
            check_recipe(name, centre, tally)
    for fault in tally.faults:
        print(f"  FAULT {fault}", flush=True)
    return [
        new_row(f"{centre}: accepted", tally.num_accepted, "scripts", at_least=1),
        new_row(f"{centre}: oversized and refused", tally.num_oversized_refused, "scripts", at_least=2),
        new_row(f"{centre}: with a stop", tally.num_stopped, f"of {tally.num_plans} plans"),
        new_row(f"{centre}: faults", len(tally.faults), "", at_most=0),
    ]


def main() -> int:
    """Check the centres; return the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--centres", nargs="+", choices=CENTRES, default=CENTRES, help="default: all")
    parser.add_argument("--recipes", nargs="+", help="default: all")
    parser.add_argument("--work", type=Path, help="a folder that keeps the inputs")
    arguments = parser.parse_args()
    data = shared_data().resolve()
    if not data.is_dir():
        parser.error(f"{data} is missing; run tools/make_test_data")
    exit_on_sigterm()
    names = arguments.recipes or list(recipes.list_recipes())
    with work_folder(arguments.work) as folder, contextlib.chdir(folder):
        make_inputs(data)
        rows = [row for centre in arguments.centres for row in check_centre(centre, names)]
    return report("real_size", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
