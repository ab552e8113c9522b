"""The commands of a laptop on a simulated macOS; ``support/macos`` has what is simulated."""

import json
import random
import subprocess
import sys

import httpx
import pytest
from simulated_macos import macos_environment

pytestmark = pytest.mark.slow

TOKENMILL = ("-c", "from tokenmill.cli import main; main()")
RECIPE = """
name: laptop
inputs: {documents: texts}
jobs:
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: [{kind: extract, only_html: true, extractor: resiliparse}]}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: clean.documents}
    config: {vocab_size: 280}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: clean.documents, tokenizer: tokenizer.tokenizer}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train}
    config: {preset: test, seq_len: 32, batch_size: 4, microbatch_size: 2, num_steps: 2,
             schedule: {warmup_steps: 1}}
    layout: gang
    resources: {tasks: 2}
"""
PROBE = """
import multiprocessing, os, resource
from tokenmill.base import jit
from tokenmill.base import system
from tokenmill.base.jit import compiling

@jit.compiled
def inner(x):
    return x + 1

@jit.compiled
def outer(x):
    return inner(x) * 10

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(system.read_processor_name) == "Apple M2"
        assert pool.apply(system._read_text, ["/proc/self/stat"]) == ""
        assert pool.apply(system.start_time, [os.getpid()]) == system.start_time(os.getpid()) != ""
        assert pool.apply(system.machine_id).startswith("5E6F")
    assert 0.5 < system.peak_rss_bytes() / 1024 / resource.getrusage(resource.RUSAGE_SELF).ru_maxrss <= 1
    system.allow_usual_open_files()
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
    with compiling.on_first_compile(lambda: print("compiling")):
        print(outer(1), outer(2), inner(1), outer(0.5))
"""


def run_python(folder, *words, typed=""):
    command = [sys.executable, *words]
    done = subprocess.run(
        command, cwd=folder, env=macos_environment(), input=typed, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_simulated_macos_applies_to_child_processes_and_kernels_compile_only_once(tmp_path):
    (tmp_path / "probe.py").write_text(PROBE)
    assert run_python(tmp_path, "probe.py") == "compiling\n20 30 2 15.0\n"
    assert run_python(tmp_path, "probe.py") == "20 30 2 15.0\n"


def open_in_finder(folder):
    for path in [folder, *filter(type(folder).is_dir, folder.rglob("*"))]:
        (path / ".DS_Store").write_bytes(b"\0\0\0\1Bud1\0\0\x10\0\xff")


def write_inputs(folder):
    (folder / "recipe.yaml").write_text(RECIPE)
    (folder / "texts").mkdir()
    words = ["river", "garden", "bread", "letter", "winter", "summer", "piano", "candle", "market"]
    for number in range(8):
        text = " ".join(random.Random(number).choices(words, k=300))
        (folder / f"texts/{number}.html").write_text(f"<html><body><p>{text}.</p></body></html>")


def check_ui(folder):
    command = [sys.executable, *TOKENMILL, "ui", "runs", "--port", "0", "--quiet"]
    with subprocess.Popen(
        command, cwd=folder, env=macos_environment(), stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            origin, _, token = server.stdout.readline().strip().partition("?token=")
            with httpx.Client(
                base_url=origin, params={"token": token}, trust_env=False, timeout=None
            ) as client:
                assert "complete" in client.get("api/view").text
                assert client.get(
                    "api/view", params={"run": "two", "view": "jobs", "job": "train"}
                ).is_success
                assert client.get("api/charts", params={"run": "two"}).json()["trainings"]
        finally:
            server.terminate()


def test_plan_run_chat_export_and_ui_work_on_simulated_macos(tmp_path):
    def tokenmill(line, typed=""):
        return run_python(tmp_path, *TOKENMILL, *line.split(), typed=typed)

    write_inputs(tmp_path)
    open_in_finder(tmp_path)
    assert "laptop" in tokenmill("plan recipe.yaml")
    tokenmill("run recipe.yaml --run-dir runs/one --executor local --set jobs.train.resources.tasks=1")
    tokenmill("run recipe.yaml --run-dir runs/two --executor processes --workers 2")
    open_in_finder(tmp_path)
    tokenmill("resume runs/two")
    assert "complete" in tokenmill("status runs/two")
    tokenmill("export runs/two model")
    settings = tmp_path / "model/tokenizer_config.json"
    template = {"chat_template": "{% for message in messages %}{{ message.content }} {% endfor %}"}
    settings.write_text(json.dumps(json.loads(settings.read_text()) | template))
    assert tokenmill("chat model --max-new-tokens 4", typed="river\n")
    check_ui(tmp_path)
