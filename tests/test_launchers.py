"""The scripts launchers/*.sbatch without SLURM; tests/slurm/test_sbatch_launchers.py submits them."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from answering_cluster import AnsweringCluster
from typer.testing import CliRunner

from tokenmill.cli import app

ROOT = Path(__file__).parents[1]
LAUNCHERS = sorted(path.stem for path in ROOT.glob("launchers/*.sbatch"))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tokenmill").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    Path("tokenmill").chmod(0o755)
    AnsweringCluster(monkeypatch).is_here = False


def launch(name, *flags, programs=".", **variables):
    """Return the output of a launcher. By default, its tokenmill prints each argument on a line."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("SLURM")}
    environment |= {"PATH": f"{programs}:{os.environ['PATH']}", **variables}
    command = ["bash", str(ROOT / f"launchers/{name}.sbatch"), *flags]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("name", LAUNCHERS)
def test_launcher_has_all_sbatch_directives_before_its_first_command(name):
    """sbatch stops reading directives at the first line that is neither empty nor a comment."""
    header, commands = re.split(
        r"(?m)^(?=[^#\n])", (ROOT / f"launchers/{name}.sbatch").read_text(), maxsplit=1
    )
    assert {"#SBATCH --requeue", "#SBATCH --open-mode=append", "#SBATCH --kill-on-invalid-dep=yes"} <= set(
        header.splitlines()
    )
    assert "#SBATCH" not in commands
    assert f"{name}.sbatch" in (ROOT / "launchers/README.md").read_text()


@pytest.mark.parametrize("name", LAUNCHERS)
def test_submitted_launcher_forwards_flags_and_adds_no_sample_inputs(name):
    words = launch(name, "--set", "a=b c", SLURM_JOB_ID="1").splitlines()
    assert words[0] in ("run", "resume")
    assert words[-2:] == ["--set", "a=b c"]
    assert not {"--data", "--model", "--items"} & set(words)


@pytest.mark.parametrize("name", LAUNCHERS)
def test_submitted_launcher_passes_requeue_and_hardcodes_no_resource_flags(name):
    words = set(launch(name, SLURM_JOB_ID="1").splitlines())
    assert "--requeue" in words
    assert ("--fill-allocation" in words) == (name != "process_crawl")
    assert not {"--nodes", "--gpus-per-node", "--mem"} & words


@pytest.mark.parametrize("name", ["process_crawl", "pretrain_4d", "evaluate", "fine_tune"])
def test_launcher_dry_run_appends_given_inputs_to_its_command_unchanged(name):
    given = ["--data=mine", "--model", "mine", "--items", "mine", "--dry-run"]
    assert launch(name, *given).splitlines() == [*launch(name).splitlines(), *given]


@pytest.mark.parametrize("name", LAUNCHERS)
def test_launcher_outside_slurm_passes_its_own_header_and_no_numbers(name):
    words = launch(name, "runs/a", "--dry-run").splitlines()
    assert words[words.index("--batch-script") + 1] == str(ROOT / f"launchers/{name}.sbatch")
    assert not {"--nodes", "--gpus-per-node", "--mem"} & set(words)


@pytest.mark.parametrize("name", ["process_crawl", "evaluate", "fine_tune"])
def test_smoke_test_gets_the_same_sample_inputs_as_the_dry_run(name):
    assert launch(name, "--smoke-test") == launch(name, "--dry-run").replace("--dry-run", "--smoke-test")


@pytest.mark.parametrize("name", ["process_crawl", "evaluate", "fine_tune", "resume"])
def test_real_run_in_a_folder_named_smoke_test_gets_no_sample_inputs(name):
    flags = ["--run-dir", "runs/smoke-test"]
    assert launch(name, *flags).splitlines() == [*launch(name).splitlines(), *flags]


@pytest.mark.not_quick
def test_dry_run_fails_when_the_header_has_too_few_gpus_for_the_layout():
    words = launch("pretrain_4d", "--dry-run", "--sbatch-args=-N 1 --gpus-per-node=4").splitlines()
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 1
    assert "1 node with 4 GPUs" in result.output


@pytest.mark.not_quick
def test_command_of_an_older_launcher_still_plans_for_its_own_numbers():
    words = (
        "plan --only-layouts llama-8b --executor allocation --requeue --nodes 4 --gpus-per-node 8 --mem 400G"
    )
    assert CliRunner().invoke(app, [*words.split(), "--dry-run"]).exit_code == 0


