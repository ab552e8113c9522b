"""``record`` shows how a run began, and ``repeat`` computes it again from its folder."""

import importlib.metadata
import json
import os
import random
import shlex
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

import tokenmill
from tokenmill import storage
from tokenmill.api import evaluation_run
from tokenmill.api.repetition import changed_trainings
from tokenmill.cli import app
from tokenmill.commit import find_commit
from tokenmill.executors import attempt
from tokenmill.executors.control import trust
from tokenmill.inference.resolving import resolve_model
from tokenmill.operations.repeating import list_changed_modules
from tokenmill.recipes import repetition
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.record.fields import RunSoftware
from tokenmill.run_folder.record.stored import read_record

ENTRY = """
from dataclasses import dataclass
from pathlib import Path

@dataclass(frozen=True)
class Config:
    address: str = ""

def run(config: Config, task):
    with task.output("text/a.txt") as file:
        file.write(Path(task.inputs("text")[0].url).read_bytes())
        file.write(Path(__file__).with_name("word.txt").read_bytes())
"""
RECIPE = """
name: mine
inputs: {text: in.txt}
jobs:
  first: {entry: lost_idea.entry.run, inputs: {text: text}, sharding: {mode: whole}}
  second: {entry: lost_idea.entry.run, inputs: {text: first.text}, sharding: {mode: whole}}
"""


def forget_modules():
    """Let the next command import them as a new process would."""
    attempt._load_entry.cache_clear()
    for name in [name for name in sys.modules if name.startswith("lost_idea")]:
        del sys.modules[name]


def mill(line, code=0):
    forget_modules()
    words = line.split()
    if words[0] in ("run", "repeat") and "--executor" not in words:
        words.append("--executor=local")
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def read_result(run):
    return next(Path(run).glob("latest/second/text/a.*")).read_text()


