"""Tests of shell completion: the candidates, and how real shells insert them in a terminal."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pexpect
import pytest
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.cli import COMMANDS, app
from tokenmill.cli.editing.completion import _find_job_keys, _find_short_keys, complete
from tokenmill.cli.editing.keys import list_recipe_keys
from tokenmill.cli.editing.schemas import load_schema
from tokenmill.cli.editing.shells import split_line
from tokenmill.config import yaml_values

RECIPE = """
name: mine
inputs: {documents: null}
jobs:
  clean: {entry: tokenmill.data.pipeline.run, inputs: {source: documents}}
"""
ODD_NAME = """odd $(echo a) `b` 'c' "d" !e;*.txt"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("completion")
    (made / "my recipe.yaml").write_text(RECIPE)
    (made / "custom.yaml").write_text(RECIPE.replace("tokenmill.data.pipeline", "mine"))
    (made / "broken.yaml").write_text("jobs: [")
    (made / "listed.yaml").write_text("jobs: [1, {a: 2}]\ninputs: 3")
    (made / "texts 1").mkdir()
    (made / "texts 1/a.jsonl").write_text('{"text": "A text."}\n')
    for name in (ODD_NAME, "at 12:30.txt", "Übung.txt"):
        (made / name).touch()
    words = ["run", f"{made}/my recipe.yaml", "--run-dir", f"{made}/runs/first try", "--executor", "local"]
    words += ["--set", f"inputs.documents={made}/texts 1"]
    result = CliRunner().invoke(app, [*words, "--set", "jobs.clean.config.blocks=[{kind: sample, share: 1}]"])
    assert result.exit_code == 0, result.output
    return made


def candidates(line):
    return [word.text for word in complete(split_line(f"tokenmill {line}")[0])]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", sorted(COMMANDS)),
        ("evaluate lea", ["leaderboard"]),
        ("evaluate --sui", ["--suite"]),
        ("evaluate leaderboard a --p", ["--page"]),
        ("evaluate a base=ru", ["base=runs/"]),
        ("schema ", ["recipe", "site"]),
        ("run --json --run-dir r own", ["own-model"]),
        ("run my", ["my recipe.yaml"]),
        ("run web --executor s", ["slurm"]),
        ("run web --site=example_p", ["--site=example_pyxis"]),
        ("run web > tex", ["texts 1/"]),
        ("status ", ["runs/first try"]),
        ("logs 'runs/first try' ", ["clean"]),
        ("fields own-model tr", ["train"]),
        ("run own-model --set jobs.tr", ["jobs.train."]),
        ("run documents --set pii.whe", ["pii.when="]),
        ("run documents --set jobs.pii.ext", []),
        ("run own-model --set train.time", ["train.time_seconds="]),
        ("run own-model --set train.resources.cp", ["train.resources.cpus="]),
        ("resume 'runs/first try' --set clean.time", ["clean.time_seconds="]),
        ("evaluate a --suite h", ["high-signal"]),
        ("run own-model --set budget.", ["budget.minutes="]),
        ("run sft --set inputs.mo", ["inputs.model="]),
        ("run own-model --set learning_r", ["learning_rate=", "learning_rate_factor="]),
        ("run own-model --set documents=te", ["documents=texts 1/"]),
        ("run own-model --set jobs.train.layout=g", ["jobs.train.layout=gang"]),
        ("run own-model --set jobs.train.resources.cpus=", []),
        ("run own-model --set jobs.vocabulary.con", ["jobs.vocabulary.config="]),
        ("plan own-model --sweep jobs.train.config.seq", ["jobs.train.config.seq_len="]),
        ("resume 'runs/first try' --set jobs.clean.config.blocks.", ["jobs.clean.config.blocks.sample."]),
        ("evaluate a --set benchmarks.su", ["benchmarks.suite="]),
        ("sync a --set ", ["tracking."]),
        ("run custom.yaml --set jobs.clean.res", ["jobs.clean.resources."]),
        ("run broken.yaml --set ", []),
        ("run listed.yaml --set jobs.", []),
        ("resume nothing --set ", []),
        ("logs nothing/", []),
    ],
)
def test_shell_completion_offers_the_expected_candidates(line, expected, folder, monkeypatch):
    monkeypatch.chdir(folder)
    assert candidates(line) == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", ["own-model", "chat-model", "sft", "web"])