def test_process_crawl_launcher_omits_vocab_size_when_tokenizer_is_given():
    assert "--vocab-size" in launch("process_crawl").split()
    assert "--vocab-size" not in launch("process_crawl", "--tokenizer", "tokenizer.json").split()


def test_resume_launcher_dry_run_falls_back_to_pretraining_plan_when_no_run_exists():
    for flag in ("--dry-run", "--smoke-test"):
        assert launch("resume", flag) == launch("pretrain_4d", flag)
    assert launch("resume", "runs/a", "--dry-run").split()[-2:] == ["runs/a", "--dry-run"]
    Path("runs/pretrain").mkdir(parents=True)
    assert launch("resume", "--dry-run").split()[-2:] == ["runs/pretrain", "--dry-run"]


@pytest.mark.not_quick
def test_pretrain_4d_launcher_dry_run_shows_all_four_parallelism_axes():
    output = CliRunner().invoke(app, launch("pretrain_4d", "--dry-run").splitlines()).output
    assert re.search(r"^asked +4 +2 sp +2 +2 +1 +1f1b ", output, re.MULTILINE)


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["process_crawl", "evaluate", "fine_tune"])
def test_launcher_dry_run_prints_a_plan_and_writes_nothing(name, trained_model):
    """Local inputs stand in for those that are downloaded."""
    Path("rows.jsonl").write_text(
        '{"task": "t", "id": "1", "query": "a", "choices": ["b", "c"], "gold": 1}\n'
    )
    model = ["--model", str(Path(trained_model.checkpoint[0].url).parent)]
    model += ["--tokenizer", trained_model.tokenizer[0].url]
    flags = {
        "process_crawl": ["--data", "sample://chat"],
        "evaluate": [*model, "--items", "rows.jsonl"],
        "fine_tune": [*model, "--chat-template", "plain"],
    }
    result = CliRunner().invoke(app, launch(name, "--dry-run", *flags[name]).splitlines())
    assert "nothing was written or submitted" in result.output
    assert not Path("runs").exists()


@pytest.mark.not_quick
@pytest.mark.parametrize("placement", ["--executor slurm --site nersc", "--executor processes"])
def test_launcher_with_another_executor_takes_the_sizes_of_its_header(placement):
    result = CliRunner().invoke(app, launch("pretrain_4d", "--dry-run", *placement.split()).splitlines())
    assert result.exit_code == 0, result.output
    assert "layouts of 32 ranks" in result.output


@pytest.mark.not_quick
@pytest.mark.slow_except("training", "misspelt benchmark")
@pytest.mark.parametrize(
    ("name", "flags", "error"),
    [
        pytest.param("pretrain_4d", "--data runs/web --lr 1e-4 --run-dir runs/b", "", id="training"),
        pytest.param("evaluate", "--model runs/pretrain --items high-signal", "", id="evaluation"),
        pytest.param(
            "evaluate", "--model runs/pretrain --items helaswag", "hellaswag", id="misspelt benchmark"
        ),
        pytest.param(
            "evaluate", "--model runs/pretrain --items a.jsonl", "does not exist", id="missing file"
        ),
        pytest.param("pretrain_4d", "--data runs/web --tp 3", "error", id="wrong layout"),
        pytest.param("pretrain_4d", "--data runs/web --lr 3e4", "learning rate", id="implausible option"),
        pytest.param("pretrain_4d", "--data ./shards", "does not exist", id="no run folder"),
    ],
)
def test_dry_run_of_a_later_link_checks_all_but_the_run_that_is_made_later(name, flags, error):
    result = CliRunner().invoke(app, launch(name, "--dry-run", *flags.split()).splitlines())
    assert result.exit_code == (1 if error else 0), result.output
    assert (error or "has checked everything but that input") in result.output
    assert "given more than once" not in result.output


@pytest.mark.parametrize("name", ["pretrain_4d", "resume"])
def test_smoke_test_without_token_shards_names_the_missing_flag(name):
    result = CliRunner().invoke(app, launch(name, "--smoke-test").splitlines())
    assert result.exit_code == 1
    assert "fix: --data PATH" in result.output
