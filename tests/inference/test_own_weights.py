"""No loaded model keeps a view of its files, which a user may overwrite while it runs."""

import gc
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import load_model
from tokenmill.inference.quick_start import StartOptions
from tokenmill.models.gguf.writer import write_gguf
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.gguf_vocabulary import vocabulary
from tokenmill.tokens.tokenizer import TrainOptions, train
from tokenmill.training.checkpointing.pretrained import run_import
from tokenmill.training.checkpointing.pretrained_config import ModelImportConfig

MAPS = Path("/proc/self/maps")
CONFIG = replace(preset("test", 300), hidden_size=64, head_dim=16, intermediate_size=96)
pytestmark = [pytest.mark.not_quick, pytest.mark.skipif(not MAPS.exists(), reason="it needs Linux")]


def list_mapped(folder):
    gc.collect()
    return [line for line in MAPS.read_text().splitlines() if str(folder) in line]


def write_model(folder, kind, dtype):
    read = Transformer(CONFIG).state_dict().__getitem__
    tokenizer = train(["the cat sat"] * 9, options=TrainOptions(vocab_size=280))
    (folder / "tokenizer.json").write_bytes(tokenizer.data)
    if kind == "gguf":
        words = vocabulary(tokenizer, 300, where="")
        write_gguf(folder / "a.gguf", CONFIG, read, seq_len=64, dtype=dtype, vocabulary=words)
        return folder / "a.gguf"
    for name, data in hf_files(CONFIG, read, seq_len=64, dtype=getattr(torch, dtype)):
        (folder / name).write_bytes(data)
    if kind == "pickle":
        torch.save(load_file(folder / "model.safetensors"), folder / "pytorch_model.bin")
        (folder / "model.safetensors").unlink()
    if kind not in ("checkpoint", "in_place"):
        return folder
    pieces = tuple(
        Piece(url=str(path), name=path.name, file_index=0, start=0, end=0, num_bytes=0)
        for path in folder.iterdir()
    )
    shard = Shard(index=0, inputs={"model": pieces})
    task = Task(job=Job(name="job", entry="x.y"), shard=shard, num_shards=1, attempt="a", job_url=str(folder))
    run_import(ModelImportConfig(in_place=kind == "in_place"), task)
    return folder / "progress" / "imported"


@pytest.mark.parametrize(
    ("kind", "dtype"),
    [
        *((kind, "float32") for kind in ("folder", "pickle", "checkpoint", "in_place")),
        ("folder", "bfloat16"),
        ("in_place", "bfloat16"),
        ("gguf", torch.float32),
        ("gguf", "q8_0"),
    ],
)
def test_loaded_model_keeps_none_of_its_files_memory_mapped(tmp_path, kind, dtype):
    place = str(write_model(tmp_path, kind, dtype))
    start = StartOptions(keeps_bfloat16=True)
    models = [
        load_model(place, EngineConfig(device="cpu", **options), tokenizer=str(tmp_path), start=start)
        for options in ({}, {"packed_gguf": True}, {"dtype": "bfloat16"}, {"weights": "int8"})
    ]
    assert not list_mapped(tmp_path)
    del models  # they had to live until the check


def test_loaded_classifier_keeps_none_of_its_files_memory_mapped(tmp_path):
    pytest.importorskip("transformers")
    from tokenmill.data import encoders

    write_model(tmp_path, "folder", "float32")
    loaded = encoders._load(tmp_path, "", new_head=True)
    assert not list_mapped(tmp_path)
    del loaded
