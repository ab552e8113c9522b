"""Hard-link equal files of model imports, so that the runs in a folder store a base model only once.

Each run keeps its own link to the file, so deleting another run does not affect it. Sharing is safe because
no file of a complete job is ever rewritten in place.
"""

import contextlib
import glob
import os
import secrets
from pathlib import Path

from tokenmill import storage
from tokenmill.errors import TokenmillError


def share_file(url: str, job_url: str, sha256: str) -> str:
    """Replace a job's file with a hard link to an identical file of another job.

    Candidates are the files with the same relative path in any job of this run, or of a run in the same
    parent folder.

    Returns:
        The path of the other file. Empty if there is none, or if the file system has no hard links.
    """
    if not storage.is_local(url):
        return ""
    own_path = storage.local_path(url)
    job_path = storage.local_path(job_url)
    if job_path.parent.name != "jobs":
        return ""
    parent_of_runs = glob.escape(str(job_path.parent.parent.parent))
    pattern = os.path.join(parent_of_runs, "*", "jobs", "*", glob.escape(str(own_path.relative_to(job_path))))
    for other_path in sorted(glob.glob(pattern)):
        with contextlib.suppress(OSError, TokenmillError):  # the job then keeps its own copy
            if _link_if_equal(own_path, other_path, sha256):
                return other_path
    return ""


def _link_if_equal(own: Path, other: str, sha256: str) -> bool:
    """Replace ``own`` with a hard link to ``other`` if that has the checksum ``sha256``.

    Returns whether the file was replaced.
    """
    own_stat = own.stat()
    other_stat = os.lstat(other)
    # A link must not give other users more access to a run's weights than the run's own copy does.
    keys = ("st_dev", "st_size", "st_uid", "st_gid", "st_mode")
    is_same_file = own_stat.st_ino == other_stat.st_ino
    if is_same_file or any(getattr(own_stat, key) != getattr(other_stat, key) for key in keys):
        return False
    link = own.with_name(f".{own.name}.{secrets.token_hex(4)}.partial")
    os.link(other, link)
    try:
        if storage.sha256_of(str(link)) != sha256:
            return False
        os.replace(link, own)
    finally:
        link.unlink(missing_ok=True)
    return True
