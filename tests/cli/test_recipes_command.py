"""tokenmill recipes: the list, one recipe, and copies."""

import json
import os
import re
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tools.lib.flags_as_set import replace_flags
from tools.lib.manual_commands import list_guide
from typer.main import get_command
from typer.testing import CliRunner, Result

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.cli.recipe_text import STAGES
from tokenmill.run_folder.graph import lay_out

FOLDER = Path(__file__).parents[2] / "configs/recipes"
SHIPPED = sorted(path.stem for path in FOLDER.glob("*.yaml"))
OWN = """\
name: own
inputs:
  pages: null  # [bold]WARC[/] files, the user's
  # Above
  # the key.
  lists: "a #1"  # And beside it.
  extra: []
jobs:
  last: {entry: not.installed.run, inputs: {documents: first.documents}, after: [other]}
  first: {entry: not.installed.run, inputs: {source: pages}}
  other: {entry: "${jobs.first.entry}"}
"""


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")


def invoke(*words: str) -> Result:
    return CliRunner().invoke(app, ["recipes", *words])


def shown(*words: str) -> Any:
    result = invoke(*words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def refusal(*words: str) -> str:
    result = invoke(*words)
    assert (result.exit_code, result.stdout) == (1, "")
    assert "unexpected" not in result.stderr
    return result.stderr


@pytest.mark.not_quick
def test_every_shipped_recipe_has_a_stage_and_a_summary_on_one_line() -> None:
    rows = shown()
    assert sorted(row["name"] for row in rows) == SHIPPED
    wrong = [row["name"] for row in rows if not (row["stage"] and row["summary"])]
    assert wrong == [], f"begin the file with `# STAGE: Summary`; stages: {STAGES}"
    assert invoke("--quiet").stdout.split() == [row["name"] for row in rows]
    lines = invoke("--all").stdout.splitlines()
    assert [line for line in lines if line in STAGES] == list(STAGES)
    listed = [line.split(maxsplit=1) for line in lines if line.startswith(" ")]
    assert sorted(listed) == sorted([row["name"], row["summary"]] for row in rows)
    sizes = [name.removeprefix("llama-") for name, _ in listed if name.startswith("llama-")]
    assert sizes == ["10m", "135m", "1.2b", "8b", "32b", "70b"]
    assert lines[-1] == "`grpo` is another name of `verifiable-rewards`."
    assert max(map(len, lines)) <= 80


def test_recipe_list_describes_every_recipe_that_the_guide_uses_and_counts_the_others():
    text = invoke().stdout
    described = dict(re.findall(r"^  (\S+) *(.*)", text, re.MULTILINE))
    summaries = {row["file"]: row["summary"] for row in shown()}
    assert described == {name: summaries[recipes.find_recipe(name)] for name in described}
    root = FOLDER.parents[1]
    guide = "".join(page.read_text("utf-8") for page in [root / "README.md", *list_guide(root)])
    used = set(re.findall(r"tokenmill (?:run|plan|recipes) ([a-z][\w.-]*\w)", guide))
    assert {"documents", "grpo"} <= {name for name in used if not name.endswith(".yaml")} <= described.keys()
    assert len(described) + sum(map(int, re.findall(r"and (\d+) more", text))) == len(SHIPPED)
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.not_quick
@pytest.mark.parametrize("name", SHIPPED)
def test_example_command_of_each_recipe_parses_and_sets_all_required_inputs(name: str) -> None:
    about = shown(name)
    assert all(item["description"] for item in about["inputs"])
    subcommand, *words = replace_flags(shlex.split(about["command"])[1:])
    printed = invoke(name).stdout.partition("\nRun\n")[2].replace("\\\n", "").splitlines()[0]
    assert shlex.split(printed) == shlex.split(about["command"])
    group: Any = get_command(app)
    given = group.get_command(None, subcommand).make_context(subcommand, words).params
    if subcommand == "run":
        assert given["recipe"] == name
        keys = {text.partition("=")[0] for text in recipes.full_overrides(name, given["overrides"])}
        assert keys >= {f"inputs.{item['name']}" for item in about["inputs"] if item["required"]}


@pytest.mark.not_quick
@pytest.mark.parametrize("name", SHIPPED)
def test_copied_recipe_has_the_same_jobs_and_identities_as_the_original(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def planned(recipe: str) -> dict[str, Any]:
        loaded = recipes.load_recipe(recipe, inputs, need_inputs=False)
        return {key: (node.job, node.identity, node.parents) for key, node in lay_out(loaded, "/run").items()}

    # The copy differs only in its schema line and in the path of its example command.
    about = shown(name, "--copy", "new folder/mine.yaml")
    copy = tmp_path / "new folder/mine.yaml"
    assert os.listdir(copy.parent) == [copy.name]
    assert about["command"].startswith("tokenmill run 'new folder/mine.yaml' --")
    example = (f"tokenmill run {name} ", "tokenmill run 'new folder/mine.yaml' ")
    schema_line, _, text = copy.read_text("utf-8").partition("\n")
    assert schema_line.startswith("# yaml-language-server: $schema=file://")
    assert text == (FOLDER / f"{name}.yaml").read_text("utf-8").replace(*example)

    # With the same inputs, the copy gives the same jobs from another working directory.
    jobs = {job["name"] for job in about["jobs"]}  # an input of a job's name would replace that job
    open_inputs = [
        item["name"] for item in about["inputs"] if not item["default"] and item["name"] not in jobs
    ]
    inputs = [f"inputs.{key}={tmp_path}/input" for key in open_inputs]
    original = planned(name)
    monkeypatch.chdir(copy.parent)
    assert planned("mine.yaml") == original
    if "robots_txt" in open_inputs:  # it adds two jobs to those of the file
        inputs.append("inputs.robots_txt=none")
    # The listing has no optional jobs, which these inputs would add.
    inputs += [f"inputs.{key}=[]" for key in re.findall(r"when: \[?inputs\.(\w+)", text)]
    # The listing shows the graph as it is written. Finding these inputs would import torch.
    derived = ("earlier_stage", "context_from")
    loaded = recipes.load_recipe(name, inputs, need_inputs=False)
    written = [
        replace(job, inputs={key: source for key, source in job.inputs.items() if key not in derived})
        for job in loaded.jobs
    ]
    nodes = lay_out(replace(loaded, jobs=tuple(written)), "/run")
    # Nor has it the helpers that loading adds before a deduplication's filter and a decontamination.
    helpers = {f"{key}_{kind}" for key in jobs for kind in ("ngrams", "matches", "counts")} - jobs

    def written_parents(key: str) -> list[str]:
        parents = nodes[key].parents
        return [each for name in parents for each in (written_parents(name) if name in helpers else [name])]

    assert [(job["name"], job["entry"], tuple(job["after"])) for job in about["jobs"]] == [
        (key, node.job.entry, tuple(dict.fromkeys(written_parents(key))))
        for key, node in nodes.items()
        if key not in helpers
    ]


def test_tokenizer_input_is_optional_in_recipes_whose_model_can_provide_it() -> None:
    def required(name: str) -> list[str]:
        return [item["name"] for item in shown(name)["inputs"] if item["required"]]

    assert required("sft") == ["model", "conversations"]
    assert required("on-the-fly") == ["documents", "tokenizer"]


@pytest.mark.not_quick
def test_recipes_command_describes_a_file_without_header_or_installed_entries() -> None:
    Path("own.yaml").write_text(OWN)
    assert invoke("own.yaml").stdout == (
        f"own\n{Path('own.yaml').absolute()}\n"
        "\nInputs\n"
        "  --data   required  [bold]WARC[/] files, the user's (also --pages)\n"
        "  --lists  optional  Above the key. And beside it. (default: a #1)\n"
        "  --extra  optional\n"
        "\nJobs\n"
        "  job    entry              after\n"
        "  first  not.installed.run  -\n"
        "  other  not.installed.run  -\n"
        "  last   not.installed.run  first, other\n"
        "\nRun\n"
        "  tokenmill run own.yaml --run-dir runs/own --data PATH\n"
    )
    assert invoke("own.yaml", "--quiet").stdout == shown("own.yaml")["command"] + "\n"


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("# data: Mine\n# One\n# two.\n#\n# - a\n# - b\n", ("Data", "Mine", ["One two.", "- a", "- b"])),
        ("---\n\n#####\n# TODO: a long\n# line\n#\n# More.\n", ("", "TODO: a long line", ["More."])),
        ("#\n", ("", "", [])),
        ("#     tokenmill run sft --run-dir first\n", ("", "", ["    tokenmill run sft --run-dir first"])),
    ],
)
def test_recipe_header_comment_gives_stage_summary_and_description(
    header: str, expected: tuple[str, str, list[str]]
) -> None:
    Path("own.yaml").write_text(header + OWN)
    about = shown("own.yaml")
    assert (about["stage"], about["summary"], about["description"]) == expected
    assert about["command"].startswith("tokenmill run own.yaml ")
    assert invoke("own.yaml").exit_code == 0


