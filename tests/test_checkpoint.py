"""The checkpoint format: golden bytes, resharding of stored slices (boxes), and damaged folders."""

import hashlib
import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.errors import FormatError, InputError, StorageError, VersionError
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import (
    Box,
    Checkpoint,
    open_folder,
    open_pieces,
    write_index,
    write_shard,
)
from tokenmill.run_folder.files.checkpoint_index import State, list_steps, read_index
from tokenmill.run_folder.jobs.job import Piece

STATE = State(step=7, consumed_tokens=700, model={"hidden_size": 4}, extra={"tokenizer_sha256": "ab"})

TENSORS = {
    "model.weight": torch.arange(35, dtype=torch.float64).reshape(7, 5),
    "model.short": torch.arange(6).to(torch.bfloat16),
    "optimizer.step": torch.tensor(3),
}

GOLDEN_SHARD = (
    (72).to_bytes(8, "little")
    + b'{"model.weight":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}}'.ljust(72)
    + b"\x00\x00\x80\x3f\x00\x00\x00\x40"
)


def save(folder: Path, tensors: dict[str, Tensor] | None = None) -> str:
    boxes = {name: Box.whole(value) for name, value in (tensors or TENSORS).items()}
    write_index(str(folder), STATE, [write_shard(str(folder), 0, boxes)])
    return str(folder)


def test_checkpoint_files_match_golden_bytes(tmp_path: Path) -> None:
    save(tmp_path, {"model.weight": torch.tensor([1.0, 2.0])})
    assert (tmp_path / "shard-00000.safetensors").read_bytes() == GOLDEN_SHARD
    index = json.loads((tmp_path / "index.json").read_bytes())
    assert index.pop("sha256") == "9c332c78097455430dea8735680dce37536e69d11576fa0d83d79385022d30a0"
    assert index == {
        "format_version": 2,
        "step": 7,
        "consumed_tokens": 700,
        "model": {"hidden_size": 4},
        "extra": {"tokenizer_sha256": "ab"},
        "files": {"shard-00000.safetensors": hashlib.sha256(GOLDEN_SHARD).hexdigest()},
        "tensors": {
            "model.weight": {
                "dtype": "float32",
                "shape": [2],
                "boxes": [{"file": "shard-00000.safetensors", "offset": [0], "shape": [2]}],
            }
        },
    }


def test_checkpoint_round_trips_tensors_and_state(tmp_path: Path) -> None:
    opened = open_folder(save(tmp_path))
    opened.verify()
    assert opened.state == STATE
    assert opened.names == sorted(TENSORS)
    for name, value in TENSORS.items():
        got = opened.read(name)
        assert got.dtype == value.dtype
        assert torch.equal(got, value)
    assert sorted(opened.tensors("model.")) == ["short", "weight"]
    assert opened.shape("model.weight") == (7, 5)
    assert list(opened.files) == ["index.json", "shard-00000.safetensors"]


def test_checkpoint_bytes_do_not_depend_on_tensor_order(tmp_path: Path) -> None:
    save(tmp_path / "a")
    save(tmp_path / "b", dict(reversed(TENSORS.items())))
    for name in ("index.json", "shard-00000.safetensors"):
        assert (tmp_path / "a" / name).read_bytes() == (tmp_path / "b" / name).read_bytes()


def grid(rows: list[int], columns: list[int]) -> list[tuple[tuple[int, int], tuple[int, int]]]:
    """Boxes (offset, shape) that cut [7, 5] at rows and columns."""
    row_parts = list(itertools.pairwise([0, *rows, 7]))
    column_parts = list(itertools.pairwise([0, *columns, 5]))
    return [
        ((r0, c0), (r1 - r0, c1 - c0)) for (r0, r1), (c0, c1) in itertools.product(row_parts, column_parts)
    ]


LAYOUTS = {
    "whole": grid([], []),
    "rows": grid([3], []),
    "uneven rows": grid([1, 2, 6], []),
    "columns": grid([], [2]),
    "both": grid([4], [1, 3]),
}