@pytest.fixture(autouse=True)
def package(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    umask = os.umask(0o022)
    folder = tmp_path / "code/lost_idea"
    folder.mkdir(parents=True)
    for name, text in {"__init__.py": "", "entry.py": ENTRY, "word.txt": "+", "keys.py": ""}.items():
        (folder / name).write_text(text)
    Path("mine.yaml").write_text(RECIPE)
    Path("in.txt").write_text("in")
    monkeypatch.syspath_prepend(folder.parent)
    monkeypatch.setenv("PYTHONPATH", str(folder.parent))
    yield folder
    forget_modules()
    os.umask(umask)


def test_record_command_shows_release_commit_modules_and_packages_but_no_secret(monkeypatch):
    monkeypatch.setattr("tokenmill.executors.frozen.software._find_loaded_commit", find_commit)  # uncached
    mill(
        "run mine.yaml --run-dir run --set jobs.first.config.address=https://me:hunter2hunter2@example.org/a"
    )
    [software] = json.loads(mill("record run --json").stdout)["software"]
    assert (software["release"], software["executor"]) == (tokenmill.__version__, "local")
    assert software["commit"][:12] == find_commit()[:12]
    assert sorted(software["modules"]) == [
        f"lost_idea/{name}" for name in ("__init__.py", "entry.py", "word.txt")
    ]
    assert f"numpy=={importlib.metadata.version('numpy')}" in mill("record run --quiet").stdout.split()
    for text in (mill("record run").stdout, mill("record run --json").stdout):
        assert "example.org" in text
        assert "hunter2" not in text


@pytest.mark.slow_except("local")
@pytest.mark.parametrize("executor", ["local", "processes"])
def test_repeat_works_on_a_moved_run_without_its_module_recipe_and_input(executor, package):
    # Run, then delete the module and the recipe, and move the run and its input.
    mill(f"run mine.yaml --run-dir run --executor {executor}")
    shutil.rmtree(package)
    Path("mine.yaml").unlink()
    Path("run").rename("copy")
    Path("in.txt").rename("moved.txt")
    before = read_files("copy")

    # Without the input, only the second job is repeated, and gives the same result.
    mill("repeat copy --dry-run")
    assert not Path("copy-repeat").exists()
    for _ in range(2):
        shown = json.loads(mill(f"repeat copy --json --executor {executor}").stdout)
        assert shown["results"] == [
            {"name": "second.text", "num_files": 1, "has_weights": False, "different": []}
        ]

    # With the input's new path, the first job is repeated too. The original run stays unchanged.
    assert "first.text" in mill("repeat copy --run-dir whole --set inputs.text=moved.txt").stdout
    again = mill("repeat copy --run-dir whole --write-outside first")
    assert "first.text" in again.stdout
    assert "keeps --set inputs.text=moved.txt" in again.stderr
    assert read_result("copy-repeat") == read_result("whole") == "in++"
    assert read_files("copy") == before

    # Other commands work on the repeated run.
    for line in (
        "resume whole",
        "drive whole",
        "gc whole --release",
        "repeat copy --dry-run --set text=moved.txt",
    ):
        mill(line)


def test_repeated_run_is_repaired_and_resumed_after_its_original_is_deleted():
    mill("run mine.yaml --run-dir first")
    mill("repeat first --run-dir again")
    shutil.rmtree("first")
    next(Path("again").glob("latest/second/text/a.*")).resolve().unlink()
    mill("verify again --repair")
    mill("resume again")
    assert read_result("again") == "in++"


def test_second_repeat_into_the_same_folder_follows_a_changed_original():
    mill("run mine.yaml --run-dir first")
    mill("repeat first --run-dir again")
    Path("other.txt").write_text("other")
    mill("run mine.yaml --run-dir first --set inputs.text=other.txt")
    mill("repeat first --run-dir again")
    assert read_result("again") == "other++"


def test_repeat_uses_the_module_versions_that_produced_the_results_not_later_edits(package):
    mill("run mine.yaml --run-dir run")
    (package / "word.txt").write_text("-")
    mill("run mine.yaml --run-dir run --keep-old-inputs")
    assert len(read_record("run").software) == 1  # it had nothing to do
    mill("run mine.yaml --run-dir run --keep-old-inputs --set jobs.first.config.address=other")
    mill("run mine.yaml --run-dir run --keep-old-inputs")
    assert len(read_record("run").software) == 2
    mill("repeat run")
    assert read_result("run-repeat") == "in++"
    Path("site.yaml").write_text(f"variables: {{PYTHONPATH: {package.parent}}}")
    refused = mill("repeat run --dry-run --executor slurm --site site.yaml", 1)
    assert "instead of its stored copies" in refused.output


def test_a_run_that_was_fixed_and_resumed_is_repeated_with_the_fix_only_on_request(package):
    save = '    Path(task.job_url, "progress/step-1").mkdir(parents=True, exist_ok=True)\n'
    (package / "entry.py").write_text(f"{ENTRY}{save}    raise ValueError('a bug')\n")
    mill("run mine.yaml --run-dir run --set jobs.first.resources.max_attempts=1", 1)
    (package / "entry.py").write_text(ENTRY)
    mill("resume run")
    (package / "entry.py").write_text(f"{ENTRY}    raise ValueError('too late to count')\n")
    mill("resume run --keep-old-inputs")
    assert "another version of lost_idea/entry.py" in mill("repeat run", 1).output
    mill("repeat run --use-new-inputs")
    assert read_result("run-repeat") == "in++"
    mill("repeat run --run-dir second --reuse first")


def test_repeat_prefers_fixed_modules_over_older_versions_stored_for_a_finished_job(package):
    (package / "entry.py").write_text(f"from lost_idea import keys\n{ENTRY}")
    (package / "late.py").write_text(f"{ENTRY}    raise ValueError('a bug')\n")
    Path("mine.yaml").write_text(
        RECIPE.replace("second: {entry: lost_idea.entry", "second: {entry: lost_idea.late")
    )
    mill("run mine.yaml --run-dir run --set jobs.second.resources.max_attempts=1", 1)
    for name, text in {"entry.py": ENTRY, "late.py": ENTRY, "keys.py": "a = 1"}.items():
        (package / name).write_text(text)
    assert "the code of a complete job has changed" in mill("resume run", 1).output
    mill("resume run --update-code")
    assert "another version of lost_idea/entry.py" in mill("repeat run", 1).output
    mill("repeat run --use-new-inputs")
    assert read_result("run-repeat") == "in++"


def test_dynamically_imported_user_module_is_stored_for_repeat(package):
    (package / "__init__.py").write_text("import importlib; importlib.import_module(__name__ + '.keys')")
    mill("run mine.yaml --run-dir run")
    shutil.rmtree(package)
    mill("repeat run")


def test_repeat_reports_changed_inputs_package_versions_and_results(monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr("tokenmill.executors.frozen.software.installed_versions", lambda: {"numpy": "1.0"})
        mill("run mine.yaml --run-dir run")
    Path("in.txt").write_text("other")
    results = json.loads(mill("repeat run --use-new-inputs --json").stdout)["results"]
    assert [port["different"] for port in results] == [["a.txt"]] * 2
    assert "numpy was 1.0" in caplog.text


def test_repeat_refuses_a_same_size_input_edit_or_names_it_as_cause_of_different_results():
    mill("run mine.yaml --run-dir run")
    assert "input may have changed" not in mill("repeat run --run-dir same").stdout
    path = Path("in.txt")
    path.write_text(path.read_text()[::-1])
    assert "inputs.text has changed since the run read it" in mill("repeat run", 1).output
    printed = mill("repeat run --use-new-inputs").stdout
    assert f"the original read it: {path.absolute()} was written again." in printed


def test_repeat_refuses_a_large_input_with_a_new_time_until_the_user_calls_it_a_copy(monkeypatch):
    monkeypatch.setattr("tokenmill.run_folder.listings.MAX_SMALL_BYTES", 1)
    mill("run mine.yaml --run-dir run")
    mill("repeat run --dry-run")
    os.utime("in.txt", (1, 1))
    assert "was copied or written again" in mill("repeat run", 1).output
    mill("repeat run --keep-old-inputs")
    assert read_result("run-repeat") == "in++"


def test_repeat_states_whether_the_weights_are_bitwise_the_same(package):
    (package / "entry.py").write_text(ENTRY.replace("a.txt", "a.safetensors"))
    mill("run mine.yaml --run-dir run")
    assert "second.text are bitwise the same" in mill("repeat run").stdout
    Path("in.txt").write_text("other")
    assert "second.text DIFFER" in mill("repeat run --run-dir other --use-new-inputs").stdout


def test_stored_copy_of_a_private_module_keeps_its_permissions_and_is_not_uploaded(package, tmp_path):
    (package / "entry.py").chmod(0o600)
    mill("run mine.yaml --run-dir run")
    mill("repeat run")
    copies = [
        *Path().glob("run*/sources/sources-*.zip"),
        Path("run-repeat/sources/unpacked/lost_idea/entry.py"),
    ]
    assert [path.stat().st_mode & 0o777 for path in copies] == [0o600] * 3
    Path("mine.yaml").write_text(RECIPE.partition("  second")[0])
    remote = f"memory://{tmp_path.name}/run"
    mill(f"run mine.yaml --run-dir {remote}")
    [software] = read_record(remote).software
    assert list(software.not_stored) == ["lost_idea"]
    assert not storage.list_names(f"{remote}/sources")

    # Without a copy, a repetition would use the edited local module.
    (package / "entry.py").write_text(ENTRY + "# edited")
    assert (
        "another version of lost_idea/entry.py"
        in mill(f"repeat {remote} --run-dir again --trust-run", 1).output
    )


def test_record_and_repeat_import_no_code_of_another_user_without_consent(monkeypatch):
    mill("run mine.yaml --run-dir run")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    monkeypatch.setattr(trust, "is_at_terminal", lambda: True)
    monkeypatch.setattr(trust, "_ask", lambda notice: False)
    for line, code in (("record run", 0), ("repeat run", 1), ("repeat run --dry-run", 1)):
        assert "sources-" in mill(line, code).output
        assert "lost_idea" not in sys.modules
    assert not Path("run-repeat").exists()


def test_repeat_and_record_reject_bad_options_edited_sources_and_damaged_records():
    assert "no run was found in this folder" in mill("repeat run", 1).output
    mill("run mine.yaml --run-dir run")

    # Options that `repeat` cannot follow.
    for options, message in {
        "--run-dir run": "does not contain a repetition",
        "--run-dir code": "does not contain a repetition",
        "--set jobs.first.config.address=a": "only the paths of inputs",
        "--set inputs.txt=a": "unknown input",
        "--reuse third": "unknown finished job",
        "--reuse first --reuse second": "no job is left",
    }.items():
        assert message in mill(f"repeat run {options}", 1).output

    # Stored modules that were edited.
    [path] = Path("run/sources").glob("sources-*.zip")
    with zipfile.ZipFile(path, "w") as archive:
        for name in read_record("run").software[0].modules:
            archive.writestr(name, "edited")
    assert "different content" in mill("repeat run", 1).output

    # A record that is damaged, or from a later release.
    for text, message in {"{": "damaged", "[]": "damaged", '{"format": 3}': "a newer version"}.items():
        Path("run/run_record.json").write_text(text)
        assert message in mill("record run", 1).output


def test_missing_run_record_is_written_by_resume_but_not_by_read_only_commands():
    mill("run mine.yaml --run-dir run")
    Path("run/run_record.json").unlink()
    before = read_files("run")
    for line in (
        "record run",
        "status run",
        "plan mine.yaml --run-dir run",
        "resume run --dry-run",
        "repeat run",
    ):
        mill(line)
    assert read_files("run") == before
    mill("resume run")
    assert json.loads(Path("run/run_record.json").read_text())["choices"] is None
    mill("run mine.yaml --run-dir run")
    assert read_record("run").choices.defaults_digest


def in_new_process(line):
    command = [sys.executable, "-m", "tokenmill.cli", *line.split(), "--executor=local", "--json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


@pytest.mark.slow
def test_repeated_training_gives_the_same_weights_after_its_custom_layer_code_is_deleted(package):
    examples = Path(__file__).parents[1] / "examples"
    for name in ("layers.py", "training.py"):
        shutil.copy(next(examples.glob(f"own_ideas/**/{name}")), package)
    recipe = (examples / "own_ideas.yaml").read_text().partition("  evaluate:")[0]
    Path("mine.yaml").write_text(recipe.replace("own_ideas.", "lost_idea.").replace("steps: 12", "steps: 5"))
    rng = random.Random(0)
    rows = [{"text": "".join(rng.choices("abcdefgh  ", k=500))} for _ in range(200)]
    Path("texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    in_new_process("run mine.yaml --run-dir run --set inputs.documents=texts.jsonl")
    shutil.copytree("run", "elsewhere/run")
    for folder in ("run", "code"):
        shutil.rmtree(folder)
    Path("texts.jsonl").rename("elsewhere/texts.jsonl")
    shown = in_new_process("repeat elsewhere/run --run-dir alone")
    assert {port["name"]: port["different"] for port in shown["results"]}["train.checkpoint"] == []
    in_new_process("repeat elsewhere/run --run-dir whole --set inputs.documents=elsewhere/texts.jsonl")
    first, alone, whole = (
        [path.read_bytes() for path in sorted(Path(run).glob("latest/train/checkpoint/**/*.safetensors"))]
        for run in ("elsewhere/run", "alone", "whole")
    )
    assert first
    assert first == alone == whole


@pytest.mark.slow
def test_repeat_reports_that_training_was_extended_and_its_export_finds_the_tokenizer():
    rng = random.Random(0)
    rows = [{"text": "".join(rng.choices("abcdefgh  ", k=500))} for _ in range(200)]
    Path("texts.jsonl").write_text("\n".join(map(json.dumps, rows)))
    values = "inputs.documents=texts.jsonl tokenizer.vocab_size=300 train.preset=test train.seq_len=32"
    values += " train.num_steps=5 warmup_steps=1 train.tasks=1 heldout_share=0.1"

    # Train, extend the training run twice, then move the run and delete its input.
    mill(f"run llama-10m --run-dir run --set {' --set '.join(values.split())}")
    assert json.loads(mill("record run --json").stdout)["changed_trainings"] == {}
    mill("resume run --set train.num_steps=8")
    mill("resume run --set train.num_steps=11")
    Path("run").rename("copy")
    Path("texts.jsonl").unlink()

    # `record` and `repeat` name the extensions, and the repeated weights differ.
    change = "until step 5, num_steps was 5; until step 8, num_steps was 8"
    assert f"train: {change}" in mill("record copy").stdout
    assert f"DIFFER from the original's.\nThe original was changed during its training: {change}." in (
        mill("repeat copy --use-new-inputs").stdout
    )
    assert "would not reproduce this job" in mill("repeat copy --run-dir refused", 1).output

    # The repeated run uses the original's tokenizer.
    mill("export copy-repeat exported")
    _, tokenizer = evaluation_run._name_inputs(resolve_model("copy-repeat"), "")
    assert tokenizer.endswith("/copy:tokenizer.tokenizer")

    # A damaged record of the training's starts does not make `record` fail.
    for path in Path("copy").glob("jobs/train-*/starts.json"):
        path.write_text("{")
    assert "changed training" not in mill("record copy").stdout

    # The export finds the tokenizer after the original was renamed or moved far away.
    Path("copy").rename("moved")
    mill("export copy-repeat renamed")
    assert Path("renamed/tokenizer.json").read_bytes() == Path("exported/tokenizer.json").read_bytes()
    os.renames("moved", "far/moved")
    mill("export copy-repeat alone")
    assert Path("alone/tokenizer.json").read_bytes() == Path("exported/tokenizer.json").read_bytes()

    # Without the tokenizer in the checkpoint, the export needs --tokenizer.
    for path in Path("copy-repeat").glob("jobs/train-*/progress/step-*/tokenizer.json"):
        path.unlink()  # as in the checkpoints of earlier releases
    assert "--tokenizer FOLDER" in mill("export copy-repeat other", 1).output
    mill("export copy-repeat other --tokenizer far/moved")
    assert read_files("other")[Path("other/tokenizer.json")] == Path("exported/tokenizer.json").read_bytes()


def test_remote_run_stores_no_module_data_files_and_repeating_it_needs_trust_run(tmp_path):
    Path("mine.yaml").write_text(RECIPE.partition("  second")[0])
    remote = f"memory://{tmp_path.name}/run"
    mill(f"run mine.yaml --run-dir {remote}")
    assert "lost_idea/word.txt" not in read_record(remote).software[0].modules
    assert "lost_idea/entry.py" in mill(f"repeat {remote} --dry-run", 1).output
    assert "lost_idea" not in sys.modules
    mill(f"repeat {remote} --run-dir again --trust-run")


def test_earlier_training_options_are_shown_with_secrets_redacted():
    earlier, later = (
        SimpleNamespace(job=Job(name="train", entry="a.b", config={"address": address}))
        for address in ("https://example.org/?token=hunter2hunter2", "other")
    )
    assert changed_trainings._describe_options(earlier, later) == "address was https://example.org/?token=***"


def test_record_hides_a_replaced_secret_and_repeat_keeps_a_private_folder_private(caplog):
    mill(
        "run mine.yaml --run-dir run --set jobs.first.config.address=https://example.org/?token=hunter2hunter2"
    )
    mill("resume run --set jobs.first.config.address=other")
    assert caplog.text.count("copy of the data files") == 1
    assert "hunter2" not in mill("record run --json").stdout
    Path("run").chmod(0o700)
    mill("repeat run")
    assert Path("run-repeat").stat().st_mode & 0o777 == 0o700


def test_repeat_writes_outside_the_run_folder_only_with_write_outside():
    job = "{entry: tokenmill.data.fetch.run, inputs: {source: text}, config: {folder: out}}"
    Path("mine.yaml").write_text(f"{RECIPE}  copy: {job}")
    mill("run mine.yaml --run-dir run")
    shutil.rmtree("out")
    mill("repeat run")
    assert not Path("out").exists()
    mill("repeat run --write-outside copy")
    assert Path("out/in.txt").exists()


def test_repeated_run_records_reused_results_and_explains_how_to_find_a_moved_original(monkeypatch):
    mill("run mine.yaml --run-dir run")

    # The repeated run records the result that it reuses, and cannot be changed.
    mill("repeat run --run-dir again --reuse first")
    original = Path("run").absolute()
    assert json.loads(mill("record again --json").stdout)["stored_results"] == [f"{original}:first.text"]
    assert "stored result" in mill("record again").stdout
    refusal = mill("resume again --set jobs.second.config.address=a", 1).output
    assert "run that `tokenmill repeat` started cannot be changed" in refusal
    assert f"tokenmill resume {original} --set" in refusal

    # A renamed original is found. For one that was moved further, the error gives an option that works.
    original.rename("renamed")
    monkeypatch.setattr(
        "tokenmill.recipes.repetition._TRAININGS", (role_of_entry("lost_idea.entry.run").name,)
    )
    mill("repeat again --dry-run")
    os.renames("renamed", "far/moved")
    refusal = mill("repeat again --dry-run", 1).output
    assert "needs the stored results of its original run" in refusal
    assert "start a new run" in mill("resume again --set jobs.second.config.address=a", 1).output
    option = refusal.partition("fix: ")[2].partition(", where FOLDER")[0]
    mill(f"repeat again --dry-run {option.replace('FOLDER', 'far/moved')}")
    mill("repeat again --run-dir third --set inputs.stored:first:text=far/moved")
    assert read_result("third") == "in++"


def test_record_and_repeat_name_the_user_modules_that_changed_during_the_run(package, caplog):
    (package / "entry.py").write_text(f"{ENTRY}    raise ValueError('a bug')\n")
    mill("run mine.yaml --run-dir run --set jobs.first.resources.max_attempts=1", 1)
    (package / "entry.py").write_text(ENTRY)
    mill("resume run")
    [row] = [line for line in mill("record run").stdout.splitlines() if "changed modules" in line]
    assert row.split()[2:] == ["lost_idea/entry.py"]
    mill("repeat run --dry-run")
    assert "continued with changed modules (lost_idea/entry.py), which" in caplog.text


@pytest.mark.parametrize(
    "job",
    [
        "{entry: lost_idea.entry.run, inputs: {text: text}}",
        "{entry: tokenmill.data.pipeline.run, inputs: {source: text}, "
        "config: {blocks: [{kind: lost_idea.keys.Keep}]}}",
    ],
    ids=["entry", "block"],
)
def test_resume_points_to_the_source_archive_when_a_user_module_is_missing(job, package):
    (package / "keys.py").write_text(
        "from dataclasses import dataclass\n@dataclass(frozen=True)\nclass Keep:\n"
        "    def judge(self, document): return True\n"
    )
    Path("mine.yaml").write_text(f"{RECIPE.partition('  first')[0]}  only: {job}")
    mill("run mine.yaml --run-dir run")
    shutil.rmtree(package)
    [archive] = Path("run/sources").absolute().glob("sources-*.zip")
    assert shlex.join(["unzip", str(archive), "-d", "FOLDER"]) in mill("resume run", 1).output


def test_modules_unrecorded_by_an_earlier_release_are_not_reported_as_changed():
    unknown = RunSoftware(since=0, release="")
    recorded = RunSoftware(since=1, release="0.5.0", packages={"python": "3.11"}, modules={"idea.py": "a"})
    assert list_changed_modules([unknown, recorded]) == []


def test_missing_original_of_a_reused_job_without_outputs_advises_moving_it_back():
    error = repetition._missing_input("b", "stored:a:", {"stored:a:": "/old/run:a."})
    assert error.fix == "move the original run back to /old/run, or repeat the original itself"
