"""The real clients of TensorBoard, W&B, MLflow and trackio, through a SIGTERM, a SIGKILL and an outage.

    pip install --target CLIENTS tensorboard wandb trackio mlflow-skinny sqlalchemy alembic flask flask-cors
    python -m tools.faults.trackers CLIENTS

MLflow has a server on the loopback, trackio its local database, and W&B its offline mode, for lack of a
server. In the outage, W&B and MLflow get a port that never answers; afterwards `tokenmill sync` sends all.
"""

import contextlib
import math
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from tools.faults.trackers.peer import READERS, SIGNALS
from tools.lib import injection
from tools.lib.manual_pages import list_written_pages
from tools.lib.program import ROOT, Row, exit_on_sigterm, new_row, report, timed_row, work_folder
from tools.lib.runs import (
    IMPORTS,
    job_spec,
    print_versions,
    run_cli,
    training_jobs,
    try_cli,
    wait_until,
    write_yaml,
)

import tokenmill
from tokenmill.operations.curves.reading import CurveReader
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.reading import folders_of

NUM_STEPS = 60
NUM_TIMED_STEPS = 1500
TRAINER = {"preset": "test", "seq_len": 64, "batch_size": 8, "microbatch_size": 8, "num_steps": NUM_STEPS}
TRAINER |= {"log_every_steps": 1, "checkpoint_every_steps": 10, "schedule": {"warmup_steps": 5}}
NO_TELEMETRY = {"WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true"}
NO_TELEMETRY |= {"HF_HUB_OFFLINE": "1", "no_proxy": "127.0.0.1"}
MAX_SLOWDOWN = 1.1
MAX_RUN_SECONDS = 600


def run_words(
    run: Path, trackers: list[str], *, is_evaluated: bool = False, **options: object
) -> list[str | Path]:
    """Write a recipe that trains on the manual, and return the command that runs it."""
    jobs = training_jobs("pages", 512, 0.2, TRAINER | options)
    if is_evaluated:
        inputs = {
            "checkpoint": "train.checkpoint",
            "tokenizer": "tokenizer.tokenizer",
            "heldout": "tokens.heldout",
        }
        jobs["evaluate"] = job_spec("tokenmill.evaluation.runner.run", inputs, {"max_heldout_documents": 2})
    tracking = {"trackers": trackers, "project": run.name, "name": "my-name", "tags": ["my-tag"]}
    recipe = {
        "name": "tracked",
        "inputs": {"pages": list(map(str, list_written_pages(ROOT / "docs")))},
        "jobs": jobs,
        "tracking": tracking,
    }
    return ["run", write_yaml(run.with_suffix(".yaml"), recipe), "--run-dir", run, "--executor", "local"]


