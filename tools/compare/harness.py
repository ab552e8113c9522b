"""Compare tasks of lm-evaluation-harness on tokenmill's executors with lm_eval alone, item by item.

    python -m tools.compare.harness --rows FOLDER

Both run the same model in float32 on one thread, with its chat template. lm_eval runs once for each batch
size, and its fastest run counts. CPU seconds are those of the whole command: ours include writing the
requests, importing the model and scoring. On SLURM there are 8 tasks, of which one is killed.

It needs the extra harness, accelerate, and nltk's punkt_tab. The folder has ifeval.jsonl.gz,
math500.jsonl.gz and, in core/, LLM Foundry's rows of LSAT and of language identification.

Results of --batch-sizes 4 --no-slurm on one Zen 3 core, for IFEval, MATH-500, one task of RULER and two of
multiple choice, with 40 items each and 48 new tokens: tokenmill takes 162 CPU seconds, and lm_eval 662 at
batch size 4, the only one tried. About 40 of tokenmill's seconds are start-up, mostly lm-eval's imports, so
with 20 items the ratio falls from 4.1 to 2.9.
"""

import argparse
import gzip
import json
import os
import re
import resource
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tools.lib.cluster import kill, running_cluster
from tools.lib.program import Row, new_parser, new_row, report, shared_data, timed_row, work_folder
from tools.lib.runs import (
    driver_environment,
    output_files,
    print_versions,
    running_driver,
    slurm_options,
    wait_until,
    write_yaml,
)

from tokenmill.evaluation.analysis.history import metric_name
from tokenmill.evaluation.harness.catalog import package_folder, task_names
from tokenmill.evaluation.harness.config import HarnessConfig
from tokenmill.evaluation.harness.jobs import harness_jobs
from tokenmill.evaluation.harness.prepare import write_requests
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.files import load_tokenizer

LANGUAGES = "bigbench_language_identification_multiple_choice"
LOCAL = {
    "ifeval": ("ifeval/ifeval.yaml", "train", "ifeval"),
    "minerva_math500": ("minerva_math/minerva_math500.yaml", "test", "math500"),
    "agieval_lsat_ar": ("agieval/lsat-ar.yaml", "test", "core/agi_eval_lsat_ar"),
    LANGUAGES: (
        "bigbench/multiple_choice/language_identification.yaml",
        "default",
        "core/bigbench_language_identification",
    ),
}
"""Task -> lm-eval's file, its split, and the rows that replace its data set."""
TASKS = sorted([*LOCAL, "niah_single_1"])
NUM_TASKS, MAX_NATS = 8, 2e-3
Items = dict[str, dict[int, dict[str, Any]]]
"""Task -> item -> its responses and the values of its metrics."""


def parse() -> argparse.Namespace:
    """Command-line options."""
    parser = new_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="(%(default)s)")
    parser.add_argument("--rows", type=Path, default=shared_data() / "eval", help="folder of the rows")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=TASKS, help="(default: all)")
    parser.add_argument("--limit", type=int, default=40, help="items of each task (%(default)s)")
    parser.add_argument("--new-tokens", type=int, default=48, help="of an answer (%(default)s)")
    parser.add_argument("--length", type=int, default=512, help="RULER's context (%(default)s)")
    parser.add_argument("--batch-sizes", type=int, nargs="+", default=[4, 10], help="lm_eval's (%(default)s)")
    parser.add_argument("--no-slurm", action="store_true", help="only in one process")
    parser.add_argument("--work", type=Path, help="folder that is kept; finished parts in it are reused")
    parser.add_argument("--submit", type=int, help=argparse.SUPPRESS)
    return parser.parse_args()


def write_tasks(rows_folder: Path, folder: Path) -> None:
    """Task files that are lm-eval's but for their data sets."""
    folder.mkdir(exist_ok=True)
    for name, (path, split, source) in LOCAL.items():
        with gzip.open(rows_folder / f"{source}.jsonl.gz") as file:
            rows = [published_row(name, json.loads(line)) for line in file]
        data = folder / f"{name}.jsonl"
        data.write_text("".join(json.dumps(row) + "\n" for row in rows))
        values = {"include": str(package_folder() / "tasks" / path), "task": name, "dataset_path": "json"}
        more = {"dataset_name": None, "tag": None, "dataset_kwargs": {"data_files": {split: str(data)}}}
        write_yaml(folder / f"{name}.yaml", values | more)


