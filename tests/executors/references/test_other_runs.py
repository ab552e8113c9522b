"""The result of another run as an input, links to current results, and refused mixtures."""

import json
from pathlib import Path

import pytest
from entries import make_recipe

from tokenmill import recipes, storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.processes import ProcessesExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import InputError, TokenmillError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.launch import Executor
from tokenmill.operations.gc import gc
from tokenmill.operations.verify import Damage, repair, verify
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reading import folders_of, read_run

SECOND = """\
name: second
inputs: {text: null}
jobs:
  join:
    entry: entries.upper
    inputs: {lines: text}
    sharding: {target_bytes: 2000}
"""


def first(text_folder: Path, suffix: str = "!", **config: object) -> Recipe:
    """One job, ``upper``, in three shards."""
    recipe = make_recipe(text_folder, shards=3, suffix=suffix, **config)
    return Recipe(name="first", inputs=recipe.inputs, jobs=recipe.jobs[:1])


@pytest.fixture
def earlier(text_folder: Path, tmp_path: Path) -> Path:
    """A run that was changed and run again: its job has two folders."""
    for suffix in "!?":
        run_recipe(first(text_folder, suffix), str(tmp_path / "runs/a"), LocalExecutor())
    return tmp_path / "runs/a"


@pytest.fixture
def second(tmp_path: Path) -> str:
    path = tmp_path / "second.yaml"
    path.write_text(SECOND)
    return str(path)


def lines_of(folder: JobFolder) -> list[str]:
    """All that a complete job wrote."""
    manifest = folder.manifest()
    assert manifest is not None
    texts = (Path(folder.at(output["path"])).read_text() for output in manifest["outputs"])
    return [line for text in texts for line in text.splitlines()]


@pytest.mark.parametrize("executor", [LocalExecutor(), ProcessesExecutor(2)], ids=lambda each: each.name)
def test_input_from_another_run_resolves_to_its_current_output_and_is_pinned_on_resume(
    earlier: Path,
    second: str,
    text_folder: Path,
    tmp_path: Path,
    executor: Executor,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2] / "support"), prepend=":")
    monkeypatch.chdir(tmp_path)

    # The job reads the other run's current output, and its own run is complete and undamaged.
    recipe = recipes.load_recipe(second, ["inputs.text=runs/a:upper.lines"])
    assert recipe.inputs == {"text": (f"{earlier}:upper.lines",)}
    run = str(tmp_path / "runs/b")
    assert [each.state for each in preview_recipe(recipe, run, executor)] == ["to do"]
    run_recipe(recipe, run, executor)
    lines = lines_of(folders_of(run)["join"])
    assert len(lines) == 600
    assert all(line.endswith("?!") for line in lines), "the old result is not read"
    assert verify(run).damages == []
    # A worker that is ended with its complete job may be in the middle of writing a record.
    assert {orphan.kind for orphan in gc(run, executor)} - {"partial"} == {"heartbeats", "leases"}
    assert len(list(Path(run, "latest/join/lines").iterdir())) == len(list(folders_of(run)["join"].plan()))
    assert [status.state for status in recipe_status(run)] == ["complete"]
    # After the other run changes, a resumed run keeps its original input. A newly loaded recipe gets the new
    # one.
    run_recipe(first(text_folder, "#"), str(earlier), LocalExecutor())
    recorded = recipes.recipe_of_run(read_run(run)["recipe"], "run.json")
    assert recorded == recipe
    folder = folders_of(run)["join"].url
    assert lay_out(recorded, run)["join"].folder.url == folder
    anew = recipes.load_recipe(second, ["inputs.text=runs/a:upper.lines"])
    assert lay_out(anew, run)["join"].folder.url != folder


def test_input_list_can_mix_outputs_of_other_runs_with_plain_paths(
    earlier: Path, second: str, text_folder: Path, tmp_path: Path
) -> None:
    run_recipe(first(text_folder), str(tmp_path / "runs/c"), LocalExecutor())
    paths = [f"{earlier}:upper.lines", f"{text_folder}/0.jsonl", f"{tmp_path}/runs/c:upper.lines"]
    recipe = recipes.load_recipe(second, [f"inputs.text={json.dumps(paths)}"])
    node = lay_out(recipe, str(tmp_path / "run"))["join"]
    names = [file.name for file in input_files(node.sources["lines"], "lines")]
    shards = [f"{shard:05d}.jsonl" for shard in range(3)]
    assert names == [*(f"a/{name}" for name in shards), *(f"c/{name}" for name in shards), "paths/0.jsonl"]
    run_recipe(recipe, str(tmp_path / "run"), LocalExecutor())
    assert len(lines_of(folders_of(str(tmp_path / "run"))["join"])) == 600 + 200 + 600
    assert verify(str(tmp_path / "run")).damages == []


def test_existing_file_named_like_a_run_output_reference_is_treated_as_a_path(
    earlier: Path, second: str
) -> None:
    path = earlier.parent / "a:upper.lines"
    path.write_text("a line\n")
    recipe = recipes.load_recipe(second, [f"inputs.text={path}"])
    assert (recipe.inputs, recipe.results) == ({"text": (str(path),)}, {})


