"""Write the Python objects of an API call to files, each object only once.

Objects go into the run folder, under a name that contains their digest. A plan, or a call without a run, uses
a temporary folder instead. The other modules in ``api.objects`` describe each kind of object as
``ObjectFiles``.
"""

import contextlib
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tokenmill import storage
from tokenmill.run_folder.graph import refuse_foreign_folder
from tokenmill.storage.names import OBJECT_COMPLETE, OBJECTS
from tokenmill.storage.temporary import temporary_folder

DIGEST_DIGITS = 20
TEMPORARY_PREFIX = "tokenmill-objects-"


@dataclass(frozen=True, kw_only=True)
class ObjectFiles:
    """A description of the files that a table, a model or a tokenizer is stored as."""

    keyword: str
    """Name of the argument that the object was passed as, such as ``data``."""
    name: str
    """Name of the object's file or folder."""
    digest: str
    """Hash of the object's content."""
    write: Callable[[Path], None]
    """Writes the file or the folder at a local path."""
    describe_equal: Callable[[], "ObjectFiles | None"] = lambda: None
    """Describes other files with the same content, which a run reuses if it has them."""

    @property
    def folder(self) -> str:
        """The path of the object's folder within a run."""
        return storage.join(OBJECTS, f"{self.keyword}-{self.digest[:DIGEST_DIGITS]}")


class ObjectStore:
    """Stores the objects of one API call, each only once. Create it with ``open_store``.

    Attributes:
        run_url: the folder of the run. Empty for a call without a run.
        is_plan: whether the call is a plan, which must not write into the run folder.
        is_used: whether the call has stored or reused any object.
    """

    def __init__(self, run_url: str, cleanup: contextlib.ExitStack, *, is_plan: bool) -> None:
        self.run_url = run_url
        self.is_plan = is_plan
        self.is_used = False
        self._cleanup = cleanup
        self._scratch = ""

    def save(self, files: ObjectFiles) -> str:
        """Write an object unless it is already stored, and return the path of its file or folder."""
        if self.run_url and not self._has(files) and storage.list_names(storage.join(self.run_url, OBJECTS)):
            equal_files = files.describe_equal()
            if equal_files and self._has(equal_files):
                files = equal_files
        root = self.choose_root(storage.join(files.folder, OBJECT_COMPLETE))
        folder = storage.join(root, files.folder)
        if not storage.exists(storage.join(folder, OBJECT_COMPLETE)):
            _write_folder(files, folder)
        return storage.join(folder, files.name)

    def _has(self, files: ObjectFiles) -> bool:
        return storage.exists(storage.join(self.run_url, files.folder, OBJECT_COMPLETE))

    def choose_root(self, path: str) -> str:
        """Return the root folder for a file with the run-relative ``path``.

        This is the run folder if the file exists there or may be written there, and otherwise a temporary
        folder.
        """
        self.is_used = True
        if self.run_url and storage.exists(storage.join(self.run_url, path)):
            return self.run_url
        if self.run_url and not self.is_plan:
            refuse_foreign_folder(self.run_url)
            storage.make_run_folder(self.run_url)
            return self.run_url
        if not self._scratch:
            self._scratch = str(self._cleanup.enter_context(temporary_folder(TEMPORARY_PREFIX)))
        return self._scratch


@contextlib.contextmanager
def open_store(run_dir: str = "", *, is_plan: bool = False) -> Iterator[ObjectStore]:
    """Yield the object store for a run.

    Without a run, and for a plan, new files are temporary and last until the end of the ``with`` block.
    """
    with contextlib.ExitStack() as cleanup:
        yield ObjectStore(storage.absolute(run_dir) if run_dir else "", cleanup, is_plan=is_plan)


def _write_folder(files: ObjectFiles, folder: str) -> None:
    """Write an object so that each file appears atomically, even if another process writes it too."""
    local_folder = None
    # Stage in the target folder: a model may not fit into /tmp, and a move within a file system is free.
    if storage.is_local(folder):
        storage.make_folders(folder)
        local_folder = folder
    with temporary_folder(".partial-", local_folder) as staging:
        files.write(staging / files.name)
        for path in sorted(path for path in staging.rglob("*") if path.is_file()):
            url = storage.join(folder, str(path.relative_to(staging)))
            if local_folder:
                _move_file(path, url)
            else:
                storage.copy_atomic(str(path), url)
    # The marker comes last, so that a partly written object is never reused.
    storage.write_atomic(storage.join(folder, OBJECT_COMPLETE), b"")


def _move_file(path: Path, target: str) -> None:
    """Flush a local file to disk, and rename it to ``target``."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
    storage.make_folders(os.path.dirname(target))
    os.replace(path, target)
