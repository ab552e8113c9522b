"""A server that runs as a job publishes its address once it is healthy, and reports why it exits."""

import threading
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from tokenmill import recipes, storage
from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.cli import app
from tokenmill.cli.serve_job import JobOptions, arguments_of
from tokenmill.errors import EndpointError
from tokenmill.run_folder.jobs.job import Job, Shard, Task, TaskStopped
from tokenmill.serving import job
from tokenmill.serving.job import ADDRESS_NAME, ServeConfig, run

HEALTHY = """
import http.server, pathlib, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path == "/health" else 404)
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(f"small at http://0.0.0.0:{server.server_port}; OpenAI's API at", flush=True)
path = pathlib.Path(sys.argv[sys.argv.index("--port-file") + 1])
path.parent.mkdir(parents=True)
path.with_suffix(".partial").write_text(str(server.server_port))
path.with_suffix(".partial").rename(path)
server.serve_forever()
"""


def start(folder: Path, program: str, monkeypatch: pytest.MonkeyPatch, **options: Any) -> Task:
    """A task whose server is this program."""
    (folder / "program.py").write_text(program)
    (folder / "python").write_text(f'#!/bin/sh\nexec python3 {folder}/program.py "$@"\n')
    (folder / "python").chmod(0o755)
    monkeypatch.setattr("sys.executable", str(folder / "python"))
    return Task(
        job=Job(name="serve", entry="x.y"),
        shard=Shard(index=0, inputs={}),
        num_shards=1,
        attempt="a0",
        job_url=str(folder),
        **options,
    )


@pytest.mark.not_quick
def test_serve_job_writes_its_address_when_healthy_and_stops_server_with_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "tokenmill")
    stop = threading.Event()
    task = start(tmp_path, HEALTHY, monkeypatch, stop_requested=stop.is_set)
    monkeypatch.setattr(Task, "tell", lambda _, text: stop.set() if text.startswith("serving at") else None)
    with pytest.raises(TaskStopped):
        run(ServeConfig(folder=str(tmp_path)), task)
    url = storage.read_json(f"{tmp_path}/{ADDRESS_NAME}")["url"]
    assert not job.is_healthy(f"http://127.0.0.1:{url.rpartition(':')[2]}")  # it has ended with the job
    assert "small at http" in caplog.text
    assert "/health" not in caplog.text


@pytest.mark.not_quick
def test_serve_job_reports_exit_code_and_output_of_crashed_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = start(tmp_path, "raise SystemExit('no model here')", monkeypatch)
    with pytest.raises(EndpointError, match=r"exit code 1(.|\n)*no model here"):
        run(ServeConfig(folder=str(tmp_path)), task)


def test_serve_dry_run_downloads_and_writes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tokenmill.inference.resolving.folder_of", lambda *_: pytest.fail("a download"))
    words = ["serve", "owner/name", "--executor", "slurm", "--site", "example", "--dry-run"]
    assert "#SBATCH" in CliRunner().invoke(app, words).output
    assert not list(tmp_path.iterdir())


@pytest.mark.not_quick
def test_serve_on_slurm_refuses_loopback_host_option(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    submitted = []
    monkeypatch.setattr("tokenmill.cli.serve.submit", lambda words, *_: submitted.append(words))
    words = ["serve", "model", "--site", "example", "--dry-run"]
    assert "--host" not in CliRunner().invoke(app, words).output
    CliRunner().invoke(app, [*words, "--port", "8000"])
    monkeypatch.setattr("tokenmill.cli.serve._download_for_nodes", lambda *_: pytest.fail("a download"))
    assert "remove --host" in CliRunner().invoke(app, [*words[:-1], "--host", "127.0.0.1"]).output
    everywhere = ["--host", "0.0.0.0"]
    CliRunner().invoke(app, [*words, *everywhere])
    assert submitted == [["model"], ["model", "--port", "8000"], ["model", *everywhere]]


def test_model_load_options_convert_back_to_command_line_arguments() -> None:
    assert arguments_of(ModelLoadOptions()) == []
    assert arguments_of(ModelLoadOptions(dtype="bfloat16", threads=2)) == [
        "--dtype",
        "bfloat16",
        "--threads",
        "2",
    ]


def test_serve_job_requests_one_gpu_per_tensor_parallel_rank() -> None:
    def resources(tp, device="", *overrides):
        values = JobOptions(overrides=list(overrides)).for_ranks(tp, device).overrides
        return recipes.load_recipe("serve", values).jobs[0].resources

    assert (resources(4).gpus, resources(4).tasks, resources(4).memory_bytes) == (4, 1, 32_000_000_000)
    assert [resources(*given).gpus for given in ((1,), (1, "cuda"), (2, "cpu"))] == [0, 1, 0]
    assert resources(2, "", "jobs.serve.resources.gpus=0").gpus == 0