def test_completed_short_keys_resolve_to_the_same_full_keys_in_the_recipe_loader(name):
    keys = list_recipe_keys(load_schema("recipe"), yaml_values.load_yaml(recipes.find_recipe(name)).mapping)
    for short, key in _find_short_keys({key.name: key for key in keys}).items():
        assert recipes.full_overrides(name, [f"{short}=1"]) == [f"{key.name}=1"]


@pytest.mark.slow
def test_completed_job_prefixed_keys_resolve_to_the_same_full_keys_in_the_recipe_loader():
    keys = list_recipe_keys(
        load_schema("recipe"), yaml_values.load_yaml(recipes.find_recipe("own-model")).mapping
    )
    for short, key in _find_job_keys({key.name: key for key in keys}, "train.").items():
        assert recipes.full_overrides("own-model", [f"{short}=1"]) == [f"{key.name}=1"]


def test_shell_completion_needs_no_optional_packages_and_does_not_import_the_command():
    code = """
import sys
sys.modules.update(dict.fromkeys(["torch", "numba", "tokenizers", "fastapi"]))
from tokenmill.cli import app
for line in ("tokenmill generate --tempe", "tokenmill run sft --set jobs.sft.config.lora.ra"):
    app(["completion", "fish", "--line", line], standalone_mode=False)
assert not {"numpy", "tokenmill.cli.run"} & sys.modules.keys()
assert not app(["fields", "sft", "sft.lora.rank", "--quiet"], standalone_mode=False)
assert not app(["schema", "recipe"], standalone_mode=False)
"""
    lines = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    assert lines[:4] == ["--temperature", "jobs.sft.config.lora.rank=", "jobs.sft.config.lora.rank", "{"]


SHELLS = {
    "bash": (["--norc"], """eval "$(tokenmill completion bash)"; PS1='rea''dy> '"""),
    "zsh": (
        ["-f"],
        """autoload compinit; compinit -Du; eval "$(tokenmill completion zsh)"; PS1='rea''dy> '""",
    ),
    "fish": (["-N"], "tokenmill completion fish | source; function fish_prompt; echo 'rea''dy> '; end"),
}


@pytest.fixture(scope="module", params=SHELLS)
def terminal(request, folder):
    program = shutil.which(request.param) or pytest.skip(f"{request.param} is not installed")
    arguments, setup = SHELLS[request.param]
    path = os.pathsep.join([str(Path(sys.executable).parent), os.defpath])
    environment = {"PATH": path, "HOME": str(folder), "TERM": "dumb", "LC_ALL": "C.UTF-8"}
    options = {
        "cwd": folder,
        "env": environment,
        "encoding": "utf-8",
        "dimensions": (24, 400),
        "timeout": 300,
    }
    with pexpect.spawn(program, arguments, **options) as shell:
        shell.sendline(setup)
        shell.expect_exact("ready> ")
        yield shell


KEYSTROKES = {
    "command": ("resu\t\t--js\t", "resume 'runs/first try' --json"),
    "equals": ("run web --set inputs.crawl=te\t\tx", "run web --set 'inputs.crawl=texts 1/a.jsonl' x"),
    "key": ("run sft --set=jobs.sft.lay\tgang", "run sft --set=jobs.sft.layout=gang"),
    "colon": ("tokens at\\ 12:3\t", "tokens 'at 12:30.txt'"),
    "odd": ("tokens od\t", f"tokens {shlex.quote(ODD_NAME)}"),
    "double": ('tokens "od\t', f"tokens {shlex.quote(ODD_NAME)}"),
    "single": ("tokens 'od\t", f"tokens {shlex.quote(ODD_NAME)}"),
    "dots": ("run my\t--set jo\t\tres\tcpus=2", "run 'my recipe.yaml' --set jobs.clean.resources.cpus=2"),
    "home": ("logs ~/runs/f\t\t", "logs 'HOME/runs/first try' clean"),
    "middle": ("tokens Üb --json" + "\x02" * len(" --json") + "\t", "tokens Übung.txt --json"),
}


@pytest.mark.slow_except("bash-command", "bash-equals", "bash-colon", "bash-odd")
@pytest.mark.parametrize("case", KEYSTROKES)
def test_tab_completion_in_a_real_shell_produces_the_expected_words(terminal, case, folder):
    typed, expected = KEYSTROKES[case]
    # Ctrl-A goes to the line's start, where printf is added to show the words as the shell splits them.
    terminal.send(f"tokenmill {typed}\x01printf '<%s>' \r")
    terminal.expect(r"<tokenmill><([^\r\n]*?)>[^<]*?ready> ")
    assert terminal.match[1].replace(str(folder), "HOME").split("><") == shlex.split(expected)
