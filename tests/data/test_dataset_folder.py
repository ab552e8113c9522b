import json
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from tokenmill.data.dataset_folder import DatasetExportConfig, FolderConfig, run, run_folder
from tokenmill.data.formats.account import Account
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.errors import ConfigError
from tokenmill.run_folder.jobs.job import Piece, Task

Whole = Callable[..., tuple[Piece, ...]]
MakeTask = Callable[..., Task]


def exported(tmp_path: Path, whole: Whole, make_task: MakeTask) -> list[Piece]:
    """Pieces of a dataset of two files, as a manifest names them."""
    pieces = []
    for shard in range(2):
        source = tmp_path / f"in-{shard}.jsonl"
        rows = [{"id": f"{shard}-{i}", "text": f"Text {i}", "n": i} for i in range(5 + shard)]
        source.write_text("".join(json.dumps(row) + "\n" for row in rows))
        task = make_task("export", shard=shard, num_shards=2, source=whole(source))
        run(DatasetExportConfig(), task)
        assert task.counters.values["read/documents"] == 5 + shard
        [output] = task.outputs
        path = Path(task.job_url) / output["path"]
        size = path.stat().st_size
        pieces.append(
            Piece(url=str(path), name=output["name"], file_index=shard, start=0, end=size, num_bytes=size)
        )
    return pieces


def test_exported_dataset_folder_has_a_dataset_card_and_readable_parquet_files(
    tmp_path: Path, whole: Whole, make_task: MakeTask
) -> None:
    pieces = exported(tmp_path, whole, make_task)
    assert [piece.name for piece in pieces] == [
        "dataset/data/train-00000-of-00002.parquet",
        "dataset/data/train-00001-of-00002.parquet",
    ]
    folder = tmp_path / "published"
    for attempt in ("a0", "a1"):  # the second finds everything there
        task = make_task("folder", attempt=attempt, dataset=pieces)
        run_folder(FolderConfig(folder=str(folder), licence="cc0-1.0"), task)
        assert task.counters.values["documents"] == 11
    files = sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file())
    assert files == ["README.md", *(piece.name.removeprefix("dataset/") for piece in pieces)]
    _, head, _ = (folder / "README.md").read_text().split("---\n", 2)
    value = yaml.safe_load(head)
    assert value["configs"][0]["data_files"] == [{"split": "train", "path": "data/train-*"}]
    assert value["dataset_info"]["splits"][0]["num_examples"] == 11
    account = Account()
    found = list(read_documents(whole(*(folder / name for name in files)), ReaderConfig(), account))
    assert [document.id for document in found] == [f"{s}-{i}" for s in range(2) for i in range(5 + s)]
    assert found[3].metadata == {"n": 3}
    assert account.skipped == {"description": 1}


def test_partially_written_file_in_the_dataset_folder_is_rewritten(
    tmp_path: Path, whole: Whole, make_task: MakeTask
) -> None:
    pieces = exported(tmp_path, whole, make_task)
    half = tmp_path / "published" / "data" / "train-00001-of-00002.parquet"
    half.parent.mkdir(parents=True)
    half.write_bytes(b"half")
    run_folder(FolderConfig(folder=str(tmp_path / "published")), make_task("folder", dataset=pieces))
    assert half.read_bytes() == Path(pieces[1].url).read_bytes()


def test_dataset_export_rejects_a_split_name_with_a_slash() -> None:
    with pytest.raises(ConfigError, match="split"):
        DatasetExportConfig(split="a/b")
