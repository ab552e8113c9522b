"""An export holds one tensor at a time, and writes the same bytes as the safetensors library."""

from collections import Counter, deque
from dataclasses import replace

import pytest
import safetensors.torch
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from tokenmill.errors import StorageError
from tokenmill.models.checkpoint.safetensors_writer import (
    DTYPE_CODES,
    TensorSpool,
    sort_like_library,
    stream_file,
)
from tokenmill.models.huggingface.convert import WeightsOutput, hf_files, shapes_of, stream_hf_files
from tokenmill.models.huggingface.quantise import Nf4
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset

CONFIG = preset("test", 64)


def test_file_equals_that_of_the_library_for_every_dtype_and_layout():
    values = torch.arange(1, 13.0).view(3, 4)
    # Older releases of safetensors lack the dtype that is left out.
    dtype_names = [name for name in DTYPE_CODES if name != "float8_e8m0fnu"]
    tensors = {name: values.to(getattr(torch, name), copy=True) for name in dtype_names}
    tensors |= {"é": values.t(), "empty": torch.zeros(0, 3), "scalar": torch.tensor(2.0)}
    spool = TensorSpool()
    templates = {name: spool.add(name, tensor) for name, tensor in tensors.items()}
    written = b"".join(stream_file(sort_like_library(templates), spool.read, {"format": "pt"}))
    spool.close()
    contiguous = {name: tensor.contiguous() for name, tensor in tensors.items()}
    assert written == safetensors.torch.save(contiguous, {"format": "pt"})


def test_full_temporary_folder_is_reported_with_a_fix(monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with pytest.raises(StorageError, match="set TMPDIR"):
        TensorSpool().add("weight", torch.ones(1))


@pytest.mark.parametrize("packing", [None, Nf4("bfloat16")], ids=["plain", "nf4"])
def test_export_frees_each_tensor_before_it_reads_the_next(packing):
    shapes = shapes_of(CONFIG)
    earlier = []

    def read(name):
        assert all(reference.expired() for reference in earlier)
        weight = torch.randn(shapes[name])
        earlier.append(StorageWeakRef(weight.untyped_storage()))
        return weight

    files = WeightsOutput()
    for _, parts in stream_hf_files(
        CONFIG, read, seq_len=8, dtype=torch.float32, files=files, packing=packing
    ):
        deque(parts, maxlen=0)
    assert len(earlier) == len(shapes)


def test_export_reads_each_stack_of_experts_once():
    config = replace(CONFIG, experts=ExpertsConfig(num_experts=12, num_active=2, intermediate_size=8))
    shapes = shapes_of(config)
    counts = Counter()

    def read(name):
        counts[name] += 1
        return torch.zeros(shapes[name])

    dict(hf_files(config, read, seq_len=8, dtype=torch.float32))
    assert set(counts.values()) == {1}