@pytest.mark.parametrize("stored", LAYOUTS.values(), ids=LAYOUTS.keys())
@pytest.mark.parametrize("wanted", LAYOUTS.values(), ids=LAYOUTS.keys())
def test_tensor_saved_in_any_sharding_can_be_read_in_any_other(
    tmp_path: Path, stored: Any, wanted: Any
) -> None:
    whole = TENSORS["model.weight"]
    shards = []
    for rank, (offset, shape) in enumerate(stored):
        values = whole[offset[0] : offset[0] + shape[0], offset[1] : offset[1] + shape[1]]
        box = Box(values=values, offset=offset, global_shape=(7, 5))
        shards.append(write_shard(str(tmp_path), rank, {"model.weight": box}))
    write_index(str(tmp_path), STATE, shards)
    opened = open_folder(str(tmp_path))
    assert torch.equal(opened.read("model.weight"), whole)
    for offset, shape in wanted:
        values = whole[offset[0] : offset[0] + shape[0], offset[1] : offset[1] + shape[1]]
        assert torch.equal(opened.read("model.weight", offset=offset, shape=shape), values)


def test_checkpoint_opens_from_job_input_files_stored_under_other_names(tmp_path: Path) -> None:
    save(tmp_path)
    moved = tmp_path / "weights.a0.safetensors"
    (tmp_path / "shard-00000.safetensors").rename(moved)
    urls = {"checkpoint/index.json": tmp_path / "index.json", "checkpoint/shard-00000.safetensors": moved}
    pieces = [
        Piece(url=str(url), name=name, file_index=index, start=0, end=1, num_bytes=1)
        for index, (name, url) in enumerate(urls.items())
    ]
    opened = open_pieces(pieces)
    opened.verify()
    assert torch.equal(opened.read("model.weight"), TENSORS["model.weight"])
    with pytest.raises(InputError, match=r"the input contains no checkpoint(.|\n)*got: shard-00000"):
        open_pieces(pieces[1:])
    with pytest.raises(InputError, match="got: no files"):
        open_pieces([])


@pytest.mark.parametrize("store", ["memory", pytest.param("s3", marks=pytest.mark.not_quick)])
def test_checkpoint_on_object_store_is_read_checked_for_truncation_and_removed(
    request: pytest.FixtureRequest, store: str
) -> None:
    base = "memory://checkpoints" if store == "memory" else f"{request.getfixturevalue('s3_base')}/run"
    folder = f"{base}/step-000007"
    boxes = {name: Box.whole(value) for name, value in TENSORS.items()}
    write_index(folder, STATE, [write_shard(folder, 0, boxes)])
    opened = open_folder(folder)
    opened.verify()
    for name, value in TENSORS.items():
        assert torch.equal(opened.read(name), value), name
    part = opened.read("model.weight", offset=(2, 1), shape=(3, 4))
    assert torch.equal(part, TENSORS["model.weight"][2:5, 1:])
    assert list_steps(base) == [7]
    shard = f"{folder}/shard-00000.safetensors"
    for cut in (0, 4, 100, -1):
        storage.write_atomic(shard, storage.read_bytes(shard)[:cut])
        with pytest.raises(FormatError, match=r"damaged(.|\n)*shard-00000\.safetensors"):
            {name: open_folder(folder).read(name) for name in TENSORS}
    tensor_files.remove(folder)
    assert list_steps(base) == []


def test_folder_without_index_is_not_a_checkpoint(tmp_path: Path) -> None:
    write_shard(str(tmp_path / "step-000001"), 0, {"model.weight": Box.whole(torch.ones(2))})
    save(tmp_path / "step-000002")
    save(tmp_path / "step-000010")
    (tmp_path / "step-x").mkdir()
    assert list_steps(str(tmp_path)) == [2, 10]
    with pytest.raises(
        InputError, match=r"no checkpoint was found at this path(.|\n)*a folder with index\.json"
    ):
        open_folder(str(tmp_path / "step-000001"))
    assert list_steps(str(tmp_path / "none")) == []


def test_removing_a_checkpoint_deletes_its_folder_and_is_idempotent(tmp_path: Path) -> None:
    folder = save(tmp_path / "step-000002")
    tensor_files.remove(folder)
    assert list_steps(str(tmp_path)) == []
    assert not (tmp_path / "step-000002").exists()
    tensor_files.remove(folder)