def published_row(name: str, row: Mapping[str, Any]) -> Mapping[str, Any]:
    """A row with the columns that the task reads; the choices are their texts, not LLM Foundry's letters."""
    if "choices" not in row:
        return row
    choices = re.findall(r"^[A-E]\.\)? (.*)$", row["query"], re.MULTILINE)[-len(row["choices"]) :]
    if name == LANGUAGES:
        return {"inputs": row["query"], "multiple_choice_targets": choices, "targets": [choices[row["gold"]]]}
    return {"query": row["query"], "choices": choices, "gold": [row["gold"]]}


def model_folder(name: str) -> Path:
    """A local copy of the model."""
    from huggingface_hub import snapshot_download

    patterns = ["*.json", "*.safetensors", "*.jinja"]
    return Path(name if Path(name).exists() else snapshot_download(name, allow_patterns=patterns))


def write_recipe(options: argparse.Namespace, num_shards: int) -> Path:
    """Have lm-eval write its requests; returns a recipe that answers and scores them."""
    config = HarnessConfig(
        tasks=tuple(options.tasks),
        limit=options.limit,
        as_chat=True,
        max_new_tokens=options.new_tokens,
        lengths=(options.length,),
        include=(str(options.work / "tasks"),),
    )
    files = [path for path in Path(options.model).iterdir() if path.is_file()]
    pieces = [
        Piece(url=str(path), name=path.name, file_index=0, start=0, end=0, num_bytes=0) for path in files
    ]
    written = write_requests(config, load_tokenizer(pieces))
    names = {"requests": "requests", "checkpoint": "model", "tokenizer": "model"}
    jobs = harness_jobs(config, written, name="scores", num_shards=num_shards, **names)
    jobs["scores-answers"]["resources"] = {"memory_bytes": 1_500_000_000, "lease_seconds": 20.0}
    recipe = {"name": "harness", "inputs": {"requests": written, "model": options.model}, "jobs": jobs}
    return write_yaml(options.work / f"recipe-{num_shards}.yaml", recipe)


def submit(options: argparse.Namespace) -> None:
    """Evaluate in this process, as one command does."""
    from tokenmill.cli import main as run_command

    recipe = write_recipe(options, options.submit)
    sys.argv = ["tokenmill", "run", str(recipe), "--quiet", "--run-dir", str(options.work / "one")]
    run_command()


