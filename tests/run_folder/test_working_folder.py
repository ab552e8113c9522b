"""The working folder of a run in an object store, and the upload of its logs."""

import errno
import fcntl
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from pathlib import Path
from unittest import mock

import pytest

from tokenmill import storage
from tokenmill.base.jit import folders
from tokenmill.errors import NetworkError
from tokenmill.mapping.script_output import ScriptOutput
from tokenmill.run_folder.files import logs, working_folder
from tokenmill.run_folder.files.logs import RunLog, read_log, upload_closed_logs, uploading_logs
from tokenmill.run_folder.files.working_folder import clean_working_folders, staging_folder
from tokenmill.run_folder.holds import read_holds
from tokenmill.storage.ranges import input_errors


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    """The folder of all working folders, which is this test's own, also for the programs that it starts."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(logs, "UPLOAD_SECONDS", 0.01)
    folders.find_lockable_folder.cache_clear()
    yield working_folder.locate_working_folders()
    folders.find_lockable_folder.cache_clear()


@pytest.fixture
def run():
    return f"memory://{uuid.uuid4().hex}"


def append(log: RunLog, text: str) -> None:
    with log.path.open("a") as file:
        file.write(text)


def leave_log(run: str, text: str) -> Path:
    """Leave the log task.out as a killed task does: the kernel closes its descriptor, and nothing else."""
    log = RunLog(run, f"{run}/task.out")
    append(log, text)
    os.close(log._descriptor)
    logs._open_paths.discard(log.path)
    return log.path


def await_text(url: str, text: bytes) -> None:
    deadline = time.monotonic() + 120
    while read_log(url, 0) != text:
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_log_of_a_run_on_disk_is_written_in_place(tmp_path, root):
    with uploading_logs(str(tmp_path)), RunLog(str(tmp_path), f"{tmp_path}/task.out") as log:
        assert log.path == tmp_path / "task.out"
    assert not root.exists()


def test_log_is_uploaded_while_it_grows_and_leaves_no_file(run, root):
    url = f"{run}/jobs/a b/logs/0.log"
    with uploading_logs(run), RunLog(run, url) as log:
        append(log, "one\n")
        await_text(url, b"one\n")
        append(log, "two\n")
        await_text(url, b"one\ntwo\n")
        append(log, "three\n")
    assert storage.read_text(url) == "one\ntwo\nthree\n"
    assert list(root.iterdir()) == []


def test_working_folder_is_private_whatever_the_umask(run, root):
    old_umask = os.umask(0)
    try:
        with RunLog(run, f"{run}/task.out"):
            paths = [root.parent, *root.parent.rglob("*")]
            assert [path for path in paths if path.stat().st_mode & 0o077] == []
    finally:
        os.umask(old_umask)


def test_log_with_two_writers_stays_until_both_have_closed_it_and_is_then_continued(run):
    url = f"{run}/script.out"
    with RunLog(run, url, may_exist=True) as first:
        with RunLog(run, url, may_exist=True) as second:
            append(second, "rank 1\n")
        append(first, "rank 0\n")
    assert not first.path.exists()
    with RunLog(run, url, may_exist=True) as restarted:
        append(restarted, "restart\n")
    assert storage.read_text(url) == "rank 1\nrank 0\nrestart\n"


def leave_partly_sent_log(run: str) -> Path:
    with RunLog(run, f"{run}/task.out") as log:
        append(log, "sent\n")
    log = RunLog(run, f"{run}/task.out", may_exist=True)
    append(log, "last words\n")
    os.close(log._descriptor)
    logs._open_paths.discard(log.path)
    return log.path


@pytest.mark.parametrize("is_reopened", [False, True])
@pytest.mark.parametrize(
    ("stored", "expected", "unsent"),
    [
        ("sent\n", "sent\nlast words\n", []),
        ("sent\nB\n", "sent\nB\n", ["last words\n"]),
        ("sent\nsame size!\n", "sent\nsame size!\n", ["last words\n"]),
        ("sent\ncontinued elsewhere\n", "sent\ncontinued elsewhere\n", ["last words\n"]),
        ("sent\nlast words\nB\n", "sent\nlast words\nB\n", []),
    ],
)
def test_lines_of_a_killed_task_and_of_another_machine_are_both_kept(
    run, monkeypatch, stored, expected, unsent, is_reopened
):
    monkeypatch.setattr(logs, "_READ_BYTES", 4)
    url = f"{run}/task.out"
    path = leave_partly_sent_log(run)
    storage.write_atomic(url, stored.encode())
    if is_reopened:
        with RunLog(run, url, may_exist=True) as log:
            append(log, "restart\n")
        expected += "restart\n"
    upload_closed_logs(run)
    assert storage.read_text(url) == expected
    unsent_names = [name for name in storage.list_names(run) if name.startswith("task.out.unsent-")]
    assert [storage.read_text(f"{run}/{name}") for name in unsent_names] == unsent
    assert not path.exists()


def open_script_output(run: str) -> tuple[ScriptOutput, mock.Mock]:
    task = mock.Mock(run_url=run, signs=0, redact=str)
    task.job.name = "script"
    return ScriptOutput(task, is_on_first_node=True), task


def test_output_of_a_script_does_not_wait_for_the_store(run, monkeypatch):
    storage.write_atomic(f"{run}/script.out", b"earlier\n")
    output, _ = open_script_output(run)
    with monkeypatch.context() as patch:
        patch.setattr(storage, "read_range", lambda *_: pytest.fail("the script's pipe waits for a request"))
        output.add(b"new\n")
    output.close()
    assert storage.read_text(f"{run}/script.out") == "earlier\nnew\n"


def test_unreadable_output_file_of_a_script_is_not_replaced(run, monkeypatch):
    def deny(url: str, start: int, count: int) -> None:
        with input_errors(url):
            raise PermissionError

    storage.write_atomic(f"{run}/script.out", b"earlier\n")
    monkeypatch.setattr(storage, "read_range", deny)
    with uploading_logs(run):
        output, task = open_script_output(run)
        output.add(b"new\n")
        output.close()
    assert storage.read_text(f"{run}/script.out") == "earlier\n"
    task.log.warning.assert_called_once()
    task.log.info.assert_called_once_with("%s", "new")


def test_logs_of_a_deleted_run_or_another_store_do_not_enter_a_new_run(run, monkeypatch):
    path = leave_log(run, "old\n")
    with monkeypatch.context() as patch:
        patch.setenv("AWS_PROFILE", "other")
        upload_closed_logs(run)
    assert path.exists()
    logs.discard_logs_of_deleted_run(run)
    upload_closed_logs(run)
    assert not storage.exists(f"{run}/task.out")


def test_unsent_log_is_removed_only_after_it_has_expired(run, root):
    path = leave_log(run, "last words\n")
    clean_working_folders()
    assert path.exists()
    expired = time.time() - working_folder.MAX_UNSENT_SECONDS - 1
    os.utime(path, (expired, expired))
    clean_working_folders()
    assert list(root.iterdir()) == []


def test_failed_upload_keeps_the_log_for_the_next_driver(run, monkeypatch, caplog):
    def refuse(source: str, url: str) -> None:
        raise NetworkError("the store is down")

    with monkeypatch.context() as patch:
        patch.setattr(storage, "copy_atomic", refuse)
        with uploading_logs(run), RunLog(run, f"{run}/task.out") as log:
            append(log, "kept\n")
    assert str(log.path.parent) in caplog.text
    with uploading_logs(run):
        pass
    assert storage.read_text(f"{run}/task.out") == "kept\n"


def test_silent_store_does_not_hold_up_the_end_of_a_command(run, monkeypatch, caplog):
    has_answered = threading.Event()
    monkeypatch.setattr(storage, "copy_atomic", lambda source, url: has_answered.wait())
    monkeypatch.setattr(logs, "MAX_FINAL_SECONDS", 0.01)
    leave_log(run, "text\n")
    with uploading_logs(run):
        [uploader] = [thread for thread in threading.enumerate() if thread.name == "upload-logs"]
    has_answered.set()
    uploader.join()
    assert "could not be uploaded" in caplog.text


def test_temporary_folder_without_locks_is_not_used(tmp_path, monkeypatch):
    def lock(descriptor: int, operation: int) -> None:
        if os.path.samestat(os.fstat(descriptor), tmp_path.stat()):
            raise OSError(errno.ENOSYS, "no locks")

    (tmp_path / "other").mkdir()
    monkeypatch.setattr(folders, "_OTHER_ROOTS", [str(tmp_path / "other")])
    monkeypatch.setattr(fcntl, "flock", lock)
    folders.find_lockable_folder.cache_clear()
    assert folders.find_lockable_folder().parent == tmp_path / "other"


def test_folder_that_other_processes_cannot_find_is_reported_once(root, monkeypatch, caplog):
    root.parent.chmod(0o755)
    monkeypatch.setattr(folders, "_OTHER_ROOTS", [])
    folders.find_lockable_folder.cache_clear()
    assert folders.find_lockable_folder() == folders.find_lockable_folder() != root.parent
    assert caplog.text.count("last lines are not uploaded") == 1


@pytest.mark.parametrize("is_on_disk", [True, False])
def test_staged_folder_appears_only_if_it_was_completed(is_on_disk, run, tmp_path, root):
    run = str(tmp_path / "run") if is_on_disk else run

    def build(weights: bytes, *, fails: bool = False) -> None:
        with staging_folder(run, f"{run}/merged", "index") as staged:
            storage.write_atomic(str(staged / "weights"), weights)
            clean_working_folders()  # as another process may
            if fails:
                raise MemoryError
            storage.write_atomic(str(staged / "index"), b"")

    with pytest.raises(MemoryError):
        build(b"broken", fails=True)
    assert storage.list_files(run) == []
    build(b"first")
    build(b"second")
    assert storage.list_names(run) == ["merged"]
    assert storage.read_bytes(f"{run}/merged/weights") == b"first"
    assert working_folder.list_entries(root) == []


@pytest.mark.slow
def test_killed_task_leaves_its_logs_on_s3(s3_url, tmp_path, root):
    # The script kills its own task, right after the task has copied the line into its logs.
    (tmp_path / "train.py").write_text(f"""
import glob, os, time
print("last words", flush=True)
while not any(os.path.getsize(path) for path in glob.glob("{root}/*/logs/script.out")):
    time.sleep(0.01)
[log] = glob.glob("{root}/*/logs/*.log")
os.kill(int(open(log).read().split("pid ")[1].split(",")[0]), {int(signal.SIGKILL)})
""")
    command = ["submit", "--run-dir", s3_url, "--max-restarts", "0", "--", sys.executable, "train.py"]
    done = subprocess.run(
        [sys.executable, "-m", "tokenmill.cli", *command],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "last words\n"), done.stderr
    [log] = [file.url for file in storage.list_files(s3_url) if file.url.endswith(".log")]
    assert storage.read_text(log).endswith("last words\n")
    assert list(root.iterdir()) == []


@pytest.mark.not_quick
def test_python_program_releases_its_hold_on_s3_when_it_exits(s3_url):
    program = f"""
from tokenmill.run_folder.holds import hold_for_command, read_holds
hold_for_command({s3_url!r}, 2)
assert read_holds({s3_url!r})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert read_holds(s3_url) == {}
