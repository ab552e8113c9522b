"""Run recipes through the CLI, wait for them, and compare their outputs."""

import hashlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml
from tools.lib import injection
from tools.lib.cluster import Cluster
from tools.lib.program import ROOT, TOKENMILL, Row, machine, new_row

import tokenmill
from tokenmill.errors import TokenmillError
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of

IMPORTS = f"{ROOT}:{Path(tokenmill.__file__).parents[1]}"
"""PYTHONPATH of drivers and workers: the entries of tools, and the tokenmill of this process."""
VARIABLES = {"PYTHONPATH": IMPORTS, "OMP_NUM_THREADS": "1"}
PROCESSES = ("--executor", "processes", "--workers", "2")
Process = subprocess.Popen[bytes]


def print_versions(*more: str) -> None:
    """Print the first line of a program's output."""
    print(f"tokenmill {tokenmill.__version__}", machine(), time.strftime("%F"), *more, sep="; ", flush=True)


def write_yaml(path: Path, value: Any) -> Path:
    """Write a recipe or a site."""
    path.write_text(yaml.safe_dump(value, sort_keys=False))
    return path


def job_spec(entry: str, inputs: Mapping[str, str], config: Any = None, **sharding: Any) -> dict[str, Any]:
    """A job of a recipe; one shard unless ``sharding`` is given."""
    job = {"entry": entry, "inputs": dict(inputs), "sharding": sharding or {"mode": "whole"}}
    return job | ({"config": config} if config else {})


def training_jobs(source: str, vocab_size: int, heldout_share: float, trainer: Any) -> dict[str, Any]:
    """Jobs ``tokenizer``, ``tokens`` and ``train``: from an input of documents to a model, on one rank."""
    inputs = {"documents": source, "tokenizer": "tokenizer.tokenizer"}
    train = {"entry": "tokenmill.training.trainer.run", "inputs": {"tokens": "tokens.train"}}
    return {
        "tokenizer": job_spec(
            "tokenmill.data.tokenize.run_train", {"documents": source}, {"vocab_size": vocab_size}
        ),
        "tokens": job_spec("tokenmill.data.tokenize.run", inputs, {"heldout_share": heldout_share}),
        "train": train | {"layout": "gang", "config": trainer, "resources": {"tasks": 1}},
    }


def slurm_options(site: Path, **values: Any) -> list[str]:
    """Write a site whose jobs can be preempted; returns the CLI options that select it."""
    base = {
        "partition": "low",
        "environment": ["PATH", "HOME", "LANG", injection.VARIABLE],
        "poll_seconds": 0.5,
    }
    base |= {"variables": VARIABLES, "signal_seconds": 30}
    return ["--executor", "slurm", "--site", str(write_yaml(site, base | values))]


def driver_environment(cluster: Cluster | None = None) -> dict[str, str]:
    """Environment of a driver whose workers use one thread each."""
    return (cluster.environment if cluster else dict(os.environ)) | VARIABLES


def try_cli(*args: str | Path, **options: Any) -> tuple[int, str]:
    """Exit code and output of a tokenmill command; options are those of ``subprocess.run``."""
    options |= {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run([TOKENMILL, *args], text=True, check=False, **options)
    return done.returncode, done.stdout


def run_cli(*args: str | Path, **options: Any) -> str:
    """Output of a tokenmill command; exits if it fails."""
    code, output = try_cli(*args, **options)
    if code:
        sys.exit(f"tokenmill {args[0]} {args[1]} failed ({code}): {output[-8000:]}")
    return output


@contextmanager
def running_driver(*args: str | Path, log: Path, cluster: Cluster | None = None) -> Iterator[Process]:
    """A tokenmill command in the background, killed on exit."""
    with log.open("wb") as file:
        env = driver_environment(cluster)
        driver = subprocess.Popen([TOKENMILL, *args, "--quiet"], env=env, stdout=file, stderr=file)
    try:
        yield driver
    finally:
        driver.kill()
        driver.wait()


def wait_until(check: Callable[[], bool], seconds: float = 60.0, step: float = 0.05) -> bool:
    """Poll until a condition holds; False on timeout."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(TokenmillError, OSError, json.JSONDecodeError):  # a record was being replaced
            if check():
                return True
        time.sleep(step)
    return False


@contextmanager
def small_disk(folder: Path, size: int | str) -> Iterator[None]:
    """Mount a tmpfs at a new folder; needs root."""
    folder.mkdir(parents=True)
    size = size if injection.is_on() else "64m"
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", folder], check=True)


def output_files(job: JobFolder) -> dict[str, Path]:
    """Logical name -> file of every output; empty if the job is incomplete."""
    return {item["name"]: Path(job.at(item["path"])) for item in (job.manifest() or {}).get("outputs", ())}


def file_checksum(path: Path) -> str:
    """SHA-256 of a file, or ``missing``."""
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else "missing"


def disk_checksums(run: Path | str) -> dict[tuple[str, str], str]:
    """Job and logical name -> checksum of the bytes on disk."""
    files = {job: output_files(folder) for job, folder in folders_of(str(run)).items()}
    return {(job, name): file_checksum(path) for job in files for name, path in files[job].items()}


def manifest_checksums(run: Path | str, job: str = "") -> dict[str, str]:
    """``job/logical name`` -> recorded checksum, of one job or all; without metrics, which contain times."""
    return {
        f"{name}/{output['name']}": output["sha256"]
        for name, folder in folders_of(str(run)).items()
        for output in (folder.manifest() or {}).get("outputs", ())
        if job in ("", name) and not output["name"].startswith("metrics/")
    }


def identical_row(work: str, actual: Mapping[str, str], expected: Mapping[str, str]) -> Row:
    """Row that is ok if two runs have the same files, and at least one."""
    same = len(actual.items() & expected.items())
    ratio, ok = round(same / max(1, len(expected)), 4), bool(expected) and actual == expected
    return new_row(work, same, "identical files", peer=len(expected), ratio=ratio, at_least=1.0, ok=ok)