@pytest.mark.parametrize("cut", [0, 4, 100, -1])
def test_truncated_checkpoint_shard_fails_verify_and_read(tmp_path: Path, cut: int) -> None:
    folder = save(tmp_path)
    path = tmp_path / "shard-00000.safetensors"
    path.write_bytes(path.read_bytes()[:cut])
    opened = open_folder(folder)
    with pytest.raises(FormatError, match=r"damaged(.|\n)*shard-00000\.safetensors(.|\n)*sha256"):
        opened.verify()
    with pytest.raises(FormatError, match=r"damaged(.|\n)*shard-00000\.safetensors"):
        opened.read("model.weight")


def test_one_changed_byte_in_checkpoint_shard_fails_verify(tmp_path: Path) -> None:
    folder = save(tmp_path)
    path = tmp_path / "shard-00000.safetensors"
    data = bytearray(path.read_bytes())
    data[-3] ^= 4
    path.write_bytes(data)
    with pytest.raises(FormatError, match="sha256"):
        open_folder(folder).verify()


def test_missing_checkpoint_shard_raises_storage_error(tmp_path: Path) -> None:
    folder = save(tmp_path)
    (tmp_path / "shard-00000.safetensors").unlink()
    for read in (open_folder(folder).verify, lambda: open_folder(folder).read("model.weight")):
        with pytest.raises(StorageError, match="is missing") as caught:
            read()
        assert isinstance(caught.value.__cause__, FileNotFoundError)


@pytest.mark.parametrize(
    "data", [b"", b"{", b"[]", b'{"format_version": "x"}', b'{"format_version": 2, "step": 1}']
)
def test_damaged_checkpoint_index_raises_format_error(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "index.json").write_bytes(data)
    with pytest.raises(FormatError, match=r"the index of a checkpoint is damaged"):
        Checkpoint(str(tmp_path / "index.json"))


