"""The one way to remove files of a run that a listing or a record names.

A run's folder may hold its user's own files and links, and a colleague may have written its records. So a
file is removed only if

- its path has no ``..``, and leads through no link below the run's folder (see ``storage.beneath``);
- it is a regular file, with a name that tokenmill gives to files of that kind.

Any other file stays and is reported: to the command within ``collect_left``, and else in the log. A link is
an alert too, since the disk behind it fills. ``storage.remove`` is only for a name that the caller has formed
itself, and that it might as well overwrite.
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

__all__: list[str] = []

_ATTEMPT = r"\w+-(?:[0-9a-f]+|s\d+r\d+(?:n\d+)?)"
_NUMBERED = r"(\d+/)?\d+(\.\d+)?\.json"
CHECKPOINT_FILE = (
    r"(index\.json|shard-\d+\.safetensors|written-[\w-]+\.json|tokenizer\.json|chat_template\.jinja"
    r"|(tokenizer|generation|source_multimodal)_config\.json|special_tokens_map\.json)"
)
"""Pattern of the names in the folder of a checkpoint."""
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
"""Pattern of the paths below a job's folder that tokenmill writes and later removes."""
ANY_JOB_FILE = "|".join(
    [
        JOB_FILE,
        r"(attempts|curves|done|exchange|flight_recorder|folded|heartbeats|leases|logs|progress)/.+",
        r"(episodes|quarantine|readers|released|removed|status|submissions|verdicts|withdrawn)/.+",
        r"(cancelled|forgiven|last_failure|last_modules|modules|now|pause|stall|starts)\.json",
        r"changed_in_job\.json",
        rf"{re.escape(JOB_YAML)}|{re.escape(MANIFEST_JSON)}|plan\.jsonl",
    ]
)
"""The same with the records, which are removed only with their whole job; see ``ledger``."""
RECORDED_OUTPUT = rf"(?=data/)({JOB_FILE})|progress/.+"
"""Pattern of the paths in a commit record; an entry chooses the names of the files that it adopts."""
FOREIGN = "tokenmill does not write such a file"
_log = logging.getLogger("tokenmill.removal")


@dataclass(frozen=True, kw_only=True)
class LeftFile:
    """A file that was not removed."""

    url: str
    reason: str
    link: str = ""
    """The link that it is behind, if that is the reason."""


_collected: ContextVar[dict[str, LeftFile] | None] = ContextVar("left_files", default=None)
_logged: set[str] = set()
"""Links and files that this process has warned of; a training prunes after every save."""


@contextlib.contextmanager
def collect_left() -> Iterator[dict[str, LeftFile]]:
    """Yield the files that stay within the block, by URL, for a command that reports them itself."""
    left: dict[str, LeftFile] = {}
    token = _collected.set(left)
    try:
        yield left
    finally:
        _collected.reset(token)


