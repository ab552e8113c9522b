"""A run keeps its jobs when tokenmill's recipes, defaults or installation change."""

import json
import shutil
import sys
from pathlib import Path

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.api.saved_command import describe_command, load_for_run, save_command
from tokenmill.errors import ConfigError
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.references.finder import HOME, use_input_home
from tokenmill.recipes import job_defaults
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.record.stored import read_record, record_choices

NO_MODEL = "jobs.extract.config.blocks=[{kind: url, list_path: 'input:lists'}]"


@pytest.fixture
def command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("in.jsonl").write_text('{"text": "a"}\n')
    return ["inputs.crawl=in.jsonl", NO_MODEL]


def identities(recipe):
    return {name: node.identity for name, node in lay_out(recipe, str(Path("run").absolute())).items()}


def begin_as_run_recipe(recipe):
    """Do what ``run_recipe`` does before its first launch."""
    run = str(Path("run").absolute())
    prepare_run(recipe, run, lay_out(recipe, run), retry_failed=False, is_successor=False)
    return identities(recipe)


def record(name, overrides):
    """Do what ``run`` does before its first launch."""
    begun = begin_as_run_recipe(load_for_run(name, overrides, "run"))
    save_command("run", describe_command(name, overrides))
    return begun


def again(name, overrides, run="run"):
    return identities(load_for_run(name, overrides, run))


@pytest.fixture
def edit_dedup(command, tmp_path, monkeypatch):
    """Install a copy of the shipped recipe ``dedup``, and return a function that edits that copy."""
    home = tmp_path.resolve() / "installation"
    file = home / "configs/recipes/dedup.yaml"
    file.parent.mkdir(parents=True)
    shutil.copy(recipes.find_recipe("dedup"), file)
    for module in ("api.saved_command", "recipes.for_run"):
        monkeypatch.setattr(f"tokenmill.{module}.HOME", home)
    monkeypatch.setattr("tokenmill.api.saved_command.is_shipped", lambda url: url == str(file))
    monkeypatch.chdir(home)  # a recipe in ./configs/recipes takes precedence
    Path("in.jsonl").write_text('{"text": "The mill grinds the grain of the whole valley."}\n' * 2)

    def edit(old, new):
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    return edit


DOCUMENTS = ["inputs.documents=in.jsonl"]


def load_configs(*overrides):
    return {job.name: job.config for job in load_for_run("dedup", [*DOCUMENTS, *overrides], "run").jobs}


def test_one_edit_changes_a_default_of_a_recipe_and_a_stored_run_keeps_its_finished_jobs(edit_dedup, caplog):
    def run(folder):
        tokenmill.run("dedup", folder, data="in.jsonl", executor="local")
        return {path.parent.name: path.read_bytes() for path in Path(folder).glob("jobs/*/manifest.json")}

    finished = run("run")
    edit_dedup("hash_bits: 32", "hash_bits: 64")
    for _ in range(2):  # the first command records the run again
        assert run("run") == finished
    assert "keeps the jobs and defaults that it started with" in caplog.text
    assert len(finished) == 6
    assert not run("new").keys() & finished.keys()


def test_command_changes_only_the_job_whose_option_the_user_changed(edit_dedup):
    begun = record("dedup", DOCUMENTS)
    edit_dedup("hash_bits: 32", "hash_bits: 64")
    edit_dedup(
        "jobs:\n", "jobs:\n  more: {entry: tokenmill.data.pipeline.run, inputs: {documents: documents}}\n"
    )
    changed = record("dedup", [*DOCUMENTS, "jobs.dedup.config.writer.level=4"])
    assert [job for job in changed if changed[job] != begun.get(job)] == ["dedup"]
    assert again("dedup", DOCUMENTS) == begun
    with pytest.raises(ConfigError, match=r"(?s)no job or block 'more'.*tokenmill resume"):
        load_configs("jobs.more.resources.cpus=2")


def test_newly_typed_key_applies_with_its_copies_although_it_has_todays_default(edit_dedup):
    edit_dedup("hash_bits: 32", "hash_bits: 64")
    edit_dedup("level: 1", "level: '${jobs.signatures.config.ngram_words}'")
    edit_dedup("hash_bits: 64", "hash_bits: 64, ngram_words: 5")
    record("dedup", DOCUMENTS)
    edit_dedup("hash_bits: 64, ngram_words: 5", "hash_bits: 32, ngram_words: 4")
    assert load_configs()["signatures"].get("hash_bits", 64) == 64
    assert load_configs("jobs.signatures.config.hash_bits=32")["signatures"]["hash_bits"] == 32
    assert load_configs()["dedup"]["writer"]["level"] == 5
    assert load_configs("jobs.signatures.config.ngram_words=4")["dedup"]["writer"]["level"] == 4


@pytest.mark.parametrize("overrides", [[], ["jobs.dedup.resources.cpus=2"]])
def test_command_is_refused_if_the_saved_one_no_longer_loads(overrides, edit_dedup):
    record("dedup", [*DOCUMENTS, "jobs.dedup.resources.cpus=2"])
    edit_dedup("  dedup:", "  filter:")
    with pytest.raises(ConfigError, match=r"(?s)no longer loads.*tokenmill resume"):
        load_configs(*overrides)


def test_run_without_a_saved_command_is_refused_only_if_its_jobs_would_change(edit_dedup):
    begun = record("dedup", DOCUMENTS)
    Path("run/command.json").unlink()
    edit_dedup("# Data:", "# Documents:")
    assert again("dedup", DOCUMENTS) == begun
    edit_dedup("hash_bits: 32", "hash_bits: 64")
    with pytest.raises(ConfigError, match=r"(?s)no saved command.*tokenmill resume"):
        load_configs()


