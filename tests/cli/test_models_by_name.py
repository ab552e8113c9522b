"""Every command loads a Hub model in the same way. The commands are tested against one mock Hub."""

import errno
import json
import os
import shutil
import socket
import time
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest
import safetensors.torch
import torch
from chat_models import TEMPLATES
from tools.lib.hub_benchmarks import publish_benchmark
from tools.lib.web_mock import Reply
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.cli import app
from tokenmill.executors.references.model_names import downloaded, open_hub_model, path_or_hub
from tokenmill.models import stored
from tokenmill.models.huggingface.dequantise import METHODS

COMMANDS = {
    "generate": "generate {model} the --max-new-tokens 1",
    "chat": "chat {model} --max-new-tokens 1",
    "serve": "serve {model} --port 0",
    "export": "export {model} out-{number}",
    "evaluate": "evaluate {model} --tasks piqa --shots 0 --limit 1 --executor local",
    "merge-adapter": "run merge-adapter --run-dir merged --set inputs.model={model} "
    "--set inputs.adapter=team/lora",
    "recipe": "run pretrained-only.yaml --run-dir imported --set inputs.model={model}",
}
PLANS = {
    "plan": "plan pretrained-only.yaml --run-dir imported --set inputs.model={model}",
    "dry-run": COMMANDS["merge-adapter"] + " --dry-run",
    "evaluate-dry-run": COMMANDS["evaluate"] + " --dry-run",
}
RECIPE = """
name: import
inputs: {model: null}
jobs:
  import:
    entry: tokenmill.training.checkpointing.pretrained.run_import
    inputs: {model: model}
    sharding: {mode: whole}
"""
SHARDS = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"]
UNUSED = dict.fromkeys(["consolidated.safetensors", "pytorch_model.bin", "onnx/model.onnx"], b"unused")
TENSOR = "model.layers.0.self_attn.q_proj.weight"
PIQA = [{"goal": f"Open door {n}", "sol1": "Push it", "sol2": "Eat it", "label": n % 2} for n in range(2)]


@pytest.fixture(scope="module")
def exported(trained_model, tmp_path_factory):
    """A folder with a model as a Hugging Face folder, and as a GGUF file."""
    folder = tmp_path_factory.mktemp("exported")
    shutil.copytree(Path(trained_model.checkpoint[0].url).parent, folder / "own/step")
    (folder / "own/tokenizer").mkdir()
    shutil.copy(trained_model.tokenizer[0].url, folder / "own/tokenizer")
    for name in ("plain", "model.gguf"):
        assert CliRunner().invoke(app, ["export", f"{folder}/own/step", f"{folder}/{name}"]).exit_code == 0
    (folder / "plain/chat_template.jinja").write_text(TEMPLATES["plain"])
    return folder


@pytest.fixture
def files(exported):
    """The model's repository: two shards with their index, and copies that nothing should fetch."""
    files = {path.name: path.read_bytes() for path in (exported / "plain").iterdir()}
    tensors = safetensors.torch.load(files.pop("model.safetensors"))
    places = {name: SHARDS[name != TENSOR] for name in tensors}
    for shard in SHARDS:
        files[shard] = safetensors.torch.save({key: tensors[key] for key in tensors if places[key] == shard})
    return files | UNUSED | {"model.safetensors.index.json": json.dumps({"weight_map": places}).encode()}


