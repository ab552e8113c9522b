"""Models are downloaded where a recipe is submitted, and read without the Hub."""

from pathlib import Path
from typing import Any

import pytest

from tokenmill import storage
from tokenmill.executors.references.downloads import download_models
from tokenmill.executors.references.model_names import path_or_hub
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Job, Recipe
from tokenmill.run_folder.listing.locations import list_input

FILES = {
    "config.json": b"{}",
    "tokenizer.json": b"[]",
    "model.safetensors": b"weights",
    "pytorch_model.bin": b"again",
    "onnx/config.json": b"other",
}


@pytest.fixture(autouse=True)
def _empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))


def recipe_with(key: str) -> Recipe:
    job = Job(name="j", entry="any.run", inputs={key: "given"})
    return Recipe(name="r", inputs={"given": ("hf://team/small",)}, jobs=(job,))


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("model", {"config.json", "tokenizer.json", "model.safetensors"}),
        ("tokenizer", {"config.json", "tokenizer.json"}),
        ("documents", set()),
    ],
)
def test_hub_download_fetches_only_the_files_that_the_job_input_needs(
    tmp_path: Path, hub: Any, key: str, expected: set[str]
) -> None:
    root = f"hf://team/small@{hub.commit('team/small', FILES)}"
    download_models(recipe_with(key), str(tmp_path / "run"))
    assert {name for name in FILES if storage.cached_copy(f"{root}/{name}")} == expected


def test_downloaded_hub_model_is_read_from_the_cache_without_requests(
    tmp_path: Path, hub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = hub.commit("team/small", FILES)
    root = f"hf://team/small@{commit}"
    files = list_input("hf://team/small")
    download_models(recipe_with("model"), str(tmp_path / "run"))
    hub.requests.clear()
    assert [file.url for file in storage.list_files(root)] == [file.url for file in files]
    assert storage.read_bytes(f"{root}/model.safetensors") == b"weights"
    assert storage.exists(f"{root}/config.json")
    assert not storage.exists(f"{root}/model.safetensors.index.json")
    assert not hub.requests
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert (path_or_hub(root), path_or_hub("team/small")) == (root, "hf://team/small")


def test_model_is_not_downloaded_for_a_job_that_is_already_complete(tmp_path: Path, hub: Any) -> None:
    hub.commit("team/small", FILES)
    recipe = recipe_with("model")
    storage.write_atomic(lay_out(recipe, str(tmp_path / "run"))["j"].folder.at("manifest.json"), b"{}")
    download_models(recipe, str(tmp_path / "run"))
    assert not (tmp_path / "cache").exists()
