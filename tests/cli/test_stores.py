"""Every command that takes a run gives the same output, exit code and results on disk and on S3.

``CASES`` is the table. Each case runs its commands once with a run folder on disk and once with
a run folder on SeaweedFS.
"""

import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import typer
from tools.lib import s3_servers as servers
from typer.testing import CliRunner

from tokenmill import cli, storage
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.holds import release_command_holds
from tokenmill.run_folder.reading import folders_of

pytestmark = pytest.mark.not_quick

SUPPORT = Path(__file__).parents[1] / "support"
TIMEOUT_SECONDS = 600
WORDS = ["river", "stone", "garden", "window", "music", "winter", "market", "letter", "bridge", "forest"]
FILES = {
    "lines.jsonl": "the mouse and the cat\n" * 3,
    "split.yaml": """
name: split
inputs: {lines: lines.jsonl}
jobs:
  split: {entry: words_jobs.split, inputs: {lines: lines}, resources: {max_attempts: 1}}
""",
    "train.py": "import sys\nprint('the loss is 1.5')\nsys.exit(int(sys.argv[1]))\n",
    "wait.py": """
import os, time
print("waiting", flush=True)
while not os.path.exists("go"):
    time.sleep(0.1)
print("finished")
""",
    "pipeline.py": """
from datatrove.executor import LocalPipelineExecutor
from datatrove.pipeline.readers import JsonlReader
from datatrove.pipeline.writers import JsonlWriter
writer = JsonlWriter("results", compression=None)
LocalPipelineExecutor([JsonlReader(".", glob_pattern="texts.jsonl"), writer], logging_dir="logs").run()
""",
}

SFT = "run sft --data ../rows.jsonl --set examples.chat_template=plain --lora --batch-size 2"
RUNS = {
    "complete": ("run split.yaml --run-dir RUN", 0),
    "failed": ("run split.yaml --set split.fail_on=cat --run-dir RUN", 1),
    "corpus": ("run documents --data texts.jsonl --run-dir RUN", 0),
    "pretrained": (
        "run llama-10m --data texts.jsonl --vocab-size 300 --seq-len 32 --batch-size 2 --steps 2 "
        "--microbatch-size 1 --warmup-steps 1 --validation-share 0.1 --run-dir RUN",
        0,
    ),
    "lora": (f"{SFT} --model ../model --steps 4 --save-steps 2 --stop-at-step 2 --run-dir RUN", 0),
}
"""The runs that cases start from, each with the command that makes it and that command's exit code."""


@dataclass
class Place:
    """A working directory, and the run folder that its commands use."""

    folder: Path
    run: str

    def start(self, line: str) -> subprocess.Popen:
        words = [word.replace("RUN", self.run) for word in shlex.split(line)]
        name = uuid.uuid4().hex
        path = self.folder / f"{name}.out"
        command = [sys.executable, "-m", "tokenmill.cli", *words]
        with path.open("w") as output, path.with_suffix(".err").open("w") as errors:
            process = subprocess.Popen(
                command, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=output, stderr=errors
            )
        process.output_path = path
        return process

    def finish(self, process: subprocess.Popen, exit_code: int = 0) -> str:
        """Wait for a command, check its exit code, and return its standard output."""
        try:
            process.wait(TIMEOUT_SECONDS)
        finally:
            process.kill()
        output = process.output_path.read_text()
        errors = process.output_path.with_suffix(".err").read_text()
        assert process.returncode == exit_code, f"{shlex.join(process.args[3:])}\n{output}\n{errors}"
        assert "Traceback" not in errors or exit_code, errors
        return output

    def call(self, line: str, exit_code: int = 0, stdin: str = "") -> str:
        """Run a command in this process, which saves its imports, and return its standard output."""
        words = [word.replace("RUN", self.run) for word in shlex.split(line)]
        with contextlib.chdir(self.folder):
            result = CliRunner().invoke(cli.app, words, stdin)
        release_command_holds()  # as at the end of its process
        assert result.exit_code == exit_code, f"{line}\n{result.output}"
        return result.stdout

    @contextlib.contextmanager
    def running(self, line: str) -> Iterator[subprocess.Popen]:
        process = self.start(line)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(TIMEOUT_SECONDS)