@pytest.fixture
def run(hub, files, waits, tmp_path, monkeypatch):
    """Return a function that runs a command as a new process would, and returns its messages."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    for name in ("HF_HUB_CACHE", "HF_ASSETS_CACHE"):  # tasks get the cache alone, and may not ask the Hub
        monkeypatch.setenv(name, str(tmp_path / name))
        monkeypatch.setattr(f"huggingface_hub.constants.{name}", str(tmp_path / name))
    for module in ("file_download", "utils._http"):
        monkeypatch.setattr(
            f"huggingface_hub.{module}.time", SimpleNamespace(**vars(time) | {"sleep": waits.append})
        )
    monkeypatch.setattr("tokenmill.cli.serve._run", lambda *_: None)
    Path("pretrained-only.yaml").write_text(RECIPE)
    publish_benchmark(hub, "piqa", PIQA, PIQA)
    hub.commit("team/lora", adapter_files(files))
    client = storage.web_client_of(os.getpid())

    def invoke(command, model="team/small", *, code=0):
        client.cached_commits.clear()
        line = (COMMANDS | PLANS)[command].format(model=model, number=len(list(Path().glob("out-*"))))
        done = CliRunner().invoke(app, line.split(), input="the cat\n")
        assert done.exit_code == code, done.output
        assert "unexpected" not in done.output
        return " ".join(done.stderr.split())

    return invoke


@pytest.mark.slow
@pytest.mark.parametrize("name", ["team/small", "hf://team/small", "https://huggingface.co/team/small"])
def test_recipe_accepts_the_implementation_suffix_after_any_form_of_hub_name(name, run, hub, files):
    hub.commit("team/small", files)
    run("recipe", f"{name}#implementation=transformers")
    (index,) = Path("imported").rglob("index.json")
    assert '"model.other.' in index.read_text()


def adapter_files(files):
    num_rows, num_columns = safetensors.torch.load(files[SHARDS[0]])[TENSOR].shape
    module = f"base_model.model.{TENSOR.removesuffix('.weight')}"
    factors = {"A": torch.ones(2, num_columns), "B": torch.zeros(num_rows, 2)}
    tensors = {f"{module}.lora_{side}.weight": value for side, value in factors.items()}
    options = {"peft_type": "LORA", "r": 2, "lora_alpha": 4, "base_model_name_or_path": "team/small"}
    return {
        "adapter_config.json": json.dumps(options).encode(),
        "adapter_model.safetensors": safetensors.torch.save(tensors),
    }


def transferred(hub, repository="team/small"):
    """Return the name of a file for each time that it was sent whole."""
    sent = [each for each in hub.requests if each.path.startswith(f"/cdn/{repository}/")]
    whole = [each for each in sent if (each.method, each.status) == ("GET", 200)]
    return sorted(each.path.partition("?")[0].split("/", 5)[5] for each in whole)


def is_weights(name):
    return name.endswith((".safetensors", ".bin", ".gguf"))


@pytest.mark.slow_except("generate")
@pytest.mark.parametrize("command", COMMANDS)
def test_hub_model_is_downloaded_once_and_then_used_from_cache_when_the_hub_fails(
    command, run, hub, files, monkeypatch, caplog
):
    commit = hub.commit("team/small", files)
    assert f"hf://team/small@{commit}" in run(command)
    jobs = sorted(Path().glob("**/jobs/*"))
    run("export" if command == "generate" else "generate")
    assert transferred(hub) == sorted(files.keys() - UNUSED.keys())
    assert "cached" not in caplog.text

    def check(cause):
        caplog.clear()
        assert f"hf://team/small@{commit}" in run(command)
        [note] = [
            line for line in caplog.messages if line.startswith("note: using the cached copy of team/small")
        ]
        assert commit in note
        assert cause in note
        assert sorted(Path().glob("**/jobs/*")) == jobs

    monkeypatch.setenv("HF_TOKEN", "hf_expired")
    check("it has expired")
    hub.fault = lambda path, first: Reply(503)
    check("unreachable")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    hub.requests.clear()
    check("HF_HUB_OFFLINE")
    assert not hub.requests


@pytest.mark.slow_except("generate", "plan", "evaluate-dry-run")
@pytest.mark.parametrize("command", COMMANDS | PLANS)
def test_unsupported_hub_model_is_rejected_before_its_weights_are_downloaded(command, run, hub, files):
    for change, expected in [
        ({"model_type": "llama99"}, "unknown family"),
        ({"quantization_config": {"quant_method": "modelopt"}}, "unknown quantisation method"),
    ]:
        config = json.dumps(json.loads(files["config.json"]) | change).encode()
        hub.commit("team/small", files | {"config.json": config})
        assert expected in run(command, code=1)
    header = b"GGUF" + bytes(28) + b"general.architecture\x08\0\0\0\x04" + bytes(7) + b"bert"
    hub.commit("team/small", {"small.gguf": header + bytes(2_000_000)})
    assert "unknown architecture" in run(command, code=1)
    hub.commit("team/small", {"small-Q4_0.gguf": header, "small-Q8_0.gguf": header})
    assert "/small-Q4_0.gguf" in run(command, code=1).partition("fix:")[2]
    assert not any(map(is_weights, transferred(hub)))
    assert max(each.num_bytes for each in hub.requests) < 200_000


def test_pre_download_check_lists_the_same_quantization_methods_as_the_loader():
    assert set(METHODS) == set(stored.QuantizationMethod)


@pytest.mark.parametrize("command", PLANS)
def test_plan_names_the_hub_commit_and_downloads_no_weights(command, run, hub, files):
    commit = hub.commit("team/small", files)
    label = "weights of small" if command == "evaluate-dry-run" else "inputs.model"
    assert f"{label}: hf://team/small@{commit}" in run(command)
    assert transferred(hub) == sorted(name for name in files.keys() - UNUSED.keys() if name not in SHARDS)


@pytest.mark.slow_except("generate", "recipe")
@pytest.mark.parametrize("command", COMMANDS)
def test_failed_model_download_reports_its_cause_and_a_fix(command, run, hub, files, monkeypatch):
    hub.commit("team/small", files)

    # The repository is gated.
    hub.gated.add("team/small")
    said = run(command, code=1)
    assert f"accept its terms at {hub.url}/team/small; hf auth login" in said
    hub.gated.clear()

    # The host that serves the weights cannot be reached.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # it does not listen, like a CDN behind a firewall
        host = f"127.0.0.1:{closed.getsockname()[1]}"
        blocked = Reply(302, {"Location": f"http://{host}/signed"})
        hub.fault = lambda path, first: blocked if path.endswith(SHARDS[0]) else None
        said = run(command, code=1)
    assert host in said
    assert "huggingface.co and hf.co, with all subdomains" in said
    hub.fault = lambda path, first: None

    # The transfer is cut short.
    hub.cut_bytes = 100
    said = run(command, code=1)
    assert "the download of the model failed" in said
    assert "run the same command again, which keeps" in said
    hub.cut_bytes = 0

    # The quota is exceeded, or the disk is full.
    def fill_disk(*_, **__):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    for target, replacement in [
        ("huggingface_hub.file_download.http_get", fill_disk),
        ("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, used=10**9, free=0)),
    ]:
        with monkeypatch.context() as patch:
            patch.setattr(target, replacement)
            said = run(command, code=1)
        assert "not enough disk space or quota" in said
        assert "export HF_HUB_CACHE=FOLDER" in said


def test_resumed_evaluation_downloads_its_pinned_commit_after_the_cache_was_cleared(run, hub, files):
    hub.commit("team/small", files)
    Path("piqa.jsonl").write_text(json.dumps(PIQA[0]))
    done = CliRunner().invoke(app, "run evaluate --model team/small --items piqa.jsonl --executor local")
    assert done.exit_code == 0, done.output
    [folder] = Path("runs").glob("*/jobs")
    [index] = folder.rglob("index.json")
    assert all(url.startswith("hf://team/small@") for url in json.loads(index.read_text())["sources"])
    shutil.rmtree("HF_HUB_CACHE")
    hub.commit("team/small", files | {SHARDS[0]: b"a later commit"})
    for job in folder.iterdir():
        if job not in index.parents:
            shutil.rmtree(job)
    done = CliRunner().invoke(app, ["resume", str(folder.parent)])
    assert done.exit_code == 0, done.output


def test_interrupted_download_of_a_new_commit_keeps_the_cached_commit_usable(run, hub, files):
    first = hub.commit("team/small", files)
    run("generate")
    second = hub.commit("team/small", files | {"README.md": b"New."})
    hub.fault = lambda path, _: Reply(403) if path.endswith(SHARDS[1]) else None
    run("generate", code=1)
    hub.fault = lambda path, _: Reply(503)
    assert f"weights: hf://team/small@{first}" in run("generate")
    hub.fault = lambda path, _: None
    assert f"weights: hf://team/small@{second}" in run("generate")


def test_tokenizer_only_download_of_a_new_commit_keeps_the_cached_commit_usable(run, hub, files, monkeypatch):
    first = hub.commit("team/small", files)
    run("generate")
    hub.commit("team/small", files | {"README.md": b"New."})
    open_hub_model("hf://team/small").download(has_weights=False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert f"weights: hf://team/small@{first}" in run("generate")


@pytest.mark.filterwarnings("ignore:Not enough free disk space")  # the mock's ETag is no hash of the content
def test_disk_space_check_ignores_weights_already_cached_from_another_commit(run, hub, files, monkeypatch):
    hub.commit("team/small", files)
    downloaded("hf://team/small")
    second = hub.commit("team/small", files | {"README.md": b"New."})
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=10**9, used=10**9, free=100))
    assert second in run("generate")


def test_run_started_offline_from_huggingface_hub_cache_keeps_its_jobs_when_online(
    run, hub, files, monkeypatch
):
    hub.commit("team/small", files)
    huggingface_hub.snapshot_download("team/small")
    with monkeypatch.context() as offline:
        offline.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        run("recipe")
    jobs = sorted(Path().glob("**/jobs/*"))
    run("recipe")
    assert sorted(Path().glob("**/jobs/*")) == jobs


@pytest.mark.slow_except("generate", "evaluate-dry-run")
@pytest.mark.parametrize("command", COMMANDS | PLANS)
def test_hub_adapter_loads_as_a_model_only_if_its_base_model_exists(command, run, hub, files):
    said = run(command, "team/lora", code=1)
    assert "the adapter's base model was not found" in said
    assert "merge-adapter --run-dir runs/merged --model BASE_MODEL --adapter" in said
    assert transferred(hub, "team/lora") == ["adapter_config.json"]
    hub.commit("team/small", files)
    run(command, "team/lora")
    assert list(filter(is_weights, transferred(hub))) == ([] if command in PLANS else SHARDS)


def test_lora_run_refers_to_its_hub_commit_and_downloads_it_again(run, hub, files):
    hub.commit("team/small", files)
    rows = [{"prompt": f"cat {number}", "completion": "sat"} for number in range(8)]
    Path("rows.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    line = "run sft --model team/small --data rows.jsonl --lora --steps 1 --executor local -o tuned"
    done = CliRunner().invoke(app, line.split())
    assert done.exit_code == 0, done.output
    [imported] = Path("tuned/jobs").glob("import-*/progress/imported/index.json")
    assert json.loads(imported.read_text())["sources"]
    run("export", "tuned")
    shutil.rmtree("HF_HUB_CACHE")
    hub.commit("team/small", files | {SHARDS[0]: b"other weights"})
    run("export", "tuned")
    first, second = (Path(f"out-{number}/model.safetensors").read_bytes() for number in range(2))
    assert first == second


def test_serve_on_slurm_downloads_the_model_before_submitting(run, hub, files, monkeypatch):
    commit = hub.commit("team/small", files)
    before_submission = []
    monkeypatch.setattr("tokenmill.cli.serve.submit", lambda *_: before_submission.extend(transferred(hub)))
    assert f"weights: hf://team/small@{commit}" in run("serve", "team/small --executor slurm --site example")
    assert set(SHARDS) < set(before_submission)


def test_pinned_commit_without_a_cached_listing_is_used_when_the_hub_fails(run, hub, files):
    commit = hub.commit("team/small", files)
    for name in files:
        huggingface_hub.hf_hub_download("team/small", name, revision=commit)
    hub.fault = lambda path, _: Reply(503)
    assert Path(downloaded(f"hf://team/small@{commit}")).name == commit
    assert f"weights: hf://team/small@{commit}" in run("generate", f"team/small@{commit}")


def test_one_failed_request_does_not_hide_the_weights_of_a_partly_cached_commit(run, hub, files):
    commit = hub.commit("team/small", files)
    huggingface_hub.hf_hub_download("team/small", "tokenizer.json", revision=commit)
    replies = iter([Reply(503)])
    hub.fault = lambda path, _: next(replies, None)
    assert set(SHARDS) < {Path(file.url).name for file in storage.list_files(f"hf://team/small@{commit}")}


def split_gguf(path, folder):
    """Return name -> content of the parts into which the package gguf splits a file."""
    gguf = pytest.importorskip("gguf")
    reader = gguf.GGUFReader(path)
    writer = gguf.GGUFWriter(folder / "small-Q8_0.gguf", "llama", split_max_tensors=len(reader.tensors) - 1)
    for key, field in reader.fields.items():
        if not key.startswith("GGUF.") and key != "general.architecture":
            writer.add_key_value(key, field.contents(), *field.types)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return {part.name: part.read_bytes() for part in folder.glob("small-Q8_0-*.gguf")}


def test_a_dry_run_of_an_evaluation_fetches_no_gguf_file(run, hub, exported):
    commit = hub.commit("team/small", {"small-Q8_0.gguf": (exported / "model.gguf").read_bytes()})
    assert f"@{commit}" in run("evaluate-dry-run", "team/small:Q8_0")
    assert transferred(hub) == []


@pytest.mark.slow_except("generate")
@pytest.mark.parametrize("command", [name for name in COMMANDS if name != "chat"])
def test_all_parts_of_the_chosen_gguf_quantization_are_downloaded_and_no_other_file(
    command, run, hub, exported, tmp_path, monkeypatch
):
    parts = {f"Q8_0/{name}": data for name, data in split_gguf(exported / "model.gguf", tmp_path).items()}
    commit = hub.commit("team/small", parts | {"small-Q4_0.gguf": b"unused", "README.md": b"A model."})
    assert f"@{commit}/Q8_0/small-Q8_0-00001-of-00002.gguf" in run(command, "team/small:Q8_0")
    assert transferred(hub) == sorted(parts)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert commit in run(command, "team/small:Q8_0")
    assert "HF_HUB_OFFLINE" in run(command, "team/small:Q4_0", code=1)


@pytest.mark.slow_except("generate")
@pytest.mark.parametrize("command", COMMANDS)
def test_non_finite_weights_and_git_lfs_pointers_are_reported_when_loading_a_model(command, run, hub, files):
    weight = safetensors.torch.load(files[SHARDS[0]])[TENSOR].clone()
    weight[0, :2] = torch.tensor([torch.nan, -torch.inf])
    hub.commit("team/small", files | {SHARDS[0]: safetensors.torch.save({TENSOR: weight})})
    said = run(command, code=1)
    assert TENSOR in said
    assert "1 NaN and 1 infinite" in said

    for folder in ("runs", "merged", "imported"):
        shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(downloaded(path_or_hub("team/small")), "clone")
    Path("clone", SHARDS[0]).write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 9\n")
    assert "clone && git lfs install && git lfs pull" in run(command, "clone", code=1)
