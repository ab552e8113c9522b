"""Upload data sets and models to the Hugging Face Hub, through ``huggingface_hub``.

Publishing jobs and ``tokenmill export`` use ``HubUpload``. The Hub limits the commits per hour, and a commit
of very many files times out. So any number of tasks may ``preupload`` files, which does not change the
repository, and one task then commits them in batches. Files that the repository already has are neither sent
nor committed again, so an interrupted upload can be resumed.

Both ``HubUpload`` and plain ``storage`` writes to ``hf://`` pass ``_Repository.check_visibility``, so that
data does not become public by accident.

The file limits are from huggingface.co/docs/hub/storage-limits, and the rate limits from the Hub's responses
with status 429.
"""

import contextlib
import functools
import itertools
import logging
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, NamedTuple, TypeVar

from tokenmill.base.internals import has_internal
from tokenmill.errors import ConfigError, InputError, NetworkError, TokenmillError
from tokenmill.storage.hub import HubPath, import_library
from tokenmill.storage.retries import Backoff, read_retry_after

FILES_PER_COMMIT = 100
MAX_COMMITS_PER_HOUR = 120
"""The maximum commits per hour. The Hub allows 128, and the rest is left to the repository's owner."""
MAX_UPLOAD_SHARDS = 200
"""The maximum shards of an upload job.

Each shard starts with three requests, and a free account may make 1,000 in five minutes.
"""
MAX_FOLDER_ENTRIES = 10_000
MAX_FILE_BYTES = 500_000_000_000
_EARLY_TIMEOUT_SECONDS = 5.0
_RATE_BACKOFF = Backoff(first_seconds=30, max_seconds=600, max_asked_seconds=3600)
_MAX_RATE_WAIT_SECONDS = 3600
"""The longest total wait for a rate limit, which is the longest window of the Hub's limits."""
_CARD = "README.md"
_DATASET_FIXES = {
    "again": "tokenmill resume RUN",
    "card": "for a licence, run again with --set jobs.JOB.config.licence=IDENTIFIER",
    "name": "check the name and the branch in jobs.JOB.config.folder",
    "network": "continue with tokenmill resume RUN; add --executor local if the nodes have no internet",
    "public": "name another repository, or let everyone read the data: --set jobs.JOB.config.private=false",
    "private": "name another repository, or keep the data private: --set jobs.JOB.config.private=true",
    "size": "write smaller files: --set jobs.parquet.sharding.target_bytes=500000000",
}
"""The fix to suggest for each kind of failure when a job publishes a data set."""
_MODEL_FIXES = {
    "again": "repeat the command",
    "card": "export into a folder, correct its README.md, and run hf upload OWNER/NAME FOLDER --private",
    "name": "check the name and the branch",
    "network": "repeat the command; files that were already uploaded are not sent again",
    "public": "add --public, or name another repository",
    "private": "remove --public, or name another repository",
    "size": "--format folder, which writes several files, or a smaller --dtype",
}
_FILE_FIXES = _MODEL_FIXES | {
    "public": "name a private repository; or write to a local folder, and publish it with hf upload"
}
_KINDS = {"datasets": "dataset", "models": "model", "spaces": "space", "buckets": "bucket"}
_Result = TypeVar("_Result")
_log = logging.getLogger("tokenmill.task")


class SentFile(NamedTuple):
    """The checksum and size of a file that has been transferred to its destination."""

    sha256: str
    num_bytes: int
    version: str = ""
    """For a destination folder, a value that changes when the file is replaced."""


def _read_status(error: BaseException | None) -> int:
    """Return the HTTP status of an error's response, or 0 if the error has no response."""
    return int(getattr(getattr(error, "response", None), "status_code", 0))


def _retry_on_rate_limit(request: Callable[[], _Result]) -> _Result:
    """Return the result of a request, retrying it with pauses while the Hub reports a rate limit."""
    waited_seconds = 0.0
    failure_numbers = itertools.count(1)
    while True:
        try:
            return request()
        except NetworkError as error:
            cause: Any = error.__cause__
            if _read_status(cause) != 429 or waited_seconds > _MAX_RATE_WAIT_SECONDS:
                raise
        seconds = _RATE_BACKOFF.pause_seconds(next(failure_numbers), read_retry_after(cause.response.headers))
        _log.warning("the Hub's rate limit was reached; the upload continues in %.0f s", seconds)
        time.sleep(seconds)
        waited_seconds += seconds


