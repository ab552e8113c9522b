"""A model that is opened by its URL on the Hugging Face Hub, without an earlier download."""

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

from tokenmill.models.huggingface.convert import HfModel
from tokenmill.recipes.external_models import is_external


@pytest.mark.slow
def test_a_model_on_the_hub_is_downloaded_once(
    hub: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    folder = tmp_path / "tiny"
    sizes = {"vocab_size": 61, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
    torch.manual_seed(1)
    config = transformers.LlamaConfig(**sizes, num_attention_heads=4)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    hub.commit("someone/tiny", {path.name: path.read_bytes() for path in folder.iterdir()})
    assert is_external("hf://someone/tiny")
    wanted = dict(HfModel(str(folder)).tensors())
    for _ in range(2):
        found = dict(HfModel("hf://someone/tiny").tensors())
        assert found.keys() == wanted.keys()
        assert all(torch.equal(found[name], value) for name, value in wanted.items())
    sent = [each.path for each in hub.requests if (each.method, each.status) == ("GET", 200)]
    assert sum(path.endswith("/model.safetensors") for path in sent) == 1
