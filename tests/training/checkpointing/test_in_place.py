"""An in-place import reads the same weights as a copy, and refuses a source file that has changed."""

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import safetensors
import torch
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.api.passes.commands import list_source_problems
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.errors import IdentityError, InputError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.sources import STAMPS_NAME
from tokenmill.models.huggingface.convert import HfModel, hf_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.jobs.job import Job, Piece, Recipe, Shard, Sharding, Task
from tokenmill.tokens.tokenizer import train
from tokenmill.training.checkpointing import importing
from tokenmill.training.checkpointing.pretrained import run_import
from tokenmill.training.checkpointing.pretrained_config import ModelImportConfig

IN_PLACE = ModelImportConfig(in_place=True)
EMBEDDING = "model.embed.weight"


@pytest.fixture
def source(tmp_path):
    config = preset("test", 300)
    values = Transformer(config).state_dict()
    folder = tmp_path / "home" / "model"
    folder.mkdir(parents=True)
    for name, data in hf_files(config, values.__getitem__, seq_len=77, dtype=torch.bfloat16):
        (folder / name).write_bytes(data)
    return folder / "model.safetensors"


def imported(source, name="job", config=IN_PLACE):
    pieces = tuple(
        Piece(url=str(path), name=path.name, file_index=0, start=0, end=0, num_bytes=0)
        for path in source.parent.iterdir()
    )
    folder = source.parents[1] / name
    shard = Shard(index=0, inputs={"model": pieces})
    run_import(
        config,
        Task(job=Job(name="job", entry="x.y"), shard=shard, num_shards=1, attempt="a", job_url=str(folder)),
    )
    return folder / "progress" / "imported"


def read(folder):
    return tensor_files.open_folder(str(folder)).tensors()


def overwrite(path: Path) -> None:
    """Change one weight, and keep the size and the time of modification."""
    status = path.stat()
    data = bytearray(path.read_bytes())
    data[-2] ^= 1
    while path.stat().st_ctime_ns == status.st_ctime_ns:
        with path.open("r+b") as file:
            file.write(data)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_in_place_import_reads_same_weights_as_copy_without_rehashing(source, dtype, monkeypatch):
    copy = imported(source, "copy", ModelImportConfig(dtype=dtype))
    folder = imported(source, config=replace(IN_PLACE, dtype=dtype))
    monkeypatch.delattr(storage, "sha256_of")
    torch.testing.assert_close(read(folder), read(copy), rtol=0, atol=0)
    assert sum(path.stat().st_size for path in folder.glob("*.safetensors")) < source.stat().st_size / 20
    source.unlink()
    assert read(copy)


def test_in_place_import_refuses_changed_source_file_until_it_is_restored(source):
    folder = imported(source)
    original = source.read_bytes()
    opened = tensor_files.open_folder(str(folder))
    before = opened.read(EMBEDDING)
    overwrite(source)
    for call in (lambda: opened.read(EMBEDDING), lambda: read(folder), opened.verify):
        with pytest.raises(IdentityError, match="has changed"):
            call()
    source.unlink()
    with pytest.raises(InputError, match="is missing"):
        read(folder)
    source.write_bytes(original)
    assert torch.equal(read(folder)["embed.weight"], before)
    assert (imported(source, "again") / "index.json").read_bytes() == (folder / "index.json").read_bytes()


def test_verify_reports_changed_or_missing_source_of_in_place_import(source, tmp_path):
    entry, whole = f"{run_import.__module__}.run_import", Sharding(mode="whole")
    job = Job(name="job", entry=entry, config={"in_place": True}, inputs={"model": "model"}, sharding=whole)
    run = str(tmp_path / "run")
    run_recipe(Recipe(name="a", inputs={"model": (str(source.parent),)}, jobs=(job,)), run, LocalExecutor())
    assert not list_source_problems(run)
    for change, words in ((overwrite, "has changed"), (Path.unlink, "is missing")):
        change(source)
        [problem] = list_source_problems(run)
        assert problem.endswith(f"{words}: {source}")
    result = CliRunner().invoke(app, ["verify", run])
    assert (result.exit_code, problem in result.stdout) == (1, True)