class _Repository:
    """A Hub repository or bucket. It checks the visibility, and translates the Hub's errors."""

    def __init__(self, url: str, kind: str, name: str, fixes: Mapping[str, str]) -> None:
        self.name = name
        self._url = url
        self._kind = kind
        self._fixes = fixes
        self._library = import_library()
        self._api = self._library.HfApi()

    def is_private(self, timeout_seconds: float | None = None) -> bool:
        """Return whether the repository is private. It must exist."""
        with self._translating_errors():
            if self._kind == "bucket":
                return bool(self._api.bucket_info(self.name).private)
            return bool(self._api.repo_info(self.name, repo_type=self._kind, timeout=timeout_seconds).private)

    def check_visibility(self, *, private: bool, timeout_seconds: float | None = None) -> None:
        """Raise ``ConfigError`` if the existing repository does not have the requested visibility."""
        if self.is_private(timeout_seconds) == private:
            return
        wanted = "private" if private else "public"
        found = "public" if private else "private"
        raise ConfigError(
            f"the repository already exists, and is {found}",
            where=self._url,
            expected=f"a {wanted} repository",
            got=f"a {found} one",
            fix=self._fixes[found],
        )

    def check_early(self, *, private: bool) -> None:
        """Check the visibility before the job is queued. If the Hub does not answer, the upload checks it."""
        # The repository may be missing, and the nodes may have a token or a network that this host lacks.
        with contextlib.suppress(InputError, NetworkError):
            self.check_visibility(private=private, timeout_seconds=_EARLY_TIMEOUT_SECONDS)

    def prepare(self, *, private: bool) -> None:
        """Create the repository if it is missing, and check its visibility, which is never changed."""
        if self._kind in ("dataset", "model"):
            with self._translating_errors():
                self._api.create_repo(self.name, repo_type=self._kind, private=private, exist_ok=True)
        self.check_visibility(private=private)

    @contextlib.contextmanager
    def _translating_errors(self) -> Iterator[None]:
        """Convert the library's errors in the block into tokenmill errors with a suggested fix."""
        try:
            yield
        except TokenmillError:
            raise
        except Exception as error:  # the errors of the library's HTTP clients have no common base
            # The library wraps the error of a file's upload.
            cause = error.__cause__ if isinstance(error, RuntimeError) else None
            raise self._translate(cause or error) from cause or error

    def _translate(self, error: BaseException) -> TokenmillError:
        status = _read_status(error)
        if self._library.constants.HF_HUB_OFFLINE:
            fix = f"unset HF_HUB_OFFLINE; then {self._fixes['again']}"
        elif status in (401, 403):
            fix = f"hf auth login, or export HF_TOKEN=TOKEN, with write access; {self._fixes['again']}"
            if status == 403:  # the Hub uses this status both for a missing permission and for a full account
                fix = f"if the account's storage quota is used up, free space or raise the quota; else {fix}"
        elif isinstance(error, ValueError) or status in (400, 402, 404, 413, 422):
            fix = self._fixes["name"]
        else:
            fix = self._fixes["network"]
            return NetworkError("the upload has failed", where=self._url, got=repr(error), fix=fix)
        return InputError("the Hub rejected the upload", where=self._url, got=str(error), fix=fix)


def prepare_single_write(url: str) -> None:
    """Prepare a repository for a plain ``storage`` write to ``hf://``, which requires it to be private.

    No option has asked for the file to be public in this case.

    Raises:
        ConfigError: the repository is public.
        InputError: the Hub refuses.
        NetworkError: the Hub is unreachable or busy.
    """
    parts = url.removeprefix("hf://").split("/")
    kind = _KINDS[parts.pop(0)] if parts[0] in _KINDS else "model"
    name = "/".join(parts[:2]).partition("@")[0]
    _Repository(url, kind, name, _FILE_FIXES).prepare(private=True)


def _find_fullest_folder(paths: Iterable[str]) -> tuple[str, int]:
    """Return the folder with the most files and subfolders, and their number."""
    entries = set()
    for path in paths:
        parts = path.split("/")
        entries.update({("/".join(parts[:depth]), name) for depth, name in enumerate(parts)})
    return Counter(folder for folder, _ in entries).most_common(1)[0]


def _split_batches(paths: list[str]) -> list[list[str]]:
    return [paths[start : start + FILES_PER_COMMIT] for start in range(0, len(paths), FILES_PER_COMMIT)]


