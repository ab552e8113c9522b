"""Turn a "no space left" or "quota exceeded" error into a message that says how to free space."""

import shlex

from tokenmill.errors import StorageError
from tokenmill.run_folder.evidence.failures import error_class


def full_disk_error(error: BaseException, run_url: str) -> StorageError | None:
    """Return an error that suggests a fix if ``error`` was caused by a full disk or quota, else None."""
    if error_class(error) != "disk":
        return None
    run = shlex.quote(run_url)
    if isinstance(error, StorageError):
        where = error.where
        got = error.got
    else:
        where = getattr(error, "filename", "") or run_url
        got = f"{type(error).__name__}: {error}"
    disk_error = StorageError(
        "the disk is full, or your quota of bytes or files is exceeded; finished shards are kept",
        where=where,
        got=got,
        fix=f"free space, for example with `tokenmill gc {run} --release`, which removes intermediate "
        f"results; then `tokenmill resume {run} --release`",
    )
    disk_error.__cause__ = error
    return disk_error