def test_source_file_changed_during_in_place_import_is_refused(source, monkeypatch):
    monkeypatch.setattr(importing._Progress, "finish", lambda _: overwrite(source))
    with pytest.raises(IdentityError, match="has changed"):
        imported(source)


@pytest.mark.parametrize("content", [None, "{", "[]", "{}"])
def test_in_place_import_falls_back_to_checksum_without_usable_file_stamps(source, content):
    folder = imported(source)
    (folder / STAMPS_NAME).unlink()
    if content:
        (folder / STAMPS_NAME).write_text(content)
    assert read(folder)
    overwrite(source)
    with pytest.raises(IdentityError):
        read(folder)


def test_in_place_import_survives_moving_run_and_model_together(source, tmp_path):
    folder = imported(source).relative_to(tmp_path / "home")
    shutil.move(tmp_path / "home", tmp_path / "moved")
    assert read(tmp_path / "moved" / folder)


def test_compact_import_gives_same_checkpoint_as_converting_through_float32(source, tmp_path):
    folder = imported(source, config=ModelImportConfig(shard_bytes=50_000))
    wide = ((f"model.{name}", value.float()) for name, value in HfModel(str(source.parent)).tensors())
    state = tensor_files.open_folder(str(folder)).state
    importing.write_checkpoint(str(tmp_path / "wide"), wide, state, 50_000, is_compact=True)
    assert (folder / "index.json").read_bytes() == (tmp_path / "wide/index.json").read_bytes()


def test_hf_model_opens_safetensors_file_once_for_all_tensors(source, monkeypatch):
    model = HfModel(str(source.parent))
    opened = []
    real = safetensors.safe_open
    monkeypatch.setattr(
        safetensors, "safe_open", lambda path, **more: opened.append(path) or real(path, **more)
    )
    dict(model.tensors())["embed.weight"].zero_()
    assert len(opened) == 1
    assert dict(model.tensors())["embed.weight"].any()


def run_python(code: str, folder: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, check=False
    )
    assert not done.returncode, done.stdout + done.stderr


@pytest.mark.slow_except("evaluate --items rows.jsonl")
@pytest.mark.not_quick
@pytest.mark.parametrize(
    "words", ["evaluate --items rows.jsonl", "sft --data rows.jsonl --chat-template plain"]
)
def test_planning_with_an_external_model_does_not_import_torch(source, words):
    source.with_name("tokenizer.json").write_bytes(train(["the cat sat"], vocab_size=300).data)
    row = '{"id": "1", "query": "a", "choices": ["b", "c"], "gold": 0, "prompt": "a", "completion": "b"}\n'
    (source.parents[1] / "rows.jsonl").write_text(row)
    code = f"""
import os, runpy, sys
sys.addaudithook(lambda event, values: event == "import" and values[0] == "torch" and os._exit(9))
sys.argv[1:] = "plan {words} --model ./model".split()
runpy.run_module("tokenmill.cli", run_name="__main__")
"""
    run_python(code, source.parents[1])


@pytest.mark.not_quick
def test_materializing_meta_device_model_imports_neither_sympy_nor_dynamo(tmp_path):
    code = """
import sys, torch
from tokenmill.models.parameters import allocate, fill_buffers
known = set(sys.modules)
layer = torch.nn.Module()
layer.weight = torch.nn.Parameter(torch.empty(2, 3, device="meta"))
layer.register_buffer("count", torch.empty(3, device="meta"))
fill_buffers(layer, torch.device("cpu"))
allocate(layer, torch.device("cpu"))
assert layer.weight.is_cpu and not {"sympy", "torch._dynamo"} & (sys.modules.keys() - known)
"""
    run_python(code, tmp_path)
