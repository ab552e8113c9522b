"""Downloads with pip, from a folder or from a mock of an index on loopback."""

import subprocess
import zipfile
from dataclasses import replace

import pytest
from tools.lib.web_mock import Reply, WebMock

from tokenmill import storage
from tokenmill.data.classifiers import package_index
from tokenmill.data.classifiers.package_index import Archive, obtain_archive
from tokenmill.errors import InputError, StorageError

FILE = "my_model-1-py3-none-any.whl"


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """The whole environment of pip, which finds packages only in the folder ``index``."""
    variables = {
        "PIP_CONFIG_FILE": "/dev/null",
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": str(tmp_path / "index"),
    }
    monkeypatch.setattr(package_index, "variables", lambda: variables)
    return variables


@pytest.fixture
def archive(tmp_path, settings):
    wheel = tmp_path / "index" / FILE
    wheel.parent.mkdir()
    with zipfile.ZipFile(wheel, "w") as file:
        file.writestr("my_model-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: my-model\nVersion: 1\n")
        file.writestr("my_model-1.dist-info/WHEEL", "Wheel-Version: 1.0\n")
    return Archive(
        package="My_Model", version="1", file=FILE, sha256=storage.sha256_of(str(wheel)), licence=""
    )


@pytest.mark.not_quick
def test_wheel_is_downloaded_only_with_the_right_checksum(archive, tmp_path):
    with pytest.raises(InputError, match=rf"(?s)wrong checksum.*got: {archive.sha256}"):
        obtain_archive(replace(archive, sha256="0" * 64), tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["index"]
    assert obtain_archive(archive, tmp_path).read_bytes() == (tmp_path / "index" / FILE).read_bytes()


@pytest.mark.parametrize(
    ("output", "error", "message"),
    [
        (b"OSError: [Errno 28] No space left on device", StorageError, "the disk is full"),
        (b"python: No module named pip", InputError, "python -m ensurepip"),
    ],
)
def test_full_disk_and_missing_pip_are_named(archive, tmp_path, monkeypatch, output, error, message):
    failure = subprocess.CompletedProcess([], 1, b"", output)
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: failure)
    with pytest.raises(error, match=message):
        obtain_archive(archive, tmp_path)


def test_source_archive_is_refused(archive, tmp_path):
    with pytest.raises(InputError, match="is not a wheel"):
        obtain_archive(replace(archive, file="my_model-1.tar.gz"), tmp_path)


@pytest.mark.not_quick
def test_failed_download_quotes_pip_without_the_password(archive, settings, tmp_path):
    with WebMock(tmp_path) as index:
        index.fault = lambda *_: Reply(403)
        del settings["PIP_NO_INDEX"], settings["PIP_FIND_LINKS"]
        settings["PIP_INDEX_URL"] = index.url.replace("//", "//me:sesame@")
        with pytest.raises(
            InputError, match=r"(?s)could not be downloaded.*No matching.*PIP_INDEX_URL"
        ) as caught:
            obtain_archive(archive, tmp_path)
    assert index.requests
    assert "sesame" not in str(caught.value)
