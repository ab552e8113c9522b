"""The package as users get it: built, without extras, and in an ASCII locale."""

import importlib.metadata
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tools.lib.program import ROOT

from tokenmill.cli import COMMANDS
from tokenmill.commit import find_commit
from tokenmill.config.values import missing_package
from tokenmill.errors import MissingExtraError

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PACKAGE = ROOT / "src/tokenmill"
EVERY_HELP = """
import json, sys
sys.modules.update(dict.fromkeys(set(sys.argv[1:]) - set(sys.modules)))
import typer
from typer.testing import CliRunner
from tokenmill.cli import app

def walk(command, words):
    yield [*words, "--help"]
    for name, inner in getattr(command, "commands", {}).items():
        yield from walk(inner, [*words, name])

lines = [*walk(typer.main.get_command(app), []), ["evaluate", "a/b", "--help"]]
lines += [["serve", "."], ["ui", "."], ["generate", ".", "a"], ["chat", "."], ["export", ".", "a"]]
print(json.dumps({" ".join(words): CliRunner().invoke(app, words).output for words in lines}))
"""


def output(*command, **options) -> str:
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def with_dependencies(requirements) -> set[str]:
    names = set()
    for one in map(Requirement, requirements or ()):
        if one.marker is None or one.marker.evaluate({"extra": ""}):
            names |= {canonicalize_name(one.name), *with_dependencies(importlib.metadata.requires(one.name))}
    return names


def test_without_extras_every_help_works_and_errors_name_an_extra(tmp_path):
    base = {"tokenmill", *with_dependencies(PROJECT["dependencies"])}
    owners = importlib.metadata.packages_distributions()
    absent = {name for name in owners if base.isdisjoint(map(canonicalize_name, owners[name]))}
    assert {"torch", "numba", "fastapi", "tokenizers"} <= absent
    (tmp_path / "config.json").write_text("{}")  # an empty folder is refused before any package is needed
    (tmp_path / "model.safetensors").touch()
    printed = json.loads(output(sys.executable, "-c", EVERY_HELP, *absent, cwd=tmp_path))
    assert {f"{name} --help" for name in [*COMMANDS, "evaluate compare"]} <= printed.keys()
    for line, text in printed.items():
        expected = "Usage:" if line.endswith("--help") else r"pip install 'tokenmill\[(serve|train)\]'"
        assert re.search(expected, text), line


TRAIN_ALONE = """
import sys
sys.modules.update(dict.fromkeys(set(sys.argv[1:]) - set(sys.modules)))
from typer.testing import CliRunner
from tokenmill.cli import app

small = "preset: test, seq_len: 64, batch_size: 2, microbatch_size: 1, num_steps: 2, heldout_sequences: 2"
train = ["--set", f"jobs.train.config={{{small}, schedule: {{warmup_steps: 1}}}}"]
train += ["--set", "jobs.train.resources.tasks=1", "--set", "jobs.tokens.config.heldout_share=0.1"]
tune = ["--model", "runs/llama-10m", "--data", "chats.jsonl", "--steps", "1", "--chat-template", "plain"]
for words in (
    ["run", "llama-10m", "--data", "texts.jsonl", "--vocab-size", "280", "--executor", "local", *train],
    ["run", "sft", "--executor", "local", *tune],
    ["generate", "runs/sft", "one"],
    ["export", "runs/sft", "exported"],
):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
"""


