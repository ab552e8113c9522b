"""Run `smollm3-whole --laptop` on a real SLURM of this machine, and preempt each of its trainings.

All weights must equal those of an undisturbed run, no sequence may be read twice before its source is used
up, and transformers must load the export. The three stages and both extensions are counted together, by
the text that they read. Each fine-tuning has rows of its own.
"""

import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from tools.lib import injection
from tools.lib.cluster import running_cluster
from tools.lib.program import TOOLS, Row, exit_on_sigterm, new_row, report, work_folder
from tools.lib.runs import (
    IMPORTS,
    VARIABLES,
    driver_environment,
    run_cli,
    running_driver,
    slurm_options,
    wait_until,
)
from transformers import AutoModelForCausalLM, AutoTokenizer

from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.run_folder.reading import folders_of

COMMAND = ("run", "smollm3-whole", "--laptop")
TRAININGS = ("stage1", "stage2", "stage3", "long32k", "long64k", "mid", "sft", "apo")
PASSES = (TRAININGS[:5], *((name,) for name in TRAININGS[5:]))
"""Jobs that share their positions in the sources."""
SECONDS = 1800


def run_preempted(run: Path, notes: Path) -> Iterator[Row]:
    """Give the command once, and preempt each training while it waits in a step, until one is missed."""
    notes.mkdir()
    hook = {"PYTHONPATH": f"{TOOLS}/faults/smollm3/hook:{IMPORTS}", "SMOLLM3_NOTES": str(notes)}
    options = slurm_options(notes / "site.yaml", variables=VARIABLES | hook)
    log = notes / "driver.log"
    with (
        running_cluster() as cluster,
        running_driver(*COMMAND, f"--run-dir={run}", *options, log=log, cluster=cluster) as driver,
    ):

        def wait_for(folder: Path, pattern: str) -> None:
            wait_until(lambda: any(folder.glob(pattern)) or driver.poll() is not None, SECONDS, 0.2)

        for name in TRAININGS:
            held = notes / f"{name}.held"
            wait_for(notes, held.name)
            if held.exists():
                cluster.preempt(held.read_text())
                print(f"preempting {name}", flush=True)
                wait_for(Path(folders_of(str(run))[name].url), "manifest.json")
            if driver.poll():
                break
            num_stopped = sum(each["outcome"] == "stopped" for each in folders_of(str(run))[name].attempts())
            yield new_row(f"{name}, preempted", num_stopped, "attempts", at_least=1)
            if not num_stopped:
                return
        if driver.wait(SECONDS):
            sys.exit(f"the run failed: {log.read_text()[-8000:]}")


def compare_weights(calm: Path, run: Path) -> Iterator[Row]:
    """Count the tensors that differ after each training."""
    for name in (*TRAININGS, "merge"):
        first, second = (open_folder(str(each / "latest" / name / "checkpoint")) for each in (calm, run))
        num_different = sum(not torch.equal(first.read(key), second.read(key)) for key in first.names)
        yield new_row(f"{name}, different", num_different, "tensors", at_most=0)


def count_repeats(run: Path, notes: Path, jobs: Sequence[str]) -> Iterator[Row]:
    """Count the sequences that all attempts of some jobs read, and those that came twice in one epoch."""
    reads: dict[str, list[tuple[int, str]]] = defaultdict(list)
    for name in jobs:
        for source, size, digest in map(str.split, (notes / f"{name}.reads").read_text().splitlines()):
            reads[source].append((len(reads[source]) // int(size), digest))
    configs = [folders_of(str(run))[name].job.config for name in jobs]
    config = configs[0]
    if "num_epochs" in config:
        wanted = config["num_epochs"] * int(size)
    else:  # the steps of the third stage include those before it
        num_tokens = sum(each["num_steps"] * each["batch_size"] * each["seq_len"] for each in configs[2:])
        wanted = num_tokens // config["seq_len"]
    num_read = sum(map(len, reads.values()))
    work = ", ".join(jobs)
    yield new_row(f"{work}, read", num_read, "sequences", at_least=wanted, at_most=wanted)
    num_repeats = sum(len(each) - len(set(each)) for each in reads.values())
    yield new_row(f"{work}, read twice in an epoch", num_repeats, "sequences", at_most=0)


def load_export(run: Path) -> Iterator[Row]:
    """Let transformers load the export, and answer in its chat template."""
    folder = next(run.glob("latest/export/*/config.json")).parent
    model, problems = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    num_wrong = sum(map(len, problems.values()))
    is_right = model.config.model_type == "smollm3" and not num_wrong
    yield new_row(f"export as {type(model).__name__}, missing or unused", num_wrong, "tensors", ok=is_right)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    chat = [{"role": "user", "content": "Two teas for Anna, please."}]
    prompt = tokenizer.apply_chat_template(
        chat, add_generation_prompt=True, return_tensors="pt", return_dict=True
    )
    print(repr(tokenizer.decode(model.generate(**prompt, max_new_tokens=32, do_sample=False)[0])))


def main() -> int:
    """Make both runs and compare them; returns the exit code."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--work", type=Path, help="a new folder that keeps the runs")
    exit_on_sigterm()
    with work_folder(parser.parse_args().work) as work:
        calm, run, notes = work / "calm", work / "preempted", work / "notes"
        rows = list(run_preempted(run, notes))
        if not rows[-1]["ok"]:
            return report("smollm3_faults", rows, table=True)
        # Sums depend on the number of threads, and a fine-tuning on a cluster has one.
        threads = [f"--set=jobs.{name}.resources.threads=1" for name in TRAININGS[-3:]]
        run_cli(*COMMAND, f"--run-dir={calm}", *threads, env=driver_environment())
        rows += [*compare_weights(calm, run), *load_export(run)]
        rows += [row for jobs in PASSES for row in count_repeats(run, notes, jobs)]
    return report("smollm3_faults", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
