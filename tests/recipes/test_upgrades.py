"""The command that started a run gives the same jobs after tokenmill is upgraded."""

import shutil
from pathlib import Path

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.compat.unrecorded import editions
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.executors.control.preparation import prepare_run
from tokenmill.executors.references.finder import HOME, use_input_home
from tokenmill.recipes import loading, upgrades
from tokenmill.recipes.job_defaults import file_of_edition
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.workload import workload_of
from tokenmill.run_folder.record.fields import EDITION, RunChoices, RunRecord
from tokenmill.run_folder.record.stored import read_record, record_choices, write_record

NO_MODEL = "jobs.extract.config.blocks=[{kind: url, list_path: 'input:lists'}]"


@pytest.fixture
def command(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("in.jsonl").write_text('{"text": "a"}\n')
    return ["inputs.crawl=in.jsonl", NO_MODEL]


def identities(recipe):
    return {name: node.identity for name, node in lay_out(recipe, str(Path("run").absolute())).items()}


def begin(name, overrides, edition=1):
    values = yaml_values.load_yaml(file_of_edition(recipes.find_recipe(name), edition))
    recipe = recipes.recipe_of_values(values, overrides, edition=edition)
    run = str(Path("run").absolute())
    write_run(recipe, run, lay_out(recipe, run))
    return identities(recipe)


def again(name, overrides, run="run"):
    return identities(upgrades.load_for_run(name, overrides, run)[0])


@pytest.mark.parametrize("edition", [1, EDITION])
@pytest.mark.parametrize("name", ["web", "copy.yaml"])
def test_run_keeps_its_recipe_edition_when_a_downstream_job_is_changed(name, edition, command, caplog):
    shutil.copy(file_of_edition(recipes.find_recipe("web"), 1), "copy.yaml")
    begun = begin(name, command, edition)
    assert again(name, command) == begun
    assert ["another --run-dir" in text for text in caplog.messages] == ([True] if edition == 1 else [])
    changed = again(name, [*command, "jobs.tokens.config.heldout_share=0.2"])
    assert [job for job in changed if changed[job] != begun[job]] == ["tokens"]
    assert (again(name, command, "other") == begun) == (edition == EDITION)


def test_explicit_block_version_takes_effect_in_run_of_earlier_edition(command):
    begun = begin("web", command)
    changed = again("web", [*command, "jobs.clean.config.blocks.pii.version=2"])
    assert changed["dedup"] == begun["dedup"]
    assert changed["clean"] != begun["clean"]


def test_override_may_name_job_that_exists_only_in_recipe_edition_of_the_run(command, monkeypatch):
    earlier = file_of_edition(recipes.find_recipe("web"), 1)
    Path("new.yaml").write_text(Path(earlier).read_text().replace("  statistics:", "  renamed:"))
    for module in (loading, upgrades, editions):
        monkeypatch.setattr(module, "file_of_edition", lambda url, edition: earlier if edition == 1 else url)
    command.append("jobs.statistics.resources.cpus=1")
    begun = begin("web", command)
    assert again("new.yaml", command) == begun
    with pytest.raises(ConfigError, match="unknown job"):
        again("new.yaml", [*command, "jobs.typo.resources.cpus=1"])


@pytest.mark.parametrize("is_installation", [True, False])
def test_run_keeps_url_lists_shipped_with_the_installation_that_started_it(is_installation, command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    if is_installation:
        Path("old/configs/recipes").mkdir()
    begun = begin("web", [*command, "inputs.url_lists=old/configs/data/url_lists"])
    assert (again("web", command) == begun) == is_installation


@pytest.mark.parametrize(("name", "version"), [("web", 4), ("fineweb", None)])
def test_fineweb_recipe_keeps_original_pii_rules_while_web_uses_version_4(name, version):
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


def test_first_edition_of_chat_model_keeps_its_released_crawl_cost_estimate():
    """The budget picks the share of a crawl from this cost, so a change would restart such runs."""
    values = yaml_values.load_yaml(file_of_edition(recipes.find_recipe("chat-model"), 1))
    job = values.mapping["jobs"]["clean"]
    function, cls = yaml_values.load_entry(job["entry"])
    assert workload_of(function, yaml_values.build(cls, job["config"], "clean")).seconds_per_gb == 172.803325


@pytest.mark.parametrize("edition", [1, EDITION])
def test_override_that_needs_newer_recipe_edition_is_refused_for_existing_run(edition, command):
    begin("web", command, edition)
    command.append("jobs.filter.config.blocks.4={kind: gopher_quality}")
    command.append("inputs.robots_txt=none")
    if edition == EDITION:
        assert again("web", command) == again("web", command, "other")
        return
    with pytest.raises(ConfigError, match=r"(?s)earlier edition.*inputs\.robots_txt.*another --run-dir"):
        again("web", command)


def test_chat_model_run_of_earlier_edition_keeps_its_original_text_size_estimate(command):
    Path("page.html").write_text("x" * 100_000)
    overrides = [
        "inputs.documents=page.html",
        "inputs.conversations=in.jsonl",
        NO_MODEL.replace("extract", "clean"),
    ]
    begun = begin("chat-model", overrides, 2)
    assert again("chat-model", overrides) == begun != again("chat-model", overrides, "other")


def record(name, overrides):
    """Do what ``run`` does before its first launch."""
    recipe = upgrades.load_for_run(name, overrides, "run")[0]
    run = str(Path("run").absolute())
    prepare_run(recipe, run, lay_out(recipe, run), retry_failed=False, is_successor=False)
    return identities(recipe)


def test_recipe_edition_is_inferred_once_and_only_from_command_with_original_inputs(
    command, monkeypatch, caplog
):
    begun = begin("web", command)

    # A command with other inputs does not record an edition.
    shutil.copy("in.jsonl", "other.jsonl")
    for _ in range(2):
        record("web", [*command, "inputs.crawl=other.jsonl"])
        assert read_record("run").choices is None

    # The original command records edition 1.
    assert record("web", command) == begun
    assert read_record("run").choices.edition == 1

    # From now on the edition comes from the record, so the code that guesses it is not needed.
    monkeypatch.delattr(editions, "guess_choices")
    monkeypatch.delattr("tokenmill.compat.unrecorded.jobs.guess_record")
    caplog.clear()
    assert again("web", command) == begun
    assert "earlier edition" in caplog.text


def test_dropped_override_is_not_mistaken_for_old_default_when_edition_is_recorded(command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    Path("old/configs/recipes").mkdir()
    shutil.copy(file_of_edition(recipes.find_recipe("web"), 1), "copy.yaml")
    chosen = ["inputs.url_lists=old/configs/data/url_lists", "jobs.clean.config.blocks.pii.version=1"]
    begun = record("copy.yaml", [*command, *chosen])
    assert again("copy.yaml", command) == again("copy.yaml", command, "other") != begun


def test_command_without_versioned_blocks_does_not_pin_the_recipe_edition(command):
    job = "{entry: tokenmill.data.pipeline.run, inputs: {documents: texts}, config: {blocks: [{kind: pii}]}}"
    Path("mine.yaml").write_text(f"name: mine\ninputs: {{texts: in.jsonl}}\njobs: {{clean: {job}}}")
    begun = begin("mine.yaml", [])
    record("mine.yaml", ["jobs.clean.config.blocks=[]"])
    assert again("mine.yaml", []) == begun != again("mine.yaml", [], "other")


def begin_as_run_recipe(recipe):
    """Do what ``run_recipe`` does before its first launch."""
    run = str(Path("run").absolute())
    prepare_run(recipe, run, lay_out(recipe, run), retry_failed=False, is_successor=False)
    return identities(recipe)


def test_run_started_by_run_recipe_keeps_url_lists_of_its_installation(command):
    shutil.copytree(HOME / "configs/data/url_lists", "old/configs/data/url_lists")
    Path("old/configs/recipes").mkdir()
    with use_input_home(Path("old").absolute()):
        begun = begin_as_run_recipe(recipes.load_recipe("web", command))
    assert record("web", command) == begun != again("web", command, "other")
    choices = read_record("run").choices
    assert choices.edition == EDITION
    assert choices.shipped_inputs == {"url_lists": str(Path("old/configs/data/url_lists").absolute())}


def test_run_interrupted_before_writing_jobs_is_treated_as_a_new_run(command):
    record_choices(str(Path("run").absolute()), None)
    assert again("web", command) == again("web", command, "other")


def test_dropped_override_is_not_mistaken_for_old_default_in_run_started_by_run_recipe(command):
    job = "{entry: tokenmill.data.pipeline.run, inputs: {documents: texts}, config: {blocks: [{kind: pii}]}}"
    Path("mine.yaml").write_text(f"name: mine\ninputs: {{texts: in.jsonl}}\njobs: {{clean: {job}}}")
    begun = begin_as_run_recipe(recipes.load_recipe("mine.yaml", ["jobs.clean.config.blocks.pii.version=1"]))
    assert record("mine.yaml", []) == again("mine.yaml", [], "other") != begun
    assert read_record("run").choices.edition == EDITION


def test_repeated_run_without_recorded_edition_keeps_the_edition_of_its_jobs(command):
    job = "{entry: tokenmill.data.pipeline.run, inputs: {documents: texts}, config: {blocks: [{kind: pii}]}}"
    Path("mine.yaml").write_text(f"name: mine\ninputs: {{texts: in.jsonl}}\njobs: {{clean: {job}}}")
    begun = begin("mine.yaml", [])
    write_record(str(Path("run").absolute()), RunRecord(repeats="/original", choices=None))
    assert again("mine.yaml", []) == begun != again("mine.yaml", [], "other")


@pytest.mark.parametrize("edition", range(1, EDITION))
@pytest.mark.parametrize("name", ["web", "own-model", "chat-model"])
def test_run_with_recorded_earlier_recipe_edition_keeps_its_jobs(name, edition, command):
    if name != "web":
        command = ["inputs.documents=in.jsonl", "jobs.clean.config.blocks.language={kind: ftfy}"]
    if name == "chat-model":
        command += ["inputs.conversations=in.jsonl"]
    begun = begin(name, command, edition)
    write_record(str(Path("run").absolute()), RunRecord(choices=RunChoices(edition=edition)))
    assert again(name, command) == begun


@pytest.mark.parametrize("has_record", [False, True])
def test_run_of_recipe_edition_3_keeps_its_jobs_when_edition_was_not_recorded(has_record, command):
    if has_record:
        url = recipes.find_recipe("web")
        begun = begin_as_run_recipe(loading.load_edition(url, command, 3))
    else:
        begun = begin("web", command, 3)
    assert record("web", command) == begun