@pytest.mark.slow
def test_training_works_with_only_the_train_extra_installed(tmp_path):
    extras = PROJECT["optional-dependencies"]
    installed = {"tokenmill", *with_dependencies([*PROJECT["dependencies"], *extras["train"]])}
    owners = importlib.metadata.packages_distributions()
    absent = {name for name in owners if installed.isdisjoint(map(canonicalize_name, owners[name]))}
    assert {"trafilatura", "resiliparse", "gigatoken", "transformers"} <= absent
    texts = [f"Text {number} has the square {number**2} and the cube {number**3}." for number in range(300)]
    chats = [{"prompt": f"Square {number}", "completion": str(number**2)} for number in range(20)]
    (tmp_path / "texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    output(sys.executable, "-c", TRAIN_ALONE, *absent, cwd=tmp_path)


def test_missing_mwparserfromhell_names_wikipedia_extra_valid_on_every_python(monkeypatch):
    from tokenmill.data.wiki import render

    monkeypatch.setitem(sys.modules, "mwparserfromhell", None)
    with pytest.raises(MissingExtraError, match=r"tokenmill\[wikipedia\]"):
        render._load_parser.__wrapped__()
    assert Requirement(*PROJECT["optional-dependencies"]["wikipedia"]).marker is None


@pytest.mark.parametrize(("module", "extra"), [("sklearn.cluster", "text"), ("starlette", "serve")])
def test_missing_module_error_names_extra_even_if_package_name_differs(module, extra):
    assert f"tokenmill[{extra}]" in str(missing_package(module, "a job"))


def test_all_extra_includes_every_extra_except_known_exclusions():
    extras = PROJECT["optional-dependencies"]
    assert extras.keys() - Requirement(*extras["all"]).extras == {
        "all",
        "classifiers",
        "mpi",
        "test",
        "dev",
        "verifiers",
        "openenv",
        "reasoning-gym",
        "datatrove",
    }


@pytest.fixture(
    params=[{"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}, {"PYTHONIOENCODING": "ascii"}],
    ids=["locale", "streams"],
)
def ascii_only(request) -> dict[str, str]:
    return os.environ | request.param


ECHO = """
import subprocess, sys
from tokenmill.cli import main
from tokenmill.api.options import Output
from tokenmill.cli.command import command

@command
def status(text: str, *, output: Output):
    with open(text, "w") as log:
        subprocess.run([sys.executable, "-c", f"print({text!r})"], stdout=log, check=True)
    text += sys.stdin.read()
    output.show(text, lambda: print(text))

main()
"""


def test_non_ascii_arguments_input_and_output_work_in_an_ascii_locale(ascii_only, tmp_path):
    (tmp_path / "echo.py").write_text(ECHO)
    command = (sys.executable, "echo.py", "status", "1 ± ü")
    options = {"env": ascii_only, "cwd": tmp_path, "input": "…😀"}
    assert output(*command, **options) == r"1 +- \u00fc...\ud83d\ude00"
    assert (tmp_path / "1 ± ü").read_text() == "1 ± ü\n"
    printed = output(*command, "--json", **options)
    assert printed.isascii()
    assert json.loads(printed) == "1 ± ü…😀"


def test_help_prints_in_an_ascii_locale(ascii_only):
    assert "--set" in output(sys.executable, "-m", "tokenmill.cli", "run", "--help", env=ascii_only)


def commit_all(folder: Path) -> str:
    git = ("git", "-C", folder, "-c", "user.name=Test", "-c", "user.email=test@example.org")
    for words in (["init"], ["add", "."], ["commit", "--allow-empty", "-m", "Add everything"]):
        output(*git, *words)
    return output(*git, "rev-parse", "HEAD")[:12]


def test_find_commit_uses_only_the_repository_of_tokenmill_and_marks_dirty_state(tmp_path, monkeypatch):
    package = tmp_path / "copy/src/tokenmill"
    package.mkdir(parents=True)
    (package.parent / "tokenmill_build.py").touch()
    commit_all(tmp_path)
    assert find_commit(package) == find_commit(tmp_path / "src/tokenmill") == ""
    own = commit_all(tmp_path / "copy")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / ".git"))  # as in a hook of the other repository
    assert find_commit(package) == own
    (package.parent / "tokenmill_build.py").write_text("changed")
    assert find_commit(package) == f"{own}-dirty"
    monkeypatch.setenv("PATH", "")
    assert find_commit(package) == ""


@pytest.mark.slow
def test_a_wheel_from_the_sdist_has_every_file_and_the_commit(tmp_path):
    commit_all(tmp_path)  # an unrelated repository around everything

    # Copy the source into a repository of its own, and list the files that the wheel must have.
    source = tmp_path / "source"
    ignored = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "dist", "runs", "tests")
    shutil.copytree(ROOT, source, symlinks=True, ignore=ignored)
    commit = commit_all(source)
    expected = output(
        "find", "-L", "tokenmill", "hydra_plugins", "-type", "f", cwd=source / "src"
    ).splitlines()

    # Build the sdist, and then a wheel from the unpacked sdist.
    build = "from setuptools import build_meta; build_meta.build_{}('..')"
    output(sys.executable, "-c", build.format("sdist"), cwd=source)
    [sdist] = tmp_path.glob("*.tar.gz")
    output("tar", "xf", sdist, cwd=tmp_path)
    assert {"CHANGELOG.md", "CITATION.cff"} <= {path.name for path in tmp_path.glob("tokenmill-*/*")}
    output(sys.executable, "-c", build.format("wheel"), cwd=str(sdist).removesuffix(".tar.gz"))
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        names = wheel.namelist()
        wheel.extractall(tmp_path / "installed")

    # The wheel has exactly those files and two more, with the submitit entry point and the notice.
    others = ["tokenmill/commit.txt", "tokenmill_submitit.py"]
    assert {name for name in names if ".dist-info/" not in name} == {*expected, *others}
    [entry_points] = tmp_path.glob("installed/*.dist-info/entry_points.txt")
    assert "[submitit]\nexecutor = tokenmill_submitit:TokenmillExecutor" in entry_points.read_text()
    assert any(name.endswith("licenses/NOTICE") for name in names)
    assert all(f"tokenmill/slurm/{site.name}" in names for site in ROOT.glob("slurm/example*.yaml"))

    # The unpacked wheel reports the commit of the source, not that of the surrounding repository.
    version = output(sys.executable, "-m", "tokenmill.cli", "--version", cwd=tmp_path / "installed")
    assert version.endswith(f"(commit {commit})")


def test_notice_file_lists_only_existing_files_and_covers_all_bundled_weights():
    named = {PACKAGE / name for name in re.findall(r"^    (\w+/\S+): ", (ROOT / "NOTICE").read_text(), re.M)}
    assert [path for path in named if not path.exists()] == []
    assert named > set(PACKAGE.glob("data/extraction/fast/weights/*"))
