"""``submit --smoke-test`` and ``map --smoke-test``, with a real SLURM as the oracle for the variables."""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from tools.lib.program import TOKENMILL
from tools.lib.runs import wait_until
from typer.testing import CliRunner

from tokenmill.api.mapping import MapOptions, load_map, prepare_call
from tokenmill.api.options import Output
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.api.smoke_guards import list_untouched_items
from tokenmill.api.submitting import load_script
from tokenmill.base import system
from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.executors.control.driver_lock import lock_run
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.script import ScriptConfig
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.graph import lay_out
from tokenmill.smoke.commands import items, nodes, script, start
from tokenmill.smoke.commands.failures import find_failure
from tokenmill.smoke.commands.progress import compare_outputs
from tokenmill.smoke.commands.size import ScriptSize, choose_small_size, find_full_size, resize_job
from tokenmill.smoke.commands.written_files import FileSearch
from tokenmill.smoke.report import SmokeReport

TRAINER = """
import argparse, itertools, os, pathlib, signal, subprocess, time
parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--saves", default="often")
options = parser.parse_args()
is_first = os.environ["RANK"] == "0"
def save(*_):
    if is_first:
        pathlib.Path("state.tmp").write_text(str(step))
        os.replace("state.tmp", "state.ckpt")
def save_and_requeue(*_):
    save()
    subprocess.run(["scontrol", "requeue", os.environ["SLURM_JOB_ID"]], check=True)
if options.saves == "on-signal":
    signal.signal(signal.SIGUSR1, save_and_requeue)
if options.saves == "ignores-sigterm":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
pathlib.Path("pid").write_text(str(os.getpid()))
print("starts", os.environ["TOKENMILL_RESTART_COUNT"], "requeues", os.environ.get("SLURM_RESTART_COUNT"))
for step in itertools.count(int(open(options.resume).read()) if options.resume else 0):
    if is_first:
        print("step", step)
    if options.saves == "often":
        save()
    time.sleep(0.05)
"""
VARIABLES = """
import json, os
json.dump(dict(os.environ), open(f"rank{os.environ['SLURM_PROCID']}.json", "w"))
"""
ALL_REDUCE = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
print(f"sum {total.item():.0f}\\n", end="")
dist.destroy_process_group()
"""
RESUMING = ["--checkpoint=state.ckpt", "--on-restart=--resume {checkpoint}"]
TRAIN = ["--", "python", "train.py"]
DEADLINE_SECONDS = 600
"""Limit on each wait. Events end all waits, so only a failing test reaches it."""
ANNOUNCE_AND_SLEEP = "echo >>../starts; exec sleep 9999"


class CommandClock:
    """Replaces the module ``time``. It does not advance until a command has run ``ANNOUNCE_AND_SLEEP``.

    Each such start then lets ``DEADLINE_SECONDS`` pass, within ten polls.
    """

    def __init__(self):
        self._now = 0
        self._real_deadline = time.monotonic() + DEADLINE_SECONDS

    def monotonic(self):
        return self._now

    def sleep(self, seconds):
        assert time.monotonic() < self._real_deadline
        time.sleep(seconds)
        file = Path("../starts")
        num_starts = file.read_text().count("\n") if file.exists() else 0
        self._now = min(self._now + DEADLINE_SECONDS / 10, num_starts * DEADLINE_SECONDS)


@pytest.fixture
def command_clock(monkeypatch):
    clock = CommandClock()
    monkeypatch.setattr(start, "time", clock)
    monkeypatch.setattr(items, "time", clock)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    # A start ends when the script has printed steps, saved or ended, however slow the machine is.
    monkeypatch.setattr(script, "_USUAL_START_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(script, "_MAX_START_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(items, "MAX_ITEM_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(nodes, "KILL_WAIT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(nodes, "MAX_NOTICE_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(start, "HANG_SECONDS", math.inf)
    monkeypatch.setattr(start, "SAVE_WAIT_SECONDS", DEADLINE_SECONDS)
    monkeypatch.setattr(start, "RESTART_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(start, "NOTICE_WAIT_SECONDS", 0.0)
    Path("train.py").write_text(TRAINER)


def smoke_test(*words, command="submit", code=0):
    result = CliRunner().invoke(app, [command, "--partition=cpu", "--smoke-test", *words])
    assert result.exit_code == code, result.output
    assert result.stderr.startswith("YOUR COMMAND REALLY RUNS")
    assert not Path("runs").exists()
    return result.output


def load_job(command, **flags):
    typed = [TypedFlag(name.replace("_", "-"), (str(value),)) for name, value in flags.items()]
    return load_script(command.split(), "run", PlacementOptions(partition="gpu"), typed).recipe.jobs[0]


@pytest.mark.not_quick
def test_smoke_test_restarts_an_endless_script_and_shows_that_it_continued(tmp_path):
    output = smoke_test("--nodes=3", *RESUMING, *TRAIN)
    assert "2 nodes with 1 rank each, simulated on this machine, in place of 3 nodes" in output
    assert "the restart with `--resume state.ckpt` ran" in output
    assert "starts 1 requeues None" in output
    assert "CONTINUED" in output
    assert "The smoke test passed." in output
    assert not list(tmp_path.glob("tokenmill-smoke-test-*"))
    assert not Path("state.ckpt").exists()
    Path("state.ckpt").write_text("5")
    assert "would overwrite the script's checkpoint" in smoke_test(
        *RESUMING, *TRAIN, "--resume", "state.ckpt", code=1
    )


@pytest.mark.slow
def test_script_that_requeues_itself_on_its_notice_continues_in_the_same_job():
    output = smoke_test("--signal=USR1@300", *RESUMING, *TRAIN, "--saves=on-signal")
    assert "it got SIGUSR1 for its time limit, and called `scontrol requeue`" in output
    assert "starts 1 requeues 1" in output
    assert "CONTINUED" in output


@pytest.mark.not_quick
@pytest.mark.slow_except("no-resume")
@pytest.mark.parametrize(
    ("words", "message", "code"),
    [
        pytest.param(TRAIN, "saved state.ckpt, but STARTED OVER", 1, id="no-resume"),
        pytest.param(
            ["--on-restart=--load=x", *TRAIN], "unrecognized arguments: --load=x", 1, id="wrong-flag"
        ),
        pytest.param(["--signal=USR2@300", *TRAIN, "--saves=never"], "died of SIGUSR2", 1, id="no-handler"),
        pytest.param([*TRAIN, "--saves=never"], "No checkpoint was found", 0, id="saves-later"),
        pytest.param(
            [RESUMING[1].format(checkpoint="a"), *TRAIN, "--saves=never"], "Add --checkpoint", 0, id="early"
        ),
    ],
)
def test_smoke_test_does_not_pass_a_restart_that_has_not_continued(words, message, code, monkeypatch):
    if "--saves=never" in words:
        monkeypatch.setattr(start, "SAVE_WAIT_SECONDS", 0.0)
    output = smoke_test(*words, code=code)
    assert message in output
    assert "CONTINUED" not in output
    assert ("The smoke test failed." if code else "INCOMPLETE") in output


@pytest.mark.not_quick
def test_smoke_test_shows_the_missing_import_of_a_rank_on_another_node():
    Path("train.py").write_text("import os\nif os.environ['RANK'] == '1':\n    import not_installed")
    output = smoke_test("--nodes=2", *TRAIN, code=1)
    assert "rank 1 ended with exit code 1" in output
    assert "No module named 'not_installed'" in output


@pytest.mark.slow
@pytest.mark.usefixtures("command_clock")
def test_smoke_test_cannot_show_whether_a_silent_script_continued():
    output = smoke_test("--", "bash", "-c", ANNOUNCE_AND_SLEEP)
    assert "CANNOT SHOW" in output
    assert "INCOMPLETE" in output


@pytest.mark.slow
@pytest.mark.usefixtures("command_clock")
def test_smoke_test_reports_a_script_that_hangs(monkeypatch):
    monkeypatch.setattr(start, "HANG_SECONDS", 30.0)
    assert "hangs: for 30 s" in smoke_test("--", "bash", "-c", ANNOUNCE_AND_SLEEP, code=1)


def has_script_ended():
    return not system.start_time(int(Path("pid").read_text()))


@pytest.mark.slow
def test_smoke_test_kills_a_script_that_ignores_sigterm(monkeypatch):
    monkeypatch.setattr(start, "SAVE_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(nodes, "KILL_WAIT_SECONDS", 0.0)
    assert "the script was killed" in smoke_test(*TRAIN, "--saves=ignores-sigterm")
    assert wait_until(has_script_ended, DEADLINE_SECONDS)


@pytest.mark.slow
def test_script_ends_when_its_smoke_test_is_killed(tmp_path):
    command = [TOKENMILL, "submit", "--smoke-test", "--smoke-seconds=9999", *TRAIN]
    with subprocess.Popen(command, env=os.environ | {"TMPDIR": str(tmp_path)}) as process:
        try:
            assert wait_until(Path("state.ckpt").exists, DEADLINE_SECONDS)
            assert not has_script_ended()
        finally:
            process.kill()
    assert wait_until(has_script_ended, DEADLINE_SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher", ["python", "torchrun --nnodes 4 --nproc-per-node 8", "accelerate launch"]
)
def test_ranks_of_simulated_nodes_connect_on_loopback(launcher):
    if launcher.startswith("accelerate"):
        pytest.importorskip("accelerate")
    Path("train.py").write_text(ALL_REDUCE)
    output = smoke_test("--nodes=4", "--gpus-per-node=8", "--", *launcher.split(), "train.py")
    assert "| sum 4" in output
    assert "a restart, since the script finished" in output


@pytest.mark.slow
def test_script_that_insists_on_its_size_is_tested_at_that_size():
    Path("train.py").write_text("import os\nassert os.environ['WORLD_SIZE'] == '3'")
    assert "ran to its end on 1 node with 3 ranks" in smoke_test("--gpus-per-node=3", *TRAIN)
    assert "INCOMPLETE" in smoke_test("--gpus-per-node=3", "--nodes=100", *TRAIN)
    assert "AssertionError" in smoke_test("--gpus-per-node=4", *TRAIN, code=1)


@pytest.mark.slurm
@pytest.mark.usefixtures("real_slurm")
def test_simulated_nodes_give_a_script_the_same_variables_as_slurm():
    def read_ranks():
        return [json.loads(Path(f"rank{rank}.json").read_text()) for rank in range(4)]

    Path("train.py").write_text(VARIABLES)
    Path("site.yaml").write_text("poll_seconds: 1")
    words = ["--site=site.yaml", "--nodes=2", "--ntasks-per-node=2", *TRAIN]
    smoke_test(*words)
    simulated_ranks = read_ranks()
    subprocess.run([TOKENMILL, "submit", "--partition=cpu", *words], check=True)
    # These name the job, its nodes or its ports.
    differing = ("_ID", "JOBID", "STEPID", "NAME", "NODELIST", "_PID", "_PORT", "_CONF", "RUN_DIR")
    for simulated, real in zip(simulated_ranks, read_ranks(), strict=True):
        prefixes = ("SLURM", "TORCHELASTIC", "TOKENMILL", "MASTER", "SUBMITIT", "OMP")
        names = {name for name in simulated if name.startswith(prefixes) or name.endswith(("RANK", "SIZE"))}
        assert names <= real.keys()
        assert {
            name for name in real if name.endswith(("RANK", "SIZE", "TASKS", "NODE", "NODES"))
        } <= simulated.keys()
        compared = [name for name in names if not name.endswith(differing)]
        assert len(compared) > 35
        assert {name: simulated[name] for name in compared} == {name: real[name] for name in compared}


@pytest.mark.parametrize(
    ("command", "flags", "full", "small"),
    [
        ("python train.py", {}, (1, 1), (1, 1)),
        ("python train.py", {"nodes": 4, "gpus_per_node": 8}, (4, 8), (2, 2)),
        ("python train.py", {"nodes": 4, "gpus_per_node": 1}, (4, 1), (2, 1)),
        ("python train.py", {"gpus": 32}, (4, 8), (2, 2)),
        ("torchrun train.py", {"nodes": 4, "gpus_per_node": 8}, (4, 8), (2, 2)),
        ("torchrun --nproc_per_node=3 train.py", {}, (1, 3), (1, 2)),
        ("bash fixed.sh", {"nodes": 3, "gpus_per_node": 8}, (3, 8), (3, 2)),
    ],
)
def test_shrunk_script_keeps_several_nodes_and_several_ranks(command, flags, full, small):
    Path("fixed.sh").write_text("torchrun --nnodes 3 train.py")
    job = load_job(command, **flags)
    assert find_full_size(job, Site(name="")) == ScriptSize(*full)
    size = choose_small_size(job, ScriptSize(*full))
    assert size == ScriptSize(*small)
    assert resize_job(job, size).resources.tasks == (
        size.num_ranks if "python" in command else size.num_nodes
    )


@pytest.mark.parametrize(
    ("before", "after", "verdict"),
    [
        ("step 1|step 2|step 3", "step 3|step 4", "continued"),
        ("step 1|step 2|step 3", "resumed from step 3|step 1|step 2", "started over"),
        (
            "max steps: 9|iter 0: loss 4.1|iter 10: loss 3.9",
            "max steps: 9|iter 0: loss 4.2|iter 10: loss 3",
            "started over",
        ),
        ("epoch 1 step 8|epoch 1 step 9", "epoch 2 step 0|epoch 2 step 1", "continued"),
        ("12:00:01 step=1|12:00:02 step=2", "12:01:01 step=1|12:01:02 step=2", "started over"),
        ("{'loss': 2, 'epoch': 0.01}|{'loss': 1, 'epoch': 0.02}", "{'loss': 1, 'epoch': 0.03}", "continued"),
        ("12:00:01 loss 4|12:00:02 loss 3", "12:01:01 loss 4|12:01:02 loss 3", "unknown"),
        ("step 1|step 2", "step 1", "unknown"),
        ("SLURM auto-requeueing enabled", "Restored all states from the checkpoint at a.ckpt", "continued"),
        ("SLURM auto-requeueing enabled", "SLURM auto-requeueing enabled", "started over"),
    ],
)
def test_step_numbers_decide_whether_a_restart_continued(before, after, verdict):
    assert compare_outputs(before.replace("|", "\n"), after.replace("|", "\n")).verdict == verdict


@pytest.mark.parametrize(
    ("steps", "verdict"), [([0, 8, 9], "continued"), ([0, 1, 2], "started over"), ([0, 2, 4], "started over")]
)
def test_progress_bar_that_begins_at_zero_is_judged_by_its_next_step(steps, verdict):
    def draw(numbers):
        return "".join(f"\rEpoch 0: {step:3d}%|{'#' * step:10}| {step}/100 [00:01<00:09]" for step in numbers)

    assert compare_outputs(draw(range(9)), draw(steps)).verdict == verdict


@pytest.mark.parametrize(
    ("error", "has_gpus", "is_problem"),
    [
        ("RuntimeError: Distributed package doesn't have NCCL built in", True, False),
        ("AssertionError: Torch not compiled with CUDA enabled", True, False),
        ("AssertionError: Torch not compiled with CUDA enabled", False, True),
        ("AttributeError: module 'torch._C' has no attribute '_cuda_setDevice'", True, False),
        ("ImportError: libcudart.so.12: cannot open shared object file", True, False),
        ("ImportError: libcudnn_ops.so.9: cannot open shared object file", True, False),
        ("ImportError: the extension was not compiled with CUDA", True, False),
        ("    torch.cuda.set_device(rnak)\nNameError: name 'rnak' is not defined", True, True),
        (
            "KeyError: 'lr'\nRuntimeError: Connection closed by peer\nerrors.ChildFailedError: \n====",
            True,
            True,
        ),
    ],
)
def test_only_the_lack_of_a_requested_gpu_excuses_a_failure(error, has_gpus, is_problem):
    report = SmokeReport()
    find_failure("it failed", error).add_to_report(report, Site(name=""), has_gpus=has_gpus)
    assert (bool(report.problems), report.is_complete) == (is_problem, is_problem)
    assert "ChildFailedError" not in "".join(report.problems)


@pytest.mark.not_quick
def test_smoke_test_of_a_map_runs_three_items_and_reports_the_one_that_fails():
    command = "echo $SLURM_ARRAY_TASK_COUNT >out{}; cd .; test {} != 5"
    output = smoke_test(command, "1", "2", "3", "4", "5", command="map", code=1)
    assert {path.name: path.read_text() for path in Path().glob("out?")} == dict.fromkeys(
        ["out1", "out3", "out5"], "3\n"
    )
    assert "3 of 5 items" in output
    assert "not checked before the start: the programs and scripts after `cd`" in output
    assert "exit code 1 from echo" in output


@pytest.mark.not_quick
def test_smoke_test_of_a_map_gets_the_variables_and_secrets_of_a_queued_job(monkeypatch):
    for name in ("LISTED", "NAMED", "UNLISTED"):
        monkeypatch.setenv(name, "shell")
    Path("key").write_text("the value of the key")
    Path("key").chmod(0o600)
    Path("lab.yaml").write_text(
        "name: lab\nenvironment: [LISTED]\nsecrets: {STORE_KEY: key, FAR_KEY: /nodes/key}\n"
    )
    Path("work.sh").write_text('echo "$LISTED,$NAMED,$UNLISTED,${#STORE_KEY}" >seen; test -n "$UNLISTED"')
    output = smoke_test("--site", "lab.yaml", "NAMED=$NAMED bash work.sh {}", "1", command="map", code=1)
    assert Path("seen").read_text() == "shell,shell,,20\n"
    assert "only some of your shell's variables" in output
    assert "FAR_KEY, whose files are not readable here" in output


@pytest.mark.not_quick
def test_smoke_test_of_a_map_redacts_secrets_in_the_output_of_a_successful_command():
    Path("key").write_text("the value of the key")
    Path("key").chmod(0o600)
    Path("lab.yaml").write_text("name: lab\nsecrets: {STORE_KEY: key}\n")
    Path("work.sh").write_text('echo "using $STORE_KEY"')
    output = smoke_test("--site", "lab.yaml", "bash work.sh {}", "1", command="map")
    assert "using ***" in output
    assert "the value of the key" not in output


@pytest.mark.parametrize(
    ("existing", "chosen"), [("acdef", "abf"), ("abcdef", "adf"), ("abcef", "adf"), ("ac", "adf")]
)
def test_smoke_test_of_a_map_chooses_a_missing_file_if_most_items_are_files(existing, chosen):
    for name in existing:
        Path(name).touch()
    rows = [("--fast", name) for name in "abcdef"]
    assert items.choose_items(rows) == [("--fast", name) for name in chosen]


@pytest.mark.slow
@pytest.mark.usefixtures("command_clock")
def test_smoke_test_of_a_map_restarts_an_endless_item():
    steps = "n=$(cat {} || echo 0); for _ in 1 2 3; do echo step $((++n)) >&2; done; echo $n >{}"
    output = smoke_test(f"{steps}; {ANNOUNCE_AND_SLEEP}", "count", command="map")
    assert "it CONTINUED" in output
    assert "did not finish" in output
    assert not Path("count").exists()


def invoke(*words, code=0):
    result = CliRunner().invoke(app, words)
    assert result.exit_code == code, result.output
    return " ".join(result.output.split())


@pytest.mark.not_quick
def test_smoke_test_of_a_map_leaves_the_items_of_the_real_map_alone():
    Path("work.sh").write_text("echo ran >>$1.out")
    invoke("map", "bash work.sh {}", "a", "c")
    assert "would overwrite their files" in invoke("map", "--smoke-test", "bash work.sh {}", "a", "c", code=1)
    Path("work.sh").write_text("echo edited >>$1.out")
    assert "1 of 3 items" in invoke("map", "--smoke-test", "bash work.sh {}", "a", "b", "c")
    assert [Path(f"{item}.out").read_text() for item in "abc"] == ["ran\n", "edited\n", "ran\n"]


def test_smoke_test_of_a_map_leaves_out_the_waiting_items_of_a_running_map(tmp_path):
    placement = PlacementOptions()
    executor = make_executor(placement, only_look=True)
    map_run = load_map(len, ["a", "b"], "run", placement, MapOptions(label="len"))
    recipe = prepare_call(map_run, executor, Output(quiet=True), may_write=True).recipe
    run_url = str(tmp_path / "project" / "run")
    prepare_run(recipe, run_url, lay_out(recipe, run_url), retry_failed=False, is_successor=False)
    assert list_untouched_items(map_run, executor) == ["a", "b"]
    with lock_run(run_url), pytest.raises(ConfigError, match="would overwrite their files"):
        list_untouched_items(map_run, executor)


@pytest.mark.not_quick
@pytest.mark.slow_except("finished")
@pytest.mark.parametrize("code", [pytest.param(0, id="finished"), pytest.param(3, id="failed")])
def test_smoke_test_refuses_a_script_that_has_a_real_run(code):
    Path("train.py").write_text(f"open('model.pt', 'w').write('real'); raise SystemExit({code})")
    invoke("submit", "--max-restarts=0", *TRAIN, code=code)
    assert "another output folder" in invoke("submit", "--smoke-test", *TRAIN, code=1)
    Path("train.py").write_text("open('model.pt', 'w').write('test')")
    for flags in ([], ["--again"]):
        assert "another output folder" in invoke("submit", "--smoke-test", *flags, *TRAIN, code=1)
    assert Path("model.pt").read_text() == "real"


@pytest.mark.not_quick
def test_smoke_test_leaves_weights_that_may_be_another_jobs_and_the_real_run_refuses_them():
    Path("out").mkdir()
    Path("out/old.pt").touch()
    os.utime("out/old.pt", (0, 0))
    Path("out/rotated.pt").touch()
    Path("train.py").write_text(
        "import os\nos.remove('out/rotated.pt')\nos.mkdir('out/step-5')\n"
        "for name in ('old', 'new', 'step-5/model'):\n    open(f'out/{name}.pt', 'w').write('test')"
    )
    assert "would overwrite the weights" in smoke_test(*TRAIN, "--output=out", code=1)
    output = smoke_test("--", "nice", "python", "train.py", "--model=out", code=1)
    assert "OVERWRITTEN or DELETED these weights" in output
    assert "not checked before the start: train.py" in output
    assert sorted(os.listdir("out")) == ["new.pt", "old.pt", "step-5"]
    assert Path("out/old.pt").read_text() == "test"
    copies = {path.name: path.read_text() for path in Path().glob("weights-before-smoke-test-*/out/*")}
    assert copies == {"old.pt": "", "rotated.pt": ""}
    assert "weights-before" not in Path(".smoke-test-weights.json").read_text()
    assert "written during a smoke test" in invoke("submit", "--executor=local", *TRAIN, code=1)

    # A second test may overwrite the weights of the first.
    Path("train.py").write_text("open('out/new.pt', 'w').write('second test')")
    smoke_test(*TRAIN)


def test_only_weights_and_matches_of_the_checkpoint_option_count_as_checkpoints():
    Path("state.json").touch()
    config = ScriptConfig(
        command=("python", "train.py"),
        working_dir=os.getcwd(),
        checkpoint="state.*",
        on_restart=("--resume",),
    )
    checkpoints = ["state.json", "out/last.ckpt", "model.pt", "checkpoint-5/pytorch_model.bin"]
    logs = ["checkpoints/train.log", "ckpt/events.out.tfevents.1", "checkpoint_times.csv"]
    assert FileSearch(config).select_checkpoints(checkpoints + logs) == checkpoints


@pytest.mark.parametrize("kind", ["Name", "Attribute", "Type", "Key", "Syntax", "Import", "ModuleNotFound"])
def test_mistake_in_the_code_is_not_excused_by_the_words_of_its_message(kind):
    failure = find_failure("it failed", f"[rank1]: {kind}Error: world_size of torch.cuda.device")
    report = SmokeReport()
    failure.add_to_report(report, Site(name=""), has_gpus=True)
    assert not failure.may_need_full_size
    assert report.problems == [str(failure)]


@pytest.mark.parametrize(
    ("flags", "message"),
    [("--smoke-seconds=5", "add --smoke-test"), ("--smoke-test --dry-run", "Remove one")],
)
@pytest.mark.parametrize("words", ["submit {} -- true", "map {} true a"])
def test_contradicting_smoke_test_options_are_refused(words, flags, message):
    result = CliRunner().invoke(app, words.format(flags).split())
    assert result.exit_code
    assert message in " ".join(result.stderr.split())
