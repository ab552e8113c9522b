"""OWNER/NAME is a path if there is one, else a repository of the Hub."""

import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from tools.lib.web_mock import Reply

from tokenmill import recipes
from tokenmill.errors import InputError
from tokenmill.executors.references.model_names import downloaded, path_or_hub

FILES = {"config.json": b"{}", "model.safetensors": b"weights", "tokenizer.json": b"{}"}


@pytest.fixture(autouse=True)
def _empty_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))


def test_local_path_takes_precedence_over_a_hub_repository_of_the_same_name(hub: Any) -> None:
    commit = hub.commit("team/llama", FILES)
    for name in ("team/llama", f"team/llama@{commit}", "team/llama/small/q4.gguf"):
        assert path_or_hub(name) == f"hf://{name}"
    hub.requests.clear()
    Path("team/llama").mkdir(parents=True)
    for text in (
        "team/llama",
        "./a/b",
        "../b",
        "/a/b",
        "~/b",
        "a/b/",
        "a/b/c",
        "a/*",
        "a/b.json",
        "s3://a/b",
    ):
        assert path_or_hub(text) == text
    assert not hub.requests


def test_pasted_hub_urls_and_quantization_suffixes_resolve_to_hf_paths(hub: Any) -> None:
    names = ["m-Q4_K.gguf", "m-Q4_K_M.gguf", "m.f16.gguf", "m-bf16.gguf", "mmproj-f16.gguf"]
    names += [f"Q8_0/m-Q8_0-0000{part}-of-00002.gguf" for part in (1, 2)]
    commit = hub.commit("team/m", dict.fromkeys(names, b"GGUF"))
    for text, path in {
        "hf.co/team/m": "",
        "https://huggingface.co/team/m/?library=transformers": "",
        f"https://huggingface.co/team/m/tree/{commit}": f"@{commit}",
        "https://huggingface.co/team/m/blob/main/m-Q4_K.gguf": "/m-Q4_K.gguf",
        "team/m:q4_k": "/m-Q4_K.gguf",
        "hf.co/team/m:F16": "/m.f16.gguf",
        "team/m:Q8_0": "/Q8_0/m-Q8_0-00001-of-00002.gguf",
    }.items():
        assert path_or_hub(text) == f"hf://team/m{path}"
    with pytest.raises(InputError, match=r"no GGUF file of this(.|\n)*such as team/m/"):
        path_or_hub("team/m:Q2_K")
    for text in ("runs/a:sft", "https://huggingface.co/team/m/resolve/main/m-Q4_K.gguf"):
        assert path_or_hub(text) == text


def test_model_name_without_an_owner_resolves_only_through_a_hub_redirect(hub: Any) -> None:
    with pytest.raises(InputError, match="model's owner: OWNER/NAME"):
        path_or_hub("gpt2")
    replies = {
        "/api/models/gpt2/revision/main": Reply(307, {"Location": "/api/models/team/gpt2/revision/main"})
    }
    hub.fault = lambda path, first: replies.get(path)
    hub.commit("team/gpt2", FILES)
    assert path_or_hub("gpt2") == "hf://team/gpt2"
    downloaded("hf://team/gpt2")
    hub.fault = lambda path, first: Reply(503)
    assert path_or_hub("gpt2") == "hf://team/gpt2"


@pytest.mark.parametrize(
    ("reply", "got"),
    [
        (None, "no such model exists, or it is private"),
        (Reply(404), "no such model"),
        (Reply(503), "is unreachable: 503"),
        (Reply(200, body=b"<html>"), "not JSON"),
    ],
)
def test_model_not_found_error_names_the_local_path_and_the_hub_after_one_request(
    hub: Any, reply: Reply | None, got: str
) -> None:
    hub.fault = lambda path, first: reply
    with pytest.raises(InputError, match="no model was found") as caught:
        path_or_hub("team/mnie")
    assert caught.value.expected == f"the path {Path.cwd()}/team/mnie, or team/mnie on the Hugging Face Hub"
    assert got in caught.value.got
    assert len(hub.requests) == 1


def test_model_lookup_times_out_when_the_hub_does_not_respond(
    hub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_over = threading.Event()
    monkeypatch.setattr("tokenmill.storage.hub.HubStore.model_name", lambda *_: is_over.wait())
    monkeypatch.setattr("tokenmill.storage.hub._LOOKUP_SECONDS", 0.01)
    with pytest.raises(InputError, match="no such path, and the Hub did not answer"):
        path_or_hub("team/mnie")
    is_over.set()


def test_model_name_resolves_to_the_local_hub_cache_when_offline(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"HF_HUB_OFFLINE(.|\n)*hf download team/llama"):
        path_or_hub("team/llama")
    top = tmp_path / "cache/models--team--llama"
    for name, text in {"refs/main": "a" * 40, f"snapshots/{'a' * 40}/config.json": "{}"}.items():
        (top / name).parent.mkdir(parents=True)
        (top / name).write_text(text)
    assert path_or_hub("team/llama") == f"{top}/snapshots/{'a' * 40}"


def test_model_lookup_without_huggingface_hub_installed_names_the_missing_extra(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "huggingface_hub.constants", None)
    with pytest.raises(InputError, match=r"no such path(.|\n)*not installed(.|\n)*remote"):
        path_or_hub("team/mnie")


@pytest.mark.not_quick
def test_recipe_model_and_tokenizer_inputs_accept_hub_repository_names(hub: Any) -> None:
    hub.commit("team/llama", FILES)
    Path("text.jsonl").write_text('{"text": "a"}\n')
    Path("piqa.jsonl").write_text('{"goal": "a", "sol1": "b", "sol2": "c", "label": 0}\n')
    for recipe, name, others in [
        ("tokens", "tokenizer", ["inputs.documents=text.jsonl"]),
        ("pretrained", "model", []),
        ("evaluate", "checkpoints", ["inputs.items=piqa.jsonl"]),
    ]:
        found = recipes.load_recipe(recipe, [f"inputs.{name}=team/llama", *others])
        assert found == recipes.load_recipe(recipe, [f"inputs.{name}=hf://team/llama", *others])
        with pytest.raises(InputError, match=rf"'{name}' does not exist(.|\n)*team/lama on the Hugging"):
            recipes.load_recipe(recipe, [f"inputs.{name}=team/lama", *others])
    with pytest.raises(InputError, match=r"(?s)'documents' does not exist.*no such data set"):
        recipes.load_recipe("tokens", ["inputs.documents=team/llama"])
    hub.requests.clear()
    recipes.load_recipe("pretrained", ["inputs.model=team/llama"], need_inputs=False)
    assert not hub.requests


@pytest.mark.parametrize("text", ["runs/sft", "checkpoints/last"])
def test_missing_run_folder_path_is_not_looked_up_on_the_hub(hub: Any, text: str) -> None:
    hub.commit(text, FILES)
    with pytest.raises(InputError, match=rf"(?s)no model was found.*{Path.cwd()}/{text}"):
        path_or_hub(text)
    assert not hub.requests
    assert path_or_hub(f"hf.co/{text}") == f"hf://{text}"
