"""Runs that are renamed, moved or copied, and what ``gc`` keeps for the results that descend from a job."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pyarrow.parquet
import pytest
from tools.faults.sequences.files import digest_weights, list_jobs, stat_files
from tools.faults.sequences.recipes import TOKENS_PER_STEP, append_rows, write_project
from typer.testing import CliRunner

import tokenmill
from tokenmill import cli, recipes
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.paths import parse_output
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.holds import release_command_holds
from tokenmill.run_folder.jobs.kinds import ROLE_FACTS, read_kind
from tokenmill.run_folder.jobs.ports import ROLES, Ports, role_of_entry
from tokenmill.run_folder.lineage import is_training, list_ancestors
from tokenmill.run_folder.reading import folders_of

COPY = """
name: copy
inputs: {pages: pages.jsonl}
jobs:
  read: {entry: tokenmill.data.pipeline.run, inputs: {source: pages}}
  clean: {entry: tokenmill.data.pipeline.run, inputs: {source: read.documents}}
"""
FOLDER = """
name: folder
inputs: {documents: null}
jobs:
  parquet: {entry: tokenmill.data.dataset_folder.run, inputs: {source: documents}}
  publish:
    entry: tokenmill.data.dataset_folder.run_folder
    inputs: {dataset: parquet.dataset}
    sharding: {mode: whole}
    config: {folder: %s/public}