def test_flipped_bit_in_checkpoint_index_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "index.json"
    save(tmp_path)
    data = path.read_bytes()
    places = [index for index, byte in enumerate(data) if chr(byte) not in " \n"]
    for index in places[:: len(places) // 60]:
        for bit in (0, 1, 4):
            changed = bytearray(data)
            changed[index] ^= 1 << bit
            path.write_bytes(changed)
            with pytest.raises((FormatError, VersionError), match=r"index\.json"):
                open_folder(str(tmp_path))


def test_unsupported_checkpoint_format_version_is_refused(tmp_path: Path) -> None:
    folder = save(tmp_path)
    index = json.loads((tmp_path / "index.json").read_bytes()) | {"format_version": 1}
    (tmp_path / "index.json").write_text(json.dumps(index))
    with pytest.raises(VersionError, match=r"expected: 2 to 4\n  got: 1"):
        open_folder(folder)


def test_reading_unknown_tensor_from_checkpoint_raises_format_error(tmp_path: Path) -> None:
    opened = open_folder(save(tmp_path))
    with pytest.raises(FormatError, match=r"no such tensor(.|\n)*model\.bias"):
        opened.read("model.bias")


def test_write_index_refuses_incomplete_tensor_or_mismatched_dtypes(tmp_path: Path) -> None:
    half = Box(values=torch.ones(2, 5), offset=(0, 0), global_shape=(4, 5))
    shard = write_shard(str(tmp_path), 0, {"model.weight": half})
    with pytest.raises(FormatError, match=r"do not add up to its size(.|\n)*20 values(.|\n)*10 values"):
        write_index(str(tmp_path), STATE, [shard])
    other = Box(values=torch.ones(2, 5, dtype=torch.float64), offset=(2, 0), global_shape=(4, 5))
    with pytest.raises(FormatError, match=r"ranks disagree(.|\n)*float32(.|\n)*float64"):
        write_index(str(tmp_path), STATE, [shard, write_shard(str(tmp_path), 1, {"model.weight": other})])
    assert not (tmp_path / "index.json").exists()


def test_saving_checkpoint_again_succeeds_only_with_identical_content(tmp_path: Path) -> None:
    save(tmp_path)
    save(tmp_path)  # equal bytes: another attempt of the same step
    with pytest.raises(StorageError, match="a different checkpoint already exists"):
        save(tmp_path, {"model.weight": torch.ones(1)})


def describe_rows(starts: dict[str, list[int]]) -> list[dict[str, Any]]:
    """Shard entries for tensors of four rows, in which each of four ranks has the row at its start."""
    shards = []
    for rank in range(4):
        file = f"shard-{rank:05d}.safetensors"
        boxes = {name: {"offset": [rows[rank]], "shape": [1], "file": file} for name, rows in starts.items()}
        tensors = {name: {"dtype": "float32", "shape": [4], "box": box} for name, box in boxes.items()}
        shards.append({"file": file, "sha256": "00", "tensors": tensors})
    return shards


ROWS = {
    "a": [0, 1, 2, 3],
    'ä": {"boxes": \n, ': [0, 1, 2, 3],
    "swapped": [0, 2, 1, 3],
    "tensors": [0, 1, 2, 3],
}


@pytest.mark.parametrize("sources", [{}, {"model.safetensors": "11"}])
@pytest.mark.parametrize("starts", [ROWS, {}])
def test_checkpoint_index_checksum_is_compatible_with_earlier_releases(
    tmp_path: Path, starts: Any, sources: Any
) -> None:
    state = State(step=1, consumed_tokens=2, model={}, extra={"tensors": {}, "text": "ß\n}}", "rate": 1e-05})
    shards = [*describe_rows(starts), {"file": "tokenizer.json", "sha256": "22", "tensors": {}}]
    write_index(str(tmp_path), state, shards, sources=sources)
    index = json.loads((tmp_path / "index.json").read_bytes())
    digest = index.pop("sha256")
    hashed = json.dumps(index, sort_keys=True, ensure_ascii=False) + "\n"
    assert digest == hashlib.sha256(hashed.encode()).hexdigest()
    assert index["format_version"] == (3 if sources else 2)
    assert index["files"]["tokenizer.json"] == "22"
    offsets = {name: [box["offset"][0] for box in each["boxes"]] for name, each in index["tensors"].items()}
    assert offsets == starts
    assert read_index(str(tmp_path / "index.json")) == index


def test_checkpoint_index_in_old_formatting_is_read_and_not_overwritten(tmp_path: Path) -> None:
    path = Path(save(tmp_path)) / "index.json"
    index = read_index(str(path))
    earlier = json.dumps(json.loads(path.read_bytes()), sort_keys=True, indent=1) + "\n"
    path.write_text(earlier)
    assert read_index(str(path)) == index
    save(tmp_path)  # another attempt of the same step, after an upgrade
    assert path.read_text() == earlier
    path.write_text(earlier[:-9])
    with pytest.raises(StorageError, match="a different checkpoint already exists"):
        save(tmp_path)


def test_checkpoint_index_parses_the_same_regardless_of_line_breaks(tmp_path: Path) -> None:
    path = Path(save(tmp_path)) / "index.json"
    index = read_index(str(path))
    lines = path.read_bytes().splitlines(keepends=True)
    for first, end in itertools.combinations(range(len(lines) + 1), 2):
        joined = b"".join(line.removesuffix(b"\n") for line in lines[first:end])
        path.write_bytes(b"".join([*lines[:first], joined, *lines[end:]]))
        assert read_index(str(path)) == index, (first, end)


def test_identical_tensor_layouts_in_checkpoint_index_are_checked_and_parsed_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = []
    monkeypatch.setattr(tensor_files, "_check_cover", lambda name, entry: checked.append(name))
    write_index(str(tmp_path), STATE, describe_rows({name: [0, 1, 2, 3] for name in "abc"}))
    assert checked == ["a"]
    tensors = read_index(str(tmp_path / "index.json"))["tensors"]
    assert tensors["a"] is tensors["b"] is tensors["c"]


def test_overlapping_tensor_slices_are_detected_despite_similar_valid_tensor(tmp_path: Path) -> None:
    with pytest.raises(FormatError, match=r"overlap(.|\n)*wrong"):
        write_index(str(tmp_path), STATE, describe_rows({"right": [0, 1, 2, 3], "wrong": [0, 1, 1, 3]}))


def test_checkpoint_refuses_unsupported_complex_dtype(tmp_path: Path) -> None:
    with pytest.raises(FormatError, match=r"dtype(.|\n)*complex"):
        write_shard(str(tmp_path), 0, {"model.weight": Box.whole(torch.ones(1, dtype=torch.complex64))})
