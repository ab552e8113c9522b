"""Hard links between equal files of imports, so that the runs in a folder hold a base model only once.

Each run keeps a name of its own for the file, so it stays whole whichever other run is deleted. No file of a
complete job is ever written again in place.
"""

import contextlib
import glob
import os
import secrets
from pathlib import Path

from tokenmill import storage
from tokenmill.errors import TokenmillError

__all__: list[str] = []


def share_file(url: str, job_url: str, sha256: str) -> str:
    """Replace a job's file by a link to an equal one at the same place in a job of this run or one beside it.

    Returns:
        The path of the other file; empty if there is none, or the file system has no hard links.
    """
    if not storage.is_local(url):
        return ""
    own = storage.local_path(url)
    job = storage.local_path(job_url)
    if job.parent.name != "jobs":
        return ""
    runs = glob.escape(str(job.parent.parent.parent))
    pattern = os.path.join(runs, "*", "jobs", "*", glob.escape(str(own.relative_to(job))))
    for other in sorted(glob.glob(pattern)):
        with contextlib.suppress(OSError, TokenmillError):  # the job then keeps its own copy
            if _link_if_equal(own, other, sha256):
                return other
    return ""


def _link_if_equal(own: Path, other: str, sha256: str) -> bool:
    ours = own.stat()
    theirs = os.lstat(other)
    # A link must not give other users more access to a run's weights than the run's own copy does.
    keys = ("st_dev", "st_size", "st_uid", "st_gid", "st_mode")
    if ours.st_ino == theirs.st_ino or any(getattr(ours, key) != getattr(theirs, key) for key in keys):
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
