"""``tokenmill submit -- COMMAND``, with torchrun and plain Python as the oracles."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from tools.lib.program import TOKENMILL
from typer.testing import CliRunner

from tokenmill.api.placement import PlacementOptions
from tokenmill.api.submitting import load_script
from tokenmill.cli import app
from tokenmill.cli.parsing.other_commands import translate_command
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.snapshot import Snapshot, snapshot_path
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.script_configs import check_named_configs
from tokenmill.recipes.flags.typed import TypedFlag

VARIABLES = """
import json, os
json.dump(dict(os.environ), open(f"rank{os.environ['RANK']}.json", "w"))
"""
SAVER = """
import os, signal, sys, time
rank = os.environ["RANK"]
if os.path.exists(f"saved{rank}"):
    sys.exit(print("resumed", os.environ["TORCHELASTIC_RESTART_COUNT"]))
def save(number, frame):
    time.sleep(int(rank))  # rank 0 ends first
    open(f"saved{rank}", "a").write(signal.Signals(number).name)
    sys.exit(0)
for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
    signal.signal(number, save)
print("begun")
open(f"ready{rank}", "w").close()
time.sleep(600)
"""


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    Path("train.py").write_text("print('trained')")


def submit(*words, code=0):
    result = CliRunner().invoke(app, ["submit", "--executor", "local", "--run-dir", "run", *words])
    assert result.exit_code == code, result.stderr
    return result


def load(command, **flags):
    typed = [TypedFlag(name.replace("_", "-"), (str(value),)) for name, value in flags.items()]
    return load_script(command.split(), "run", PlacementOptions(partition="gpu"), typed)


def test_edit_of_an_input_inside_the_output_folder_is_noticed():
    make_corpus(1)
    words = ("--", "bash", "-c", 'echo edited >>"$1"', "--data", "corpus/0", "--output_dir", "corpus")
    submit(*words)
    assert "corpus/0" in submit(*words, code=1).stderr


def test_finished_command_is_refused_after_a_change_of_a_variable_or_a_large_folder(monkeypatch):
    Path("seeded.py").write_text("import os\nprint(os.getenv('SEED'))")
    Path("corpus").mkdir()
    for number in range(1001):
        Path(f"corpus/{number}").touch()
    words = ("--", sys.executable, "seeded.py", "--data", "corpus")
    submit(*words)
    Path("corpus").chmod(0o700)
    submit(*words)
    monkeypatch.setenv("SEED", "2")
    assert "$SEED" in submit(*words, code=1).stderr
    monkeypatch.delenv("SEED")
    Path("corpus/7").write_text("new")
    os.utime("corpus/7", (1, 1))  # as after `cp -p`
    assert "corpus" in submit(*words, code=1).stderr


def make_corpus(num_files):
    Path("corpus").mkdir()
    for number in range(num_files):
        Path(f"corpus/{number}").write_text("text")


@pytest.mark.parametrize("num_files", [1, 1001])
def test_finished_command_is_refused_if_its_input_folder_gained_a_file_while_it_ran(num_files):
    make_corpus(num_files)
    Path("late").write_text("text")
    words = ("--", "bash", "-c", "test ! -e late || mv late corpus", "--data", "corpus")
    submit(*words)
    assert "corpus" in submit(*words, code=1).stderr
    submit("--use-new-inputs", *words)
    assert "NOTHING RUNS" in submit(*words).stderr


@pytest.mark.parametrize("num_files", [pytest.param(1, id="small"), pytest.param(1001, id="large")])
@pytest.mark.slow_except("small")
def test_named_output_inside_the_input_folder_is_no_change_of_the_input(num_files):
    make_corpus(num_files)
    script = 'mkdir "$3"; echo result >"$3/part"'
    words = ("--", "bash", "-c", script, "--data", "corpus", "--output_dir", "corpus/processed")
    submit(*words)
    assert "NOTHING RUNS" in submit(*words).stderr
    Path("corpus/0").write_text("edited")
    assert "corpus" in submit(*words, code=1).stderr


@pytest.mark.parametrize(
    ("num_files", "script"),
    [
        pytest.param(0, "echo text >corpus/0", id="download"),
        pytest.param(0, "cd corpus; touch {0..1001}", id="large_download"),
        pytest.param(1, "touch corpus/lock; echo 1 >corpus/.cache", id="cache"),
    ],
)
@pytest.mark.slow_except("cache")
def test_input_folder_into_which_the_command_has_written_is_compared_from_its_end_on(num_files, script):
    make_corpus(num_files)
    words = ("--", "bash", "-c", script, "--data", "corpus")
    submit(*words)
    assert "NOTHING RUNS" in submit(*words).stderr
    Path("corpus/0").write_text("edited")
    assert "corpus" in submit(*words, code=1).stderr


def test_failed_script_that_resumes_is_refused_with_another_variable(monkeypatch):
    Path("train.py").write_text("import os\nassert os.getenv('SEED')")
    words = ("--max-restarts=0", "--on-restart=--resume", "--", "python", "train.py")
    submit(*words, code=1)
    monkeypatch.setenv("SEED", "2")
    assert "$SEED" in submit(*words, code=1).stderr
    assert "$SEED" in CliRunner().invoke(app, ["resume", "run"]).stderr
    submit("--keep-old-inputs", *words)


def test_script_does_not_start_if_its_config_changed_while_it_was_queued(monkeypatch):
    def edit_and_check(*arguments):
        Path("x.yaml").write_text("rate: 2")
        os.utime("x.yaml", (0, 0))
        check_named_configs(*arguments)

    Path("x.yaml").write_text("rate: 1")
    monkeypatch.setattr("tokenmill.mapping.script.check_named_configs", edit_and_check)
    monkeypatch.setattr("tokenmill.mapping.script_configs.is_written_by_run", lambda run_url, path: False)
    words = ("--on-restart=missing", "--", "cat", "x.yaml")
    assert "changed while the job was queued" in submit(*words, code=1).stderr
    assert submit(*words).stdout.strip() == "rate: 2"


def test_submit_passes_arguments_to_the_command_unchanged():
    words = ["a b", "--json", "--help", "--", "~", "$HOME", "${inputs.x}", "${lr}", "", "1e-4", "null"]
    assert submit("--", "printf", r"%s\n", *words).stdout.splitlines() == words


@pytest.mark.parametrize("line", ["web", "--site mine web", "--site mine -- web"])
def test_submit_with_a_recipe_is_translated_to_run_detach(line):
    assert translate_command(["submit", *line.split()]) == ["run", *line.split(), "--detach"]


@pytest.mark.not_quick
def test_submit_reruns_a_finished_command_only_after_a_code_edit_or_with_again():
    Path("train.py").write_text("import model")
    Path("model.py").write_text("print('old')")
    assert submit("--", "python", "train.py").stdout == "old\n"
    assert "NOTHING RUNS" in submit("--", "python", "train.py").stderr
    Path("model.py").write_text("print('newer')")
    assert "model.py" in submit("--", "python", "train.py").stderr
    assert submit("--again", "--", "python", "train.py").stdout == "newer\n"
    assert Path("run/script.out").read_text() == "old\nnewer\nnewer\n"


@pytest.mark.not_quick
@pytest.mark.slow_except("default")
@pytest.mark.parametrize(
    ("flags", "num_tries"),
    [
        pytest.param([], 1, id="default"),
        pytest.param(["--max-restarts=5"], 2, id="restarts"),
        pytest.param(["--set=script.resources.max_attempts=3"], 3, id="attempts"),
    ],
)
def test_submit_returns_the_exit_code_of_a_failing_command_and_retries_only_on_request(flags, num_tries):
    script = "if [ $RANK = 1 ]; then echo x >>tries; echo why; exit 7; fi; sleep 600"
    result = submit("-n", "2", *flags, "--", "bash", "-c", script, code=7)
    assert "rank 1 of 2" in result.stderr
    assert "why" in result.stderr
    assert Path("tries").read_text() == "x\n" * num_tries


@pytest.mark.not_quick
def test_other_ranks_get_sigterm_and_can_save_after_one_rank_fails():
    script = (
        "if [ $RANK = 1 ]; then exec python train.py; fi; until [ -e ready1 ]; do sleep 0.1; done; exit 7"
    )
    Path("train.py").write_text(SAVER)
    submit("-n", "2", "--max-restarts=0", "--", "bash", "-c", script, code=7)
    assert Path("saved1").read_text() == "SIGTERM"


@pytest.mark.not_quick
def test_background_process_of_a_submitted_command_ends_with_the_command():
    assert submit("--", "bash", "-c", "sleep 600 & printf end").stdout == "end\n"


@pytest.mark.not_quick
def test_submitted_ranks_get_the_same_rank_variables_as_under_torchrun():
    def read():
        return [json.loads(Path(f"rank{rank}.json").read_text()) for rank in range(2)]

    Path("train.py").write_text(VARIABLES)
    torchrun = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "train.py"]
    subprocess.run(torchrun, check=True, capture_output=True)
    expected = read()
    submit("--ntasks", "2", "--", "python", "train.py")
    for theirs, ours in zip(expected, read(), strict=True):
        names = [name for name in theirs if name.endswith(("RANK", "WORLD_SIZE", "_COUNT", "ROLE_NAME"))]
        assert len(names) >= 10
        assert {name: ours.get(name) for name in names} == {name: theirs[name] for name in names}


@pytest.mark.not_quick
@pytest.mark.parametrize(("flags", "received"), [([], "SIGTERM"), (["--signal=USR2@30"], "SIGUSR2")])
def test_interrupted_submit_lets_all_ranks_save_and_resumes_although_they_exit_zero(flags, received):
    Path("train.py").write_text(SAVER)
    words = ["--ntasks=2", *flags, "--", "python", "train.py"]
    with subprocess.Popen([TOKENMILL, "submit", "--run-dir=run", *words]) as process:
        while process.poll() is None and len(list(Path().glob("ready?"))) < 2:
            time.sleep(0.05)
        process.send_signal(signal.SIGTERM)
    assert process.returncode == 130
    assert [Path(f"saved{rank}").read_text() for rank in range(2)] == [received] * 2
    assert submit(*words).stdout == "resumed 1\n" * 2
    assert "begun" in CliRunner().invoke(app, ["logs", "run", "script"]).stdout


@pytest.mark.not_quick
def test_script_can_run_as_a_recipe_job_with_dependencies_and_a_working_dir():
    job = {"entry": "tokenmill.mapping.script.run", "layout": "gang"}
    jobs = {
        "first": job | {"config": {"command": ["mkdir", "made"]}},
        "second": job | {"config": {"command": ["pwd"], "working_dir": "made"}, "after": ["first"]},
    }
    Path("two.yaml").write_text(json.dumps({"name": "two", "jobs": jobs}))
    result = CliRunner().invoke(app, ["run", "two.yaml", "--executor", "local"])
    assert result.exit_code == 0, result.stderr
    assert Path("runs/two/second.out").read_text() == f"{Path.cwd()}/made\n"
    recorded = json.loads(Path("runs/two/run.json").read_text())["recipe"]["jobs"]
    assert recorded[0]["config"]["working_dir"] == os.getcwd()  # so that `resume` works from anywhere


@pytest.mark.parametrize(
    ("command", "flags", "expected"),
    [
        ("python train.py", {"nodes": 2, "gpus_per_node": 8}, (16, 8, 1)),
        ("python train.py", {"nodes": 2}, (2, 1, 0)),
        ("python train.py", {"nodes": 2, "ntasks_per_node": 1, "gres": "gpu:4"}, (2, 1, 4)),
        ("python train.py --out runs/torchrun", {"gpus": 4}, (4, 0, 1)),
        ("torchrun train.py", {"nodes": 2, "gpus_per_node": 8}, (2, 1, 8)),
        ("torchrun --standalone train.py", {"gpus": 4}, (1, 0, 4)),
        ("python -m accelerate.commands.launch train.py", {"nodes": 2, "gpus": 8}, (2, 1, 4)),
        ("bash go.sh", {"nodes": 2, "gpus_per_node": 8}, (2, 1, 8)),
    ],
)
def test_submit_starts_one_task_per_gpu_for_a_script_and_one_per_node_for_a_launcher(
    command, flags, expected
):
    Path("go.sh").write_text("# no srun\ntorchrun --node_rank $GROUP_RANK train.py\n")
    resources = load(command, **flags).recipe.jobs[0].resources
    assert (resources.tasks, resources.tasks_per_node, resources.gpus) == expected


@pytest.mark.parametrize(
    ("command", "flags", "message"),
    [
        ("torchrun --standalone train.py", {"nodes": 2}, "remove --standalone"),
        ("torchrun --nnodes=1 train.py", {"nodes": 2}, "remove --nnodes"),
        ("torchrun train.py", {"ntasks_per_node": 2}, "--ntasks-per-node 1"),
        ("train.py", {}, "-- python train.py"),
        ("SEED=1 python train.py", {}, "-- env SEED=1"),
        ("python trian.py", {}, "no such script"),
        ("python train.py", {"lr": 1}, "options after --"),
        ("python train.py", {"signal": "B:USR1@90"}, "--signal USR1@90"),
    ],
)
def test_submit_rejects_commands_and_flags_that_would_fail_on_the_nodes(command, flags, message):
    with pytest.raises(ConfigError, match=message):
        load(command, **flags)


@pytest.mark.not_quick
def test_submit_batch_script_exports_the_environment_and_requests_the_warning_signal():
    words = "submit -p gpu -N 2 --gpus-per-node 8 --signal USR2@300 --dry-run -- python train.py"
    result = CliRunner().invoke(app, words.split())
    for line in ("--export=ALL", "--signal=USR1@300", "--nodes=2", "--ntasks-per-node=8"):
        assert f"#SBATCH {line}\n" in result.stdout, result.output
    assert not Path("runs").exists()


@pytest.mark.not_quick
@pytest.mark.parametrize("command", ["python work/my-train.py", "bash go.sh", "python -m tool"])
def test_frozen_script_behaves_as_before_its_source_files_were_edited(command):
    main = """
