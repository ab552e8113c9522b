"""Train in four kinds of environment, and time the sampling of episodes with slow tools.

    python -m tools.compare.environments [--only agent verifiers openenv reasoning_gym slow]

A tiny model, which replies with one random letter or digit, learns with the recipe environments. It mostly
learns which kind of reply earns something. Each run is killed with SIGKILL after its first checkpoint, while
episodes are open, and resumed.

agent          the game of docs/guide/grpo.md, with the client of openai
verifiers      the taskset openenv that comes with verifiers, with its harness null, which uv installs
openenv        a server of OpenEnv with a game of three turns
reasoning_gym  the data set gcd
slow           One tool call in twenty takes 50 times as long. The slowest episode counts only its calls, and
               not its sampling. The peer is the least time of episodes that advance turn by turn together.
"""

import contextlib
import functools
import itertools
import json
import os
import random
import string
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
from tools.lib import slow_episodes
from tools.lib.alignment_jobs import CALL, run_job, write_model, write_rows
from tools.lib.openenv_games import serve_game
from tools.lib.program import ROOT, Row, new_parser, new_row, report, timed_row, work_folder

from tokenmill.alignment.reinforcement import on_policy, sampling

CHECKPOINT_STEPS = 2
TRAINING = {
    "num_steps": 8,
    "batch_size": 32,
    "num_minibatches": 1,  # so that log_ratio compares the sampler with the same weights
    "max_new_tokens": 2,
    "learning_rate": 0.02,
    "heldout_examples": 4,
    "heldout_points": 0,
    "checkpoint_every_steps": CHECKPOINT_STEPS,
}
NUM_TASKS = 200


@contextlib.contextmanager
def open_environment(name: str, folder: Path) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Yield an environment's options, and those in which its training differs."""
    if name == "agent":
        write_rows(
            folder / "games.jsonl", [{"prompt": f"Game {n}.", "secret": n % 10} for n in range(NUM_TASKS)]
        )
        yield {"function": "guessing.play"}, {}
    elif name == "reasoning_gym":
        options = {"dataset": "gcd", "num_tasks": NUM_TASKS}
        yield options | {"system_prompt": ""}, {"batch_size": 64, "num_samples": 16, "num_steps": 20}
    elif name == "openenv":
        with serve_game("text", 32) as url:
            options = {"url": url, "num_tasks": NUM_TASKS, "observation_key": "message"}
            yield options | {"max_concurrent_episodes": 32}, {}
    else:  # every turn starts a process, so there is one in an episode, and there are few episodes
        with serve_game("text", 32) as url:
            taskset = {"base_url": url, "resets": [{"seed": n, "max_guesses": 1} for n in range(NUM_TASKS)]}
            options = {"taskset": "openenv", "options": {"taskset": taskset}, "max_concurrent_episodes": 4}
            yield options, {"batch_size": 16, "num_steps": 8}


def write_guesser(folder: Path) -> Path:
    """Write a model that is brief, and return its folder; a random one rarely earns a reward."""
    inputs, draws = write_model(folder), random.Random(0)
    pairs = [
        {"prompt": "".join(draws.choices(string.printable[:95], k=draws.randint(5, 150))), "completion": sign}
        for sign in 30 * (string.digits + string.ascii_lowercase[:20])
    ]
    rows = write_rows(folder / "guesses.jsonl", pairs)
    inputs |= run_job("prepare", {"chat_template": "plain"}, folder / "guesses", rows=rows, **inputs)
    config = {"num_steps": 50, "batch_size": 16, "learning_rate": 0.02, "heldout_examples": 0}
    return Path(run_job("sft", config, folder / "sft", **inputs)["checkpoint"][0].url).parent


def build_command(folder: Path, environment: Mapping[str, Any], training: Mapping[str, Any]) -> list[str]:
    """Write a model; returns the command that trains it."""
    files = {"model": str(write_guesser(folder)), "tokenizer": "tokenizer.json", "problems": "games.jsonl"}
    settings = [f"inputs.{name}={folder / path}" for name, path in files.items() if (folder / path).exists()]
    settings += [f"environments={json.dumps([environment])}"]
    settings += [f"jobs.policy.config.{name}={json.dumps(value)}" for name, value in training.items()]
    settings += ["jobs.examples.config+={chat_template: plain, heldout_share: 0.3}"]
    compared = {"max_prompts": 60, "num_samples": 2}
    if environment["kind"] == "verifiers":
        compared = {"max_prompts": 20, "num_samples": 1}
    settings += [f"jobs.compare.config+={json.dumps(compared)}"]
    command = [sys.executable, "-m", "tokenmill.cli", "run", "environments", f"--run-dir={folder / 'run'}"]
    return [*command, "--executor=local", *(f"--set={each}" for each in settings)]


def list_ports(processes: list[psutil.Process]) -> set[int]:
    """Return the local ports of some processes' TCP sockets."""
    ports = set()
    for process in processes:
        with contextlib.suppress(psutil.Error):  # a harness has just ended
            ports |= {each.laddr.port for each in process.net_connections("tcp")}
    return ports


def count_connections(ports: set[int]) -> int:
    """Return the number of sockets that a process holds at these ports, or to them, as a server may."""
    held = [each for each in psutil.net_connections("tcp") if each.pid]
    return sum(each.laddr.port in ports or (bool(each.raddr) and each.raddr[1] in ports) for each in held)


