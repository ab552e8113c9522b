"""Uploads to a data set or a model of the Hugging Face Hub, through ``huggingface_hub``.

The Hub limits the commits of an hour, and a commit of very many files times out. Files that the repository
has already are neither sent nor committed again, so an interrupted upload continues. Every write to
``hf://`` passes ``_Repository.check_visibility``. The limits are from
huggingface.co/docs/hub/storage-limits.
"""

import contextlib
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO

from tokenmill.errors import ConfigError, InputError, NetworkError, TokenmillError
from tokenmill.object_store.hub import HubPath, import_library

__all__ = ["FILES_PER_COMMIT", "HubUpload"]

FILES_PER_COMMIT = 100
MAX_FOLDER_ENTRIES = 10_000
MAX_FILE_BYTES = 500_000_000_000
_EARLY_TIMEOUT_SECONDS = 5.0
_CARD = "README.md"
_DATASET_FIXES = {
    "again": "tokenmill resume RUN",
    "card": "for a licence, run again with --set jobs.JOB.config.licence=IDENTIFIER",
    "name": "check the name and the branch in jobs.JOB.config.folder",
    "network": "tokenmill resume RUN continues; with --executor local if the nodes have no internet",
    "public": "name another repository, or let everyone read the data: --set jobs.JOB.config.private=false",
    "private": "name another repository, or keep the data private: --set jobs.JOB.config.private=true",
    "size": "write smaller files: --set jobs.parquet.sharding.target_bytes=500000000",
}
_MODEL_FIXES = {
    "again": "repeat the command",
    "card": "export into a folder, correct its README.md, and run hf upload OWNER/NAME FOLDER --private",
    "name": "check the name and the branch",
    "network": "repeat the command; files that have arrived are not sent again",
    "public": "add --public, or name another repository",
    "private": "leave --public out, or name another repository",
    "size": "--format folder, which writes several files, or a smaller --dtype",
}
_FILE_FIXES = _MODEL_FIXES | {
    "public": "name a private repository; or write to a local folder, and publish it with hf upload"
}
_KINDS = {"datasets": "dataset", "models": "model", "spaces": "space", "buckets": "bucket"}


class _Repository:
    """A repository or a bucket, with the guard of its visibility and the explanation of the Hub's errors."""

    def __init__(self, url: str, kind: str, name: str, fixes: Mapping[str, str]) -> None:
        self.name = name
        self._url = url
        self._kind = kind
        self._fixes = fixes
        self._library = import_library()
        self._api = self._library.HfApi()

    def is_private(self, timeout_seconds: float | None = None) -> bool:
        """Return whether the repository, which exists, is private."""
        with self._explained():
            if self._kind == "bucket":
                return bool(self._api.bucket_info(self.name).private)
            return bool(self._api.repo_info(self.name, repo_type=self._kind, timeout=timeout_seconds).private)

    def check_visibility(self, *, private: bool, timeout_seconds: float | None = None) -> None:
        """Raise ConfigError if the repository, which exists, has the other visibility."""
        if self.is_private(timeout_seconds) == private:
            return
        wanted, found = ("private", "public") if private else ("public", "private")
        raise ConfigError(
            f"the repository exists, and is {found}",
            where=self._url,
            expected=f"a {wanted} repository",
            got=f"a {found} one",
            fix=self._fixes[found],
        )

    def check_early(self, *, private: bool) -> None:
        """As ``check_visibility``, before the queue. What the Hub does not say now is left to the upload."""
        # The repository may be missing, and the nodes may have a token or a network that this host lacks.
        with contextlib.suppress(InputError, NetworkError):
            self.check_visibility(private=private, timeout_seconds=_EARLY_TIMEOUT_SECONDS)

    def prepare(self, *, private: bool) -> None:
        """Create a missing data set or model, and check the visibility, which an existing one keeps."""
        if self._kind in ("dataset", "model"):
            with self._explained():
                self._api.create_repo(self.name, repo_type=self._kind, private=private, exist_ok=True)
        self.check_visibility(private=private)

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except TokenmillError:
            raise
        except Exception as error:  # the errors of the library's HTTP clients have no common base
            # The library wraps the error of a file's upload.
            cause = error.__cause__ if isinstance(error, RuntimeError) else None
            raise self._translate(cause or error) from error

    def _translate(self, error: BaseException) -> TokenmillError:
        status = getattr(getattr(error, "response", None), "status_code", 0)
        if self._library.constants.HF_HUB_OFFLINE:
            fix = f"unset HF_HUB_OFFLINE; then {self._fixes['again']}"
        elif status in (401, 403):
            fix = f"hf auth login, or export HF_TOKEN=TOKEN, with the right to write; {self._fixes['again']}"
        elif isinstance(error, ValueError) or status in (400, 402, 404, 413, 422):
            fix = self._fixes["name"]
        else:
            fix = self._fixes["network"]
            return NetworkError("the upload has failed", where=self._url, got=repr(error), fix=fix)
        return InputError("the Hub refuses the upload", where=self._url, got=str(error), fix=fix)


