"""Storage on every kind of store: local files, memory, and a real S3 protocol server."""

import errno
import hashlib
import os
import threading
import uuid
from pathlib import Path

import pytest

from tokenmill import storage
from tokenmill.errors import InputError, StorageError


@pytest.fixture(params=["local", "memory", pytest.param("s3", marks=pytest.mark.not_quick)])
def base(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "local":
        return str(tmp_path / "a b é")
    if request.param == "memory":
        return f"memory://{uuid.uuid4().hex}"
    return str(request.getfixturevalue("s3_base"))


def test_private_output_file_stays_private_when_it_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "rows.csv"
    path.touch(0o600)
    with storage.OutputFile(str(path), replaces=True) as file:
        file.write(b"new")
    assert path.stat().st_mode & 0o777 == 0o600


def test_write_atomic_replaces_existing_file_and_remove_is_idempotent(base: str) -> None:
    url = storage.join(base, "x.json")
    assert not storage.exists(url)
    storage.write_atomic(url, b"old")
    storage.write_atomic(url, b"new")
    assert storage.read_bytes(url) == b"new"
    storage.remove(url)
    storage.remove(url)
    assert not storage.exists(url)


def test_exactly_one_of_concurrent_publish_once_calls_wins(base: str) -> None:
    url = storage.join(base, "done", "00001.json")
    winners: list[int] = []
    barrier = threading.Barrier(8)

    def write(number: int) -> None:
        barrier.wait()
        if storage.publish_once(url, str(number).encode()):
            winners.append(number)

    threads = [threading.Thread(target=write, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(winners) == 1
    assert storage.read_bytes(url) == str(winners[0]).encode()
    assert storage.list_names(storage.join(base, "done")) == ["00001.json"]


def test_outputs_are_hashed_while_written(base: str) -> None:
    url = storage.join(base, "data", "x.bin")
    with storage.create(url) as file:
        file.write(b"abc" * 1000)
        file.write(memoryview(b"def"))
    data = b"abc" * 1000 + b"def"
    assert (file.num_bytes, file.sha256) == (len(data), hashlib.sha256(data).hexdigest())
    assert storage.sha256_of(url) == file.sha256
    with storage.open_input(url) as reader:
        reader.seek(3000)
        assert reader.read() == b"def"


@pytest.mark.parametrize("is_refused", [False, True])
def test_output_that_is_kept_out_of_the_cache_has_all_its_bytes(base, monkeypatch, is_refused):
    advised = []
    advise = getattr(os, "posix_fadvise", None)

    def record_advice(*arguments):
        advised.append(arguments)
        if is_refused:
            raise OSError(errno.EINVAL, "not supported")
        advise(*arguments)

    monkeypatch.setattr(os, "posix_fadvise", record_advice, raising=False)
    parts = [os.urandom(size) for size in (128, 5_000_001, 0, 1 << 17, 3_500_000)]
    with storage.create(storage.join(base, "x.bin")) as file:
        file.keep_out_of_cache()
        assert [file.write(part) for part in parts] == list(map(len, parts))
    data = b"".join(parts)
    assert storage.read_bytes(file.url) == data
    assert (file.num_bytes, file.sha256) == (len(data), hashlib.sha256(data).hexdigest())
    assert len(advised) == (2 if advise and storage.is_local(base) else 0)


def test_exception_while_writing_output_leaves_no_file(base: str) -> None:
    url = storage.join(base, "data", "x.bin")

    def write_half() -> None:
        with storage.create(url) as file:
            file.write(b"half")
            raise KeyError("broken")

    with pytest.raises(KeyError):
        write_half()
    assert not storage.exists(url)


def test_list_files_and_list_names_handle_folders_globs_and_missing_paths(base: str) -> None:
    for name in ("b/2.txt", "a/1.txt", "b/3.json"):
        storage.write_atomic(storage.join(base, name), name.encode())
    found = [info.url.rsplit("/", 2)[-2:] for info in storage.list_files(base)]
    assert found == [["a", "1.txt"], ["b", "2.txt"], ["b", "3.json"]]
    assert [info.num_bytes for info in storage.list_files(storage.join(base, "b", "*.txt"))] == [7]
    assert [info.num_bytes for info in storage.list_files(storage.join(base, "a", "1.txt"))] == [7]
    assert storage.list_names(base) == ["a", "b"]
    if storage.is_local(base):
        assert len(storage.list_files(storage.join(base, "[ab]"))) == 3, "a glob may match folders"
    assert storage.list_files(storage.join(base, "none")) == []
    assert storage.list_names(storage.join(base, "none")) == []


def _names(url: str) -> list[str]:
    return [info.url.rsplit("/", 1)[-1] for info in storage.list_files(url)]


def test_brackets_in_path_are_literal_if_such_a_folder_exists(base: str) -> None:
    for name in ("crawl [24]/1.txt", "crawl 2/2.txt", "plain/3.txt"):
        storage.write_atomic(storage.join(base, name), b"text")
    assert _names(storage.join(base, "crawl [24]")) == ["1.txt"]
    assert _names(storage.join(base, "crawl [24]/*.txt")) == ["1.txt"]
    assert _names(storage.join(base, "plai[mn]/*.txt")) == ["3.txt"]


def test_listing_skips_hidden_folders_unless_named_explicitly(base: str) -> None:
    for name in (
        "a.txt",
        ".cache/huggingface/a.txt.metadata",
        "sub/.ipynb_checkpoints/b.txt",
        "sub/part.txt",
    ):
        storage.write_atomic(storage.join(base, name), b"text")
    assert (
        _names(base)
        == _names(storage.join(base, "*"))
        == _names(storage.join(base, "**"))
        == ["a.txt", "part.txt"]
    )
    assert _names(storage.join(base, "sub/part*")) == ["part.txt"]
    assert _names(storage.join(base, "sub/.ipynb_checkpoints")) == ["b.txt"]
    assert _names(storage.join(base, "sub/.ipynb*/*")) == ["b.txt"]


def test_listing_follows_symlinked_folders_without_looping(tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "store" / "a.txt").write_bytes(b"text")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "train").symlink_to(tmp_path / "store")
    (tmp_path / "store" / "again").symlink_to(tmp_path / "store")
    assert [info.url for info in storage.list_files(str(tmp_path / "data"))] == [
        f"{tmp_path}/data/train/a.txt"
    ]


def test_reading_a_missing_file_raises_input_error(base: str) -> None:
    with pytest.raises(InputError, match="file not found"):
        storage.read_bytes(storage.join(base, "none"))
    with pytest.raises(InputError, match="file not found"):
        storage.open_input(storage.join(base, "none")).read()


def test_reading_a_folder_as_a_file_raises_input_error(tmp_path: Path) -> None:
    for read in (storage.read_bytes, storage.open_input):
        with pytest.raises(InputError, match="is a folder, but a file is needed"):
            read(str(tmp_path))


def test_read_json_error_names_the_invalid_file(base: str) -> None:
    storage.write_atomic(storage.join(base, "x.json"), b"{")
    with pytest.raises(StorageError, match=r"x\.json"):
        storage.read_json(storage.join(base, "x.json"))


def test_writing_to_unwritable_path_raises_storage_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    for write in (storage.publish_once, storage.write_atomic):
        with pytest.raises(StorageError, match="a folder that you can write to"):
            write(str(tmp_path / "file" / "run" / "x.json"), b"1")


def test_write_on_full_disk_fails_and_keeps_the_old_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = str(tmp_path / "x.json")
    storage.write_atomic(url, b"old")

    def no_space(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.fsync", no_space)
    with pytest.raises(StorageError, match="free space"):
        storage.write_atomic(url, b"new")
    with pytest.raises(StorageError, match="free space"):
        storage.publish_once(str(tmp_path / "y.json"), b"new")
    monkeypatch.undo()
    assert [path.name for path in tmp_path.iterdir()] == ["x.json"]
    assert storage.read_bytes(url) == b"old"


def test_listing_omits_partial_files_of_interrupted_writes(tmp_path: Path) -> None:
    (tmp_path / ".x.json.123.partial").write_bytes(b"half")
    assert storage.list_files(str(tmp_path)) == []
    assert storage.list_names(str(tmp_path)) == []


def test_list_partials_returns_only_partial_files_of_interrupted_writes(tmp_path: Path) -> None:
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / ".a.json.0123.partial").write_bytes(b"abc")
    (tmp_path / "a.partial").write_bytes(b"")
    found = storage.list_partials(str(tmp_path))
    assert [(info.url.rsplit("/", 1)[-1], info.num_bytes) for info in found] == [(".a.json.0123.partial", 3)]
    assert storage.list_partials("memory://nowhere") == []


def test_unknown_storage_protocol_is_refused() -> None:
    with pytest.raises(StorageError, match="unknown protocol"):
        storage.read_bytes("nope://x/y")


@pytest.mark.parametrize(("values", "syncs"), [({}, 2), ({"sync_name": False}, 1), ({"durable": False}, 0)])
def test_publish_once_calls_fsync_according_to_its_durability_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, values: dict[str, bool], syncs: int
) -> None:
    synced: list[str] = []
    monkeypatch.setattr(
        "os.fsync", lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    )
    url = str(tmp_path / "folder" / "x.json")
    assert storage.publish_once(url, b"1", **values)
    assert len(synced) == syncs
    assert not storage.publish_once(url, b"2", **values)
    assert storage.read_bytes(url) == b"1"
    synced.clear()
    storage.sync_names(str(tmp_path / "folder"))
    assert synced == [str(tmp_path / "folder")]
