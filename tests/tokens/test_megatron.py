"""Export and import of Megatron's token files, checked with a reader written from its format."""

import itertools
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tokenmill.errors import ConfigError, FormatError
from tokenmill.run_folder.jobs.job import Job, Piece, Shard, Task
from tokenmill.tokens.megatron import MegatronExportConfig, MegatronImportConfig, run_export, run_import
from tokenmill.tokens.shards import ShardWriter, TokenShard

SHA256 = "cd" * 32
DOCUMENTS = [[5, 6, 7], [], [9] * 20, [1]]


def written(path: Path, documents: list[list[int]], vocab_size: int, *, masks: bool = False) -> Path:
    writer = ShardWriter(vocab_size=vocab_size, tokenizer_sha256=SHA256, end_id=0)
    for document in documents:
        writer.add(document, [True] * (len(document) + 1) if masks else None)
    with path.open("wb") as file:
        writer.write(file)
    return path


def task_for(folder: Path, name: str, paths: dict[str, Path], index: int = 0, num_shards: int = 1) -> Task:
    pieces = tuple(
        Piece(url=str(path), name=logical, file_index=place, start=0, end=1, num_bytes=path.stat().st_size)
        for place, (logical, path) in enumerate(paths.items())
    )
    shard = Shard(index=index, inputs={name: pieces})
    job = Job(name="convert", entry="tokenmill.tokens.megatron.run_export")
    return Task(job=job, shard=shard, num_shards=num_shards, attempt="a0", job_url=str(folder))


def outputs(task: Task) -> dict[str, Path]:
    return {item["name"]: Path(task.job_url) / item["path"] for item in task.outputs}


def exported(folder: Path, paths: list[Path]) -> dict[str, Path]:
    task = task_for(folder, "tokens", {path.name: path for path in paths})
    run_export(MegatronExportConfig(), task)
    return outputs(task)


def read_as_megatron_does(idx: Path, ids: Path) -> tuple[list[list[int]], np.dtype[Any]]:
    """indexed_dataset.py of NVIDIA/Megatron-LM, in words: header, then three arrays, then look up."""
    data = idx.read_bytes()
    assert data[:9] == b"MMIDIDX\x00\x00"
    assert struct.unpack("<Q", data[9:17]) == (1,)
    types = {1: np.uint8, 2: np.int8, 3: np.int16, 4: np.int32, 5: np.int64, 8: np.uint16}
    dtype = np.dtype(types[data[17]])
    sequence_count, document_count = struct.unpack("<QQ", data[18:34])
    lengths = np.frombuffer(data, np.int32, sequence_count, 34)
    pointers = np.frombuffer(data, np.int64, sequence_count, 34 + lengths.nbytes)
    borders = np.frombuffer(data, np.int64, document_count, 34 + lengths.nbytes + pointers.nbytes)
    assert len(data) == 34 + lengths.nbytes + pointers.nbytes + borders.nbytes
    stored = ids.read_bytes()
    sequences = [
        np.frombuffer(stored, dtype, length, pointer).tolist()
        for length, pointer in zip(lengths, pointers, strict=True)
    ]
    documents = [
        [token for sequence in sequences[first:last] for token in sequence]
        for first, last in itertools.pairwise(borders)
    ]
    return documents, dtype


@pytest.mark.parametrize(
    ("vocab_size", "dtype"), [(300, np.uint16), (65_499, np.uint16), (65_500, np.int32), (100_000, np.int32)]
)
def test_megatron_export_is_readable_by_reference_reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, vocab_size: int, dtype: type
) -> None:
    monkeypatch.setattr("tokenmill.tokens.megatron._BLOCK_TOKENS", 5)
    one = written(tmp_path / "one.tokens", DOCUMENTS, vocab_size)
    two = written(tmp_path / "two.tokens", [[vocab_size - 1]], vocab_size)
    files = exported(tmp_path / "job", [one, two])
    assert files["megatron/00000.bin"].with_suffix("") == files["megatron/00000.idx"].with_suffix("")
    documents, found = read_as_megatron_does(files["megatron/00000.idx"], files["megatron/00000.bin"])
    assert documents == [[*document, 0] for document in [*DOCUMENTS, [vocab_size - 1]]]
    assert found == dtype