"""
FIRST = "run copy.yaml --run-dir runs/a"
READER = "run copy.yaml --set inputs.pages=runs/a:clean.documents --run-dir"
OTHER_OPTIONS = "--set jobs.clean.sharding.target_bytes=9999"


def mill(line):
    words = line.split() + (["--executor", "local"] if line.startswith(("run", "resume")) else [])
    result = CliRunner().invoke(cli.app, words)
    release_command_holds()  # as at the end of its process
    assert result.exit_code == 0, result.output
    return result


@pytest.fixture
def project(tmp_path, monkeypatch):
    folder = tmp_path / "project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    write_project(folder)
    Path("copy.yaml").write_text(COPY)
    return folder


def undo_work(run):
    """Leave the plans, as an interruption would."""
    for job in list_jobs(Path(run)).values():
        (job / "manifest.json").unlink()
    shutil.rmtree(list_jobs(Path(run))["clean"] / "done")


def drop_lineage(run):
    """Leave the records as release 0.5 wrote them."""
    for path in [
        Path(run, "run.json"),
        *Path(run).glob("jobs/*/job.yaml"),
        *Path(run).glob("jobs/*/plan.jsonl"),
    ]:
        head, *rest = path.read_text().splitlines() if path.suffix == ".jsonl" else [path.read_text()]
        kept = {
            key: value
            for key, value in json.loads(head).items()
            if key not in ("place", "kind", "first_home")
        }
        path.write_text("\n".join([json.dumps(kept), *rest, ""]))


@pytest.mark.slow_except("False-False", "True-True")
@pytest.mark.not_quick
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("is_copy", [False, True])
def test_moved_or_copied_project_resumes_with_the_same_jobs(project, is_copy, is_old):
    mill(f"{FIRST} --set inputs.pages={project}/pages.jsonl")
    mill(f"{READER} runs/b")
    before = sorted(Path("runs").glob("*/jobs/*"))
    for run in ("runs/a", "runs/b") if is_old else ():
        drop_lineage(run)
    files = stat_files(project)

    # Move or copy the project twice. Each time, every command uses the existing jobs at the new location.
    for name in ("second", "deep/third"):
        move = shutil.copytree if is_copy else os.renames
        move(Path.cwd(), project.parent / name, **({"symlinks": True} if is_copy else {}))
        os.chdir(project.parent / name)
        undo_work("runs/b")
        for line in (
            "resume runs/b",
            "resume runs/a",
            "resume runs/a --set clean.max_lost=3",
            FIRST,
            "verify runs/b",
        ):
            assert "has changed" not in mill(line).output
        assert sorted(Path("runs").glob("*/jobs/*")) == before
        ancestors = list_ancestors([folders_of("runs/b")["clean"]])
        assert [Path(each.run_url) for each in ancestors] == [Path.cwd() / "runs" / run for run in "baa"]

    # Working in a copy leaves the original untouched, and a real edit of the input is still noticed.
    assert not is_copy or stat_files(project) == files
    append_rows(Path("pages.jsonl"), [{"text": "one more"}])
    assert "inputs.pages has changed" in mill(FIRST).output


@pytest.mark.not_quick
def test_renamed_input_run_is_not_confused_with_new_run_under_its_old_name(project):
    mill(FIRST)
    mill(f"{READER} runs/b")
    os.rename("runs/a", "runs/old")
    mill(FIRST)
    [url] = folders_of("runs/b")["read"].planned_files("source")
    assert Path(url).is_relative_to(project / "runs/old")
    assert Path(url).exists()


@pytest.mark.not_quick
def test_run_moved_without_its_project_keeps_its_original_input_paths(project):
    mill(FIRST)
    os.renames("runs/a", "runs/2026/a")
    Path("runs/pages.jsonl").write_text('{"text": "another file at the same relative path"}')
    before = list_jobs(Path("runs/2026/a"))
    mill("resume runs/2026/a --set clean.max_lost=3")
    assert list_jobs(Path("runs/2026/a")) == before
    assert folders_of("runs/2026/a")["read"].sources["source"].paths == (f"{project}/pages.jsonl",)


@pytest.mark.not_quick
def test_gc_keeps_job_read_by_another_run_that_was_renamed_or_cannot_be_found(project):
    mill(FIRST)
    mill(f"{READER} far/b")
    read = list_jobs(Path("runs/a"))["clean"]
    mill(f"{FIRST} {OTHER_OPTIONS}")
    os.rename("far/b", "far/renamed")
    assert "fix:" not in mill("gc runs --superseded").output
    os.rename("far", "lost")
    warning = mill("gc runs --superseded").output
    assert (read / "manifest.json").exists()
    os.remove(warning.partition("fix: rm ")[2].split()[0])
    mill("gc runs --superseded")
    assert not read.exists()


@pytest.mark.not_quick
def test_gc_keeps_jobs_of_moved_input_run_and_its_reader_can_be_pointed_to_it(project):
    mill(FIRST)
    mill(f"{READER} runs/b")
    os.renames("runs/a", "archive/a")
    shutil.copytree("archive/a", "edited/a", symlinks=True)
    earlier = list_jobs(Path("edited/a")).values()
    append_rows(Path("pages.jsonl"), [{"text": "one more"}])
    mill("run copy.yaml --run-dir edited/a")
    mill("gc edited/a --superseded")
    assert all((job / "manifest.json").exists() for job in earlier)
    before = list_jobs(Path("runs/b"))
    mill("resume runs/b --set inputs.pages=archive/a:clean.documents")
    assert list_jobs(Path("runs/b")) == before
    assert all(map(os.path.exists, folders_of("runs/b")["read"].planned_files("source")))


@pytest.mark.not_quick
def test_run_copied_to_another_project_ignores_same_named_input_file_there(project):
    mill(FIRST)
    shutil.copytree("runs/a", "../other/runs/a", symlinks=True)
    os.chdir("../other")
    Path("pages.jsonl").write_text((project / "pages.jsonl").read_text().replace("mill", "hill"))
    before = list_jobs(Path("runs/a"))
    mill("resume runs/a --set clean.max_lost=3")
    assert list_jobs(Path("runs/a")) == before


@pytest.mark.not_quick
def test_copied_project_detects_edit_of_input_file_in_the_original_project(project):
    mill(FIRST)
    os.chdir(shutil.copytree(project, project.with_name("copy"), symlinks=True))
    mill("resume runs/a")
    append_rows(project / "pages.jsonl", [{"text": "one more"}])
    assert "inputs.pages has changed" in mill(f"{FIRST} --set inputs.pages={project}/pages.jsonl").output


@pytest.mark.not_quick
def test_run_with_parent_relative_paths_keeps_its_jobs_after_project_moves(project):
    Path("work").mkdir()
    os.chdir("work")
    line = "run ../copy.yaml --set inputs.pages=../pages.jsonl --run-dir ../runs/a"
    mill(line)
    before = list_jobs(Path("../runs/a"))
    project.rename(project.with_name("moved"))
    mill(line)
    assert list_jobs(Path("../runs/a")) == before


@pytest.mark.not_quick
def test_publish_run_keeps_its_parquet_files_while_its_source_run_is_missing(project):
    mill(FIRST)
    mill("run publish --run-dir runs/p --set inputs.documents=runs/a --set publish.folder=public")
    mill("remove runs/p --domain site0.example --yes --processes 1")
    os.renames("runs/a", "far/a")
    assert CliRunner().invoke(cli.app, ["resume", "runs/p"]).exit_code == 1
    assert list(Path("runs/p").glob("jobs/parquet-*/data/**/*.parquet"))


@pytest.mark.slow_except("False")
@pytest.mark.not_quick
@pytest.mark.parametrize("is_copy", [False, True])
def test_dataset_is_republished_inside_the_moved_or_copied_project(project, is_copy):
    publish = "run publish --run-dir runs/p --set inputs.documents=runs/a --set publish.folder=public"
    mill(FIRST)
    mill(publish)
    other = project.with_name("other")
    os.chdir(shutil.copytree(project, other, symlinks=True) if is_copy else project.rename(other))
    Path("public/LICENSE").write_text("the two folders differ")
    files = stat_files(project)

    # After a removal, the data set is published again in the new project, and the old one is untouched.
    assert (
        f"{other}/public may hold" in mill("remove runs/a --domain site0.example --yes --processes 1").output
    )
    mill("resume runs/p")
    mill(publish)
    assert pyarrow.parquet.read_table("public/data").num_rows == 11
    assert stat_files(project) == files

    # Publishing to the old location works too, and a later removal still names the new location.
    mill(f"{publish} --set publish.folder={project}/public --set overwrite=true")
    assert pyarrow.parquet.read_table(project / "public/data").num_rows == 11
    mill("gc runs --superseded")
    assert f"{other}/public may hold" in mill("remove runs/a --domain site1.example --processes 1").output


@pytest.mark.not_quick
def test_remove_by_text_asks_for_id_of_split_page_but_not_for_rows_of_one_file(project):
    append_rows(
        Path("pages.jsonl"), [{"url": "https://a.example/", "text": text} for text in ("secret", "kept")]
    )
    mill(f'{FIRST} --set jobs.clean.config.blocks=[{{"kind":"split","max_characters":100}}] --release')
    mill("remove runs/a --text secret --yes --processes 1")
    result = CliRunner().invoke(cli.app, ["remove", "runs/a", "--text", "QZXJAVK", "--yes"])
    assert result.exit_code == 1
    assert "--id page0" in result.output
    mill("remove runs/a --id page0 --yes --processes 1")
    wholes = {each.id.partition("/")[0] for each in tokenmill.read_documents("runs/a:clean.documents")}
    assert wholes == {"pages.jsonl", *(f"page{number}" for number in range(1, 12))}


@pytest.mark.slow_except("False")
@pytest.mark.not_quick
@pytest.mark.parametrize("is_deleted", [False, True])
def test_moved_run_republishes_to_old_folder_not_over_dataset_of_new_project(project, is_deleted):
    mill(FIRST)
    options = "--set publish.folder=public --set overwrite=true"
    mill(f"run publish --run-dir runs/p --set inputs.documents=runs/a {options}")
    if is_deleted:
        shutil.rmtree("public")
    os.renames("runs", "../other/runs")
    os.chdir("../other")
    Path("public").mkdir()
    Path("public/README.md").write_text("another data set")
    mill("remove runs/a --domain site0.example --yes --processes 1")
    mill("resume runs/p")
    assert os.listdir("public") == ["README.md"]
    assert pyarrow.parquet.read_table(project / "public/data").num_rows == 11


@pytest.fixture(params=["publish", "folder.yaml"])
def published(request, project):
    Path("folder.yaml").write_text(FOLDER % project)
    mill(FIRST)
    options = "--set publish.folder=public --set overwrite=true" if request.param == "publish" else ""
    mill(f"run {request.param} --run-dir runs/p --set inputs.documents=runs/a:clean.documents {options}")
    return project


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "command",
    [
        "cp -a project other; echo citation >> other/public/README.md",
        "cp -a project other; rm -r other/public",
        "mkdir disk; mv project disk; rm -r disk/project/public; ln -s disk/project other",
        "mkdir other; mv project/runs project/public other; echo citation >> other/public/README.md",
    ],
)
def test_moved_run_republishes_in_new_project_even_if_dataset_was_edited_or_deleted(published, command):
    subprocess.run(["sh", "-ec", command], cwd=published.parent, check=True)
    files = stat_files(published)
    os.chdir(published.with_name("other"))
    output = mill("remove runs/a --domain site0.example --yes --processes 1").output
    assert (f"{published}/public, from before" in output) == command.startswith("cp")
    mill("resume runs/p")
    assert pyarrow.parquet.read_table("public/data").num_rows == 11
    assert stat_files(published) == files


@pytest.mark.not_quick
def test_a_moved_run_does_not_overwrite_the_data_set_of_its_new_project(published):
    os.renames("runs", "../other/runs")
    os.chdir("../other")
    published.rename("../archived")
    Path("public").mkdir()
    Path("public/README.md").write_text("another data set")
    files = stat_files(Path("public"))
    mill("remove runs/a --domain site0.example --yes --processes 1")
    result = CliRunner().invoke(cli.app, ["resume", "runs/p", "--executor", "local"])
    assert result.exit_code == 1
    assert "holds another data set" in result.output
    assert stat_files(Path("public")) == files
    os.rename("public", "away")
    mill("resume runs/p")
    assert pyarrow.parquet.read_table("public/data").num_rows == 11


@pytest.mark.not_quick
def test_remove_works_despite_damaged_commit_record_of_publish_job(published):
    next(Path("runs/p").glob("jobs/publish-*/done/**/*.json")).write_text("")
    os.renames("runs", "../other/runs")
    os.renames("public", "../other/public")
    os.chdir("../other")
    mill("status runs/p")
    assert "other/public may hold" in mill("remove runs/a --domain site0.example --yes --processes 1").output


@pytest.mark.not_quick
def test_remove_proceeds_and_reports_damaged_reader_record_or_upstream_job_file(project):
    append_rows(Path("pages.jsonl"), [{"id": "post/7", "text": "secret"}])
    mill(FIRST)
    mill(f"{READER} runs/b")
    next(Path("runs/a").glob("jobs/*/readers/*")).write_text("{}")
    assert "is damaged" in mill("remove runs/a --text QZXJAVK --yes --processes 1").output
    mill("resume runs/b")
    (list_jobs(Path("runs/a"))["read"] / "job.yaml").write_text("")
    result = CliRunner().invoke(cli.app, ["remove", "runs/b", "--text", "secret", "--yes"])
    assert "could not clean every file" in result.output


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "shards", ["runs/corpus:tokens.train", "runs/corpus/jobs/tokens-*/data/train/*.tokens"]
)
def test_training_summary_says_removals_may_be_missing_if_corpus_run_is_deleted(project, shards):
    mill("run corpus.yaml --run-dir runs/corpus")
    mill(f"run base.yaml --run-dir runs/a --set inputs.shards={shards}")
    shutil.rmtree("runs/corpus")
    page = mill("training-summary runs/a").output
    assert "its removals may be missing" in page
    assert "No removal of a document" not in page


@pytest.mark.not_quick
def test_training_summary_reports_training_job_that_saved_no_step(project):
    shards = "--set inputs.shards=runs/corpus:tokens.train"
    mill("run corpus.yaml --run-dir runs/corpus")
    mill(f"run base.yaml --run-dir runs/a {shards}")
    model = "--set inputs.model=runs/a:train.checkpoint"
    mill(f"run branch.yaml --run-dir runs/b {shards} {model} --set num_steps=6")
    mill("remove runs/corpus --domain site0.example --yes --processes 1")
    assert CliRunner().invoke(cli.app, ["resume", "runs/b", "--set", "num_steps=8"]).exit_code == 1
    for options in ([], ["--job", "train"]):
        assert "saved no step" in CliRunner().invoke(cli.app, ["training-summary", "runs/b", *options]).output


@pytest.mark.not_quick
def test_gc_release_keeps_outputs_that_another_run_reads(project):
    mill(FIRST)
    mill("run copy.yaml --run-dir runs/b --set inputs.pages=runs/a:read.documents")
    assert "another run may read" in mill("gc runs/a --release").output
    assert all(map(os.path.exists, folders_of("runs/b")["read"].planned_files("source")))


@pytest.mark.not_quick
def test_gc_deletes_weights_of_superseded_training_but_keeps_history_and_can_recompute(project):
    mill("run corpus.yaml --run-dir runs/corpus")
    mill("run base.yaml --run-dir runs/a --set inputs.shards=runs/corpus:tokens.train")
    first = list_jobs(Path("runs/a"))["train"]
    weights = digest_weights(first)
    mill("resume runs/a --set train.num_steps=6")
    assert "history of a later result" in mill("gc runs --superseded").output
    assert list(first.rglob("*.safetensors")) == []
    assert json.loads(mill("training-summary runs/a --json").stdout)["tokens"] == 6 * TOKENS_PER_STEP
    mill("samples runs/a 2")
    mill("resume runs/a --set train.num_steps=4")
    assert digest_weights(first) == weights


@pytest.mark.not_quick
def test_built_in_entries_declare_the_role_that_is_inferred_for_older_job_folders():
    source = Path(cli.__file__).parents[2]
    entries = [
        ".".join([*path.relative_to(source).with_suffix("").parts, name]).replace(".__init__", "")
        for path in source.glob("tokenmill/**/*.py")
        for name in re.findall(
            r"^def (run\w*)\(\s*config: \w+, task: Task\s*\)", path.read_text(), re.MULTILINE
        )
        if path.parent.name != "testing" and path.name != "estimate.py"  # which has an example
    ]
    declared = {entry: role_of_entry(entry).name for entry in entries}
    only_in_stored_runs = "checkpoint_evaluation"
    assert {"", only_in_stored_runs, *declared.values()} == ROLE_FACTS.keys() >= ROLES.keys()
    run_users_code = {"tokenmill.mapping.job.run", "tokenmill.datatrove.ranks.run"}
    assert {entry for entry, role in declared.items() if not role} == run_users_code
    assert {entry: read_kind(None, entry, {}).role for entry in entries} == declared


@pytest.mark.not_quick
def test_training_job_with_in_training_evaluation_is_recorded_as_training(tmp_path):
    recipe = recipes.load_recipe("train-and-evaluate", need_inputs=False)
    write_run(recipe, str(tmp_path), lay_out(recipe, str(tmp_path)))
    [folder] = filter(is_training, folders_of(str(tmp_path)).values())
    assert folder.job.entry == "tokenmill.evaluation.in_training.run"
    assert folder.record["kind"]["contents"]["checkpoint"] == "weights"


@pytest.mark.parametrize(
    "text",
    [
        "/x/jobs/a:pre-clean.documents",
        "/x/jobs/a/latest/pre-clean/documents",
        "/x/jobs/a/latest/pre-clean/documents/*.zst",
        "/x/jobs/a/jobs/pre-clean-0123456789/data/documents/0.zst",
        "/x/jobs/a/jobs/pre-clean-*/data/documents",
    ],
)
def test_parse_output_accepts_every_form_of_job_output_reference(text):
    assert parse_output(text)[:3] == ("/x/jobs/a", "pre-clean", "documents")


@pytest.mark.parametrize("contents", [{"word": "text"}, {"words": "txt"}])
def test_typo_in_declared_port_contents_is_refused_with_suggestion(contents):
    with pytest.raises(ConfigError, match="did you mean"):
        Ports(gives=("words",), contents=contents)
