"""Safely delete files of a run whose paths come from a listing or a record.

A run folder may hold the user's own files and links, and a colleague may have written its records. So
``Remover`` deletes a file only if

- its path has no ``..``, and leads through no link below the run's folder (see ``storage.beneath``);
- it is a regular file, with a name that tokenmill gives to files of that kind.

Any other file is left in place and reported: to the command if it uses ``collect_left``, and otherwise in the
log. A link also raises an alert, since the disk behind it keeps filling up. Use ``storage.remove`` only for a
path that the caller has built itself, and that it could just as well overwrite.
"""

import contextlib
import logging
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.run_folder.files.events import Event, record_event
from tokenmill.run_folder.files.paths import name_job, parse_job_path, split_job_url
from tokenmill.storage import lookup
from tokenmill.storage.beneath import LinkError, open_beneath
from tokenmill.storage.names import JOB_YAML, MANIFEST_JSON

_ATTEMPT = r"\w+-(?:[0-9a-f]+|s\d+r\d+(?:n\d+)?)"
"""Matches the name of an attempt: the launch token, then an array task's or a gang's suffix."""
_NUMBERED = r"(\d+/)?\d+(\.\d+)?\.json"
"""Matches the record of a shard or task, with an optional group folder and lease generation."""
CHECKPOINT_FILE = (
    r"((index|base)\.json|shard-\d+\.safetensors|written-[\w-]+\.json|tokenizer\.json|chat_template\.jinja"
    r"|(tokenizer|generation|source_multimodal)_config\.json|special_tokens_map\.json)"
)
"""The regular expression for the file names in a checkpoint's folder."""
JOB_FILE = "|".join(
    [
        rf"data/(.*/)?[^/.]*\.{_ATTEMPT}(\.[^/]*)?",
        r"(attempts|logs)/([^/]+/)?\d+\.[^/]+\.(json|log)",
        rf"(leases|heartbeats)/[^/]+/{_NUMBERED}",
        r"heartbeats/[^/]+/\d+\.(pool\.json|journal\.jsonl)",
        rf"quarantine/{_NUMBERED}",
        r"submissions/[^/]+/[^/]+\.out",  # a custom executor chooses the name
        r"exchange/[^/]+/(.+\.json|.*round-\d+/\d+\.bin)",
        r"flight_recorder/[^/]+/rank_\d+",
        rf"progress/((step|best)-\d+|merged-\d+(\.[0-9a-f]+)?)/{CHECKPOINT_FILE}",
        r"progress/(scored|written)/\d+/[\w-]+-\d+\.jsonl",
        r"progress/mapped/\d+/\d+-[\w-]+\.bin",
        rf"progress/stages/(claims|done|rows)/[0-9a-f]+-\d+/\d+(\.\d+|\.{_ATTEMPT})?",
        r"(save|skip)-[0-9a-f]+\.request",
        r"(.+/)?\.[^/]+\.[0-9a-f]+\.partial",
    ]
)
"""The regular expression for the paths in a job's folder that tokenmill writes and later removes."""
ANY_JOB_FILE = "|".join(
    [
        JOB_FILE,
        r"(attempts|curves|done|exchange|flight_recorder|folded|heartbeats|leases|logs|progress)/.+",
        r"(episodes|quarantine|readers|released|removed|status|submissions|verdicts|withdrawn)/.+",
        r"(cancelled|cpu_microbatch|forgiven|last_failure|last_modules|modules|now|pause|stall|starts)\.json",
        r"(changed_in_job|named_data|named_digests|named_paths|served_model|variables)\.json",
        rf"{re.escape(JOB_YAML)}|{re.escape(MANIFEST_JSON)}|plan\.jsonl",
    ]
)
"""``JOB_FILE`` plus the job's records, which are removed only with the whole job (see ``ledger``)."""
RECORDED_OUTPUT = rf"(?=data/)({JOB_FILE})|progress/.+"
"""The regular expression for output paths in a commit record.

Any name in ``progress`` is allowed, since a job chooses the names of the files that it adopts as outputs.
"""
FOREIGN = "it is not a file that tokenmill writes"
"""The reason that is reported for a file which is kept because of its name or type."""
_log = logging.getLogger("tokenmill.removal")


@dataclass(frozen=True, kw_only=True)
class LeftFile:
    """A file that was not removed, with the reason."""

    url: str
    reason: str
    link: str = ""
    """The symbolic link through which the file is reached, if that is why it was not removed."""


_collected: ContextVar[dict[str, LeftFile] | None] = ContextVar("left_files", default=None)
_logged: set[str] = set()
"""The links and files already warned about. A training job would otherwise warn after every save."""