import multiprocessing, sys, helper
from package.part import WORD
def show():
    print(WORD, helper.WORD, __name__, __file__, helper.__file__, sys.argv, sys.path[0], flush=True)
if __name__ == "__main__":
    show()
    child = multiprocessing.get_context("spawn").Process(target=show)
    child.start()
    child.join()
"""
    for folder in (Path("work"), Path()):
        (folder / "package").mkdir(parents=True)
        for name in ("helper.py", "package/__init__.py", "package/part.py"):
            (folder / name).write_text(f"WORD = 'old in {folder}'")
    Path("work/my-train.py").write_text(main)
    Path("tool.py").write_text(main)
    Path("go.sh").write_text("python work/my-train.py --lr 1")
    expected = subprocess.check_output(command.split(), text=True)
    snapshot = Snapshot(load(command).recipe.jobs, Site(name="test"))
    snapshot.store(os.path.abspath("run"))
    for path in Path().rglob("*.py"):
        path.write_text("raise SystemExit('edited')")
    Path("work/helper.py").unlink()
    variables = os.environ | {"PYTHONPATH": snapshot_path("run", snapshot.record)}
    assert subprocess.check_output(command.split(), text=True, env=variables) == expected
    assert expected.count("old") == 4


@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
def test_two_node_script_saves_and_resumes_after_a_slurm_requeue():
    Path("train.py").write_text(VARIABLES + SAVER)
    Path("site.yaml").write_text("poll_seconds: 1")
    words = ["--site=site.yaml", "--partition=cpu", "--nodes=2", "--", "python", "train.py"]
    with subprocess.Popen([TOKENMILL, "submit", *words], stdout=subprocess.PIPE, text=True) as process:
        while process.poll() is None and len(list(Path().glob("ready?"))) < 2:
            time.sleep(0.05)
        job_id = json.loads(Path("rank0.json").read_text())["SLURM_JOB_ID"]
        subprocess.run(["scontrol", "requeue", job_id], check=True)
        assert process.communicate()[0] == "begun\nresumed 1\n"
    assert process.returncode == 0
    for rank in range(2):
        variables = json.loads(Path(f"rank{rank}.json").read_text())
        assert (variables["SLURM_JOB_ID"], variables["GROUP_RANK"]) == (job_id, str(rank))
        assert Path(f"saved{rank}").read_text() == "SIGTERM"