@pytest.mark.parametrize(
    ("given", "parts"),
    [
        ("runs/b:upper.lines", ["no run in runs/b", "--text runs/a:upper.lines"]),
        ("runs/a:uper.lines", ["no job 'uper'", "--text runs/a:upper.lines"]),
        ("runs/a:upper.line", ["no job 'upper' that wrote to a port 'line'", "expected: upper.lines"]),
        ("runs/a:upper", ["port is missing", "--text runs/a:upper.lines"]),
        ("[a.txt, 'runs/a:upper']", ["--set 'inputs.text=[a.txt, runs/a:upper.lines]'"]),
        ("runs/a", ["results and records of all its jobs", "runs/a:upper.lines"]),
        ("runs/a/jobs", ["results and records of all its jobs", "runs/a:upper.lines"]),
        ("runs/a/latest", ["results and records of all its jobs", "runs/a:upper.lines"]),
        ("runs/a/jobs/upper-*/data/lines/*", ["mixes old and new results of the job 'upper'"]),
        ("none", ["'text' is an empty folder", "at least one file"]),
    ],
)
def test_invalid_reference_to_another_runs_output_suggests_valid_ones(
    earlier: Path, second: str, given: str, parts: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(earlier.parents[1])
    Path("none").mkdir()
    Path("a.txt").write_text("a line\n")
    with pytest.raises(InputError) as caught:
        recipes.load_recipe(second, [f"inputs.text={given}"])
    assert all(part in str(caught.value) for part in parts), str(caught.value)
    if "*" in given:
        assert all(str(folder) in caught.value.got for folder in earlier.glob("jobs/*"))
        assert "--text runs/a:upper.lines for the current result" in caught.value.fix


def test_output_of_an_incomplete_job_of_another_run_is_rejected_as_input(
    text_folder: Path, tmp_path: Path, second: str
) -> None:
    recipe, run = make_recipe(text_folder, shards=3, fail_on="line 1 100"), tmp_path / "run"
    with pytest.raises(TokenmillError):
        run_recipe(recipe, str(run), LocalExecutor())
    with pytest.raises(InputError, match="'upper' is not complete yet") as caught:
        recipes.load_recipe(second, [f"inputs.text={run}:upper.lines"])
    assert "2 of 3 shards are done" in caught.value.got
    assert f"tokenmill resume {run}" in caught.value.fix


def test_latest_symlinks_point_to_the_current_outputs_of_complete_jobs(
    text_folder: Path, tmp_path: Path, second: str
) -> None:
    run = tmp_path / "run"
    port = run / "latest/upper/lines"
    for suffix in "!?":
        run_recipe(first(text_folder, suffix), str(run), LocalExecutor())
        assert port.is_symlink()
        assert not port.readlink().is_absolute()
        assert all(path.read_text().endswith(f"{suffix}\n") for path in port.iterdir())
    recipe = recipes.load_recipe(second, [f"inputs.text={port}"])
    assert recipe.inputs == {"text": (f"{run}:upper.lines",)}, "it follows the run as RUN:job.port does"
    [glob] = recipes.load_recipe(second, [f"inputs.text={port}/*.jsonl"]).inputs["text"]
    assert glob == f"{folders_of(str(run))['upper'].url}/data/lines/*.jsonl"
    with pytest.raises(TokenmillError):
        run_recipe(first(text_folder, fail_on="line 1 100"), str(run), LocalExecutor())
    assert list((run / "latest").iterdir()) == [], "a job that is not complete shows nothing"
    run_recipe(first(text_folder, "!"), str(run), LocalExecutor())
    assert len(list(port.iterdir())) == 3


def test_latest_folder_excludes_leftover_files_of_failed_attempts(text_folder: Path, tmp_path: Path) -> None:
    run = tmp_path / "run"
    run_recipe(first(text_folder), str(run), LocalExecutor())
    folder = folders_of(str(run))["upper"]
    left = Path(folder.at("data/lines/00001.dead-1.jsonl"))
    left.write_text("half a li")
    for path in (run / "latest/upper").iterdir():
        path.unlink()
    run_recipe(first(text_folder), str(run), LocalExecutor())
    shown = sorted((run / "latest/upper/lines").iterdir())
    assert [path.name for path in shown] == [f"{shard:05d}.jsonl" for shard in range(3)]
    assert sum(len(path.read_text().splitlines()) for path in shown) == 600
    removed = [orphan.url for orphan in gc(str(run), LocalExecutor()) if orphan.kind == "data"]
    assert removed == [str(left)]


def test_latest_link_is_removed_by_a_repair_until_the_job_is_complete_again(
    text_folder: Path, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    run_recipe(first(text_folder), str(run), LocalExecutor())
    damage = Damage(job="upper", shard=1, file="done/00000/00001.json", problem="lost")
    repair(str(run), [damage], LocalExecutor())
    assert not (run / "latest/upper").exists()
    run_recipe(first(text_folder), str(run), LocalExecutor())
    assert len(list((run / "latest/upper/lines").iterdir())) == 3


def test_run_on_s3_has_no_latest_links_but_its_outputs_can_be_used_as_inputs(
    s3_url: str, text_folder: Path, second: str, tmp_path: Path
) -> None:
    run = storage.join(s3_url, "runs/a")
    for suffix in "!?":
        run_recipe(first(text_folder, suffix), run, LocalExecutor())
    assert "latest" not in storage.list_names(run)
    recipe = recipes.load_recipe(second, [f"inputs.text={run}:upper.lines"])
    run_recipe(recipe, str(tmp_path / "b"), LocalExecutor())
    assert {line[-2:] for line in lines_of(folders_of(str(tmp_path / "b"))["join"])} == {"?!"}
    for given, words in (("jobs/upper-*/data/lines/*", "mixes old and new"), ("", "results and records")):
        with pytest.raises(InputError, match=words) as caught:
            recipes.load_recipe(second, [f"inputs.text={storage.join(run, given)}"])
        assert f"--text {run}:upper.lines" in caught.value.fix
