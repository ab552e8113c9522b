"""The test split of a data set in a folder does not become training data."""

import pytest

import tokenmill
from tokenmill.config.yaml_values import load_yaml
from tokenmill.errors import InputError
from tokenmill.recipes.loading import find_recipe, list_recipes, load_outline, load_recipe, recipe_of_values
from tokenmill.run_folder.listing.locations import list_input

SKIP = "#heldout=skip"
CORPUS_INPUTS = {"code", "crawl", "documents", "dump", "general", "good", "seeds", "sources", "text"}
CORPUS_INPUTS |= {"first", "second"}
OTHER_MEANINGS = {
    "batch": {"documents"},  # it answers the prompts of any split
    "judge": {"first", "second"},  # the answers of two models
    "smollm3": {"code"},  # tokens
}
RUN_INPUTS = {"earlier", "model", "checkpoint", "tokenizer"}
"""These cannot be a folder of tables."""


@pytest.fixture
def folder(tmp_path):
    path = tmp_path / "parcels"
    path.mkdir()
    for split in ("train", "validation", "test"):
        rows = [f"Parcel {number} of the split {split} left the depot at dawn" for number in range(3)]
        (path / f"{split}.csv").write_text("\n".join(["text", *rows]))
    return path


def load_for_begun_run(overrides, run):
    return recipe_of_values(load_yaml(find_recipe("dedup")), overrides, begun_run=run)


def load_inputs(recipe, *overrides):
    return load_recipe(recipe, overrides, need_inputs=False).inputs


def test_skipped_test_and_validation_files_are_logged_with_how_to_include_them(folder, caplog):
    assert load_recipe("tokens", [f"inputs.documents={folder}"]).inputs["documents"] == (f"{folder}{SKIP}",)
    assert f"skipped: test.csv, validation.csv. To read them too: '{folder}#split=all'" in caplog.text


@pytest.mark.not_quick
@pytest.mark.parametrize("recipe", list_recipes())
def test_every_recipe_skips_the_test_split_only_in_its_training_data(folder, recipe):
    names = set(load_outline(load_yaml(find_recipe(recipe))).inputs) - RUN_INPUTS
    inputs = {name: load_inputs(recipe, f"inputs.{name}={folder}").get(name, ()) for name in names}
    skipping = {name for name, texts in inputs.items() if SKIP in "".join(texts)}
    assert skipping == (names & CORPUS_INPUTS) - OTHER_MEANINGS.get(recipe, set())


@pytest.mark.parametrize("path", ["#split=all", "#split=train+test", "#split=test", "/test.csv"])
def test_a_split_that_the_user_names_is_read(folder, caplog, path):
    assert load_inputs("dedup", f"inputs.documents={folder}{path}")["documents"] == (f"{folder}{path}",)
    assert not caplog.text


def test_glob_skips_the_test_split_unless_all_splits_are_asked_for(folder):
    (text,) = load_inputs("dedup", f"inputs.documents={folder}/*.csv")["documents"]
    assert [file.url for file in list_input(text)] == [f"{folder}/train.csv"]
    (text,) = load_inputs("dedup", f"inputs.documents={folder}/*.csv#split=all")["documents"]
    assert len(list_input(text)) == 3


@pytest.mark.not_quick
def test_run_that_has_read_all_splits_of_a_glob_keeps_them(folder, monkeypatch):
    run = str(folder.parent / "run")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(
            "tokenmill.recipes.given_inputs.heldout_splits._list_corpus_inputs", lambda _: ()
        )
        tokenmill.run("dedup", data=f"{folder}/*.csv", run_dir=run, executor="local")
    recipe = load_for_begun_run([f"inputs.documents={folder}/*.csv"], run)
    assert recipe.inputs["documents"] == (f"{folder}/*.csv",)


def test_test_files_in_a_folder_without_a_training_split_are_refused_for_a_new_run(folder):
    (folder / "train.csv").rename(folder / "corpus.csv")
    overrides = [f"inputs.documents={folder}"]
    with pytest.raises(InputError, match=r"test\.csv[\s\S]*#split=all"):
        load_inputs("dedup", *overrides)
    assert load_for_begun_run(overrides, str(folder / "run"))


def test_explicitly_listed_test_split_files_are_read_with_a_warning(folder, caplog):
    texts = (f"{folder}/train.csv", f"{folder}/test.csv")
    assert load_inputs("dedup", f"inputs.documents={list(texts)}")["documents"] == texts
    assert "named like a test or validation split: test.csv" in caplog.text


def test_code_recipe_skips_test_split_files_but_not_repository_named_test(folder, tmp_path):
    (text,) = load_inputs("code", f"inputs.code={folder}")["code"]
    assert [file.url for file in list_input(text)] == [f"{folder}/train.csv"]
    for name in ("train", "test"):
        (tmp_path / "projects" / name).mkdir(parents=True)
        (tmp_path / "projects" / name / "setup.py").write_text("import setuptools")
    (text,) = load_inputs("code", f"inputs.code={tmp_path}/projects")["code"]
    assert len(list_input(text)) == 2


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recipe", "name"),
    [
        ("web", "evaluation_sets"),
        ("evaluate", "items"),
        ("shakespeare", "heldout"),
        ("sft", "eval_data"),
        ("sft", "conversations"),
    ],
)
def test_evaluation_and_fine_tuning_inputs_get_no_split_filter(folder, recipe, name):
    assert load_inputs(recipe, f"inputs.{name}={folder}")[name] == (str(folder),)


@pytest.mark.not_quick
def test_fine_tuning_skips_test_split_declared_only_in_dataset_card(folder, caplog):
    (folder / "test.csv").rename(folder / "exam.csv")
    files = "{train: train.csv, validation: validation.csv, test: exam.csv}"
    (folder / "README.md").write_text(f"---\nconfigs:\n- data_files: {files}\n---\n")
    (text,) = load_inputs("sft", f"inputs.conversations={folder}")["conversations"]
    names = [file.url.rpartition("/")[2] for file in list_input(text)]
    assert names == ["README.md", "train.csv", "validation.csv"]
    assert "skipped: exam.csv. To train on them" in caplog.text


@pytest.mark.not_quick
def test_dedup_run_output_contains_only_train_split_rows(folder, tmp_path):
    tokenmill.run("dedup", data=folder, run_dir=tmp_path / "run")
    texts = [document.text for document in tokenmill.read_documents(tmp_path / "run")]
    assert texts
    assert all("split train" in text for text in texts)
