r"""Does the recipe chat-model keep its budget? It runs on a SLURM cluster that is started here.

    python -m tools.bench.chat_model --documents TEXTS CRAWL --conversations ROWS --preferences ROWS \
        --items ITEMS --minutes 30 --cpus 1 --work runs/chat

Halfway through the pretraining, a job of a higher partition preempts it. All processes of the cluster
share --cpus cores. The report is WORK/run/report.html.

Results:

The program ran through SLURM on one EPYC core, and was preempted once during pretraining. The inputs are 61
MB of novels, 1,215 web pages, 663 conversations, and pairs that GPT-4 ranked. The run took 25 min 21 s, and
trained 6 million parameters on 2.3 million tokens.

    stage                           planned      took         held-out text afterwards, bits per byte
    data                            47 s         47 s
    pretraining                     23 min 43 s  21 min 57 s  1.613
    SFT                             2 min 3 s    1 min 8 s    1.877
    DPO                             1 min 27 s   48 s         1.884
    evaluation, beside SFT and DPO  1 min 19 s   1 min 14 s

To "What is the capital of France?" the model begins: "The name of a million of capital is a different species
of money." A MB of `.warc.gz` gave 31,000 tokens (152 pages, half of them English), and a MB of `.html` 49,000
(233 pages of manuals).
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tools.lib.cluster import Cluster, running_cluster
from tools.lib.program import (
    CLUSTER,
    Row,
    exit_on_sigterm,
    machine,
    new_parser,
    new_row,
    report,
    timed_row,
    work_folder,
)

INPUTS = ("documents", "conversations", "preferences", "items")


def preempt_once(cluster: Cluster, run: Path, driver: "subprocess.Popen[bytes]") -> None:
    """Preempt the pretraining when half of its time has passed, unless the run ends before."""
    began = 0.0
    while driver.poll() is None:
        time.sleep(1)
        if not any(run.glob("jobs/train-*/status/*.json")):
            continue
        began = began or time.monotonic()
        stages = json.loads((run / "run.json").read_text())["recipe"]["budget"]["stages"]
        planned = next(stage["seconds"] for stage in stages if stage["name"] == "pretraining")
        if time.monotonic() - began > (planned - 30) / 2:
            cluster.preempt(cluster.client("squeue", "-h", "-t", "running", "-o", "%N").split()[0])
            return


def rows_of(found: Mapping[str, Any], seconds: float) -> Iterator[Row]:
    """Times beside the budget, and the attempts of the pretraining."""
    budget = found["budget"]
    for stage in budget["stages"]:
        yield new_row(stage["name"], stage["took"], "s", 0, peer=round(stage["seconds"]))
    ratio = round(seconds / budget["seconds"], 2)
    yield timed_row(
        "whole run", seconds, "s", 0, peer=budget["seconds"], ratio=ratio, at_least=0.8, at_most=1.15
    )
    [train] = [job for job in found["jobs"] if job["name"] == "train"]
    outcomes = train["outcomes"]
    yield timed_row(f"pretraining: {outcomes}", sum(outcomes.values()), "attempts", at_least=2, at_most=2)
    yield new_row(
        "jobs that are not complete", len(found["jobs"]) - found["totals"]["complete"], "", at_most=0
    )


def main() -> int:
    """Run the recipe, and compare its times with the plan."""
    parser = new_parser(__doc__)
    for name in INPUTS:
        parser.add_argument(f"--{name}", nargs="+", default=[], required=name in INPUTS[:2], help="paths")
    parser.add_argument("--minutes", type=float, default=30.0, help="the budget (%(default)s)")
    parser.add_argument("--cpus", type=int, default=1, help="cores of the budget (%(default)s)")
    parser.add_argument("--work", type=Path, help="folder to keep the run in")
    options = parser.parse_args()
    exit_on_sigterm()
    print(machine(), flush=True)
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[-options.cpus :])
    with work_folder(options.work) as work, running_cluster() as cluster:
        site, run = work / "site.yaml", work / "run"
        site.write_text(CLUSTER.with_suffix(".yaml").read_text() + "partition: low\n")
        settings = [f"inputs.{name}={json.dumps(getattr(options, name))}" for name in INPUTS]
        settings += [f"budget.minutes={options.minutes}", f"budget.cpus={options.cpus}"]
        command = [sys.executable, "-m", "tokenmill.cli", "run", "chat-model", "--run-dir", str(run)]
        command += ["--executor", "slurm", "--site", str(site), *(f"--set={text}" for text in settings)]
        began = time.monotonic()
        with subprocess.Popen(command, env=cluster.environment) as driver:
            try:
                preempt_once(cluster, run, driver)
                code = driver.wait()
            finally:
                driver.terminate()
        if code:
            return report("chat_model", [new_row("exit code of the run", code, "", at_most=0)], table=True)
        rows = list(rows_of(json.loads((run / "report.json").read_text()), time.monotonic() - began))
    return report("chat_model", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
