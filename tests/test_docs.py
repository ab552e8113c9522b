"""Commands, examples and links of the manual.

Shell blocks are taken line by line. Commands over a finished run are executed on a small one; of every other
line the options, the recipe, its flags and its ``--set`` paths are checked by the real command line and
recipe loader.
"""

import glob
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tools.lib.flags_as_set import replace_flags, split_line
from tools.lib.manual_commands import split_command
from tools.lib.manual_pages import expand_variables
from typer.main import get_command
from typer.testing import CliRunner

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.cli.simulation import load_scenario

ROOT = Path(__file__).parents[1]
PAGES = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in ROOT.glob("docs/**/*.md")}
PAGES["README.md"] = (ROOT / "README.md").read_text("utf-8")
EXECUTED = {"status", "logs", "explain", "report", "verify", "gc", "cancel", "resume", "inspect", "tokens"}
"""Commands over a run; they are quick once it is complete."""
OWN_RUN = re.compile(r"runs/(mine|short|big|own-model)\b")
"""The manual's names for a pretraining; the run of these tests stands for all of them."""
PLACEHOLDERS = {"RUN", "RECIPE", "JOB"}
ANY_RECIPE = "own-model"
"""Checks the flags of a command that names no particular recipe or run."""
PROSE = "<p>" + "The quick brown fox jumps over the lazy dog and then rests for a while. " * 8 + "</p>"
SMALL_RUN = """
name: small
inputs: {documents: null}
jobs:
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config: {blocks: [{kind: sample, share: 0.9}]}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: clean.documents}
    config: {vocab_size: 300}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: clean.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train}
    layout: gang
    config: {preset: test, seq_len: 16, batch_size: 2, microbatch_size: 2, num_steps: 2,
             schedule: {warmup_steps: 1}}
    resources: {tasks: 1}
"""


def shell_lines() -> Iterator[tuple[str, str]]:
    """Page and line of every command in a shell block, with the values of the page's variables."""
    for page, text in sorted(PAGES.items()):
        blocks = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
        for line in expand_variables(blocks.replace("\\\n", " ").splitlines()):
            if line.strip() and not line.startswith("#"):
                yield page, line


def is_executed(words: list[str]) -> bool:
    """Whether a command is quick, and is about the run that these tests make."""
    if {"-h", "--help", "--version"} & set(words) or words[:2] == ["evaluate", "tasks"]:
        return True
    if any(word in PLACEHOLDERS or word.endswith(".yaml") for word in words):
        return False
    if words[0] in ("fields", "schema", "completion"):
        return True
    # Keys and flags are those of the page's recipe, and would change the run for other tests.
    if "--set" in words or (words[0] == "resume" and split_line(words).flags):
        return False
    if {"--notify", "--site"} & set(words) or ("--release" in words and "--dry-run" not in words):
        return False  # these need the reader's webhook or cluster, or delete what later commands read
    runs = [word for word in words if "runs/" in word]
    return words[0] in EXECUTED and all(OWN_RUN.match(word) for word in runs)


LINES = list(shell_lines())
COMMANDS = {f"{page}: {line}": split_command(line) for page, line in LINES if split_command(line)}
QUICK = [name for name, words in COMMANDS.items() if is_executed(words)]
EXAMPLE_FILES = re.findall(
    r"`([\w/-]+\.(?:py|yaml|csv))`:\n\n```(?:python|yaml|csv)\n(.*?)```", "".join(PAGES.values()), re.DOTALL
)
PROGRAMS = [
    pytest.param(line, id=f"{page}: {line}")
    for page, line in LINES
    if re.match(r"(tools|launchers|slurm)/", line)
]


def invoke(*words: str) -> str:
    """Output of a command, which must succeed."""
    result = CliRunner().invoke(app, list(words))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder as the manual assumes it: documents, rows of a benchmark, and the run ``runs/mine``."""
    made = tmp_path_factory.mktemp("manual")
    texts = [f"Letter {number}. The cat sat on the mat and ate {number} fish." for number in range(50)]
    (made / "my-texts").mkdir()
    (made / "my-texts" / "letters.jsonl").write_text("".join(json.dumps({"text": t}) + "\n" for t in texts))
    (made / "benchmarks").mkdir()
    row = {"goal": "Open a door", "sol1": "Push it", "sol2": "Eat it", "label": 0}
    (made / "benchmarks" / "piqa.jsonl").write_text(json.dumps(row) + "\n")
    (made / "small.yaml").write_text(SMALL_RUN)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(made)
        given = ["--set", "inputs.documents=my-texts/*.jsonl", "--executor", "local"]
        invoke("run", "small.yaml", "--run-dir", "runs/mine", *given)
    return made


@pytest.fixture
def examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The example files of the manual in the current folder, which Python imports from."""
    for name, text in EXAMPLE_FILES:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/examples").symlink_to(ROOT / "tests/examples")
    (tmp_path / "openai.py").write_text("OpenAI = None")  # the agent is only imported
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr("tokenmill.data.classifiers.language_id.obtain", lambda **_: False)  # no network
    forget_modules(tmp_path)  # another test may have imported a module of the same name
    yield
    forget_modules(tmp_path)  # other tests expect that there is no such module


