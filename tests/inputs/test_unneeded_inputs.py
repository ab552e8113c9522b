"""A recipe that is only checked or shown reaches no store."""

from unittest.mock import Mock

import pytest

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.inputs.finder import HOME
from tokenmill.recipes.loading import find_recipe, load_for_estimate, load_recipe, recipe_of_values

pytestmark = pytest.mark.not_quick


@pytest.fixture
def store(monkeypatch):
    """Record each use of the file system behind ``memory://``."""
    opened = Mock(wraps=storage._filesystem)
    monkeypatch.setattr(storage, "_filesystem", opened)
    return opened


@pytest.mark.parametrize("name", sorted(path.stem for path in HOME.glob("configs/recipes/*.yaml")))
def test_no_input_of_a_shipped_recipe_is_listed(store, name):
    inputs = yaml_values.load_yaml(find_recipe(name)).mapping.get("inputs", {})
    load_recipe(name, [f"inputs.{key}=memory://unneeded/{key}" for key in inputs], need_inputs=False)
    store.assert_not_called()


def test_no_run_is_asked_for_the_tokenizer_of_its_model(store):
    model = "memory://unneeded/run:train.checkpoint"
    load_recipe("sft", [f"inputs.model={model}"], need_inputs=False)
    merge = {
        "entry": "tokenmill.training.checkpointing.average.run",
        "inputs": {"a": "a", "b": "a"},
        "config": {"inputs": ["a", "b"], "config_from": "a"},
    }
    values = {"name": "r", "inputs": {"a": model}, "jobs": {"merge": merge}}
    recipe_of_values(yaml_values.Values(values, yaml_values.Place("r")), need_inputs=False)
    store.assert_not_called()


def test_an_estimate_finds_a_remote_model(tmp_path):
    model = f"memory:/{tmp_path}/model.gguf"
    storage.write_atomic(model, b"GGUF")
    assert load_for_estimate("sft", [f"inputs.model={model}"]).jobs[0].kind.role == "import"
