"""The CLI: commands, outputs, overrides, errors."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from tokenmill import cli
from tokenmill.base.installer import extra_hint
from tokenmill.run_folder.leases import is_running

RECIPES = Path(__file__).parent / "support"
ROOT = Path(__file__).parents[1]


@pytest.fixture
def world(tmp_path, monkeypatch):
    """A working directory with a recipe, its input and its entries."""
    folder = tmp_path / "mein Ördner"
    folder.mkdir()
    lines = [f"zeile {number:03d} die maus und die katze\n" for number in range(60)] + ["\n"] * 3
    (folder / "lines ü.jsonl").write_text("".join(lines))
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(str(RECIPES))
    return folder


@pytest.fixture
def steady_disk(tmp_path, monkeypatch):
    """A plan prints the free disk space, which other programs change between two commands."""
    state = os.statvfs(tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: state)


def invoke(*words: str) -> Result:
    return CliRunner().invoke(cli.app, list(words))


def run(*words: str, executor: str = "local") -> Result:
    inputs = ["--set", "inputs.lines=lines ü.jsonl"]
    if "--executor" not in words:
        inputs += ["--executor", executor]
    return invoke("run", str(RECIPES / "words.yaml"), "--run-dir", "run ü", *inputs, *words)


def test_status_logs_and_report_commands_describe_a_finished_run(world):
    # `run` completes both jobs, and writes their outputs and the HTML report.
    result = run()
    assert result.exit_code == 0, result.output
    assert "complete: 2 jobs" in result.stdout
    assert "split  complete" in run("--details").stdout
    assert "count: complete 1/1" in result.stderr
    page = (world / "run ü" / "report.html").read_text()
    assert "Most frequent &lt;words&gt;" in page
    [counts] = (world / "run ü").glob("jobs/count-*/data/counts/*.txt")
    assert counts.read_text().splitlines()[0] == "die 120"

    # `status` shows the finished run as a table, as one word and as JSON.
    status = invoke("status", "run ü")
    assert "count  complete  1/1" in status.stdout
    assert invoke("status", "run ü", "--quiet").stdout == "complete\n"
    value = json.loads(invoke("status", "run ü", "--json").stdout)
    assert value["state"] == "complete"
    assert [job["name"] for job in value["jobs"]] == ["split", "count"]
    assert value["jobs"][0]["counters"]["split/documents_out"] == 60
    assert invoke("status", "run ü", "--watch").exit_code == 0

    # `logs` lists the attempts, and shows the log of one shard.
    attempts = json.loads(invoke("logs", "run ü", "--json").stdout)
    assert {attempt["outcome"] for attempt in attempts} == {"done"}
    assert "split" in invoke("logs", "run ü").stdout
    text = invoke("logs", "run ü", "split/1").stdout
    assert text.count("=== split/1 attempt") == 1
    assert "split is done" in text
    tail = invoke("logs", "run ü", "split/1", "--tail", "1").stdout
    assert "outcome: done" in tail
    assert "split is done" not in tail
    paths = invoke("logs", "run ü", "count", "--quiet").stdout.split("\n")
    assert Path(paths[0]).is_file()
    assert invoke("logs", "run ü", "--failed").stdout == "no attempt failed\n"

    # `report` shows how many documents were kept, and the path of the HTML report.
    lines = invoke("report", "run ü").stdout.split("\n")
    assert lines[1:4] == [
        "Documents",
        "  split         63 ->        60   95% kept",
        "                -3  split: no_words",
    ]
    assert lines[-2] == f"{world}/run ü/report.html"
    assert lines[2] in result.stdout.split("\n")
    assert json.loads(invoke("report", "run ü", "--json").stdout)["totals"]["complete"] == 2


def test_verify_finds_and_repairs_damaged_output_and_gc_removes_orphan_file(world):
    # `explain` and `verify` find nothing wrong with a fresh run.
    run()
    reported = invoke("explain", "run ü", "split/1")
    assert reported.stdout.startswith("split/1 is done, by attempt ")
    assert invoke("explain", "run ü", "count", "--quiet").stdout == "complete\n"
    assert json.loads(invoke("explain", "run ü", "split/1", "--json").stdout)["state"] == "done"
    whole = invoke("verify", "run ü")
    assert (whole.exit_code, whole.stderr) == (0, "")
    assert whole.stdout.startswith("6 files, ")
    assert whole.stdout.endswith(", 0 damaged\n")
    checksums = sorted(path.read_bytes() for path in world.glob("run ü/jobs/*/data/*/*"))

    # Truncate one output. `verify` names the damaged shard.
    [path] = world.glob("run ü/jobs/split-*/data/words/00002.*")
    path.write_bytes(path.read_bytes()[:-1])
    damaged = invoke("verify", "run ü")
    assert damaged.exit_code == 1
    assert f"split/2 data/words/{path.name} has the wrong size: " in damaged.stdout
    assert invoke("verify", "run ü", "--quiet").stdout == f"split/2 data/words/{path.name}\n"
    assert invoke("verify", "run ü", "count").exit_code == 0
    [damage] = json.loads(invoke("verify", "run ü", "--json").stdout)["damages"]
    assert (damage["job"], damage["shard"]) == ("split", 2)

    # The repair withdraws that shard, and `resume` writes the same bytes again.
    mended = invoke("verify", "run ü", "--repair")
    assert mended.exit_code == 0
    assert "split: commit of shard 2 withdrawn" in mended.stdout
    assert "`tokenmill resume 'run ü'` recomputes the withdrawn outputs" in mended.stdout
    assert "commit record was withdrawn" in invoke("explain", "run ü", "split/2").stdout
    assert invoke("explain", "run ü", "count", "--quiet").stdout == "waiting\n"
    assert invoke("resume", "run ü").exit_code == 0
    assert sorted(path.read_bytes() for path in world.glob("run ü/jobs/*/data/*/*")) == checksums

    # `gc` lists a file of a dead attempt in a dry run, and then removes it.
    orphan = path.with_name("00002.dead-1.jsonl")
    orphan.write_bytes(b"12345")
    before = invoke("gc", "run ü", "--dry-run")
    assert "data              1      5 B" in before.stdout
    assert "would be removed" in before.stdout
    assert orphan.exists()
    value = json.loads(invoke("gc", "run ü", "--json").stdout)
    assert str(orphan) in [entry["url"] for entry in value["orphans"]]
    assert not orphan.exists()
    assert invoke("gc", "run ü", "--quiet").stdout == ""
    assert invoke("verify", "run ü").exit_code == 0

    # A wrong run folder or job name gets a clear error.
    for words in (("gc", "nowhere"), ("verify", "nowhere"), ("explain", "nowhere", "split")):
        assert "no run was found in this folder" in invoke(*words).stderr
    assert "did you mean 'split'" in invoke("explain", "run ü", "splt").stderr


def test_rerunning_a_complete_run_starts_no_new_attempts(world):
    run()
    before = sorted(path for path in (world / "run ü").rglob("attempts/*"))
    result = run("--json")
    assert [job["state"] for job in json.loads(result.stdout)["jobs"]] == ["complete", "complete"]
    assert sorted(path for path in (world / "run ü").rglob("attempts/*")) == before


def test_failed_shard_is_reported_and_resume_retries_it(world):
    (world / "lines ü.jsonl").write_text("gut\n" * 200 + "schlecht\n" + "gut\n" * 200)
    result = run("--set", "jobs.split.config.fail_on=schlecht")
    assert result.exit_code == 1
    assert result.stderr.count("error: ") == 1
    assert "Traceback" not in result.output
    assert "schlecht" in result.stderr
    assert "split  failed" in result.stdout
    assert (result.stdout + result.stderr).count(
        "a forbidden word"
    ) == 1  # the error says it, not the table too
    assert "a forbidden word" in invoke("status", "run ü").stdout
    assert "a forbidden word &lt;b&gt;" in (world / "run ü" / "report.html").read_text()
    assert invoke("status", "run ü", "--quiet").stdout == "failed\n"
    logs = invoke("logs", "run ü", "--failed").stdout
    assert "StorageError: a forbidden word" in logs
    assert logs.count("=== split/") == 2  # max_attempts

    failed = len(json.loads(invoke("logs", "run ü", "--failed", "--json").stdout))
    assert invoke("resume", "run ü", "--quiet").exit_code == 1
    assert len(json.loads(invoke("logs", "run ü", "--failed", "--json").stdout)) == 2 * failed


def test_run_json_includes_results_and_dry_run_can_plan_on_the_finished_run(world):
    value = json.loads(run("--json").stdout)
    assert {"run", "report", "jobs"} < set(value)
    assert value["funnel"][0]["documents"] == 60
    assert [(figure["job"], figure["title"]) for figure in value["results"]] == [("count", "Words")]
    planned = run("--dry-run", "--set", "jobs.count.config.num_words=1")  # `split` is complete
    assert planned.exit_code == 0, planned.output
    assert "nothing was written" in planned.stdout


@pytest.mark.usefixtures("steady_disk")
def test_plan_and_dry_run_write_nothing(world):
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    plan = invoke("plan", *words)
    assert plan.exit_code == 0
    assert "nothing was written" in plan.stdout
    assert invoke("run", *words, "--dry-run").stdout == plan.stdout
    value = json.loads(invoke("plan", *words, "--json").stdout)
    assert value["jobs"][0]["shards"] == 5
    assert value["jobs"][1]["shards"] == 1  # of mode whole, whatever comes
    assert value["core_hours"] == sum(job["core_hours"] for job in value["jobs"])
    assert invoke("plan", *words, "--quiet").stdout == "split to do\ncount to do\n"
    assert not (world / "run ü").exists()


def test_plan_shows_the_batch_scripts(world, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))  # a laptop without SLURM
    Path("slurm").mkdir()
    Path("slurm/kleiner.yaml").write_text(
        "partition: short\nmax_array_size: 4\nmax_tasks: 100\ncore_hour_cost: 0.5\n"
    )
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    result = invoke("plan", *words, "--executor", "slurm", "--site", "kleiner", "--details")
    assert result.exit_code == 0, result.output
    assert result.stdout.count("#SBATCH --array=0-3") == 1
    assert result.stdout.count("#SBATCH --array=0-0") == 2  # the rest of split; count
    assert "#SBATCH --partition=short" in result.stdout
    assert "the first launches ask for 6.00 core-hours, at a cost of 3.00" in result.stdout
    assert "at most 4 tasks in an array: max_array_size of site kleiner" in result.stdout
    assert "at most 100 tasks per launch of a job: max_tasks" in result.stdout
    [split] = [line.split() for line in result.stdout.splitlines() if line.startswith("split ")]
    assert split[3:] == ["-", "5", "5", "1", "4,", "1", "5.00", split[-1]]  # shards, tasks, a task's, arrays


@pytest.mark.usefixtures("steady_disk")
def test_plan_without_slurm_installed_states_its_assumed_limits(world, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    Path("slurm").mkdir()
    Path("slurm/kleiner.yaml").write_text("partition: short\nmax_tasks: 2\n")
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    words = (*words, "--executor", "slurm", "--site", "kleiner")
    assumed = "at most 1,001 tasks in an array: assumed, SLURM's default MaxArraySize (scontrol is not on"
    plan = invoke("plan", *words)
    assert assumed in plan.stdout
    assert "#SBATCH --array=0-1" in plan.stdout
    assert invoke("run", *words, "--dry-run").stdout == plan.stdout
    value = json.loads(invoke("plan", *words, "--json").stdout)
    assert value["limits"][1].startswith(assumed)
    assert value["jobs"][0]["arrays"] == [2]
    assert value["jobs"][0]["shards_per_task"] == 2.5
    assert value["jobs"][1]["shards_per_task"] == 1
    submitted = invoke("run", *words)
    assert submitted.exit_code == 1
    assert "is not on PATH" in submitted.stderr
    assert not (world / "run ü").exists()


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        (["--executor", "slrm"], ["unknown executor 'slrm'", "did you mean 'slurm'"]),
        (["--executor", "local", "-p", "gpu"], ["no option --partition", "expected: --executor slurm"]),
        (["--executor", "slurm", "--site", "locl_cluster"], ["unknown site", "'local_cluster'"]),
        (["--executor", "slurm", "--site", "mine"], ["tokenmill site mine --probe", "--site example"]),
        (["--executor", "local", "--site", "example"], ["no option --site", "expected: --executor slurm"]),
        (["--executor", "local", "--workers", "2"], ["no option --workers", "--executor processes or mpi"]),
        (
            ["--executor", "local", "--detach"],
            ["--detach needs the slurm executor, or another executor that queues"],
        ),
        (["--set", "jobs.split.config.least_leters=2"], ["unknown key", "did you mean 'least_letters'"]),
        (["--set", "jobs.split.config.least_letters=viele"], ["expected: a valid integer", "'viele' (str)"]),
        (["--set", "inputs.lines=nirgends"], ["does not exist", "nirgends"]),
        (["--set", "jobs.split.inputs.lines=count.counts"], ["jobs wait for each other"]),
        (["--set", "jobs.count.inputs.words=splt.words"], ["did you mean 'split'"]),
        (["--set", "jobs.split.entry=words_jobs.splt"], ["no function 'splt'", "did you mean 'split'"]),
    ],
)
def test_invalid_run_arguments_print_one_error_and_create_no_run_folder(world, words, parts):
    result = run(*words)
    assert result.exit_code == 1
    assert result.stdout == ""
    assert result.stderr.startswith("error: ")
    assert "Traceback" not in result.stderr
    assert all(part in result.stderr for part in parts), result.stderr
    assert not (world / "run ü").exists()


def test_slurm_run_without_sbatch_on_path_fails_and_creates_no_run_folder(world, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    Path("slurm").mkdir()
    Path("slurm/s.yaml").write_text("partition: p\n")
    result = run("--site", "s", executor="slurm")
    assert result.exit_code == 1
    assert "sbatch" in result.stderr
    assert not (world / "run ü").exists()


def test_unknown_recipe_run_job_shard_or_command_gives_clear_error(world):
    assert "unknown recipe" in invoke("plan", "wrds", "--run-dir", "r").stderr
    assert "no run was found in this folder" in invoke("status", "nowhere").stderr
    assert invoke("status", "nowhere").exit_code == 1
    assert invoke("resume", "nowhere").exit_code == 1
    assert invoke("report", "nowhere").exit_code == 1
    assert invoke("run").exit_code == 2
    assert invoke("runn").exit_code == 2
    assert invoke("report").exit_code == 2
    run()
    assert "did you mean 'split'" in invoke("logs", "run ü", "splt").stderr
    assert "a number below 5" in invoke("logs", "run ü", "split/5").stderr
    assert "no such shard" in invoke("logs", "run ü", "split/x").stderr


def test_run_refuses_folder_with_unrelated_files_and_leaves_it_untouched(world):
    (world / "run ü").mkdir()
    (world / "run ü" / "thesis.txt").write_text("mine")
    result = run()
    assert result.exit_code == 1
    assert "thesis.txt" in result.stderr
    assert sorted(path.name for path in (world / "run ü").iterdir()) == ["thesis.txt"]


def test_traceback_is_shown_only_with_debug_and_unexpected_errors_suggest_the_flag(world, monkeypatch):
    shown = invoke("status", "nowhere", "--debug").stderr
    assert "Traceback" in shown
    # The traceback may also show the source line, which has the message in quotation marks.
    assert shown.count("no run was found in this folder") == 1 + shown.count(
        '"no run was found in this folder"'
    )
    monkeypatch.setattr(cli.status, "Watcher", lambda run_dir: 1 / 0)
    Path("run ü").mkdir()
    Path("run ü/run.json").touch()
    result = invoke("status", "run ü")
    assert result.exit_code == 1
    assert "error: ZeroDivisionError" in result.stderr
    assert "--debug" in result.stderr
    assert "Traceback" not in result.stderr


def test_keyboard_interrupt_exits_with_130_and_suggests_resume(world, monkeypatch):
    def interrupted(*words: object, **more: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("tokenmill.api.driving.run_recipe", interrupted)
    result = run()
    assert result.exit_code == 130
    assert "tokenmill resume" in result.stderr


def test_executor_choice_is_saved_before_any_task_is_launched(world, monkeypatch):
    remembered = []

    def tick(driver):
        remembered.append(json.loads((world / "run ü" / "placement.json").read_text())["executor"])
        raise KeyboardInterrupt

    monkeypatch.setattr("tokenmill.executors.control.driver.Driver.tick", tick)
    run(executor="local")
    assert remembered == ["local"]


def test_resume_with_executor_flag_updates_the_saved_executor(world):
    run(executor="local")
    remembered = json.loads((world / "run ü" / "placement.json").read_text())
    assert remembered == {"executor": "local", "site": "", "workers": 0}
    assert invoke("resume", "run ü").exit_code == 0
    assert invoke("resume", "run ü", "--executor", "processes", "--workers", "1").exit_code == 0
    remembered = json.loads((world / "run ü" / "placement.json").read_text())
    assert remembered == {"executor": "processes", "site": "", "workers": 1}


def test_version_flag_works_and_help_lists_common_options_of_each_command():
    assert invoke("--version").stdout.startswith("tokenmill ")
    commands = ("run", "plan", "status", "logs", "resume", "report", "explain", "verify", "gc")
    for name in commands:
        text = invoke(name, "--help").stdout
        assert all(option in text for option in ("--json", "--quiet", "--debug")), name
    assert "--executor" in invoke("resume", "--help").stdout
    assert (
        "show what would be done; nothing is written or submitted\n" in command("--help", COLUMNS="80").stdout
    )
    assert "--executor" not in invoke("status", "--help").stdout


def command(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    program = [sys.executable, "-m", "tokenmill.cli", *words]
    environment = {**os.environ, "PYTHONPATH": str(RECIPES), **variables}
    return subprocess.run(program, capture_output=True, text=True, env=environment, timeout=120, check=False)


def test_cli_as_subprocess_runs_recipe_with_workers_and_reports_config_errors(world):
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    done = command("run", *words, "--workers", "2", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["jobs"][1]["state"] == "complete"
    refused = command("run", *words, "--set", "jobs.split.configs=1")
    assert refused.returncode == 1
    assert "did you mean 'config'" in refused.stderr


def test_local_and_processes_executors_write_identical_outputs(world):
    def checksums(run_dir: str) -> dict[str, str]:
        report = json.loads((world / run_dir / "report.json").read_text())
        return {file["name"]: file["sha256"] for job in report["jobs"] for file in job["outputs"]}

    run()
    words = (str(RECIPES / "words.yaml"), "--run-dir", "other", "--set", "inputs.lines=lines ü.jsonl")
    assert command("run", *words, "--workers", "2").returncode == 0
    assert checksums("run ü") == checksums("other")
    assert len(checksums("other")) == 6


@pytest.mark.slow
def test_cancel_ends_the_driver_and_its_processes(world):
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    program = [sys.executable, "-m", "tokenmill.cli", "run", *words, "--workers", "2"]
    environment = {**os.environ, "PYTHONPATH": str(RECIPES)}
    slow = ["--set", "jobs.split.config.seconds=60"]
    with subprocess.Popen([*program, *slow], env=environment, stderr=subprocess.PIPE, text=True) as driver:
        while "running" not in (line := driver.stderr.readline()):
            assert line, "the driver ended early"
        assert invoke("status", "run ü", "--quiet").stdout == "running\n"
        ended = invoke("cancel", "run ü")
        assert ended.stdout == "cancelled: split, count\n", ended.stderr
        assert driver.wait(120) == 130
        assert "tokenmill resume" in driver.stderr.read()
    status = json.loads(invoke("status", "run ü", "--json").stdout)
    assert [job["state"] for job in status["jobs"]] == ["cancelled", "cancelled"]
    attempts = json.loads(invoke("logs", "run ü", "--json").stdout)
    assert attempts
    for attempt in attempts:
        assert not is_running(attempt["pid"])  # an orphan stays in /proc until init has collected it
    assert "did you mean 'split'" in invoke("cancel", "run ü", "splt").stderr
    assert command("run", *words, "--workers", "2").returncode == 0  # another config: another identity
    assert invoke("cancel", "run ü").stdout == "cancelled: nothing was left to do\n"


def test_detached_run_can_be_watched_resumed_and_cancelled_on_fake_slurm(world, fake_slurm):
    fake_slurm.configure(max_array_size=3)
    Path("slurm").mkdir()
    Path("slurm/fake.yaml").write_text(
        f"environment: [PATH, FAKE_SLURM_STATE, FAKE_SLURM_PYTHON]\npoll_seconds: 0.2\n"
        f"variables: {{PYTHONPATH: '{RECIPES}'}}\n"
    )
    words = (str(RECIPES / "words.yaml"), "--run-dir", "run ü", "--set", "inputs.lines=lines ü.jsonl")
    slurm = ("--executor", "slurm", "--site", "fake")
    assert "#SBATCH --array=0-2" in invoke("plan", *words, *slurm).stdout
    done = command("run", *words, *slurm, "--detach", "--json")
    assert done.returncode == 0, done.stderr
    watched = invoke("status", "run ü", "--watch", "--quiet")
    assert watched.exit_code == 0, watched.stderr
    assert watched.stdout == "complete\n"
    assert json.loads(command("resume", "run ü", "--json").stdout)["jobs"][1]["state"] == "complete"
    outside = ("--set", "jobs.split.config.seconds=60")
    assert command("run", *words, *slurm, *outside, "--detach").returncode == 0
    assert command("cancel", "run ü").stdout == "cancelled: split, count\n"
    assert command("status", "run ü", "--watch", "--quiet").stdout == "cancelled\n"


def test_cli_prints_no_error_when_its_output_pipe_is_closed(world):
    run()
    line = f"'{sys.executable}' -m tokenmill.cli logs 'run ü' --json | head -c 1"
    done = subprocess.run(["bash", "-c", line], capture_output=True, text=True, check=False)
    assert done.stderr == ""


@pytest.mark.parametrize("name", ["quickstart_processes.sh", "quickstart_slurm.sh"])
def test_quickstart_launcher_scripts_pass_their_arguments_to_tokenmill_run(name, tmp_path):
    (tmp_path / "tokenmill").write_text('#!/bin/sh\nprintf "%s\\n" "$*"\n')
    (tmp_path / "tokenmill").chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    words = ["local_cluster", "/run ü", "/c", "/i", "/l"] if "slurm" in name else ["/c", "/i", "/l", "/run ü"]

    def launch(*arguments: str) -> subprocess.CompletedProcess[str]:
        script = [str(ROOT / "launchers" / name), *arguments]
        return subprocess.run(script, capture_output=True, text=True, env={"PATH": path}, check=False)

    done = launch(*words)
    assert done.returncode == 0, done.stderr
    last = done.stdout.splitlines()[-1]
    assert last.startswith("run quickstart --run-dir /run ü ")
    assert "--data /c --items /i --language-model /l" in last
    assert launch().returncode == 2


def test_top_level_help_lists_every_command_without_importing_heavy_packages():
    """Importing the module of each command takes seconds."""
    code = "import sys; from tokenmill import cli; sys.argv[1:] = ['--help']\ntry: cli.main()\n"
    code += (
        "finally: print([name for name in ('numpy', 'numba', 'torch', 'submitit') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "[]"
    described = re.findall(r"^  ([a-z][a-z-]*)  ", done.stdout, re.MULTILINE)
    assert len(described) <= 14
    only_named = " ".join(re.findall(r"also: ([^$]*)", done.stdout)).replace(",", "").split()
    commands = [*described, *only_named]
    assert sorted(commands) == sorted(cli.COMMANDS)
    for name in commands:
        assert invoke(name, "--help").exit_code == 0
    assert "Did you mean 'status'?" in invoke("statsu").stderr


def test_a_command_whose_package_is_missing_names_the_extra():
    code = "import sys; sys.modules['numba'] = None; sys.argv[1:] = ['fields']\n"
    done = subprocess.run(
        [sys.executable, "-c", code + "from tokenmill import cli; cli.main()"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert done.stderr.startswith("error: the package numba is not installed")
    assert done.stderr.endswith(f"fix: {extra_hint('text')}\n")


def test_run_reports_missing_package_before_creating_any_job(tmp_path):
    (tmp_path / "a.txt").write_text("A text.")
    words = ["run", "own-model", "--run-dir", str(tmp_path / "run"), "--set", f"inputs.documents={tmp_path}"]
    code = f"import sys; sys.modules['torch'] = None; sys.argv[1:] = {words!r}\n"
    done = subprocess.run(
        [sys.executable, "-c", code + "from tokenmill import cli; cli.main()"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "error: the package torch is not installed\n  where: jobs.size, " in done.stderr
    assert done.stderr.endswith(f"fix: {extra_hint('train')}\n")
    assert not (tmp_path / "run" / "jobs").exists()


def test_serve_dry_run_prints_batch_script_and_creates_no_run(world):
    (world / "model.gguf").touch()
    result = invoke("serve", "model.gguf", "--executor", "slurm", "--site", "example", "--dry-run")
    assert "#SBATCH" in result.stdout, result.output
    assert not (world / "runs").exists()
