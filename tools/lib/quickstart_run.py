"""The quickstart inside its environment: make the input, run the recipe, print the results."""

import argparse
import json
import shlex
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tools.lib import quickstart_child
from tools.lib.quickstart_input import Prepared, prepare

from tokenmill import storage
from tokenmill.base.jit.ahead import compile_ahead
from tokenmill.config import yaml_values
from tokenmill.errors import TokenmillError
from tokenmill.operations.results import print_results
from tokenmill.recipes.sample_data.archives import load_sources, small

RECIPE = "configs/recipes/quickstart.yaml"
SOURCES = "configs/data/quickstart_sources.yaml"
SMALL_BUDGET = "jobs.size.config.flops=2.1e12"
"""The training without --full: about a minute on two cores."""
LARGER_STEPS = ("jobs.size.config.batch_size_factor=1.85", "jobs.size.config.learning_rate_factor=2.2")
"""Tuned on the quickstart's pages. The rules count FLOPs, but so small a step is mostly overhead."""
CLUSTER_FLAGS = "--steps 300 --partition gpu --nodes 2 --gpus-per-node 2 --dry-run"
LANGUAGE_ALONE = '[{kind: language, model_path: "${inputs.language_model}"}]'
"""Blocks of the first job where there is nothing to extract."""


def main(options: argparse.Namespace, root: Path, started: float) -> int:
    """Run everything in the checkout ``root``; ``started`` is a Unix time. Returns the exit code."""
    try:
        if options.executor != "slurm":
            jobs = yaml_values.load_yaml(str(root / RECIPE)).mapping["jobs"].values()
            compile_ahead([(job["entry"], job.get("config", {})) for job in jobs])  # while pages download
        sources = load_sources(root / SOURCES)
        prepared = prepare(sources if options.full else small(sources), options.cache, options.input)
        command = recipe_command(options, root, prepared)
        print(f"$ {shlex.join(command).replace(f'{Path.cwd()}/', '')}", flush=True)
        if code := run_recipe(command):
            return code
        print_results(storage.read_json(storage.join(options.run_dir, "report.json")), with_content=False)
    except TokenmillError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("interrupted; run tools/quickstart again to resume", file=sys.stderr)
        return 130
    page = storage.join(options.run_dir, "report.html")
    print(f"\nreport: {page}  ({time.time() - started:.0f} s, not counting any installation)")
    print("\nNext, see the curves, prompt the model, or plan a larger training on a cluster:")
    for words in list_next_commands(options.run_dir):
        print(f"  {shlex.join(words)}")
    return 0


def run_recipe(command: Sequence[str]) -> int:
    """Run the command with its progress; its own summary is shown only if it fails."""
    with tempfile.TemporaryFile("w+") as summary:
        code = quickstart_child.run(command, stdout=summary)
        summary.seek(0)
        if code:
            print(summary.read(), end="", flush=True)
    return code


def locate_program() -> str:
    """Return the path of this environment's ``tokenmill``, which a shell runs without activating anything."""
    program = Path(sys.executable).with_name("tokenmill")
    if program.parent.parent.is_relative_to(Path.cwd()):
        return str(program.relative_to(Path.cwd()))
    return str(program)


def list_next_commands(run_dir: str) -> list[list[str]]:
    """Return the three commands with which the quickstart ends."""
    program = locate_program()
    return [
        [program, "ui", run_dir],
        [program, "generate", run_dir, "A view function is", "--temperature", "0.8"],
        [program, "run", "llama-10m", "--data", run_dir, *CLUSTER_FLAGS.split()],
    ]


def recipe_command(options: argparse.Namespace, root: Path, prepared: Prepared) -> list[str]:
    """The command line of ``tokenmill run``."""
    values = [f"inputs.crawl={json.dumps(prepared.crawl, ensure_ascii=False)}"]
    values += [f"inputs.items={prepared.items}", f"inputs.language_model={prepared.language_model}"]
    if prepared.is_text:
        values.append(f"jobs.extract.config.blocks={LANGUAGE_ALONE}")
    if not options.full:
        values.append(SMALL_BUDGET)
    if not options.full and options.input is None and options.steps is None:
        values += LARGER_STEPS
    if options.steps is not None:
        values.append(f"jobs.train.config.num_steps={options.steps}")
        values.append(f"jobs.train.config.schedule.warmup_steps={options.steps // 20}")
    command = [locate_program(), "run", str(root / RECIPE), "--run-dir", options.run_dir]
    for name in ("executor", "site", "partition", "account"):
        if value := getattr(options, name):
            command += [f"--{name}", value]
    for value in (*values, *options.set):
        command += ["--set", value]
    return command