@contextlib.contextmanager
def collect_left() -> Iterator[dict[str, LeftFile]]:
    """Collect the files that could not be removed inside the block, by URL, instead of logging them."""
    left: dict[str, LeftFile] = {}
    token = _collected.set(left)
    try:
        yield left
    finally:
        _collected.reset(token)


class Remover:
    """Removes files below one folder, but only files that tokenmill can have written.

    Args:
        folder_url: a run's folder, a job's folder, or a folder below it. It is trusted, so it must not come
            from a listing or a record.
        names: a regular expression for the relative paths that tokenmill can have written.
        is_state: whether the files are the state of a running job, which would misbehave if they stayed.
            Links that lead to the folder are then followed, as they were when the files were written.
    """

    def __init__(self, folder_url: str, names: str = JOB_FILE, *, is_state: bool = False) -> None:
        self.url = folder_url
        self._names = lazy_pattern(names, re.DOTALL)
        self._root = folder_url.removeprefix("file://").rstrip("/")
        self._folder_parts: list[str] = []
        """The path from ``_root`` to the remover's folder: empty, or "jobs", the job's folder, and so on."""
        self._batch: contextlib.ExitStack | None = None
        self._open_folder: tuple[str, int, set[str]] | None = None
        """During a batch: the folder that is open, its file descriptor, and the names of its regular files.
        """
        # Start from the run's folder, so that links between it and this folder are detected too.
        job_path = parse_job_path(self._root)
        if job_path and not is_state:
            self._root = job_path.run_url or ("/" if os.path.isabs(self._root) else ".")
            path_in_run = job_path._replace(run_url="").url
            self._folder_parts = path_in_run.split("/")

    @contextlib.contextmanager
    def batch(self) -> Iterator["Remover"]:
        """Speed up removals in the block by opening and listing a folder once for consecutive files.

        Removing a file then takes one system call instead of seven.
        """
        with contextlib.ExitStack() as stack:
            self._batch = stack
            try:
                yield self
            finally:
                self._batch = None
                self._open_folder = None

    def remove(self, path: str, *, dry_run: bool = False) -> bool:
        """Remove a file if it exists. If it may not be removed, report it and return False."""
        url = storage.join(self.url, path)
        if ".." in path.split("/"):
            return self.leave(path, "a record refers to it by a path that contains `..`")
        if not self._names.fullmatch(path):
            return self.leave(path, FOREIGN)
        if not storage.is_local(url):
            if not dry_run:
                storage.remove(url)
            return True
        try:
            return lookup.retried(lambda _: self._unlink(path, dry_run), url.removeprefix("file://"))
        except (FileNotFoundError, NotADirectoryError):
            return True
        except LinkError as error:
            return self._leave_behind_link(path, error)

    def move(self, path: str, target: str) -> None:
        """Move a local file to another path below the folder, under the same rules as ``remove``.

        An existing target is never replaced.
        """
        folder = storage.local_path(self.url)
        if not self.remove(path, dry_run=True) or not self.is_inside(os.path.dirname(target)):
            return
        if os.path.lexists(folder / target):
            self.leave(path, f"its destination, {target}, already exists")
        elif os.path.lexists(folder / path):
            storage.make_folders(str((folder / target).parent))
            shutil.move(folder / path, folder / target)

    def remove_all(self, paths: Iterable[str]) -> None:
        """Call ``remove`` for each path. Files that may not be removed are reported and skipped."""
        for path in paths:
            self.remove(path)

    def is_inside(self, folder: str = "") -> bool:
        """Return whether a subfolder is reached without a symbolic link, and report the link if not.

        The subfolder need not exist.
        """
        try:
            self.check_inside(folder)
        except LinkError as error:
            return self._leave_behind_link(folder, error)
        return True

    def check_inside(self, folder: str = "") -> None:
        """Raise ``LinkError`` if a subfolder is reached through a link that ``storage.beneath`` refuses."""
        if storage.is_local(self.url):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), self._open(folder):
                pass

    def remove_tree(self, path: str = "", *, with_links: bool = False) -> None:
        """Remove all removable files below a folder, and then the folders that have become empty.

        Args:
            path: the folder, relative to the remover's folder.
            with_links: also remove symbolic links, for a folder in which tokenmill creates them. Their
                targets are never removed.
        """
        url = storage.join(self.url, path).rstrip("/")
        if not storage.is_local(url):
            self.remove_all(os.path.join(path, name) for name in storage.list_names(url))
            return
        try:
            self._empty(path, with_links)
        except FileNotFoundError:  # another task has already removed the folder
            return
        except NotADirectoryError:
            self.leave(path, FOREIGN)
        except LinkError as error:
            self._leave_behind_link(path, error)
        else:
            with contextlib.suppress(OSError):  # the folder is not empty, and its files have been reported
                storage.local_path(url).rmdir()

    def leave(self, path: str, reason: str, link: str = "") -> bool:
        """Report that a file is not removed, and return False."""
        url = storage.join(self.url, path).rstrip("/")
        collected = _collected.get()
        if collected is not None:
            collected[url] = LeftFile(url=url, reason=reason, link=link)
            return False
        subject = link or url  # one warning covers all files behind the same link
        if subject in _logged:
            return False
        _logged.add(subject)
        text = f"{url} was not removed: {reason}"
        _log.warning("%s", text)
        if link and self._folder_parts:
            job = name_job(self._folder_parts[1])
            record_event(self._root, Event(kind="low_disk", job=job, text=text, key=link))
        return False

    def _leave_behind_link(self, path: str, error: LinkError) -> bool:
        """Report that a file is not removed because a symbolic link leads to it, and return False."""
        reason = f"{error.where} is {error.got}, and tokenmill deletes nothing behind it; {error.fix}"
        return self.leave(path, reason, error.where)

    def _open(self, folder: str) -> contextlib.AbstractContextManager[int]:
        """Open a subfolder with ``open_beneath``, which refuses symbolic links on the way to it."""
        return open_beneath(self._root, [name for name in (*self._folder_parts, *folder.split("/")) if name])

    @contextlib.contextmanager
    def _open_with_files(self, folder: str) -> Iterator[tuple[int, set[str]]]:
        """Yield the descriptor of a folder, and the names in it that are known to be regular files."""
        if self._batch is None:
            with self._open(folder) as descriptor:
                yield descriptor, set()
            return
        if self._open_folder is None or self._open_folder[0] != folder:
            # Close the previous folder of the batch, and open and list this one.
            self._open_folder = None
            self._batch.close()
            with self._open(folder) as lookup_descriptor:
                descriptor = os.open(".", os.O_RDONLY, dir_fd=lookup_descriptor)
            self._batch.callback(os.close, descriptor)
            regular = {entry.name for entry in os.scandir(descriptor) if entry.is_file(follow_symlinks=False)}
            self._open_folder = folder, descriptor, regular
        _, descriptor, regular = self._open_folder
        yield descriptor, regular

    def _unlink(self, path: str, dry_run: bool) -> bool:
        """Delete a local file if it is a regular file. Otherwise report it and return False."""
        folder, _, name = path.rpartition("/")
        with self._open_with_files(folder) as (descriptor, regular):
            if name not in regular and not stat.S_ISREG(os.lstat(name, dir_fd=descriptor).st_mode):
                return self.leave(path, FOREIGN)
            try:
                if not dry_run:
                    os.unlink(name, dir_fd=descriptor)
            except OSError as error:
                error.filename = storage.join(self.url, path)  # the error has only the base name
                raise
        return True

    def _empty(self, folder: str, with_links: bool) -> None:
        """Remove the removable contents of a local folder, but not the folder itself."""
        with self._open(folder) as descriptor:
            for entry in list(os.scandir(storage.local_path(self.url) / folder)):
                path = os.path.join(folder, entry.name)
                if entry.is_dir(follow_symlinks=False):
                    self.remove_tree(path, with_links=with_links)
                elif with_links and stat.S_ISLNK(os.lstat(entry.name, dir_fd=descriptor).st_mode):
                    os.unlink(entry.name, dir_fd=descriptor)
                elif self._names.fullmatch(path) or not entry.name.startswith("."):
                    # Other hidden files are not reported. They belong to a writer, or NFS keeps them for
                    # a file that is still open.
                    self.remove(path)


def withdraw_progress(job_url: str, url: str, target: str) -> None:
    """Move the file ``url`` from a job's ``progress`` folder into the job's subfolder ``target``.

    If the file is reached through a symbolic link, only the link is moved. The file is kept because it may
    have cost weeks of work, and because a job's files there cannot be told from a user's. In an object store,
    which cannot rename, the file is deleted.
    """
    if not storage.is_local(url):  # object stores cannot rename
        storage.remove(url)
        return
    job_path = storage.local_path(job_url)
    progress = job_path / "progress"
    relative_path = Path(os.path.relpath(url, progress))
    if links := [parent for parent in relative_path.parents if (progress / parent).is_symlink()]:
        relative_path = links[-1]  # the outermost link
        text = (
            f"the job's inputs have changed, so the link {progress / relative_path} is moved to "
            f"{job_path / target}. The files that it points to are kept, and new files are written to the "
            "run's own disk"
        )
        _log.warning("%s", text)
        record_event(split_job_url(job_url).run_url, Event(kind="low_disk", text=text, key=text))
    if os.path.lexists(progress / relative_path):
        with contextlib.suppress(FileNotFoundError):  # another rank has moved it
            os.renames(progress / relative_path, job_path / target / relative_path)
