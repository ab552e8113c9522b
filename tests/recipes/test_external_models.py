"""External models where a recipe wants a checkpoint: a job imports them, and brings the tokenizer along."""

from pathlib import Path

import pytest

from tokenmill import recipes
from tokenmill.errors import ConfigError, InputError
from tokenmill.recipes.loading import load_recipe

IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Files with the names that matter; a plan reads no more of them."""
    monkeypatch.chdir(tmp_path)
    for name in ("model.gguf", "folder/config.json", "folder/model.safetensors", "folder/tokenizer.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x")
    for name in ("own/index.json", "own/00000.safetensors", "tokenizer.json", "items.jsonl"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x")
    return tmp_path


def loaded(*given: str) -> dict[str, tuple[str, dict[str, str]]]:
    """Job -> its entry and inputs, of the recipe that evaluates checkpoints."""
    overrides = [f"inputs.{text}" for text in (*given, "items=items.jsonl")]
    return {
        job.name: (job.entry, dict(job.inputs)) for job in recipes.load_recipe("evaluate", overrides).jobs
    }


@pytest.mark.parametrize("model", ["model.gguf", "folder"])
@pytest.mark.parametrize("tokenizer", ["", "the same"])
@pytest.mark.usefixtures("files")
def test_external_model_gets_an_import_job_that_also_supplies_its_tokenizer(
    model: str, tokenizer: str
) -> None:
    jobs = loaded(f"checkpoints={model}", *([f"tokenizer={model}"] if tokenizer else []))
    assert next(iter(jobs.items())) == ("import-checkpoints", (IMPORT, {"model": "checkpoints"}))
    read = jobs["evaluate"][1]
    assert read["checkpoint"] == "import-checkpoints.checkpoint"
    assert read["tokenizer"] == jobs["tables"][1]["tokenizer"] == "import-checkpoints.tokenizer"


@pytest.mark.parametrize(
    ("name", "given", "expected"),
    [
        ("evaluate", ["checkpoints=folder", "items=items.jsonl"], True),
        ("sft", ["model=folder", "conversations=items.jsonl"], False),
    ],
)
@pytest.mark.usefixtures("files")
def test_external_model_is_read_in_place_except_for_training(name, given, expected) -> None:
    recipe = load_recipe(name, [f"inputs.{text}" for text in given])
    assert recipe.jobs[0].config.get("in_place", False) == expected


@pytest.mark.usefixtures("files")
def test_explicit_tokenizer_overrides_that_of_an_imported_model() -> None:
    read = loaded("checkpoints=model.gguf", "tokenizer=tokenizer.json")["evaluate"][1]
    assert (read["checkpoint"], read["tokenizer"]) == ("import-checkpoints.checkpoint", "tokenizer")


@pytest.mark.usefixtures("files")
def test_native_checkpoint_gets_no_import_job_and_needs_a_tokenizer() -> None:
    assert "import-checkpoints" not in loaded("checkpoints=own", "tokenizer=tokenizer.json")
    with pytest.raises(ConfigError, match="'tokenizer' is not given"):
        loaded("checkpoints=own")
    with pytest.raises(InputError, match="does not exist"):
        loaded("checkpoints=nothing.gguf", "tokenizer=tokenizer.json")


@pytest.mark.usefixtures("files")
def test_external_model_listed_together_with_another_model_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"with other models[^$]*got: own, model\.gguf"):
        loaded("checkpoints=[own, model.gguf]")