@contextlib.contextmanager
def mlflow_server(work: Path) -> Iterator[str]:
    """Yield the address of MLflow's own tracking server."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    stores = {
        "_MLFLOW_SERVER_FILE_STORE": f"sqlite:///{work}/mlflow.db",
        "_MLFLOW_SERVER_ARTIFACT_ROOT": f"{work}/files",
    }
    program = f"import mlflow.server as s; s.handlers._get_tracking_store(); s.app.run('127.0.0.1', {port})"

    def answers() -> bool:
        socket.create_connection(("127.0.0.1", port)).close()
        return True

    with (
        (work / "mlflow.log").open("w") as log,
        subprocess.Popen(
            [sys.executable, "-c", program], env=os.environ | stores, stdout=log, stderr=log
        ) as server,
    ):
        try:
            if not wait_until(lambda: server.poll() is not None or answers(), 300) or server.returncode:
                sys.exit(f"MLflow's server has not started: {(work / 'mlflow.log').read_text()[-2000:]}")
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


def compare_curves(run: Path, case: str) -> Iterator[Row]:
    """Yield for each tracker whether it has one described run with the losses of metrics.jsonl, each once."""
    losses = {row["step"]: row["loss"] for row in tokenmill.open_run(run).metrics("train")}
    for kind, read in READERS.items():
        found = list(read(run, "loss"))
        points = [point for each in found for point in each.points]
        is_right = len(found) == 1 and [step for step, _ in points] == list(losses)
        is_right = is_right and all(math.isclose(loss, losses[step], rel_tol=1e-6) for step, loss in points)
        is_right = is_right and all(word in found[0].description for word in ("my-name", "my-tag", "seq_len"))
        yield new_row(
            f"{kind}, {case}", len(points), f"steps in {len(found)} run", peer=len(losses), ok=is_right
        )


def kill_twice(run: Path) -> Iterator[Row]:
    """Train through both signals."""
    killer = {"kind": "tools.faults.trackers.peer.Killer", "folder": str(run.parent)}
    words = run_words(run, list(READERS), is_evaluated=True, callbacks=[killer])
    num_ended = sum(try_cli(*words)[0] != 0 for _ in SIGNALS)
    yield new_row("attempts that a signal has ended", num_ended, "", at_least=len(SIGNALS))
    run_cli(*words)
    yield from compare_curves(run, "after SIGTERM and SIGKILL")
    run_cli("sync", run)
    yield from compare_curves(run, "after a needless sync")
    for kind, read in READERS.items():
        steps = [step for each in read(run, "evaluation/heldout") for step, _ in each.points]
        yield new_row(f"{kind}, the evaluation", len(steps), "score", ok=steps == [NUM_STEPS])


def step_seconds(run: Path) -> float:
    """Return the median time from one step to the next; the clients' imports slow the first few."""
    return float(np.median(np.diff(CurveReader(folders_of(str(run))["train"]).poll().column("time"))))


def outage(run: Path) -> Iterator[Row]:
    """Train while two trackers hang, beside a training without trackers."""
    plain = run.with_name("plain")
    run_cli(*run_words(plain, [], num_steps=NUM_TIMED_STEPS, checkpoint_every_steps=500))
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        env = {
            "WANDB_MODE": "online",
            "WANDB_BASE_URL": url,
            "WANDB_API_KEY": "0" * 40,
            "MLFLOW_TRACKING_URI": url,
        }
        words = run_words(run, ["wandb", "mlflow"], num_steps=NUM_TIMED_STEPS, checkpoint_every_steps=500)
        run_cli(*words, env=os.environ | (env if injection.is_on() else {}), timeout=MAX_RUN_SECONDS)
        ended = time.time()
    alone, tracked = (step_seconds(each) for each in (plain, run))
    yield timed_row("wall time of a step in the outage", tracked / alone, "times", 2, at_most=MAX_SLOWDOWN)
    saved = max(path.stat().st_mtime for path in run.glob("jobs/train-*/progress/step-*/index.json"))
    yield timed_row("from the last checkpoint to the exit", ended - saved, "s", 0, at_most=120)
    named = {event.details.get("tracker") for event in read_events(str(run)).values()} - {None}
    yield new_row("trackers that an alert names", len(named), "", at_least=2)
    run_cli("sync", run, "--set", f"tracking.trackers=[{','.join(READERS)}]")
    yield from compare_curves(run, "sync after the outage")


def main() -> int:
    """Run both cases."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("clients", type=Path, help="the folder into which pip installed the clients")
    parser.add_argument("--work", type=Path, help="a new folder that keeps the runs")
    options = parser.parse_args()
    exit_on_sigterm()
    print_versions()
    sys.path.insert(0, str(options.clients.resolve()))
    with work_folder(options.work) as work:
        os.environ.update(NO_TELEMETRY, PYTHONPATH=f"{IMPORTS}:{sys.path[0]}", OMP_NUM_THREADS="1")
        os.environ.update(WANDB_MODE="offline", TRACKIO_DIR=str(work / "trackio"))
        with mlflow_server(work) as os.environ["MLFLOW_TRACKING_URI"]:
            rows = [*kill_twice(work / "killed"), *outage(work / "outage")]
    return report("faults/trackers", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