def forget_modules(folder: Path) -> None:
    """Remove the modules that are named like a folder's files from ``sys.modules``."""
    own = {path.stem for path in folder.iterdir()} - {"tests"}
    for name in [name for name in sys.modules if name.partition(".")[0] in own]:
        del sys.modules[name]


@pytest.mark.parametrize("line", QUICK)
def test_documented_commands_succeed_on_a_small_finished_run(
    line: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(folder)
    words = [OWN_RUN.sub("runs/mine", word) for word in COMMANDS[line]]
    expanded = [name for word in words for name in (sorted(glob.glob(word)) or [word])]
    assert not any("*" in word for word in expanded)
    assert invoke(*expanded)


@pytest.mark.not_quick
@pytest.mark.parametrize("line", [line for line in COMMANDS if line not in QUICK])
@pytest.mark.usefixtures("examples")
def test_documented_commands_parse_and_their_recipes_load(line: str) -> None:
    words, page = COMMANDS[line], line.partition(": ")[0]
    assert not any("$MODEL" in word for word in words), "the page does not set MODEL"
    recipe = find_recipe_of(page, words) if words[0] == "resume" else parsed(words).get("recipe")
    for other in commands_of(page):
        if other[0] == "recipes" and other[-2:] == ["--copy", recipe]:
            invoke(*other)
    if recipe == "RECIPE":
        recipe = None
    if words[0] in ("run", "plan", "resume") and split_line(words).flags:
        words = replace_flags(words, recipe or ANY_RECIPE)
    given = parsed(words)
    overrides = [*(given.get("overrides") or ()), *recipes.overrides_of_options(given.get("sweep") or ())]
    if recipe:
        assert recipes.load_recipe(recipe, overrides, need_inputs=False).jobs
    if scenario := given.get("simulate"):
        assert load_scenario(scenario, given["assume"] or ()).jobs


def commands_of(page: str) -> list[list[str]]:
    return [words for line, words in COMMANDS.items() if line.startswith(f"{page}: ")]


def find_recipe_of(page: str, resume: list[str]) -> str | None:
    """The recipe of the run that a command resumes, if its page or the guide starts that run."""
    [run] = split_line(resume).arguments or ["RUN"]
    guide = [words for line, words in COMMANDS.items() if line.startswith("docs/guide/")]
    for words in [*commands_of(page), *guide]:
        if words[0] == "run" and {("-o", run), ("--run-dir", run)} & set(itertools.pairwise(words)):
            return words[1]
    name = Path(run).name  # a run folder is named after its recipe by default
    return name if (ROOT / f"configs/recipes/{name}.yaml").exists() else None


def parsed(words: list[str]) -> dict[str, Any]:
    """Parameters of a command line; raises where tokenmill would refuse it."""
    command: Any = get_command(app)
    while hasattr(command, "get_command"):
        is_model = hasattr(command, "is_subcommand") and not command.is_subcommand(words[0])
        command, words = (
            (command.default, words) if is_model else (command.get_command(None, words[0]), words[1:])
        )
    found: dict[str, Any] = command.make_context(command.name, list(words)).params
    return found


@pytest.mark.parametrize("line", PROGRAMS)
def test_documented_scripts_exist_and_have_the_documented_options(line: str) -> None:
    name, *words = shlex.split(line, comments=True)
    path = ROOT / name
    assert path.exists()
    source = "".join(part.read_text() for part in path.parent.glob(f"{path.name}*") if part.is_file())
    own = words[: words.index("--")] if "--" in words else words
    assert [word for word in own if word.startswith("--") and f'"{word}"' not in source] == []


def warc_of(html: str) -> bytes:
    """A WARC file with one page."""
    http = f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html><body>{html}</body></html>"
    names = [
        "WARC-Type: response",
        "WARC-Target-URI: https://example.org/",
        "WARC-Date: 2024-01-01T00:00:00Z",
    ]
    names += ["WARC-Record-ID: <urn:uuid:00000000-0000-0000-0000-000000000001>"]
    names += ["Content-Type: application/http; msgtype=response", f"Content-Length: {len(http.encode())}"]
    head = "\r\n".join(["WARC/1.0", *names]) + "\r\n\r\n"
    return (head + http + "\r\n\r\n").encode()


def python(folder: Path, *words: str) -> str:
    """Output of Python, run in a folder that it also imports from."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), str(ROOT / "src")])}
    done = subprocess.run(
        [sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("examples")
def test_documented_custom_job_example_runs(tmp_path: Path) -> None:
    (tmp_path / "pages").mkdir()
    (tmp_path / "pages" / "page.warc.gz").write_bytes(warc_of(PROSE))
    command = ["-m", "tokenmill.cli", "run", "words.yaml", "--run-dir", "run", "--executor", "local"]
    python(tmp_path, *command, "--data", "pages/*.warc.gz")
    (output,) = (tmp_path / "run").glob("jobs/words-*/data/words/*.json")
    counts = json.loads(output.read_text())
    assert counts["quick"] == 8
    assert all(len(word) >= 4 for word in counts)
    script = tmp_path / "run_words.py"
    script.write_text(script.read_text().replace("sample://pages", "pages"))  # the sample is a download
    assert python(tmp_path, "run_words.py").split() == ["read", "complete", "words", "complete"]


@pytest.mark.not_quick
@pytest.mark.usefixtures("examples")
def test_documented_custom_block_examples_run(tmp_path: Path) -> None:
    texts = ["Lorem ipsum dolor sit amet, and so on.", "Too short.", "Enough words to be kept by both."]
    (tmp_path / "texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    command = ["-m", "tokenmill.cli", "run", "rules.yaml", "--run-dir", "run", "--executor", "local"]
    python(tmp_path, *command, "--data", "texts.jsonl")
    report = json.loads((tmp_path / "run" / "report.json").read_text())
    counters = next(job["counters"] for job in report["jobs"] if job["name"] == "filter")
    dropped = {key: count for key, count in counters.items() if "/dropped/" in key}
    assert sorted(key.split("/")[-1] for key in dropped) == ["lorem_ipsum", "too_short"]
    assert python(tmp_path, "try_block.py") == "0 {'too_few_words': 1}\n"


def test_code_in_custom_models_page_matches_the_example_package() -> None:
    files = [path for path in (ROOT / "tests/examples").rglob("*") if path.suffix in (".py", ".yaml")]
    sources = [" ".join(path.read_text().split()) for path in files]
    blocks = re.findall(r"```(?:python|yaml)\n(.*?)```", PAGES["docs/reference/custom-models.md"], re.DOTALL)
    assert blocks
    assert [each for each in blocks if not any(" ".join(each.split()) in text for text in sources)] == []


def anchor(heading: str) -> str:
    """Anchor of a heading, as GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def test_relative_links_in_docs_point_to_existing_files_and_headings() -> None:
    wrong = []
    for page, text in PAGES.items():
        for target in re.findall(r"\]\(([^)\s]+)\)", text):
            if target.startswith("https://"):
                continue
            name, _, part = target.partition("#")
            path = ((ROOT / page).parent / name).resolve() if name else ROOT / page
            if path.suffix in (".png", ".svg", ".ipynb") and path.exists():
                continue
            headings = (
                re.findall(r"^#+ (.*)$", path.read_text("utf-8"), re.MULTILINE) if path.exists() else []
            )
            if not headings or (part and part not in map(anchor, headings)):
                wrong.append(f"{page}: {target}")
    assert wrong == []


def test_extras_named_in_docs_match_those_in_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = set(project["optional-dependencies"])
    assert [name for name in sorted(extras) if f"`{name}`" not in PAGES["docs/reference/platforms.md"]] == []
    named = {
        name
        for text in PAGES.values()
        for names in re.findall(r"tokenmill\[([\w,]+)\]", text)
        for name in names.split(",")
    }
    assert named
    assert named <= extras


def test_no_docs_page_contains_merge_conflict_markers():
    assert [page for page, text in PAGES.items() if re.search(r"^(<{7}|>{7}) ", text, re.MULTILINE)] == []