def timed(name: str, command: Sequence[str | Path], work: Path) -> float:
    """CPU seconds of a command, which runs unless it has; exits if it fails."""
    record, log = work / f"{name}.seconds", work / f"{name}.log"
    if not record.exists():
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        environment = driver_environment() | {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
        environment["PYTHONPATH"] += os.pathsep + os.environ.get("PYTHONPATH", "")
        with log.open("wb") as file:
            if subprocess.run(command, env=environment, stdout=file, stderr=file, check=False).returncode:
                sys.exit(f"{name} failed: {log.read_text()[-4000:]}")
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        record.write_text(str(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime))
    print(f"{name}: {float(record.read_text()):.1f} CPU seconds", flush=True)
    return float(record.read_text())


def run_peer(options: argparse.Namespace, batch_size: int) -> float:
    """CPU seconds of lm_eval with its model hf."""
    name = f"lm_eval-{batch_size}"
    command = [sys.executable, "-m", "lm_eval", "run", "--model", "hf", "--device", "cpu"]
    command += ["--model_args", f"pretrained={options.model},dtype=float32", "--batch_size", str(batch_size)]
    command += ["--tasks", ",".join(options.tasks), "--include_path", str(options.work / "tasks")]
    command += ["--limit", str(options.limit), "--gen_kwargs", f"max_gen_toks={options.new_tokens}"]
    command += ["--metadata", json.dumps({"max_seq_lengths": [options.length]}), "--apply_chat_template"]
    return timed(name, [*command, "--log_samples", "--output_path", options.work / name], options.work)


def is_random(row: Mapping[str, Any]) -> bool:
    """Whether lm-eval scores a row by chance: IFEval counts a random letter if it is asked for # or !."""
    return any(not (one.get("letter") or "a").isalpha() for one in row.get("kwargs", ()))


def peer_outputs(folder: Path) -> tuple[Items, dict[str, dict[str, float]]]:
    """lm_eval's items, and task -> metric -> value."""
    [path] = folder.rglob("results_*.json")
    results = json.loads(path.read_text())["results"]
    items: Items = {}
    for name in results:
        [samples] = folder.rglob(f"samples_{name}_*.jsonl")
        for sample in map(json.loads, samples.read_text().splitlines()):
            item = items.setdefault(name, {}).setdefault(sample["doc_id"], {"values": {}})
            item |= {"responses": sample["resps"], "is_random": is_random(sample["doc"])}
            item["values"] |= {
                metric_name(f"{key},{sample['filter']}"): sample[key] for key in sample["metrics"]
            }
    totals = {
        name: {
            metric_name(key): value for key, value in values.items() if "," in key and "_stderr" not in key
        }
        for name, values in results.items()
    }
    return items, totals


def compare(label: str, run: Path, peer: Path) -> list[Row]:
    """Rows that compare a run's details and results with lm_eval's."""
    theirs, totals = peer_outputs(peer)
    files = output_files(folders_of(str(run), "scores")["scores"])
    [details] = [path for name, path in files.items() if name.startswith("details/")]
    records = {
        (one["task"], int(one["id"])): one for one in map(json.loads, details.read_text().splitlines()[1:])
    }
    results, rows = json.loads(files["results/results.json"].read_text())["tasks"], []
    for name, items in theirs.items():
        pairs = [(records[name, number], item) for number, item in items.items()]
        title, count = f"{label}, {name}", results[name]["num_items"]
        if "logprobs" in pairs[0][0]:
            answers = [
                pair for one, other in pairs for pair in zip(one["logprobs"], other["responses"], strict=True)
            ]
            largest = max(abs(mine - float(other[0][0])) for mine, other in answers)
            rows.append(new_row(f"{title}: largest difference", largest, "nats", at_most=MAX_NATS))
        else:
            same = sum(one["responses"] == other["responses"] for one, other in pairs)
            rows.append(new_row(f"{title}: same answers", same, "items", at_least=count))
        differing = [other for one, other in pairs if one["values"] != [other["values"]]]
        by_chance = sum(other["is_random"] for other in differing)
        same = count - len(differing)
        rows.append(new_row(f"{title}: same scores", same, "items", at_least=count - by_chance))
        if by_chance:
            print(f"{title}: lm-eval drew another letter for {by_chance} item(s); totals are not compared")
            continue
        ours = {key: value["value"] for key, value in results[name]["metrics"].items()}
        different = [key for key, value in totals[name].items() if abs(ours.get(key, -1) - value) > 1e-9]
        rows.append(new_row(f"{title}: totals that differ", len(different), "metrics", at_most=0))
    return rows


def run_on_slurm(options: argparse.Namespace) -> Row:
    """Evaluate in an array, and kill a task that has answered some of its items."""
    run, log = options.work / "slurm", options.work / "slurm.log"
    imports = os.pathsep.join([driver_environment()["PYTHONPATH"], os.environ.get("PYTHONPATH", "")])
    variables = {"PYTHONPATH": imports, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    placement = slurm_options(options.work / "site.yaml", variables=variables)
    arguments = ("run", write_recipe(options, NUM_TASKS), "--run-dir", run, *placement)

    def attempts() -> list[Any]:
        return list(folders_of(str(run), "scores-answers")["scores-answers"].attempts())

    def kill_one() -> bool:
        begun = {path.name.rsplit("-", 2)[0] for path in run.rglob("scored/*/*.jsonl")}
        found = (
            [one for one in attempts() if one["outcome"] == "running" and one["attempt"] in begun]
            if begun
            else []
        )
        return bool(found) and kill(found[0]["pid"])

    if not run.exists():
        with running_cluster() as cluster, running_driver(*arguments, log=log, cluster=cluster) as driver:
            wait_until(lambda: driver.poll() is not None or kill_one(), 1800, step=0.5)
            if driver.wait():
                sys.exit(f"the run on SLURM failed: {log.read_text()[-4000:]}")
    return new_row(f"SLURM: attempts at {NUM_TASKS} shards", len(attempts()), "", at_least=NUM_TASKS + 1)


def main() -> int:
    """Compare, print a table and one JSON object."""
    options = parse()
    if options.submit:
        submit(options)
        return 0
    print_versions()
    options.model = str(model_folder(options.model))
    with work_folder(options.work) as options.work:
        write_tasks(options.rows, options.work / "tasks")
        task_names()  # indexed once for each installation
        again = [*sys.argv[1:], "--model", options.model, "--work", options.work, "--submit", "1"]
        theirs, size = min((run_peer(options, size), size) for size in options.batch_sizes)
        ours = timed("tokenmill", [sys.executable, "-m", "tools.compare.harness", *again], options.work)
        peer = options.work / f"lm_eval-{size}"
        rows = compare("one process", options.work / "one", peer)
        if not options.no_slurm:
            rows += [run_on_slurm(options), *compare("SLURM", options.work / "slurm", peer)]
        speed = {"peer": round(theirs, 1), "ratio": round(theirs / ours, 2), "at_least": 3}
        rows.append(timed_row(f"CPU time, against batch size {size}", ours, "s", 1, **speed))
    return report("compare_harness", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
