"""Stores and file systems with rules of their own: GCS, encrypted buckets, R2, no hard links."""

import errno
import itertools
from unittest import mock

import botocore.exceptions
import fsspec
import pytest
from fsspec.implementations.memory import MemoryFile, MemoryFileSystem

from tokenmill import storage
from tokenmill.errors import ConfigError, InputChangedError, StorageError
from tokenmill.run_folder.graph import refuse_foreign
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.storage import client
from tokenmill.storage.files import part_bytes
from tokenmill.storage.s3 import S3Store


@pytest.mark.parametrize(("stored", "is_own"), [(b"mine", True), (b"theirs", False)])
def test_publish_once_on_existing_object_succeeds_only_if_content_is_its_own(stored, is_own, tmp_path):
    write = MemoryFileSystem.pipe_file

    def refused(self, path, *_, **__):
        write(self, path, stored)
        raise FileExistsError(path)

    with mock.patch.object(MemoryFileSystem, "pipe_file", refused):
        assert storage.publish_once(f"memory:/{tmp_path}/record", b"mine") is is_own


def test_file_of_another_store_is_refused_if_its_etag_has_changed(tmp_path, monkeypatch):
    url = f"memory:/{tmp_path}/rows"
    storage.write_atomic(url, b"new")
    monkeypatch.setattr(MemoryFile, "details", {"etag": '"b2"'}, raising=False)
    assert storage.open_input(url, version="3 b2").read() == b"new"
    with pytest.raises(InputChangedError):
        storage.open_input(url, version="3 a1").read()


def test_unsupported_storage_protocol_is_refused_as_run_folder():
    with pytest.raises(ConfigError, match="zip:// cannot hold a run"):
        refuse_foreign(Recipe(name="r", inputs={}, jobs=()), "zip://run")


def test_file_system_without_hard_links_gives_clear_error_and_leaves_no_file(tmp_path):
    refusal = OSError(errno.EPERM, "Operation not permitted")
    with (
        mock.patch("os.link", side_effect=refusal),
        pytest.raises(StorageError, match=r"(?s)hard links.*--run-dir"),
    ):
        storage.publish_once(str(tmp_path / "record"), b"")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "encryption", [{"ServerSideEncryption": "aws:kms"}, {"SSECustomerAlgorithm": "AES256"}]
)
def test_etag_of_encrypted_s3_object_is_not_used_as_checksum(encryption):
    with mock.patch.object(
        client.Client, "_once", return_value={"Body": b"text", "ETag": "0" * 32, **encryption}
    ):
        assert S3Store(client.Client()).read("s3://bucket/key") == b"text"


def test_multipart_part_sizes_grow_within_s3_limits_unless_configured_as_fixed(monkeypatch):
    sizes = [part_bytes(number) for number in range(10_000)]
    assert sum(itertools.takewhile(sizes[0].__eq__, sizes)) > 64e9
    assert max(sizes) <= 5 << 30
    assert sum(sizes) > 5 << 40  # S3's largest part and object
    monkeypatch.setitem(fsspec.config.conf, "s3", {"fixed_upload_size": True, "default_block_size": 1 << 27})
    assert set(map(part_bytes, range(10_000))) == {1 << 27}


def test_s3fs_encryption_and_requester_pays_settings_are_applied(s3_base, monkeypatch):
    keys = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "mine"}
    monkeypatch.setitem(fsspec.config.conf, "s3", {"requester_pays": True, "s3_additional_kwargs": keys})
    store = S3Store(client.Client())
    for size in (1, part_bytes(0) + 1):
        with store.create(f"{s3_base}/{size}") as file:
            file.write(bytes(size))
        assert keys.items() <= store.head(f"{s3_base}/{size}").items()
        assert store.read(f"{s3_base}/{size}") == bytes(size)
    assert client._settings(store.client._connect(), "list_objects_v2") == {"RequestPayer": "requester"}


@pytest.mark.parametrize(
    ("code", "message", "cause"),
    [
        ("SignatureDoesNotMatch", "", "AWS_SECRET_ACCESS_KEY"),
        ("RequestTimeTooSkewed", "", "clock"),
        ("AccessDenied", "is not authorized to perform: kms:Decrypt", "KMS key"),
        ("403", "Forbidden", "s3:ListBucket.*Requester Pays"),
    ],
)
def test_s3_403_error_explains_its_cause(code, message, cause):
    answer = {"Error": {"Code": code, "Message": message}, "ResponseMetadata": {"HTTPStatusCode": 403}}
    with pytest.raises(PermissionError, match=cause):
        client._raise_classified(botocore.exceptions.ClientError(answer, "GetObject"), "s3://bucket/key")
