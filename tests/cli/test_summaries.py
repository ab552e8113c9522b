"""The guide's examples end with a summary that fits one screen. A tiny model replaces the guide's model."""

import re
import shlex
from pathlib import Path

import pytest
from tools.lib.program import ROOT
from typer.testing import CliRunner

from tests.support.object_models import save_model
from tokenmill.cli import app

pytestmark = pytest.mark.slow

MAX_LINES = 30
MAX_COLUMNS = 100


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", str(MAX_COLUMNS))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


def read_page(page):
    return (ROOT / "docs/guide" / page).read_text(encoding="utf-8").replace("\\\n", " ")


def summarize(command):
    """Run a command, check that its standard output fits one screen, and return both streams."""
    done = CliRunner().invoke(app, shlex.split(command))
    assert done.exit_code == 0, done.output
    lines = done.stdout.splitlines()
    assert len(lines) <= MAX_LINES, done.stdout
    assert max(map(len, lines)) <= MAX_COLUMNS, done.stdout
    return done.stdout + done.stderr


def run_example(page, pattern, flags=""):
    """Run the first command of a page that matches a pattern, with further flags."""
    commands = re.findall(r"(?m)^tokenmill (.*)", read_page(page))
    command = next(command for command in commands if re.search(pattern, command))
    return summarize(f"{command.replace('$MODEL', 'tiny')} {flags} --executor local")


@pytest.mark.parametrize(
    ("page", "pattern", "result"),
    [
        ("crawl.md", "run web", "results: runs/web/latest/tokens/train/"),
        ("load-data.md", "run documents", "documents in corpus.parquet: 1"),
        ("first-pretraining.md", "run own-model .*--minutes 1", "the trained model"),
    ],
    ids=["web", "documents", "own-model"],
)
def test_summary_of_a_recipe_on_documents_fits_one_screen(page, pattern, result):
    Path("my-texts").mkdir()
    for name in ("first", "copy"):
        Path(f"my-texts/{name}.txt").write_text("The mill grinds the corn, and the miller sells the flour.")
    assert result in run_example(page, pattern)


def test_summaries_of_sft_and_of_its_sweep_fit_one_screen():
    save_model(Path("tiny"))
    assert "Verdict of sft" in run_example("first-fine-tuning.md", "run sft .*sample://chat", "--steps 2")
    summary = run_example("fine-tune.md", "--sweep", "--steps 2")
    assert "Sweep of sft" in summary
    assert re.search(
        r"best sft: runs/rates/latest/(.+)/\n.*tokenmill chat runs/rates:\1\.checkpoint\n", summary
    )
    assert "Sweep of sft" in summarize("status runs/rates")


def test_summary_of_grpo_fits_one_screen():
    save_model(Path("tiny"))
    assert "Comparison" in run_example("grpo.md", "run grpo", "--max-new-tokens 4")


def test_summary_of_evaluate_fits_one_screen():
    save_model(Path("tiny"))
    for name, rows in re.findall(
        r"`([\w-]+\.csv)`:\n\n```csv\n(.*?)```", read_page("evaluate.md"), re.DOTALL
    ):
        Path(name).write_text(rows)
    run_example("evaluate.md", "run sft .*runs/slow")
    run_example("evaluate.md", "run sft .*runs/fast")
    assert "vs base" in run_example("evaluate.md", "evaluate base=")
