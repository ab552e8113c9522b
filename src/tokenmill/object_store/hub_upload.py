"""Uploads to a data set or a model of the Hugging Face Hub, through ``huggingface_hub``.

The Hub limits the commits of an hour, and a commit of very many files times out. Files that the repository
has already are neither sent nor committed again, so an interrupted upload continues.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import BinaryIO

from tokenmill.errors import ConfigError, InputError, NetworkError, TokenmillError
from tokenmill.object_store.hub import HubPath, import_library

__all__ = ["FILES_PER_COMMIT", "HubUpload"]

FILES_PER_COMMIT = 100
_DATASET_FIXES = {
    "again": "tokenmill resume RUN",
    "card": "for a licence, run again with --set jobs.JOB.config.licence=IDENTIFIER",
    "name": "check the name and the branch in jobs.JOB.config.folder, and jobs.JOB.config.licence",
    "network": "tokenmill resume RUN continues; with --executor local if the nodes have no internet",
}
_MODEL_FIXES = {
    "again": "repeat the command",
    "card": "export into a folder, correct its README.md, and run hf upload OWNER/NAME FOLDER --private",
    "name": "check the name and the branch",
    "network": "repeat the command; files that have arrived are not sent again",
}


class HubUpload:
    """A folder of a repository.

    Args:
        url: ``hf://datasets/OWNER/NAME``, optionally with ``@BRANCH`` and ``/FOLDER``.
        open_source: returns the local path of a URL, or the opened file.
        is_model: the URL is ``hf://OWNER/NAME``, and the upload is that of ``tokenmill export``.

    Raises:
        ConfigError: the URL names the other kind of repository.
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
        self.name = self._place.repository.removeprefix("datasets/")
        self._open_source = open_source
        self._library = import_library()
        self._api = self._library.HfApi()
        self._prefix = f"{self._place.path}/" if self._place.path else ""
        self._kind = "model" if is_model else "dataset"
        self._fixes = _MODEL_FIXES if is_model else _DATASET_FIXES
        self._options = {"repo_type": self._kind, "revision": self._place.revision or None}

    def create(self, *, private: bool) -> list[str]:
        """Create the repository unless it exists; returns the paths of the folder's files."""
        with self._explained():
            self._api.create_repo(self.name, repo_type=self._kind, private=private, exist_ok=True)
            paths = self._api.list_repo_files(self.name, **self._options)
        return [path.removeprefix(self._prefix) for path in paths if path.startswith(self._prefix)]

    def is_private(self) -> bool:
        """Return whether the repository, which exists, is private."""
        with self._explained():
            return bool(self._api.repo_info(self.name, **self._options).private)

    def upload(
        self, files: Mapping[str, str], card: bytes, stale: Sequence[str], report: Callable[[int], None]
    ) -> None:
        """Commit files (path -> URL). The last commit also removes the stale ones and adds the card."""
        if not self._prefix:  # the Hub reads no metadata from a card in a subfolder
            self._validate_card(card)
        add = self._library.CommitOperationAdd
        paths = list(files)
        for start in range(0, len(paths), FILES_PER_COMMIT):
            batch = paths[start : start + FILES_PER_COMMIT]
            done = start + len(batch)
            with contextlib.ExitStack() as stack:
                sources = {path: stack.enter_context(self._open_source(files[path])) for path in batch}
                changes = [add(self._prefix + path, source) for path, source in sources.items()]
                if done == len(paths):
                    changes += [self._library.CommitOperationDelete(self._prefix + path) for path in stale]
                    changes.append(add(f"{self._prefix}README.md", card))
                message = f"Publish files {start + 1} to {done} of {len(paths)}"
                with self._explained():
                    self._api.create_commit(self.name, changes, commit_message=message, **self._options)
            report(done)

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
            return NetworkError("the upload has failed", where=self._place.url, got=repr(error), fix=fix)
        return InputError("the Hub refuses the upload", where=self._place.url, got=str(error), fix=fix)