def test_recipes_in_configs_folder_are_listed_and_override_shipped_ones() -> None:
    folder = Path("configs/recipes")
    folder.mkdir(parents=True)
    (folder / "sft.yaml").write_text("# [red]Mine\x1b[2J\n" + OWN)
    (folder / "latin.yaml").write_bytes(b"# caf\xe9\n")
    rows = [(row["name"], row["stage"]) for row in shown()]
    assert (len(rows), rows[-2:]) == (len(SHIPPED) + 1, [("latin", ""), ("sft", "")])
    others = invoke().stdout.partition("\nOther\n")[2]
    assert others.split()[:9] == ["latin", "the", "file", "is", "not", "UTF-8", "text", "sft", "[red]Mine[2J"]


def test_unknown_recipe_error_suggests_the_nearest_name_and_the_recipes_command() -> None:
    assert "did you mean 'fineweb'" in refusal("finweb")
    assert "check the path, or did you mean 'sft'? `tokenmill recipes` lists" in refusal("sft.yaml")
    assert "check the path; `tokenmill recipes` lists" in refusal("qqq.yaml")
    assert (
        "fix: `tokenmill recipes` lists" in CliRunner().invoke(app, ["run", "qqq", "--run-dir", "r"]).stderr
    )


@pytest.mark.not_quick
def test_rejected_recipe_copy_writes_nothing(tmp_path: Path) -> None:
    Path("mine.yaml").write_text("edited")
    assert "already exists" in refusal("sft", "--copy", "mine.yaml")
    assert "fix: --copy new.yaml" in refusal("sft", "--copy", "new")
    assert "fix: --copy ./sft.yaml" in refusal("sft", "--copy", ".")
    assert "could not write the copy" in refusal("sft", "--copy", "mine.yaml/new.yaml")
    assert "--copy needs a recipe" in refusal("--copy", "new.yaml")
    assert "YAML must be a mapping" in refusal("mine.yaml", "--copy", "new.yaml")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"mine.yaml": "edited"}


def test_full_disk_leaves_no_partial_recipe_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    assert "No space left" in refusal("sft", "--copy", "mine.yaml")
    assert os.listdir(tmp_path) == []


def test_recipe_copy_path_expands_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert invoke("sft", "--copy=~/mine.yaml", "--quiet").stdout == f"{tmp_path}/mine.yaml\n"


@pytest.mark.not_quick
def test_recipes_command_imports_no_job_entries_numpy_or_torch() -> None:
    code = "import sys; from tokenmill import cli; sys.argv[1:] = ['recipes', 'rlhf']\ntry: cli.main()\n"
    code += "finally: print({'numpy', 'torch', 'submitit', 'tokenmill.alignment'} & sys.modules.keys())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).endswith("\nset()\n")
