"""Training on token files that Megatron-LM, datatrove and dolma (OLMo) wrote, compared with our own shards.

    pip install --no-deps --target WRITERS megatron-core==0.16.1 datatrove==0.10.1 dolma==1.2.1
    pip install --target WRITERS loguru humanize smart_open msgspec
    python -m tools.compare.foreign_tokens WRITERS

The manual's pages are tokenized, and each project's own writer stores the same ids. With either packing,
the loss of every step must have the same bits.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from tools.lib.manual_pages import list_written_pages
from tools.lib.program import ROOT, new_parser, new_row, report, work_folder
from tools.lib.runs import print_versions, run_cli, training_jobs, write_yaml

import tokenmill
from tokenmill.tokens.shards import open_shards

NUM_STEPS = 20
TRAINER = {"preset": "test", "seq_len": 64, "batch_size": 8, "microbatch_size": 8, "num_steps": NUM_STEPS}
TRAINER |= {"log_every_steps": 1, "schedule": {"warmup_steps": 5}, "mask_documents": True, "num_threads": 1}
PACKINGS = ("cut", "best_fit")


def run_recipe(folder: Path, inputs: object, jobs: object) -> tokenmill.Run:
    """Run jobs in one process."""
    recipe = write_yaml(folder.with_suffix(".yaml"), {"name": folder.name, "inputs": inputs, "jobs": jobs})
    run_cli("run", recipe, "--run-dir", folder, "--executor", "local")
    return tokenmill.open_run(folder)


def write_inputs(work: Path, writers: Path) -> dict[str, list[str]]:
    """Tokenize the manual; return the files of the same tokens in each format."""
    jobs = {name: job for name, job in training_jobs("pages", 512, 0.0, {}).items() if name != "train"}
    run = run_recipe(work / "prepare", {"pages": list(map(str, list_written_pages(ROOT / "docs")))}, jobs)
    own = run.outputs("tokens", "train")
    documents = [shard.document(index).tolist() for shard in open_shards(own) for index in range(len(shard))]
    (work / "documents.json").write_text(json.dumps(documents))
    (work / "tokens.json").write_text('{"dtype": "uint16"}')
    peer = Path(__file__).with_name("peer.py")
    subprocess.run([sys.executable, peer, work], env=os.environ | {"PYTHONPATH": str(writers)}, check=True)
    tokenizer = run.outputs("tokenizer", "tokenizer")
    return {
        "own": own,
        "megatron": [str(work / "tokens.bin"), *tokenizer],
        "datatrove": [str(work / "tokens.ds"), *tokenizer],
        "olmo": [str(work / "tokens.npy"), str(work / "tokens.json"), *tokenizer],
    }


def main() -> int:
    """Train on every format with either packing."""
    parser = new_parser(__doc__)
    parser.add_argument("writers", type=Path, help="the folder into which pip installed the three projects")
    options = parser.parse_args()
    print_versions()
    with work_folder() as work:
        inputs = write_inputs(work, options.writers.resolve())
        jobs = {}
        for name in inputs:
            for packing in PACKINGS:
                train = training_jobs("", 0, 0.0, TRAINER | {"packing": packing})["train"]
                jobs[f"{name}-{packing}"] = train | {"inputs": {"tokens": name}}
        run = run_recipe(work / "train", inputs, jobs)
        losses = {job: [row["loss"] for row in run.metrics(job)] for job in jobs}
    rows = []
    for job, found in losses.items():
        name, packing = job.split("-")
        pairs = zip(found, losses[f"own-{packing}"], strict=True)
        num_equal = sum(loss is not None and loss == expected for loss, expected in pairs)
        if name != "own":
            rows.append(new_row(f"{name}, packing {packing}", num_equal, "equal losses", at_least=NUM_STEPS))
    return report("compare/foreign_tokens", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