def await_output(process: subprocess.Popen, pattern: str) -> re.Match:
    """Wait until a running command has printed something, to either stream."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        has_ended = process.poll() is not None
        text = process.output_path.read_text() + process.output_path.with_suffix(".err").read_text()
        if match := re.search(pattern, text):
            return match
        assert not has_ended, text
        assert time.monotonic() < deadline, text
        time.sleep(0.1)


def request(url: str, body: dict | None = None, headers: dict | None = None) -> str:
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
    )
    data = json.dumps(body).encode() if body else None
    all_headers = {"Content-Type": "application/json", **(headers or {})}
    with opener.open(urllib.request.Request(url, data, all_headers), timeout=TIMEOUT_SECONDS) as response:
        return response.read().decode()


def follow_script(place: Place, line: str) -> str:
    """Follow a script that ends only after the command has shown its first line."""
    with place.running("submit --run-dir RUN -- python wait.py") as script:
        await_output(script, "(?m)^waiting$")
        with place.running(line) as follower:
            await_output(follower, "INFO waiting")
            (place.folder / "go").touch()
            return place.finish(follower) + place.finish(script)


def cancel_script(place: Place, line: str) -> str:
    with place.running("submit --run-dir RUN -- python wait.py") as script:
        await_output(script, "(?m)^waiting$")
        output = place.call(line)
        return f"{output}exit code {script.wait(TIMEOUT_SECONDS)}"


def interrupt_training(place: Place, line: str) -> str:
    """Give a command to a training job that would run for hours."""
    with place.running(f"{SFT} --model ../model --steps 1000000 --run-dir RUN") as training:
        await_output(training, "sft: running")
        with place.running("attach RUN sft") as follower:
            await_output(follower, r"step \d")
        return re.sub(r"\d+", "N", place.call(line).replace(place.run, "RUN"))


def ask_server(place: Place, line: str) -> str:
    with place.running(line) as server:
        address = await_output(server, r"http://127\.0\.0\.1:\d+")[0]
        await_output(server, "/v1")
        body = {"prompt": "river", "max_tokens": 4, "temperature": 0}
        answer = request(f"{address}/v1/completions", body, {"Authorization": "Bearer key-of-this-test"})
        return json.loads(answer)["choices"][0]["text"]


def read_log_in_browser(place: Place, line: str) -> str:
    with place.running(line) as server:
        address, token = await_output(server, r"(http://127\.0\.0\.1:\d+)/\S*token=(\S+)").groups()
        return json.loads(request(f"{address}/api/log?token={token}&run=run"))["text"]


@dataclass(frozen=True)
class Case:
    """A command line, in which RUN means the run folder."""

    line: str
    run: str = ""
    """Name in ``RUNS`` of the run that exists before the command."""
    exit_code: int = 0
    shows: str = ""
    """Text that the output must have, so that two empty outputs do not pass as equal."""
    changes_run: bool = False
    """Whether the case needs a run of its own. The others share theirs."""
    then: tuple[str, ...] = ()
    """Further commands, whose output is compared too."""
    stdin: str = ""
    scenario: Callable[[Place, str], str] | None = None
    """Runs the command if it needs a partner, such as a running job or a client, and returns the output."""


CASES = {
    "plan": Case("plan split.yaml --run-dir RUN", shows="split"),
    "run-json": Case("run split.yaml --run-dir RUN --json", shows='"complete"'),
    "run": Case("run split.yaml --run-dir RUN --executor local", shows="complete"),
    "run-mpi": Case("run split.yaml --run-dir RUN --executor mpi --workers 2 --json", shows='"complete"'),
    "run-failing": Case(
        "run split.yaml --set split.fail_on=cat --run-dir RUN --json --executor local", exit_code=1
    ),
    "run-from-step": Case(
        f"{SFT} --steps 1 --model RUN@2 --run-dir RUN-second --executor local", "lora", shows="complete"
    ),
    "map": Case("map 'echo item {}; echo note >&2' a b c --run-dir RUN", shows="item a\nitem b\nitem c\n"),
    "map-mpi": Case("map 'echo item {}' a b c --run-dir RUN --executor mpi --workers 2", shows="item c"),
    "map-failing": Case("map 'echo item {}; test {} = a' a b --run-dir RUN --executor local", exit_code=1),
    "submit": Case("submit --run-dir RUN -- python train.py 0", shows="the loss is 1.5"),
    "submit-again": Case(
        "submit --run-dir RUN --executor local -- python train.py 0",
        then=("submit --run-dir RUN --executor local --again -- python train.py 0",),
        shows="the loss is 1.5\nthe loss is 1.5",
    ),
    "submit-ranks": Case("submit --run-dir RUN --ntasks 2 -- python train.py 0", shows="the loss is 1.5"),
    "submit-failing": Case("submit --run-dir RUN -- python train.py 7", exit_code=7, shows="the loss is 1.5"),
    "datatrove": Case("datatrove pipeline.py --run-dir RUN"),
    "status": Case("status RUN", "complete", then=("status RUN --json",), shows="complete"),
    "status-failed": Case("status RUN", "failed", shows="failed"),
    "status-checkpoints": Case("status RUN --checkpoints", "lora", shows="2"),
    "logs": Case("logs RUN split", "complete", then=("logs RUN",), shows="split is done"),
    "logs-failed": Case("logs RUN --failed", "failed", shows="a forbidden word"),
    "logs-follow": Case("logs RUN --follow", scenario=follow_script, shows="INFO finished"),
    "attach": Case("attach RUN script", scenario=follow_script, shows="INFO finished"),
    "resume": Case(
        "resume RUN --set split.fail_on=dog --executor local", "failed", changes_run=True, shows="complete"
    ),
    "resume-from-step": Case(
        "resume RUN --from-step 2 --executor local", "lora", changes_run=True, shows="complete"
    ),
    "repeat": Case("repeat RUN --run-dir RUN-second --trust-run --executor local", "complete", shows="split"),
    "cancel": Case("cancel RUN", scenario=cancel_script, shows="exit code"),
    "checkpoint": Case("checkpoint RUN --wait", scenario=interrupt_training, shows="step"),
    "drive": Case("drive RUN", "complete", changes_run=True),
    "evaluate": Case(
        "evaluate RUN@2 --tasks ../rows.jsonl --run-dir RUN-scores --executor local", "lora", shows="rows"
    ),
    "generate": Case("generate RUN@2 river --temperature 0 --max-new-tokens 4", "lora"),
    "generate-newest": Case("generate RUN river --temperature 0 --max-new-tokens 4", "pretrained"),
    "chat": Case("chat RUN@2 --temperature 0 --max-new-tokens 4 --no-history", "lora", stdin="river\n"),
    "serve": Case("serve RUN@2 --port 0 --api-key key-of-this-test", "lora", scenario=ask_server),
    "export": Case("export RUN@2 results", "lora"),
    "export-adapter": Case("export RUN@2 results --format adapter", "lora"),
    "ui": Case("ui RUN --port 0", "complete", scenario=read_log_in_browser, shows="split is done"),
    "report": Case("report RUN", "complete", shows="split"),
    "report-metrics": Case("report RUN --metrics", "pretrained", shows="loss"),
    "record": Case("record RUN", "complete", shows="tokenmill"),
    "explain": Case("explain RUN split", "failed", then=("explain RUN split/0",), shows="a forbidden word"),
    "alerts": Case("alerts RUN", "failed"),
    "inspect": Case(
        "inspect RUN", "corpus", then=("inspect RUN dedup --search river --executor local",), shows="river"
    ),
    "tokens": Case("tokens RUN --limit 1", "lora"),
    "samples": Case("samples RUN 1", "pretrained"),
    "training-summary": Case("training-summary RUN", "pretrained"),
    "sync": Case("sync RUN", "pretrained", exit_code=1),
    "nodes": Case("nodes RUN", "failed"),
    "verify": Case("verify RUN", "complete"),
    "remove": Case(
        "remove RUN --domain site1.example --yes", "corpus", changes_run=True, then=("verify RUN",)
    ),
    "gc": Case("gc RUN", "failed", changes_run=True),
}
COMMANDS_AS_PROGRAMS = {"run", "map", "submit", "datatrove"}
"""Commands that get a process of their own, so that their output includes whatever their tasks print."""
COMMANDS_WITHOUT_RUN = {"recipes", "convert", "site", "compile", "completion", "schema", "fetch", "fields"}
COMMANDS_ONLY_FOR_SLURM = {"doctor"}
"""Commands that always submit to SLURM, which refuses a run folder on S3."""
VARYING = [
    (r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(:\d\d)?([,.]\d+)?", "TIME"),
    (r'("\w*(seconds|hours|rss_bytes|rate)"): [\d.e-]+', r"\1: N"),
    (r"(?m)[\d.]+ (ms|s|min) +(< )?[\d.]+$", "DURATION CORE_HOURS"),
    (r"\b[0-9a-f]{8,}(-\w+)?\b", "ID"),
    (r"pid \d+", "pid N"),
    (r"[\d.]+ ?(ms|s|min)\b", "DURATION"),
    (r"[ \t]+", " "),
    (r"(?m)( done - )[\d.]+$", r"\1SECONDS"),
    (r"(heartbeats|removed)( \d+) \d+ B", r"\1\2 SIZE"),
]
"""Patterns of what differs between any two runs, with their replacements."""
FILE_SYSTEM_ONLY = [
    (r"; [\d.,]+ \w+ free", ""),  # a bucket has no free space
    (r"results: (RUN\S*)/latest/\S*", r"results: \1/jobs/"),  # and no links
    (r"on disk now: .*\n", ""),  # measuring a bucket would list all its objects
]
"""Patterns of the intended differences, with the text that S3 gives."""


def mask(text: str, place: Place) -> str:
    text = text.replace(place.run, "RUN").replace(str(place.folder), "FOLDER")
    for pattern, replacement in [*VARYING, *FILE_SYSTEM_ONLY]:
        text = re.sub(pattern, replacement, text)
    return text


def read_results(place: Place) -> dict[str, str]:
    """Return a checksum of each result: the outputs of the run's jobs, and the files that a command wrote."""
    results = {}
    for name, folder in (folders_of(place.run) if is_run(place.run) else {}).items():
        for output in (folder.manifest() or {}).get("outputs", ()):
            # Training metrics, the statistics of datatrove and the records of a map include times.
            has_times = re.fullmatch(r"(metrics|stats)/.*|results/.*\.bin", output["name"])
            results[f"{name}/{output['name']}"] = "" if has_times else output["sha256"]
    script_output = storage.join(place.run, "script.out")
    if storage.exists(script_output):
        results["script.out"] = storage.read_text(script_output)
    for path in place.folder.glob("results/*"):
        results[path.name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return results


def write_inputs(folder: Path) -> None:
    for name, text in FILES.items():
        (folder / name).write_text(text)
    with (folder / "texts.jsonl").open("w") as file:
        for number in range(40):
            digest = hashlib.sha512(str(number).encode()).digest()
            text = " ".join(f"{WORDS[byte % 10]}{'s' * (byte % 3)} {byte}" for byte in digest) + "."
            row = {"id": str(number), "text": text, "url": f"https://site{number % 4}.example/{number}"}
            file.write(json.dumps(row) + "\n")


class Stores:
    """Makes places on disk and on S3. All share a working directory, since results name their inputs."""

    def __init__(self, root: Path, bucket_url: str) -> None:
        self.folder = root / "work"
        self.folder.mkdir()
        write_inputs(self.folder)
        self._roots = {"disk": str(root / "runs"), "s3": bucket_url}
        self._shared: dict[tuple[str, str], Place] = {}

    def prepare(self, store: str, case: Case) -> Place:
        """Return a place with the run that a case starts from."""
        is_shared = case.run and not case.changes_run
        if is_shared and (store, case.run) in self._shared:
            return self._shared[store, case.run]
        if case.run == "lora" or case.scenario is interrupt_training:
            self._write_model()
        place = Place(self.folder, f"{self._roots[store]}/{uuid.uuid4().hex}/run")
        if case.run:
            line, exit_code = RUNS[case.run]
            place.call(f"{line} --executor local", exit_code)
        if is_shared:
            self._shared[store, case.run] = place
        return place

    def _write_model(self) -> None:
        from tools.lib.alignment_jobs import ROWS, write_model, write_rows  # imports torch

        root = self.folder.parent
        if not (root / "model").exists():
            (root / "source").mkdir()
            write_model(root / "source")
            write_rows(
                root / "rows.jsonl", [{"prompt": row["prompt"], "completion": row["chosen"]} for row in ROWS]
            )
            Place(root, "").call("export source/model model --tokenizer source/tokenizer.json")


@pytest.fixture(scope="module")
def stores(s3_servers, tmp_path_factory):
    s3fs = pytest.importorskip("s3fs")
    with pytest.MonkeyPatch.context() as patch:
        for name, value in servers.environment(s3_servers("seaweed").endpoint).items():
            patch.setenv(name, value)
        storage.s3_of.cache_clear()
        bucket = f"stores-{uuid.uuid4().hex[:12]}"
        s3fs.S3FileSystem(skip_instance_cache=True).mkdir(bucket)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        for name, value in {"PATH": path, "PYTHONPATH": str(SUPPORT), "COLUMNS": "1000"}.items():
            patch.setenv(name, value)
        yield Stores(tmp_path_factory.mktemp("stores"), f"s3://{bucket}")
    storage.s3_of.cache_clear()


def observe(stores: Stores, store: str, case: Case) -> tuple[str, dict[str, str]]:
    """Run a case on one store, and return its standard output and its results."""
    place = stores.prepare(store, case)
    if case.scenario:
        output = case.scenario(place, case.line)
    elif case.line.split()[0] in COMMANDS_AS_PROGRAMS and "--executor local" not in case.line:
        output = place.finish(place.start(case.line), case.exit_code)
    else:
        output = place.call(case.line, case.exit_code, case.stdin)
    for line in case.then:
        output += place.call(line)
    results = read_results(place)
    for name in ("results", "logs"):
        shutil.rmtree(place.folder / name, ignore_errors=True)
    (place.folder / "go").unlink(missing_ok=True)
    return mask(output, place), results


@pytest.mark.slow_except("run-json", "map", "submit", "logs")
@pytest.mark.parametrize("name", CASES)
def test_command_behaves_the_same_on_disk_and_on_s3(name, stores):
    case = CASES[name]
    disk_output, disk_results = observe(stores, "disk", case)
    s3_output, s3_results = observe(stores, "s3", case)
    assert s3_output == disk_output
    assert s3_results == disk_results
    assert case.shows in disk_output


def test_table_has_every_command_that_takes_a_run():
    covered = {case.line.split()[0] for case in CASES.values()}
    assert covered == cli.COMMANDS.keys() - COMMANDS_WITHOUT_RUN - COMMANDS_ONLY_FOR_SLURM
    group = typer.main.get_group(cli.app)
    for name in COMMANDS_WITHOUT_RUN:
        parameters = {parameter.name for parameter in group.get_command(None, name).params}
        assert not parameters & {"run_dir", "model"}, f"{name} takes a run, so it needs a case"
