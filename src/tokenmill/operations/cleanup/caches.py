"""Clear the parts of the user's cache that tokenmill can compute again without a network.

`tokenmill gc` calls this module.
"""

import os
from pathlib import Path

from tokenmill.base.jit.folders import user_cache
from tokenmill.base.jit.model_cache import cache_folder
from tokenmill.errors import StorageError


def list_computed_caches() -> dict[str, Path]:
    """Return the cache folders that can be computed again, by a short name for their content."""
    return {"models": cache_folder(), "kernels": user_cache() / "kernels"}


def free_cache(folder: Path) -> int:
    """Delete the files below a folder and return their total size in bytes.

    Running processes keep what they have already loaded.

    Raises:
        StorageError: some files could not be deleted. All others have been deleted.
    """
    num_bytes = 0
    errors = []
    for path in [Path(parent, name) for parent, _, names in os.walk(folder) for name in names]:
        try:
            size = path.lstat().st_size
            path.unlink()
            num_bytes += size
        except FileNotFoundError:  # another process has just removed it
            continue
        except OSError as error:
            errors.append(error.strerror)
    if errors:
        raise StorageError(
            f"{len(errors):,} of the cached files could not be removed",
            where=str(folder),
            got=str(errors[0]),
            fix="check who owns these files, and that you may write to their folders",
        )
    return num_bytes
