"""``tokenmill export`` for other people and programs: the card, Ollama, K-quants and the Hub."""

import json
import os
import shutil
import signal
import sys
import tempfile
from dataclasses import replace

import huggingface_hub
import jinja2
import pytest
import torch
import transformers
from tools.lib.alignment_jobs import write_model
from tools.lib.hub_uploads import WritableHub
from tools.lib.web_mock import Reply
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.inference.quantization.kept_answers import describe_kept_answers
from tokenmill.inference.resolving import tokenizer_of
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.gguf.reader import GgufModel
from tokenmill.models.tuning import Tuning
from tokenmill.tokens.prompts import prompt_ids
from tokenmill.training.checkpointing.importing import write_checkpoint
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY

# huggingface_hub calls its HTTP client in a deprecated way.
pytestmark = pytest.mark.filterwarnings("ignore:Use .content=:DeprecationWarning")
COMMIT = "a" * 40
TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content | trim }}\n{% endfor %}assistant:"
TUNING = {
    "method": "sft",
    "base": {"name": "team/small", "revision": COMMIT},
    "data": ["/home/ada/<b>rows.csv"],
    "num_rows": 1200,
    "options": {"learning_rate": 1e-4, "lora": None},
    "system_prompt": "Private prompt.",
    "chat_template_kwargs": {},
    "verdict": "The model got better.",
    "heldout": {"metric": "loss", "before": 2.5, "after": 1.25, "interval": [-1.5, -1.0], "num_rows": 40},
    "examples": [
        {"prompt": "Private question", "prompt_ids": [5], "expected": "a", "before": "b", "after": "a"}
    ],
}


def invoke(*words, code=0):
    done = CliRunner().invoke(app, list(map(str, words)))
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return " ".join(done.output.split())


def write_tuned(folder, tuning):
    write_model(folder)
    opened = tensor_files.open_folder(str(folder / "model"))
    state = replace(opened.state, extra=opened.state.extra | {"tuning": tuning, CHANGE_KEY: 1.0})
    weights = ((name, opened.read(name)) for name in sorted(opened.names))
    write_checkpoint(str(folder / "checkpoint"), weights, state, 1 << 30)
    (folder / "tokenizer").mkdir()
    shutil.copy(folder / "tokenizer.json", folder / "tokenizer")
    (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE}))
    return folder / "checkpoint"


@pytest.fixture(scope="module")
def tuned(tmp_path_factory):
    return write_tuned(tmp_path_factory.mktemp("tuned"), TUNING)


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    return tmp_path / "tmp"


@pytest.fixture
def writable(hub, tmp_path, monkeypatch):
    with WritableHub(tmp_path / "writable") as mock:
        mock.token = "right"
        monkeypatch.setenv("HF_TOKEN", mock.token)
        settings = {"ENDPOINT": mock.url, "HF_HUB_DISABLE_XET": True, "HF_HUB_DISABLE_TELEMETRY": True}
        settings["HUGGINGFACE_CO_URL_TEMPLATE"] = mock.url + "/{repo_id}/resolve/{revision}/{filename}"
        for name, value in settings.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{name}", value)
        yield mock