def test_run_keeps_a_default_of_the_code_that_a_later_commit_changes(command, monkeypatch):
    job = "{entry: tokenmill.data.pipeline.run, inputs: {documents: texts}}"
    Path("mine.yaml").write_text(f"name: mine\ninputs: {{texts: in.jsonl}}\njobs: {{clean: {job}}}")
    with monkeypatch.context() as earlier_commit:
        earlier_commit.setattr("tokenmill.recipes.for_run._find_loaded_commit", lambda: "earlier")
        level = job_defaults._JobDefault(lambda *_: True, {"level": 7}, section="writer")
        earlier_commit.setattr(job_defaults, "_NEW_JOB_DEFAULTS", (level,))
        begun = record("mine.yaml", [])
    assert again("mine.yaml", []) == begun != again("mine.yaml", [], "other")


def test_edited_default_of_a_custom_config_is_the_users_change(command, monkeypatch):
    source = "import dataclasses\n@dataclasses.dataclass(frozen=True)\nclass Config:\n    size: int = {}\n"
    monkeypatch.syspath_prepend(".")
    Path("mine.yaml").write_text("name: mine\njobs: {own: {entry: sized_entry.run, sharding: {mode: whole}}}")
    for size in (1, 22):
        Path("sized_entry.py").write_text(source.format(size) + "def run(config: Config, task): pass\n")
        monkeypatch.setattr("tokenmill.recipes.for_run._find_loaded_commit", lambda size=size: size)
        record("mine.yaml", [])
        del sys.modules["sized_entry"]
        assert json.loads(Path("run/run.json").read_text())["recipe"]["jobs"][0]["config"] == {"size": size}


def test_job_cleaned_by_a_deleted_version_is_named_and_refuses_a_typed_version(command, caplog):
    Path("mine.yaml").write_text(
        "name: mine\ninputs: {documents: in.jsonl}\njobs:\n  clean: {entry: tokenmill.data.pipeline.run, "
        "inputs: {documents: documents}, config: {blocks: [{kind: pii, version: 4}]}}"
    )
    tokenmill.run("mine.yaml", "run", executor="local")
    [file] = Path("run").glob("jobs/*/job.yaml")
    file.write_text(file.read_text().replace('"version": 4', '"version": 2'))
    for _ in range(2):  # the first command records the job again, with the newest version
        with pytest.raises(ConfigError, match="version 2 of the block pii"):
            load_for_run("mine.yaml", ["jobs.clean.config.blocks.pii.version=4"], "run")
        caplog.clear()
        tokenmill.run("mine.yaml", "run", executor="local")
        assert "version 2 of the block pii wrote the finished shards" in caplog.text


def test_record_of_format_1_opens(command):
    begun = record("web", command)
    old = {"format": 1, "choices": {"edition": 6}, "earlier_jobs": {"a-1": {"former_defaults": "all"}}}
    Path("run/run_record.json").write_text(json.dumps(old))
    assert again("web", command) == begun


@pytest.mark.parametrize(("name", "version"), [("web", 5), ("fineweb", 1)])
def test_fineweb_recipe_keeps_original_pii_rules_while_web_uses_the_newest(name, version):
    [clean] = [job for job in recipes.load_recipe(name, need_inputs=False).jobs if job.name == "clean"]
    assert [block.get("version") for block in clean.config["blocks"] if block["kind"] == "pii"] == [version]


def test_rerun_reuses_jobs_after_original_installation_is_deleted(command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    job = "{entry: tokenmill.data.url_jobs.run_compile, inputs: {lists: lists}, sharding: {mode: whole}}"
    Path("a.yaml").write_text(f"name: a\ninputs: {{lists: configs/data/url_lists}}\njobs: {{compile: {job}}}")
    Path("old/configs/recipes").mkdir()
    with use_input_home(Path("old").absolute()):
        tokenmill.run("a.yaml", "run", executor="local")
    shutil.rmtree("old")
    tokenmill.run("a.yaml", "run", executor="local")
    assert len(list(Path("run/jobs").iterdir())) == 1


def test_run_started_by_run_recipe_keeps_url_lists_of_its_installation(command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    Path("old/configs/recipes").mkdir()
    with use_input_home(Path("old").absolute()):
        begun = begin_as_run_recipe(recipes.load_recipe("web", command))
    assert record("web", command) == begun != again("web", command, "other")
    choices = read_record("run").choices
    assert choices.shipped_inputs == {"url_lists": str(Path("old/configs/data/url_lists").absolute())}


@pytest.mark.parametrize("is_installation", [True, False])
def test_url_lists_below_configs_are_kept_only_if_they_are_in_an_installation(is_installation, command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    if is_installation:
        Path("old/configs/recipes").mkdir()
    begun = record("web", [*command, "inputs.url_lists=old/configs/data/url_lists"])
    Path("run/run_record.json").unlink()  # without this record, only the path shows where the lists are from
    assert (again("web", command) == begun) == is_installation


def test_run_interrupted_before_writing_jobs_is_treated_as_a_new_run(command):
    record_choices(str(Path("run").absolute()), None)
    assert again("web", command) == again("web", command, "other")


def test_dropped_override_is_not_mistaken_for_old_default_in_run_started_by_run_recipe(command):
    job = "{entry: tokenmill.data.pipeline.run, inputs: {documents: texts}, config: {blocks: [{kind: pii}]}}"
    Path("mine.yaml").write_text(f"name: mine\ninputs: {{texts: in.jsonl}}\njobs: {{clean: {job}}}")
    begun = begin_as_run_recipe(recipes.load_recipe("mine.yaml", ["jobs.clean.config.writer.level=7"]))
    assert record("mine.yaml", []) == again("mine.yaml", [], "other") != begun