def test_megatron_export_of_empty_shard_has_no_documents(tmp_path: Path) -> None:
    files = exported(tmp_path / "job", [written(tmp_path / "a.tokens", [], 300)])
    documents, _ = read_as_megatron_does(files["megatron/00000.idx"], files["megatron/00000.bin"])
    assert documents == []


@pytest.mark.parametrize("num_tasks", [1, 2])
def test_megatron_export_then_import_restores_identical_token_shards(tmp_path: Path, num_tasks: int) -> None:
    paths = [written(tmp_path / f"{i}.tokens", DOCUMENTS[i:], 300) for i in range(2)]
    pairs: dict[str, Path] = {}
    for number, path in enumerate(paths):
        files = exported(tmp_path / f"job{number}", [path])
        pairs |= {f"{number}{Path(name).suffix}": file for name, file in files.items()}
    config = MegatronImportConfig(vocab_size=300, end_id=0, tokenizer_sha256=SHA256)
    found: dict[str, Path] = {}
    for index in range(num_tasks):
        task = task_for(tmp_path / f"back{index}", "megatron", pairs, index, num_tasks)
        run_import(config, task)
        found |= outputs(task)
    for number, path in enumerate(paths):
        assert found[f"tokens/{number:05d}.tokens"].read_bytes() == path.read_bytes()


def test_megatron_import_joins_sequences_of_a_document_and_adds_missing_end_token(tmp_path: Path) -> None:
    ids = tmp_path / "a.bin"
    ids.write_bytes(np.array([1, 2, 3, 4, 5], "<i4").tobytes())
    arrays = [np.array([2, 1, 2], "<i4"), np.array([0, 8, 12], "<i8"), np.array([0, 2, 3], "<i8")]
    index = tmp_path / "a.idx"
    head = b"MMIDIDX\x00\x00" + struct.pack("<QBQQ", 1, 4, 3, 3)
    index.write_bytes(head + b"".join(array.tobytes() for array in arrays))
    task = task_for(tmp_path / "job", "megatron", {"a.bin": ids, "a.idx": index})
    run_import(MegatronImportConfig(vocab_size=10, end_id=5, tokenizer_sha256=SHA256), task)
    shard = TokenShard(str(outputs(task)["tokens/00000.tokens"]))
    assert [shard.document(i).tolist() for i in range(len(shard))] == [[1, 2, 3, 5], [4, 5]]


@pytest.mark.parametrize("damage", ["magic", "version", "type", "cut", "ids", "no ids"])
def test_megatron_import_refuses_damaged_or_incomplete_bin_idx_pair(tmp_path: Path, damage: str) -> None:
    path = written(tmp_path / "a.tokens", DOCUMENTS, 300)
    files = {Path(name).name: file for name, file in exported(tmp_path / "job", [path]).items()}
    index, ids = files["00000.idx"], files["00000.bin"]
    data = bytearray(index.read_bytes())
    if damage in ("magic", "version", "type"):
        data[{"magic": 2, "version": 9, "type": 17}[damage]] = 77
    index.write_bytes(data[:-1] if damage == "cut" else data)
    if damage == "ids":
        ids.write_bytes(ids.read_bytes()[:-2])
    if damage == "no ids":
        del files["00000.bin"]
    config = MegatronImportConfig(vocab_size=300, end_id=0, tokenizer_sha256=SHA256)
    with pytest.raises(FormatError, match=r"not a Megatron index|lacks token ids|without its token file"):
        run_import(config, task_for(tmp_path / "back", "megatron", files))


def test_megatron_export_refuses_shards_with_loss_masks(tmp_path: Path) -> None:
    path = written(tmp_path / "a.tokens", DOCUMENTS, 300, masks=True)
    with pytest.raises(ConfigError, match="loss masks"):
        exported(tmp_path / "job", [path])