def test_model_card_has_base_model_licence_and_results_but_no_private_data(tuned, tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    invoke("export", tuned, tmp_path / "unknown")
    assert "Licence of the base model: not known" in (tmp_path / "unknown/README.md").read_text()
    snapshot = tmp_path / "cache/models--team--small/snapshots" / COMMIT
    snapshot.mkdir(parents=True)
    (snapshot / "README.md").write_text(
        "---\nlicense: other\nlicense_name: own\nlicense_link: LICENSE\n---\n"
    )
    invoke("export", tuned, tmp_path / "out")
    card = huggingface_hub.ModelCard.load(tmp_path / "out/README.md")
    assert (card.data.base_model, card.data.license, card.data.license_name) == ("team/small", "other", "own")
    assert card.data.license_link.endswith(f"/team/small/blob/{COMMIT}/LICENSE")
    for text in (r"Data: \<b\>rows.csv", "1,200", "| learning_rate | 0.0001 |", "got better", "@software"):
        assert text in card.text
    assert "2.5 before, 1.25 after; rows: 40; interval of the change: -1.5 to -1." in card.text
    assert "Private" not in card.content
    assert "a system prompt, which its chat template applies by default" in card.text
    assert "/home" not in card.content


def test_model_card_for_a_local_base_model_has_its_licence_but_not_its_path(tmp_path):
    (tmp_path / "README.md").write_text("---\nlicense: mit\n---\n")
    invoke("export", write_tuned(tmp_path, {"base": {"name": str(tmp_path)}}), tmp_path / "out")
    card = huggingface_hub.ModelCard.load(tmp_path / "out/README.md")
    assert (card.data.base_model, card.data.license) == (None, "mit")
    assert str(tmp_path.parent) not in card.content


def test_ollama_export_writes_a_modelfile_with_the_system_prompt_and_a_gguf_file(tuned, tmp_path):
    said = invoke("export", tuned, tmp_path, "--format", "ollama")
    assert f"ollama create my-model -f {tmp_path}/Modelfile" in said
    assert "warning: Ollama keeps white space" in said
    assert sorted(os.listdir(tmp_path)) == ["Modelfile", "README.md", "model.gguf"]
    assert 'SYSTEM """Private prompt."""' in (tmp_path / "Modelfile").read_text()
    assert GgufModel(f"{tmp_path}/model.gguf").metadata["general.name"] == "small sft"


def test_hub_upload_warns_if_the_system_prompt_is_unrecorded_or_would_be_published(tuned, tmp_path, writable):
    said = invoke("export", write_tuned(tmp_path, {}), "hf://me/old", "--format", "ollama")
    assert "warning: The system prompt used in training is not recorded" in said
    assert "warning: The chat template options used in training" in said
    assert "can read the repository" not in said
    said = invoke("export", tuned, "hf://me/new", "--format", "ollama")
    assert "can read the repository" in said
    assert "not recorded" not in said


def test_gguf_omits_a_model_name_that_would_change_llama_cpp_tokenization(tuned, tmp_path):
    invoke("export", tuned, tmp_path / "taught-by-Phi-3.gguf")
    assert "general.name" not in GgufModel(f"{tmp_path}/taught-by-Phi-3.gguf").metadata


def test_uploaded_adapter_contains_no_local_paths(tuned, tmp_path, writable):
    adapter = tmp_path / "adapter"
    adapter.mkdir()
    (adapter / "adapter_model.safetensors").write_bytes(b"\2" + bytes(7) + b"{}")
    (adapter / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": "/home/ada/small"}))
    tokenizer = tuned.parent / "tokenizer.json"
    invoke("export", adapter, "hf://me/lora", "--format", "adapter", "--tokenizer", tokenizer)
    files = writable.files("me/lora")
    assert b"Base model: small" in files["README.md"]
    assert not any(b"/home" in data for data in files.values())


def test_quantized_export_reports_how_many_sample_answers_are_unchanged(tuned, tmp_path):
    said = invoke("export", tuned, tmp_path / "a.gguf", "--dtype", "q8_0")
    assert "Of 1 held-out questions, the file answers 0 word for word" in said
    options = ["--system", "Private prompt.", "--temperature", 0, "--max-new-tokens", 2, "--quiet"]
    answer = (
        CliRunner().invoke(app, ["chat", f"{tmp_path}/a.gguf", *map(str, options)], input="the cat").stdout
    )
    assert answer.strip()
    cut = f"{answer.strip()} …"
    chat = [{"role": "system", "content": "Private prompt."}, {"role": "user", "content": "the cat"}]
    ids = prompt_ids(tokenizer_of(str(tuned), "tuned"), chat)
    sampled = {"prompt": "… cat", "expected": cut, "before": "x", "after": cut}
    kept = sampled | {"prompt_ids": ids}
    undone = kept | {"expected": "x", "before": cut, "after": "x"}
    path = f"{tmp_path}/a.gguf"
    assert describe_kept_answers(path, Tuning(examples=(kept,))).are_all_kept
    said, are_all_kept = describe_kept_answers(path, Tuning(examples=(kept, kept, undone, sampled)))
    assert not are_all_kept
    assert (
        "answers 2 word for word as the fine-tuned model did, 1 as the model did before fine-tuning" in said
    )
    assert "2 of the expected answers; the fine-tuned model gave 3." in said
    assert "and 0 differently from both" in said


def install_quantizer(folder, monkeypatch, code):
    path = folder / "llama-quantize"
    path.write_text(f"#!{sys.executable} -S\nimport shutil, sys\n{code}\n")
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(folder))


def test_k_quant_export_runs_the_llama_cpp_quantizer_and_reports_its_errors(
    tuned, tmp_path, monkeypatch, temporary
):
    words = ["export", tuned, tmp_path / "a.gguf", "--dtype", "q4_k_m"]
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "conda install -c conda-forge llama.cpp" in invoke(*words, code=1)
    install_quantizer(tmp_path, monkeypatch, "sys.exit('disk full')")
    assert "exit code 1: disk full" in invoke(*words, code=1)
    install_quantizer(
        tmp_path, monkeypatch, "assert sys.argv[3] == 'Q4_K_M'; shutil.copyfile(*sys.argv[1:3])"
    )
    assert "Rounding to q4_k_m changes the weights by 0% of" in invoke(*words)
    assert "fix: --format=gguf" in invoke("export", tuned, tmp_path / "b", "--dtype", "q4_k_m", code=1)
    assert not os.listdir(temporary)


def test_sigterm_during_gguf_export_leaves_no_partial_or_temporary_file(
    tuned, tmp_path, monkeypatch, temporary
):
    def terminate(*_):
        assert not list(temporary.rglob("*.gguf"))  # so neither does SIGKILL
        signal.raise_signal(signal.SIGTERM)

    invoke("export", tuned, tmp_path / "folder")
    monkeypatch.setattr("tokenmill.training.checkpointing.gguf_export.shutil.copyfileobj", terminate)
    invoke("export", tmp_path / "folder", tmp_path / "a.gguf", code=130)
    assert not os.listdir(temporary)
    assert not (tmp_path / "a.gguf").exists()


def test_hub_upload_is_private_resumes_after_failure_and_loads_in_transformers(
    tuned, tmp_path, writable, monkeypatch, temporary
):
    sent = []
    receive = writable.receive

    def receive_all_but_the_first_commit(target, headers, body):
        sent.append(target)
        if "/commit/" in target and sent.count(target) == 1:
            return Reply(500)
        return receive(target, headers, body)

    # The first commit fails. The repeated command does not send the weights again.
    monkeypatch.setattr(writable, "receive", receive_all_but_the_first_commit)
    assert "repeat the command" in invoke("export", tuned, "hf://me/mine", code=1)
    invoke("export", tuned, "hf://me/mine")
    assert sum(target.startswith("/lfs/") for target in sent) == 1
    assert writable.created == {"me/mine": True}
    assert not os.listdir(temporary)

    # The uploaded model has its card, and transformers loads it.
    folder = huggingface_hub.snapshot_download("me/mine", cache_dir=tmp_path / "cache")
    card = huggingface_hub.ModelCard.load(f"{folder}/README.md")
    assert card.data.base_model == "team/small"
    assert 'pipeline("text-generation", "me/mine")' in card.text
    model = transformers.AutoModelForCausalLM.from_pretrained("me/mine", cache_dir=tmp_path / "cache")
    embedding = tensor_files.open_folder(str(tuned)).read("model.embed.weight")
    assert torch.equal(model.get_input_embeddings().weight, embedding)

    # A further export to the same repository is refused.
    assert "does not overwrite" in invoke("export", tuned, "hf://me/mine", code=1)


def test_upload_to_a_public_repository_requires_the_public_flag(tuned, tmp_path, writable):
    huggingface_hub.HfApi().create_repo("me/open", private=False)
    assert "exists, and is public" in invoke("export", tuned, "hf://me/open", code=1)
    invoke("export", tuned, "hf://me/open", "--public", "--format", "gguf")
    assert set(writable.files("me/open")) == {".gitattributes", "README.md", "open.gguf"}
    assert "not the name of a model" in invoke("export", tuned, "hf://datasets/me/web", code=1)
    assert "only to an upload to the Hub" in invoke("export", tuned, tmp_path / "a", "--public", code=1)
    assert "--format=gguf" in invoke("export", tuned, "hf://me/other", "--dtype", "q8_0", code=1)
    writable.token = "another"
    assert "hf auth login" in invoke("export", tuned, "hf://me/other", code=1)
    assert writable.created == {"me/open": False}


@pytest.mark.parametrize(
    ("flags", "is_published", "said"),
    [
        ("", True, "can read the repository"),
        ("--public --format ollama", False, "left out of a public upload"),
        ("--public --trained-prompt --format gguf", True, "can read the repository"),
        ("--no-trained-prompt --format ollama", False, ""),
    ],
)
def test_hub_upload_always_reports_whether_the_system_prompt_is_included(
    tuned, writable, flags, is_published, said
):
    assert said in invoke("export", tuned, "hf://me/mine", *flags.split())
    assert any(b"Private prompt" in data for data in writable.files("me/mine").values()) == is_published
    card = writable.files("me/mine")["README.md"]
    assert b"Private" not in card
    assert (b"which this export leaves out" in card) != is_published


@pytest.mark.slow_except("folder")
@pytest.mark.parametrize("kind", ["folder", "gguf"])
def test_public_upload_omits_the_system_prompt_or_fails_if_the_template_was_edited(
    tuned, writable, tmp_path, kind
):
    said = invoke("export", tuned, tmp_path / "out", "--quiet")
    words = ("export", tmp_path / "out", "--format", kind)
    invoke(*words, "hf://me/plain", "--public")
    assert not any(b"Private" in data for data in writable.files("me/plain").values())
    template = json.loads((tmp_path / "out/tokenizer_config.json").read_text())["chat_template"]
    (tmp_path / "out/chat_template.jinja").write_text("{# My note. #}\n" + template)
    for more in (("hf://me/open", "--public"), (tmp_path / "again", "--no-trained-prompt")):
        assert "cannot be removed from the export" in invoke(*words, *more, code=1)
    assert not any(b"Private" in data for data in writable.files("me/open").values())
    assert "can read the repository" in invoke(*words, "hf://me/open", "--public", "--trained-prompt")
    assert "Private prompt" in said


def test_an_upload_has_the_files_that_ollama_reads_from_the_hub(tuned, writable):
    invoke("export", tuned, "hf://me/mine", "--format", "ollama")
    files = writable.files("me/mine")
    assert files["system"] == b"Private prompt."
    assert b'TEMPLATE """' + files["template"] + b'"""' in files["Modelfile"]
    assert json.loads(files["params"]) == {"stop": ["<|endoftext|>"], "repeat_penalty": 1}


def test_gguf_chat_template_keeps_its_defaults_when_llama_cpp_passes_other_values(tmp_path):
    model = write_tuned(tmp_path, TUNING)
    template = TEMPLATE + "{% if not enable_thinking %}<think></think>{% endif %}{{ date_string or 'May' }}"
    (tmp_path / "tokenizer/chat_template.jinja").write_text(template)
    said = invoke("export", model, tmp_path / "out", "--format", "ollama")
    assert "removes. Ollama 0.30 and later do not have this limit." in said
    exported = jinja2.Template(GgufModel(f"{tmp_path}/out/model.gguf").metadata["tokenizer.chat_template"])
    server = {"enable_thinking": True, "date_string": "today", "strftime_now": lambda _: "today"}
    prompt = exported.render(messages=[{"role": "user", "content": "Hi"}], **server)
    assert prompt == "system: Private prompt.\nuser: Hi\nassistant:<think></think>May"


def test_gguf_export_warns_where_llama_cpp_would_build_a_different_prompt(tmp_path):
    model = write_tuned(tmp_path, TUNING | {"system_prompt": "Stop at <|endoftext|>."})
    config = {"bos_token": "<|endoftext|>", "add_bos_token": True}
    config["chat_template"] = TEMPLATE + "{{ preserve_thinking }}"
    (tmp_path / "tokenizer/tokenizer_config.json").write_text(json.dumps(config))
    said = invoke("export", model, tmp_path / "a.gguf")
    for text in ("llama.cpp begins every prompt", "--no-reasoning-preserve", "text of a special token"):
        assert text in said


@pytest.mark.parametrize(
    ("figures", "is_other"), [("2.5 to 1.25 on", False), ("100 to 50 of", False), ("3 to 9 of", True)]
)
def test_model_card_does_not_repeat_heldout_figures_already_in_the_verdict(tmp_path, figures, is_other):
    tuning = TUNING | {"outcome": "better", "verdict": f"It went from {figures} 40 rows."}
    invoke("export", write_tuned(tmp_path, tuning), tmp_path / "out")
    assert ("2.5 before" in (tmp_path / "out/README.md").read_text()) == is_other
