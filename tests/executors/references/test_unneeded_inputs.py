"""Tests that a recipe which is only validated or shown does not access the storage of its inputs."""

from unittest.mock import Mock

import pytest

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.values import Place
from tokenmill.executors.references.finder import HOME
from tokenmill.recipes.loading import find_recipe, load_for_estimate, load_recipe, recipe_of_values

pytestmark = pytest.mark.not_quick


@pytest.fixture
def store(monkeypatch):
    """Record each use of the file system behind ``memory://``."""
    opened = Mock(wraps=storage._filesystem)
    monkeypatch.setattr(storage, "_filesystem", opened)
    return opened


@pytest.mark.parametrize("name", sorted(path.stem for path in HOME.glob("configs/recipes/*.yaml")))
def test_loading_a_shipped_recipe_without_need_inputs_accesses_no_storage(store, name):
    inputs = yaml_values.load_yaml(find_recipe(name)).mapping.get("inputs", {})
    load_recipe(name, [f"inputs.{key}=memory://unneeded/{key}" for key in inputs], need_inputs=False)
    store.assert_not_called()


def test_loading_a_recipe_without_need_inputs_does_not_open_the_run_of_its_model(store):
    model = "memory://unneeded/run:train.checkpoint"
    load_recipe("sft", [f"inputs.model={model}"], need_inputs=False)
    merge = {
        "entry": "tokenmill.training.checkpointing.average.run",
        "inputs": {"a": "a", "b": "a"},
        "config": {"inputs": ["a", "b"], "config_from": "a"},
    }
    values = {"name": "r", "inputs": {"a": model}, "jobs": {"merge": merge}}
    recipe_of_values(yaml_values.Values(values, Place("r")), need_inputs=False)
    store.assert_not_called()


def test_recipe_loaded_for_an_estimate_detects_a_remote_model_to_import(tmp_path):
    model = f"memory:/{tmp_path}/model.gguf"
    storage.write_atomic(model, b"GGUF")
    assert load_for_estimate("sft", [f"inputs.model={model}"]).jobs[0].kind.role == "import"