class Remover:
    """Removes files below one folder.

    Args:
        folder_url: a run's folder, a job's, or one below that. No listing or record has supplied it.
        names: regular expression for the paths below it that tokenmill can have written.
        is_state: the files are state of a running job, which would go wrong if they stayed. The links that
            lead to the folder are then followed, as they were when the files were written.
    """

    def __init__(self, folder_url: str, names: str = JOB_FILE, *, is_state: bool = False) -> None:
        self.url = folder_url
        self._names = lazy_pattern(names, re.DOTALL)
        self._root = folder_url.removeprefix("file://").rstrip("/")
        self._above: list[str] = []
        self._batch: contextlib.ExitStack | None = None
        self._listed: tuple[str, int, set[str]] | None = None
        """The folder that a batch has open, its descriptor, and its regular files."""
        in_job = parse_job_path(self._root)
        if in_job and not is_state:
            self._root = in_job.run_url or ("/" if os.path.isabs(self._root) else ".")
            self._above = in_job._replace(run_url="").url.split("/")

    @contextlib.contextmanager
    def batch(self) -> Iterator["Remover"]:
        """Open and list a folder once for all its files in a row: a call each in place of seven."""
        with contextlib.ExitStack() as stack:
            self._batch = stack
            try:
                yield self
            finally:
                self._batch = self._listed = None

    def remove(self, path: str, *, dry_run: bool = False) -> bool:
        """Remove a file if it exists; return False, and report it, if it must stay."""
        url = storage.join(self.url, path)
        if ".." in path.split("/"):
            return self.leave(path, "a record names it by a path with `..`")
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
        """Move a local file that may be removed to another path below the folder; nothing is replaced."""
        folder = storage.local_path(self.url)
        if not self.remove(path, dry_run=True) or not self.is_inside(os.path.dirname(target)):
            return
        if os.path.lexists(folder / target):
            self.leave(path, f"its new place, {target}, is taken")
        elif os.path.lexists(folder / path):
            storage.make_folders(str((folder / target).parent))
            shutil.move(folder / path, folder / target)

    def remove_all(self, paths: Iterable[str]) -> None:
        """Remove those of some files that may be removed."""
        for path in paths:
            self.remove(path)

    def is_inside(self, folder: str = "") -> bool:
        """Return whether a folder, which need not exist, is reached without a link; a link is reported."""
        try:
            self.check_inside(folder)
        except LinkError as error:
            return self._leave_behind_link(folder, error)
        return True

    def check_inside(self, folder: str = "") -> None:
        """Raise ``LinkError`` if a folder is reached through a link that its target does not name."""
        if storage.is_local(self.url):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), self._open(folder):
                pass

    def remove_tree(self, path: str = "", *, with_links: bool = False) -> None:
        """Remove what may be removed below a folder, and then the folders that are empty.

        Args:
            path: the folder, below that of the remover.
            with_links: tokenmill makes links here, so remove those too; never what they lead to.
        """
        url = storage.join(self.url, path).rstrip("/")
        if not storage.is_local(url):
            self.remove_all(os.path.join(path, name) for name in storage.list_names(url))
            return
        try:
            self._empty(path, with_links)
        except FileNotFoundError:  # another task was first
            return
        except NotADirectoryError:
            self.leave(path, FOREIGN)
        except LinkError as error:
            self._leave_behind_link(path, error)
        else:
            with contextlib.suppress(OSError):  # what stays in it has been reported
                storage.local_path(url).rmdir()

    def leave(self, path: str, reason: str, link: str = "") -> bool:
        """Report a file that stays; returns False."""
        url = storage.join(self.url, path).rstrip("/")
        collected = _collected.get()
        if collected is not None:
            collected[url] = LeftFile(url=url, reason=reason, link=link)
        elif (link or url) not in _logged:
            _logged.add(link or url)
            text = f"{url} is not removed: {reason}"
            _log.warning("%s", text)
            if link and self._above:
                job = name_job(self._above[1])
                record_event(self._root, Event(kind="low_disk", job=job, text=text, key=link))
        return False

    def _leave_behind_link(self, path: str, error: LinkError) -> bool:
        reason = f"{error.where} is {error.got}, where no space is freed; {error.fix}"
        return self.leave(path, reason, error.where)

    def _open(self, folder: str) -> contextlib.AbstractContextManager[int]:
        return open_beneath(self._root, [name for name in (*self._above, *folder.split("/")) if name])

    @contextlib.contextmanager
    def _open_with_files(self, folder: str) -> Iterator[tuple[int, set[str]]]:
        """Yield the descriptor of a folder, and the names in it that are known to be regular files."""
        if self._batch is None:
            with self._open(folder) as descriptor:
                yield descriptor, set()
            return
        if self._listed is None or self._listed[0] != folder:
            self._listed = None
            self._batch.close()
            with self._open(folder) as for_lookups:
                descriptor = os.open(".", os.O_RDONLY, dir_fd=for_lookups)
            self._batch.callback(os.close, descriptor)
            regular = {each.name for each in os.scandir(descriptor) if each.is_file(follow_symlinks=False)}
            self._listed = folder, descriptor, regular
        yield self._listed[1:]

    def _unlink(self, path: str, dry_run: bool) -> bool:
        folder, _, name = path.rpartition("/")
        with self._open_with_files(folder) as (descriptor, regular):
            if name not in regular and not stat.S_ISREG(os.lstat(name, dir_fd=descriptor).st_mode):
                return self.leave(path, FOREIGN)
            try:
                if not dry_run:
                    os.unlink(name, dir_fd=descriptor)
            except OSError as error:
                error.filename = storage.join(self.url, path)  # it has only the last part
                raise
        return True

    def _empty(self, folder: str, with_links: bool) -> None:
        with self._open(folder) as descriptor:
            for entry in list(os.scandir(storage.local_path(self.url) / folder)):
                path = os.path.join(folder, entry.name)
                if entry.is_dir(follow_symlinks=False):
                    self.remove_tree(path, with_links=with_links)
                elif with_links and stat.S_ISLNK(os.lstat(entry.name, dir_fd=descriptor).st_mode):
                    os.unlink(entry.name, dir_fd=descriptor)
                elif self._names.fullmatch(path) or not entry.name.startswith("."):
                    self.remove(path)  # other hidden files are a writer's, or NFS's for an open file


def withdraw_progress(job_url: str, url: str, target: str) -> None:
    """Move a file from a job's ``progress`` to its folder ``target``; of one behind a link, only the link.

    It is kept since it may have cost weeks, and since an entry's files cannot be distinguished from a user's.
    """
    if not storage.is_local(url):  # object stores cannot rename
        storage.remove(url)
        return
    job = storage.local_path(job_url)
    progress = job / "progress"
    name = Path(os.path.relpath(url, progress))
    if links := [above for above in name.parents if (progress / above).is_symlink()]:
        name = links[-1]
        text = (
            f"the job's inputs have changed, so the link {progress / name} is moved to {job / target}. "
            "The files behind it stay, and new ones are written to the run's own disk"
        )
        _log.warning("%s", text)
        record_event(split_job_url(job_url).run_url, Event(kind="low_disk", text=text, key=text))
    if os.path.lexists(progress / name):
        with contextlib.suppress(FileNotFoundError):  # another rank has moved it
            os.renames(progress / name, job / target / name)