def prepare_single_write(url: str) -> None:
    """Let ``storage`` write a file to ``hf://`` only in private, since no option has made it public.

    Raises:
        ConfigError: the repository is public.
        InputError: the Hub refuses.
        NetworkError: it is out of reach or busy.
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


class HubUpload(_Repository):
    """A folder of a repository.

    Args:
        url: ``hf://datasets/OWNER/NAME``, optionally with ``@BRANCH`` and ``/FOLDER``.
        open_source: returns the local path of a URL, or the opened file.
        is_model: the URL is ``hf://OWNER/NAME``, and the upload is that of ``tokenmill export``.

    Raises:
        ConfigError: the URL names the other kind of repository, or the repository has the other visibility.
        InputError: the Hub refuses.
        NetworkError: it is out of reach or busy.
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
            raise ConfigError("not the name of a model", where=url, expected="hf://OWNER/NAME")
        if not is_model and not self._place.is_dataset:
            raise ConfigError("not the name of a data set", where=url, expected="hf://datasets/OWNER/NAME")
        name = self._place.repository.removeprefix("datasets/")
        kind = "model" if is_model else "dataset"
        super().__init__(self._place.url, kind, name, _MODEL_FIXES if is_model else _DATASET_FIXES)
        self._open_source = open_source
        self._prefix = f"{self._place.path}/" if self._place.path else ""
        self._options = {"repo_type": kind, "revision": self._place.revision or None}
        self._private = True
        self._present: list[str] = []

    def create(self, *, private: bool) -> list[str]:
        """Create the repository unless it exists, check its visibility, and return the folder's files."""
        self._private = private
        self.prepare(private=private)
        with self._explained():
            self._present = self._api.list_repo_files(self.name, **self._options)
        return [path.removeprefix(self._prefix) for path in self._present if path.startswith(self._prefix)]

    def upload(
        self, files: Mapping[str, str], card: bytes, stale: Sequence[str], report: Callable[[int], None]
    ) -> None:
        """Commit files (path -> URL), remove the stale ones, and add the card in the last commit."""
        removed = [self._prefix + path for path in stale]
        together = {*self._present, *(self._prefix + path for path in (*files, _CARD))}
        self._check_limits(files, together.difference(removed))
        if not self._prefix:  # the Hub reads no metadata from a card in a subfolder
            self._validate_card(card)
        # Old files go last, so that a failed upload loses nothing, unless the new ones need their room.
        if _find_fullest_folder(together)[1] > MAX_FOLDER_ENTRIES:
            paths = [*stale, *files]
        else:
            paths = [*files, *stale]
        done = 0
        for start in range(0, len(paths), FILES_PER_COMMIT):
            batch = paths[start : start + FILES_PER_COMMIT]
            end = start + len(batch)
            message = f"Publish files {start + 1} to {end} of {len(paths)}"
            self._commit(batch, files, card if end == len(paths) else None, message)
            done += sum(path in files for path in batch)
            report(done)

    def _commit(
        self, paths: Sequence[str], files: Mapping[str, str], card: bytes | None, message: str
    ) -> None:
        """Add those paths that are among the files, and remove the others."""
        self.check_visibility(private=self._private)  # it may have changed during a long upload
        add = self._library.CommitOperationAdd
        changes: list[Any] = []
        with contextlib.ExitStack() as stack:
            for path in paths:
                if path in files:
                    changes.append(
                        add(self._prefix + path, stack.enter_context(self._open_source(files[path])))
                    )
                else:
                    changes.append(self._library.CommitOperationDelete(self._prefix + path))
            if card is not None:
                changes.append(add(self._prefix + _CARD, card))
            with self._explained():
                self._api.create_commit(self.name, changes, commit_message=message, **self._options)

    def _check_limits(self, files: Mapping[str, str], final_paths: Iterable[str]) -> None:
        """Refuse now what the Hub would refuse after a part of the upload."""
        folder, num_entries = _find_fullest_folder(final_paths)
        if num_entries > MAX_FOLDER_ENTRIES:
            raise InputError(
                "a folder would be too full for the Hub, so nothing was uploaded",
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
        """Ask the Hub now, or it would refuse the card only after all data has been sent."""
        # The library's DatasetCard.validate sends no token.
        client = self._library.utils
        with self._explained():
            response = client.get_session().post(
                f"{self._api.endpoint}/api/validate-yaml",
                json={"content": card.decode(), "repoType": self._kind},
                headers=client.build_hf_headers(),
            )
            if response.status_code == 400:
                errors = response.json().get("errors", ())
                raise InputError(
                    "the Hub refuses the card's metadata, so nothing was uploaded",
                    where=self._place.url,
                    expected="values that the Hub knows, such as the licence odc-by",
                    got="; ".join(str(error.get("message")) for error in errors) or response.text,
                    fix=self._fixes["card"],
                )
            client.hf_raise_for_status(response)