def kill_in_an_episode(run: subprocess.Popen[bytes], folder: Path) -> tuple[list[psutil.Process], set[int]]:
    """Kill a run while agents are connected; returns its processes and their ports."""
    while run.poll() is None:
        time.sleep(0.05)
        if any(folder.glob(f"run/jobs/policy*/**/step-*{CHECKPOINT_STEPS}/*.json")):
            processes = [psutil.Process(run.pid), *psutil.Process(run.pid).children(recursive=True)]
            if len(ports := list_ports(processes)) > 4:
                run.kill()
                return processes, ports
    raise SystemExit(f"the run ended before the kill:\n{(folder / 'log').read_text()}")


def train_with_a_kill(command: list[str], folder: Path) -> int:
    """Run a command, kill it and run it again; returns the number of processes and connections left."""
    path = os.pathsep.join([str(ROOT / "tests/examples/agents"), *sys.path])
    with (folder / "log").open("wb") as log:
        options: dict[str, Any] = {"env": os.environ | {"PYTHONPATH": path}, "stdout": log, "stderr": log}
        with subprocess.Popen(command, **options) as run:
            processes, ports = kill_in_an_episode(run, folder)
        _, alive = psutil.wait_procs(processes, timeout=30)
        time.sleep(1)  # for the server of OpenEnv to close its side
        num_left = len(alive) + count_connections(ports)
        if subprocess.run(command, check=False, **options).returncode:
            raise SystemExit((folder / "log").read_text())
    return num_left


def compare_training(name: str, folder: Path) -> list[Row]:
    """Rows of a training that is killed and resumed."""
    with open_environment(name, folder) as (options, changes):
        training = TRAINING | changes
        num_left = train_with_a_kill(build_command(folder, {"kind": name, **options}, training), folder)
    [metrics] = (folder / "run/latest/policy/metrics").iterdir()
    records = [each for each in map(json.loads, metrics.read_text().splitlines()) if "log_ratio" in each]
    [table] = (folder / "run/latest/compare").glob("comparison/table.*json")
    start, end = (each["reward"] for each in json.loads(table.read_text()))
    gap = end["mean"] - end["margin"] - start["mean"] - start["margin"]
    shown = " and ".join(f"{each['mean']:.2f} ± {each['margin']:.2f}" for each in (start, end))
    steps = [each["step"] for each in records]
    is_whole = steps == [*range(1, int(training["num_steps"]) + 1)]
    return [
        timed_row(f"{name}, gap between the held-out rewards {shown}", gap, "", 2, at_least=0),
        new_row(
            f"{name}, sampler less trainer", max(e["log_ratio"] for e in records), "nats", 9, at_most=1e-4
        ),
        new_row(f"{name}, steps after a kill", len(steps), "steps", ok=is_whole),
        new_row(f"{name}, left by the kill", num_left, "processes and connections", at_most=0),
    ]


def compare_slow(folder: Path) -> list[Row]:
    """Rows of one step's sampling, for tools and for an agent."""
    inputs = write_model(folder, call=CALL)
    rows = write_rows(folder / "rows.jsonl", [{"prompt": f"Task {n}."} for n in range(20)])
    config: dict[str, Any] = {"kind": "prompts", "chat_template": "plain"}
    inputs |= run_job("prepare", config, folder / "examples", rows=rows, **inputs)
    environments = {
        "tools": {"factory": "tools.lib.slow_episodes.Search", "num_threads": 64},
        "agent": {"agent": "tools.lib.slow_episodes.play"},
    }
    found, seconds = [], []

    def timed(*arguments: Any) -> Any:
        started = time.monotonic()
        examples = sampling.sample(*arguments)
        seconds.append(time.monotonic() - started)
        return examples

    for name, environment in environments.items():
        slow_episodes.waits.clear()
        config = {"method": "grpo", "rewards": [], "environment": environment, "max_new_tokens": 300}
        config |= {"batch_size": 64 if name == "tools" else 16, "num_steps": 1, "heldout_examples": 0}
        with mock.patch.object(on_policy, "sample", timed):
            run_job("on_policy", config, folder / name, **inputs)
        slowest = max(map(sum, slow_episodes.waits))
        together = sum(map(max, itertools.zip_longest(*slow_episodes.waits, fillvalue=0.0)))
        work = f"slow {name}, sampling over the slowest episode of {slowest:.1f} s"
        peer = round(together / slowest, 2)
        found.append(timed_row(work, seconds[-1] / slowest, "times", 2, peer=peer, at_most=1.3))
    return found


def main() -> int:
    """Run the comparisons."""
    kinds = ("agent", "verifiers", "openenv", "reasoning_gym")
    parts: dict[str, Callable[[Path], list[Row]]] = {
        name: functools.partial(compare_training, name) for name in kinds
    }
    parts["slow"] = compare_slow
    parser = new_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=parts)
    parser.add_argument("--work", type=Path, help="a new folder that keeps the runs")
    arguments = parser.parse_args()
    rows = []
    with work_folder(arguments.work) as folder:
        for name in arguments.only or parts:
            (folder / name).mkdir()
            rows += parts[name](folder / name)
    return report("compare/environments", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
