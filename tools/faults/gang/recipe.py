"""The quickstart's whole recipe with its training disturbed: on SLURM, and over MPI with four ranks."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml
from tools.faults.gang.run import Fault, GangRun, Starts, kill_rank, preempt, row
from tools.lib.cluster import Cluster
from tools.lib.program import ROOT, Row
from tools.lib.quickstart_input import prepare
from tools.lib.runs import PROCESSES, manifest_checksums, slurm_options, write_yaml

from tokenmill.recipes.sample_data.archives import load_sources

STEPS, SAVE_STEPS, RANKS = 60, 10, 4
EVERY_FILE, MAX_ITEMS = 4, 40
"""Of the input one file in so many is read, and so many benchmark items."""


def small_input(work: Path, cache: Path, warc: Path | None) -> dict[str, Any]:
    """Inputs of the recipe: part of the quickstart's, or all of what is given."""
    prepared = prepare(load_sources(), cache, warc)
    crawl = list(prepared.crawl)
    if warc is None:
        folder = work / "crawl"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        for path in sorted(Path(crawl[0]).rglob("*.warc.gz"))[::EVERY_FILE]:
            shutil.copy(path, folder)
        crawl = [str(folder)]
    items = work / "items.jsonl"
    lines = prepared.items.read_text().splitlines(keepends=True)
    items.write_text("".join(lines[:: max(1, len(lines) // MAX_ITEMS)]))
    return {"crawl": crawl, "items": str(items), "language_model": str(prepared.language_model)}


def make_recipe(path: Path, inputs: dict[str, Any], holds: Sequence[tuple[int, str]]) -> Path:
    """The quickstart's recipe with training that waits to be disturbed."""
    value = yaml.safe_load((ROOT / "configs/recipes/quickstart.yaml").read_text())
    train = value["jobs"]["train"]
    trainer = {"preset": "test", "batch_size": 8, "num_steps": STEPS, "checkpoint_every_steps": SAVE_STEPS}
    trainer |= {
        "seq_len": 64,
        "microbatch_size": 2,
        "log_every_steps": 1,
        "device": "cpu",
        "heldout_every_steps": 20,
        "save_in_background": False,  # a hold in a save is to hold the training too
    }
    trainer["schedule"] = {"peak_learning_rate": 2e-3, "warmup_steps": 5}
    del train["inputs"]["size"], value["jobs"]["size"]
    del value["jobs"]["evaluate-step-0"], value["jobs"]["scores"]  # this training keeps no step 0
    train["entry"] = "tools.faults.gang.entry.run"
    train["config"] = {"trainer": trainer, "holds": [{"step": step, "where": where} for step, where in holds]}
    value["jobs"]["generate"]["config"]["max_new_tokens"] = 20  # as the short sequences allow
    train["resources"] = {"tasks": RANKS, "memory_bytes": 800_000_000}
    return write_yaml(path, value | {"inputs": inputs})


def rows_of(run: GangRun, reference: GangRun, *, redone: int) -> list[Row]:
    """Rows that compare a disturbed run with the reference."""
    expected, actual = manifest_checksums(reference.folder), manifest_checksums(run.folder)
    weights = [name for name in expected if name.startswith("train/checkpoint/")]
    same = [name for name, digest in expected.items() if actual.get(name) == digest]
    run.print_attempts()
    good = sum(name in same for name in weights)
    return [
        row(f"{run.name}: weights", good, f"of {len(weights)} files identical", exactly=max(1, len(weights))),
        row(f"{run.name}: all jobs", len(same), f"of {len(expected)} files identical", exactly=len(expected)),
        row(f"{run.name}: files too many", len(actual) - len(expected), "files", exactly=0),
        row(f"{run.name}: steps redone", run.steps_redone(STEPS), "steps", at_most=redone),
    ]


def quickstart(cluster: Cluster, work: Path, *, cache: Path, warc: Path | None) -> list[Row]:
    """Rows of the recipe over MPI, killed once, and on SLURM, preempted twice and killed once."""
    inputs = small_input(work, cache, warc)
    reference = GangRun(name="recipe_quiet", folder=work / "recipe_quiet", executor=PROCESSES)
    reference.execute(make_recipe(work / "recipe_quiet.yaml", inputs, []))
    assert reference.code == 0, reference.output
    args = ["--executor", "mpi", "--workers", str(RANKS)]
    over_mpi = GangRun(name="recipe_over_mpi", folder=work / "recipe_over_mpi", executor=args)
    over_mpi.execute(
        make_recipe(work / "recipe_over_mpi.yaml", inputs, [(30, "save")]), [Fault(step=30, act=kill_rank(2))]
    )
    rows = rows_of(over_mpi, reference, redone=SAVE_STEPS)
    rows.append(row("recipe_over_mpi: launches of training", over_mpi.num_launches(), "launches", exactly=2))
    args = slurm_options(work / "recipe.site.yaml")
    on_slurm = GangRun(
        name="recipe_on_slurm", folder=work / "recipe_on_slurm", executor=args, cluster=cluster
    )
    holds = [(15, "step"), (30, "save"), (50, "save")]
    faults = [Fault(step=15, act=preempt), Fault(step=30, act=preempt), Fault(step=50, act=kill_rank(2))]
    on_slurm.execute(make_recipe(work / "recipe_on_slurm.yaml", inputs, holds), faults)
    rows += rows_of(on_slurm, reference, redone=2 * SAVE_STEPS)
    return [*rows, *Starts(launches=1, requeues=1, restarts=1, either=1).rows(on_slurm)]