class HubUpload(_Repository):
    """An upload into one folder of a Hub repository.

    Args:
        url: ``hf://datasets/OWNER/NAME``, optionally with ``@BRANCH`` and ``/FOLDER``.
        open_source: returns a context manager that gives a source URL's local path, or the opened file.
        is_model: whether this is the upload of ``tokenmill export``, whose URL is ``hf://OWNER/NAME``.

    Raises:
        ConfigError: the URL names the wrong kind of repository, or the repository has the wrong visibility.
        InputError: the Hub refuses.
        NetworkError: the Hub is unreachable or busy.
    """

    def __init__(
        self,
        url: str,
        open_source: Callable[[str], contextlib.AbstractContextManager[str | BinaryIO]],
        *,
        is_model: bool = False,
    ) -> None:
        self._place = HubPath.of(url)
        if is_model and (self._place.is_dataset or self._place.path):
            raise ConfigError(
                "the destination is not the name of a model", where=url, expected="hf://OWNER/NAME"
            )
        if not is_model and not self._place.is_dataset:
            raise ConfigError(
                "the destination is not the name of a data set",
                where=url,
                expected="hf://datasets/OWNER/NAME",
            )
        name = self._place.repository.removeprefix("datasets/")
        kind = "model" if is_model else "dataset"
        super().__init__(self._place.url, kind, name, _MODEL_FIXES if is_model else _DATASET_FIXES)
        self._open_source = open_source
        self._prefix = f"{self._place.path}/" if self._place.path else ""
        self._options = {"repo_type": kind, "revision": self._place.revision or None}
        self._private = True
        self._remote_sha256: dict[str, str] = {}
        """The SHA-256 of each file in the repository, by path. It is "" for a small file outside LFS."""

    def create(self, *, private: bool) -> list[str]:
        """Create the repository unless it exists, check its visibility, and return the folder's files."""
        self._private = private
        _retry_on_rate_limit(lambda: self.prepare(private=private))
        self._remote_sha256 = _retry_on_rate_limit(self._list_files)
        return [
            path.removeprefix(self._prefix) for path in self._remote_sha256 if path.startswith(self._prefix)
        ]

    def _list_files(self) -> dict[str, str]:
        with self._translating_errors():
            entries = self._api.list_repo_tree(self.name, recursive=True, **self._options)
            files = [entry for entry in entries if isinstance(entry, self._library.hf_api.RepoFile)]
        return {file.path: file.lfs.sha256 if file.lfs else "" for file in files}

    def check(self, files: Mapping[str, str], card: bytes, stale: Sequence[str]) -> None:
        """Check the Hub's limits and the card's metadata before ``upload`` commits anything."""
        stale_paths = {self._prefix + path for path in stale}
        self._check_limits(files, self._list_together(files) - stale_paths)
        if not self._prefix:  # the Hub reads no metadata from a card in a subfolder
            _retry_on_rate_limit(lambda: self._validate_card(card))

    def _list_together(self, files: Iterable[str]) -> set[str]:
        """Return the paths that the repository would have with the new files and the card added."""
        return {*self._remote_sha256, *(self._prefix + path for path in (*files, _CARD))}

    def preupload(
        self, files: Mapping[str, str], report: Callable[[int], None], *, private: bool
    ) -> dict[str, SentFile]:
        """Send files, given as path -> URL, without committing them. Returns those that the Hub accepted."""
        self._private = private
        sent: dict[str, SentFile] = {}
        for batch in _split_batches(list(files)):
            sent |= _retry_on_rate_limit(functools.partial(self._preupload, batch, files))
            report(len(sent))
        return sent

    def _preupload(self, paths: Sequence[str], files: Mapping[str, str]) -> dict[str, SentFile]:
        with self._open_changes(paths, files, {}) as changes:
            self._api.preupload_lfs_files(self.name, changes, free_memory=True, **self._options)
        return {
            path: SentFile(change.upload_info.sha256.hex(), change.upload_info.size)
            for path, change in zip(paths, changes, strict=True)
            if change.path_or_fileobj == b""  # the library frees only what it has sent
        }

    def upload(
        self,
        files: Mapping[str, str],
        card: bytes,
        stale: Sequence[str],
        report: Callable[[int], None],
        sent: Mapping[str, SentFile] | None = None,
    ) -> None:
        """Commit files, given as path -> URL, remove the ``stale`` ones, and add the card in the last commit.

        The files that ``preupload`` has ``sent`` are not read again.
        """
        sent = sent or {}
        self.check(files, card, stale)
        unchanged = {
            path for path, file in sent.items() if self._remote_sha256.get(self._prefix + path) == file.sha256
        }
        to_add = [path for path in files if path not in unchanged]
        # Old files go last, so that a failed upload loses nothing, unless the new ones need their room.
        _, max_entries = _find_fullest_folder(self._list_together(files))
        paths = [*stale, *to_add] if max_entries > MAX_FOLDER_ENTRIES else [*to_add, *stale]

        # Pace the commits if they could exceed the hourly limit. Files from earlier attempts count too, since
        # their commits may fall into the same hour.
        is_paced = len(files) + len(stale) > MAX_COMMITS_PER_HOUR * FILES_PER_COMMIT
        num_done = len(files) - len(to_add)
        batches = _split_batches(paths) or [[]]  # without any files, one commit still adds the card
        for number, batch in enumerate(batches, 1):
            started = time.monotonic()
            is_last = number == len(batches)
            message = f"Publish part {number} of {len(batches)}"
            commit = functools.partial(self._commit, batch, files, sent, card if is_last else None, message)
            _retry_on_rate_limit(commit)
            num_done += sum(path in files for path in batch)
            report(num_done)
            if is_paced and not is_last:
                time.sleep(max(0.0, started + 3600 / MAX_COMMITS_PER_HOUR - time.monotonic()))

    def _commit(
        self,
        paths: Sequence[str],
        files: Mapping[str, str],
        sent: Mapping[str, SentFile],
        card: bytes | None,
        message: str,
    ) -> None:
        """Make one commit that adds or deletes ``paths``, and also adds the card if one is given."""
        try:
            with self._open_changes(paths, files, sent) as changes:
                if card is not None:
                    changes.append(self._library.CommitOperationAdd(self._prefix + _CARD, card))
                self._api.create_commit(self.name, changes, commit_message=message, **self._options)
        except InputError as error:
            if _read_status(error.__cause__) not in (400, 404, 422) or sent.keys().isdisjoint(paths):
                raise
            # The Hub may drop uploaded bytes that no commit refers to, and the repository may have been
            # recreated.
            _log.warning("the Hub rejected a commit of previously uploaded files, so they are uploaded again")
            self._commit(paths, files, {}, card, message)

    @contextlib.contextmanager
    def _open_changes(
        self, paths: Sequence[str], files: Mapping[str, str], sent: Mapping[str, SentFile]
    ) -> Iterator[list[Any]]:
        """Yield a commit operation for each path: an addition if it is in ``files``, else a deletion."""
        changes = []
        with contextlib.ExitStack() as stack:
            for path in paths:
                if path in files:
                    source = stack.enter_context(self._open_source(files[path]))
                    changes.append(self._build_addition(self._prefix + path, source, sent.get(path)))
                else:
                    changes.append(self._library.CommitOperationDelete(self._prefix + path))
            self.check_visibility(private=self._private)  # it may have changed during a long upload
            with self._translating_errors():
                yield changes

    def _build_addition(self, path: str, source: str | BinaryIO, sent: SentFile | None) -> Any:
        """Return the operation that adds a file, marked as already uploaded if ``preupload`` has sent it."""
        internals = ("CommitOperationAdd._is_uploaded", "lfs.UploadInfo")
        if sent is None or not all(has_internal(f"huggingface_hub.{name}") for name in internals):
            return self._library.CommitOperationAdd(path, source)
        # The library keeps the state of a preupload only in memory, and its constructor may hash the source.
        addition = self._library.CommitOperationAdd(path, b"")
        if not hasattr(addition, "_upload_mode"):
            return self._library.CommitOperationAdd(path, source)
        addition.path_or_fileobj = source
        digest = bytes.fromhex(sent.sha256)
        addition.upload_info = self._library.lfs.UploadInfo(sha256=digest, size=sent.num_bytes, sample=b"")
        addition._upload_mode = "lfs"
        addition._is_uploaded = True
        return addition

    def _check_limits(self, files: Mapping[str, str], final_paths: Iterable[str]) -> None:
        folder, num_entries = _find_fullest_folder(final_paths)
        if num_entries > MAX_FOLDER_ENTRIES:
            raise InputError(
                "a folder would have too many entries for the Hub, so nothing was uploaded",
                where=f"hf://{self._place.repository}/{folder}",
                expected=f"at most {MAX_FOLDER_ENTRIES:,} files and subfolders",
                got=f"{num_entries:,}",
                fix="publish fewer files, or name an empty repository",
            )
        for path, url in files.items():
            if os.path.isfile(url) and os.path.getsize(url) > MAX_FILE_BYTES:
                raise InputError(
                    "a file is too large for the Hub, so nothing was uploaded",
                    where=path,
                    expected=f"at most {MAX_FILE_BYTES:,} bytes",
                    got=f"{os.path.getsize(url):,}",
                    fix=self._fixes["size"],
                )

    def _validate_card(self, card: bytes) -> None:
        """Have the Hub validate the card's metadata now, rather than after all data has been sent."""
        # The library's DatasetCard.validate sends no token.
        hub_utils = self._library.utils
        with self._translating_errors():
            response = hub_utils.get_session().post(
                f"{self._api.endpoint}/api/validate-yaml",
                json={"content": card.decode(), "repoType": self._kind},
                headers=hub_utils.build_hf_headers(),
            )
            if response.status_code == 400:
                errors = response.json().get("errors", ())
                raise InputError(
                    "the Hub rejected the metadata of the card (README.md), so nothing was uploaded",
                    where=self._place.url,
                    expected="values that the Hub knows, such as the licence odc-by",
                    got="; ".join(str(error.get("message")) for error in errors) or response.text,
                    fix=self._fixes["card"],
                )
            hub_utils.hf_raise_for_status(response)
