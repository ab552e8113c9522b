"""List and read the data sets and models behind ``hf://`` URLs on the Hugging Face Hub.

Listings fetch a thousand files per request, and files are read by byte ranges. ``huggingface_hub`` supplies
the endpoint (``HF_ENDPOINT``) and the token (``HF_TOKEN``, or ``hf auth login``). Its file system is not used
for reading, since it sends a request for every match of a glob and gives up within seconds. ``hub_download``
stores a model on this machine, after which it is listed and read without the Hub.

Source: huggingface.co/docs/hub/api.
"""

import json
import logging
import os
import queue
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote, unquote

from fsspec.utils import glob_translate

from tokenmill.errors import ErrorTag, InputError, MissingExtraError, NetworkError
from tokenmill.storage import hub_cache
from tokenmill.storage.model_files import WEIGHT_SUFFIXES
from tokenmill.storage.names import FileInfo
from tokenmill.storage.web import WebFile
from tokenmill.storage.web_client import Access, Refusal, WebClient

_URL = re.compile(r"hf://(datasets/)?([^/@]+/[^/@]+)(?:@(refs/(?:convert|pr)/[^/]+|[^/]+))?(?:/(.*))?")
_NEXT_PAGE = re.compile(r'<([^>]+)>\s*;\s*rel="next"')
_LOGIN = "hf auth login, or export HF_TOKEN=TOKEN (or secrets: {HF_TOKEN: FILE} in the site's file)"
_LOOKUP_SECONDS = 5.0
"""The timeout of a quick, single-try lookup on the Hub."""
_log = logging.getLogger("tokenmill.storage")


@dataclass(frozen=True, kw_only=True)
class HubPath:
    """The parts of a URL ``hf://datasets/OWNER/NAME@REVISION/PATH``. A model's URL has no ``datasets/``."""

    repository: str
    """``OWNER/NAME`` for a model, or ``datasets/OWNER/NAME`` for a data set."""
    revision: str = ""
    """A branch, a tag or a commit; the main branch if empty."""
    path: str = ""

    @classmethod
    def of(cls, url: str) -> "HubPath":
        """Parse a URL.

        >>> HubPath.of("hf://datasets/team/web@refs/pr/3/data/*")
        HubPath(repository='datasets/team/web', revision='refs/pr/3', path='data/*')

        Raises:
            InputError: it has another form.
        """
        match = _URL.fullmatch(url)
        if match is None or match[2].startswith("datasets/"):
            expected = "hf://datasets/OWNER/NAME or hf://OWNER/NAME, optionally with @REVISION and /PATH"
            raise InputError(
                "the URL does not name a data set or model on the Hub", where=url, expected=expected
            )
        dataset_prefix, name, revision, path = match.groups("")
        return cls(repository=dataset_prefix + name, revision=unquote(revision), path=path.strip("/"))

    @property
    def is_dataset(self) -> bool:
        """Whether the repository is a data set rather than a model."""
        return self.repository.startswith("datasets/")

    @property
    def url(self) -> str:
        """The ``hf://`` URL with these parts."""
        revision = f"@{quote(self.revision, safe='')}" if self.revision else ""
        return f"hf://{self.repository}{revision}/{self.path}".rstrip("/")


def fixed_folder(pattern: str) -> str:
    """Return the folder part of a glob before its first wildcard.

    >>> fixed_folder("data/en/part-*/*.parquet"), fixed_folder("train.csv")
    ('data/en', '')
    """
    return re.split(r"[*?\[]", pattern, maxsplit=1)[0].rpartition("/")[0]


class HubStore:
    """Lists and opens the files behind ``hf://`` URLs.

    With ``HF_HUB_OFFLINE``, any operation that needs a request raises ``InputError``.

    Raises:
        MissingExtraError: ``huggingface_hub`` is not installed.
    """

    def __init__(self, client: WebClient) -> None:
        self._library = import_library()
        self._client = client
        self._endpoint: str = self._library.constants.ENDPOINT.rstrip("/")
        self._access = Access(
            headers=self._headers,
            error=self._error,
            signs_range=lambda address: address.startswith(f"{self._endpoint}/") and "/resolve/" in address,
        )

    def file(self, url: str) -> WebFile:
        """Return a ``WebFile`` that reads a Hub URL by byte ranges."""
        _refuse_offline()
        address = f"{self._endpoint}/{_route(HubPath.of(url), 'resolve')}"
        return WebFile(self._client, url, address, self._access)

    def at_commit(self, url: str) -> str:
        """Return the URL with its revision resolved to the current commit.

        If the Hub cannot be reached or refuses, the commit of an already downloaded model is used.
        """
        place = HubPath.of(url)
        if hub_cache.is_commit(place.revision):
            return place.url
        if commit := self._client.cached_commits.get(replace(place, path="").url):
            return replace(place, revision=commit).url
        if not self._find_cached_commit(place):
            return replace(place, revision=self._ask_commit(place)).url
        # The model is in the cache, so a quick try is enough: the cached commit is the fallback.
        try:
            commit = _quick_lookup(lambda store: store._ask_commit(place))
        except (InputError, NetworkError) as error:
            commit = self.use_cached_commit(place, error)
        return replace(place, revision=commit).url

    def use_cached_commit(self, place: HubPath, error: InputError | NetworkError) -> str:
        """Fall back to a model's downloaded commit for its revision, after a failed lookup on the Hub.

        The choice is remembered, and logged once with its cause. Returns the commit, or an empty string if
        none was downloaded.
        """
        commit = self._find_cached_commit(place)
        revision_url = replace(place, path="").url
        if commit and revision_url not in self._client.cached_commits:
            self._client.cached_commits[revision_url] = commit
            note_cached_commit(place.repository, commit, error)
        return commit

    def _find_cached_commit(self, place: HubPath) -> str:
        """Return the commit that a model's revision had when it was downloaded, or "" if it was not."""
        commit = hub_cache.read_commit(self._library, place.repository, place.revision or "main")
        return commit if self._listing(replace(place, revision=commit)) is not None else ""

    def _ask_commit(self, place: HubPath) -> str:
        """Ask the Hub which commit a repository's revision names now."""
        try:
            info, _ = self._api(self._api_address(replace(place, path=""), "revision"), place.url)
        except FileNotFoundError:
            raise InputError("no such repository on the Hub", where=place.url, fix="check the name") from None
        return str(info["sha"])

    def model_name(self, name: str, revision: str) -> str:
        """Return a model's canonical ``OWNER/NAME``, even for a former name or a name without an owner."""
        place = HubPath(repository=name, revision=revision)
        url_for_errors = replace(place, repository=name if "/" in name else f"OWNER/{name}").url
        try:
            info, _ = self._api(self._api_address(place, "revision"), url_for_errors)
        except FileNotFoundError:
            raise InputError("no such model", where=url_for_errors, fix="check the name") from None
        except InputError as error:
            if "/" in name:
                raise
            raise InputError(
                error.what, where=url_for_errors, fix="include the model's owner: OWNER/NAME"
            ) from None
        return str(info.get("id", name))

    def find(self, url: str) -> list[FileInfo]:
        """List the files below a URL, the files that match a glob, or one named file, in any order."""
        place = HubPath.of(url)
        # A model that was downloaded at the revision's current commit is listed from the cache.
        if self._find_cached_commit(place):
            at_commit = HubPath.of(self.at_commit(url))
            if (listing := self._listing(at_commit)) is not None:
                return self.find_in(place, listing)
        if downloaded := self._list_downloaded_if_unreachable(place):
            return self.find_in(place, downloaded)
        if re.search(r"[*?]", place.path):
            return self.find_in(place, self._sizes_below(replace(place, path=fixed_folder(place.path))))
        sizes = self._sizes_below(place) or self._size_of_file(place)
        return [FileInfo(url=replace(place, path=path).url, num_bytes=size) for path, size in sizes.items()]

    def _list_downloaded_if_unreachable(self, place: HubPath) -> dict[str, int]:
        """Return the sizes of a pinned commit's downloaded files if the Hub cannot list it, or else {}.

        The cache has no listing of a commit whose files were downloaded one by one.
        """
        if not hub_cache.is_commit(place.revision):
            return {}
        sizes = hub_cache.read_snapshot_sizes(self._library, place.repository, place.revision)
        commit_url = replace(place, path="").url
        if sizes and commit_url not in self._client.cached_commits:
            has_weights = any(path.endswith(WEIGHT_SUFFIXES) for path in sizes)
            try:
                # One failed request must not make a model seem to have no weights.
                _check_commit(place, num_tries=1 if has_weights else 2)
            except (InputError, NetworkError) as error:
                self._client.cached_commits[commit_url] = place.revision
                note_cached_commit(place.repository, place.revision, error)
            else:
                return {}
        return sizes

    def is_listed_from_cache(self, url: str) -> bool:
        """Return whether ``find`` has listed the commit of a URL without the Hub."""
        place = HubPath.of(url)
        return self._listing(place) is not None or replace(place, path="").url in self._client.cached_commits

    @staticmethod
    def find_in(place: HubPath, sizes: Mapping[str, int]) -> list[FileInfo]:
        """Select the files that ``find`` would list for a parsed URL, given all file sizes by path."""
        is_glob = re.search(r"[*?]", place.path)
        pattern = re.compile(glob_translate(place.path) if is_glob else rf"{re.escape(place.path)}\Z")
        return [
            FileInfo(url=replace(place, path=path).url, num_bytes=size)
            for path, size in sizes.items()
            if not place.path or _is_at_or_below(path, pattern)
        ]

    def _sizes_below(self, folder: HubPath) -> dict[str, int]:
        """Return the size of each file below a folder, by path. Empty if the path is not a folder."""
        address = self._api_address(folder, "tree") + "?recursive=true"
        sizes: dict[str, int] = {}
        while address:
            try:
                rows, address = self._api(address, folder.url)
            except FileNotFoundError:
                if sizes:
                    raise
                return {}
            sizes |= {row["path"]: int(row["size"]) for row in rows if row["type"] == "file"}
        return sizes

    def _listing(self, place: HubPath) -> dict[str, int] | None:
        """Return the cached size of each file of a commit by path, or None if they are not cached."""
        return hub_cache.read_listing(self._library, place.repository, place.revision)

    def _size_of_file(self, place: HubPath) -> dict[str, int]:
        """Return ``{path: size}`` if the URL names a single file, and otherwise an empty dict."""
        try:
            return {place.path: self.file(place.url).state().num_bytes} if place.path else {}
        except FileNotFoundError:
            return {}

    def _api_address(self, place: HubPath, action: str) -> str:
        # The repository of a data set already starts with "datasets/".
        kind_prefix = "" if place.is_dataset else "models/"
        return f"{self._endpoint}/api/{kind_prefix}{_route(place, action)}"

    def _api(self, address: str, url: str) -> tuple[Any, str]:
        """Request a JSON API address, and return its value and the address of the next page, if any."""
        _refuse_offline()
        body, headers = self._client.read(address, self._access, url)
        try:
            value = json.loads(body)
        except ValueError as error:
            raise InputError(
                "the Hub's response is not JSON",
                where=url,
                got=repr(body[:100]),
                fix=f"check HF_ENDPOINT (currently {self._endpoint}) and the proxy",
            ) from error
        next_page = _NEXT_PAGE.search(headers.get("Link", ""))
        return value, next_page[1] if next_page else ""

    def _headers(self, address: str) -> dict[str, str]:
        """Return the Authorization header, but only for addresses on the Hub itself.

        The token is read each time, since it may have been renewed.
        """
        is_on_hub = address.startswith(f"{self._endpoint}/")
        sends_token = is_on_hub and not self._library.constants.HF_HUB_DISABLE_IMPLICIT_TOKEN
        token = self._library.get_token() if sends_token else None
        return {"Authorization": f"Bearer {token}"} if token else {}

    def _error(self, refusal: Refusal) -> Exception:
        """Turn a refused request into an error that names the likely cause and a fix."""
        code = refusal.headers.get("X-Error-Code", "")
        message = refusal.headers.get("X-Error-Message", "")
        place = HubPath.of(refusal.url)
        page = f"{self._endpoint}/{place.repository}"
        kind = "data set" if place.is_dataset else "model"
        has_token = bool(self._headers(page))
        again = "then run the same command again"
        if code == "RevisionNotFound":
            what = f"the {kind} has no such revision"
            fix = f"choose a revision from {page}/commits"
        elif code == "EntryNotFound" or (refusal.status == 404 and code != "RepoNotFound"):
            return FileNotFoundError(refusal.url)
        elif refusal.status == 401 and has_token:
            what = "the Hub rejected the token: it has expired or is wrong"
            fix = f"{_LOGIN}; {again}"
        elif code == "GatedRepo":
            what = f"the {kind} is gated"
            fix = f"accept its terms at {page}; {_LOGIN}; {again}"
        elif refusal.status in (401, 404):  # the Hub does not reveal private repositories
            what = f"no such {kind} exists, or it is private"
            fix = f"check {page}; if it is private: {_LOGIN}"
        elif not has_token:
            what = "the request to the Hub was refused, and no token was sent"
            fix = f"check that your network or proxy allows {page}; if it needs an account, {_LOGIN}"
        else:
            what = "the request to the Hub was refused"
            fix = f"check that the token may read {page}; {again}"
        got = f"{refusal.status} {message or refusal.reason}"
        tag: ErrorTag = "no_such_revision" if code == "RevisionNotFound" else ""
        return InputError(what, where=refusal.url, got=got, fix=fix, tag=tag)


def is_offline() -> bool:
    """Whether ``HF_HUB_OFFLINE`` forbids requests."""
    return bool(import_library().constants.HF_HUB_OFFLINE)


def _refuse_offline() -> None:
    if is_offline():
        fix = "unset HF_HUB_OFFLINE; for nodes without internet, first run tokenmill fetch SOURCE FOLDER"
        raise InputError(
            "offline mode forbids requests to the Hub", where="HF_HUB_OFFLINE", fix=fix, tag="offline"
        )


class _OneTry(WebClient):
    """A web client that does not retry."""

    def deadline_seconds(self, address: str) -> float:
        return 0.0


def find_model(name: str, revision: str = "") -> str:
    """Return a model's canonical ``OWNER/NAME``, with one quick try, since it may be a mistyped path.

    Raises:
        InputError: the Hub has no such model, or refuses.
        MissingExtraError: ``huggingface_hub`` is not installed.
        NetworkError: the Hub is unreachable. Its ``got`` completes a sentence that starts with "the Hub".
    """
    return _quick_lookup(lambda store: store.model_name(name, revision))


def check_repository(url: str) -> None:
    """Check with one quick try that a repository exists. Raises the errors of ``find_model``."""
    _check_commit(HubPath.of(url), num_tries=1)


def find_current_commit(url: str) -> str:
    """Return the commit that a URL's revision names on the Hub now, or "" if one quick try fails."""
    try:
        return _quick_lookup(lambda store: store._ask_commit(HubPath.of(url)))
    except (InputError, NetworkError):
        return ""


def _check_commit(place: HubPath, *, num_tries: int) -> None:
    """Ask the Hub for a commit, with up to ``num_tries`` quick tries. Raises the errors of ``find_model``."""
    try:
        _quick_lookup(lambda store: store._ask_commit(place))
    except NetworkError:
        if num_tries == 1:
            raise
        _check_commit(place, num_tries=num_tries - 1)


def _quick_lookup(lookup: Callable[[HubStore], str]) -> str:
    """Run a lookup on the Hub without retries and with a short timeout. Raises as ``find_model`` does."""
    if is_offline():
        raise NetworkError(
            "offline mode forbids requests to the Hub", got="was not asked: HF_HUB_OFFLINE is set"
        )
    store = HubStore(_OneTry())
    answers = queue.SimpleQueue[str | Exception]()

    def ask() -> None:
        try:
            answers.put(lookup(store))
        except Exception as error:  # raised below
            answers.put(error)

    # Use a thread, since a socket's timeout bounds neither the DNS lookup nor trying all of a host's
    # addresses.
    threading.Thread(target=ask, daemon=True).start()
    try:
        answer = answers.get(timeout=_LOOKUP_SECONDS)
    except queue.Empty:
        got = f"did not answer in {_LOOKUP_SECONDS:g} s"
        raise NetworkError("the Hub does not respond", got=got) from None
    if isinstance(answer, NetworkError):
        raise NetworkError(answer.what, got=f"is unreachable: {answer.last_problem or answer.got}")
    if isinstance(answer, Exception):
        raise answer
    return answer


def probe_file(url: str) -> None:
    """Request the start of a file once, to raise the error that reading it would give."""
    HubStore(_OneTry()).file(url).state()


def note_cached_commit(repository: str, commit: str, error: InputError | NetworkError) -> None:
    """Log that a model's cached commit is used because the lookup on the Hub failed with ``error``."""
    cause = f"the Hub {error.got}" if isinstance(error, NetworkError) else error.what
    _log.warning("note: using the cached copy of %s, at commit %s (%s)", repository, commit, cause)


def cached_model(name: str, revision: str = "", file: str = "") -> str:
    """Return a model's folder, or one ``file`` of it, in the cache of ``hf download``, or else ""."""
    file_names = [file] if file else ["config.json", "tokenizer.json"]
    for file_name in file_names:
        path = import_library().try_to_load_from_cache(name, file_name, revision=revision or None)
        if isinstance(path, str):
            return path if file else os.path.dirname(path)
    return ""


def cached_file(url: str) -> str:
    """Return the local path of a model's file at a commit, or "" if it was not downloaded."""
    place = HubPath.of(url)
    return hub_cache.find_cached_file(import_library(), place.repository, place.revision, place.path)


def import_library() -> Any:
    """Import and return ``huggingface_hub``. Raises ``MissingExtraError`` if it is not installed."""
    try:
        import huggingface_hub.constants
        import huggingface_hub.errors
    except ImportError as error:
        raise MissingExtraError.of("for hf://", "remote", "the Hugging Face Hub") from error
    if "get_cached_repo_tree" not in dir(huggingface_hub):  # another package has installed an old version
        raise MissingExtraError.of("for hf://", "remote", "the Hugging Face Hub")
    return huggingface_hub


def _route(place: HubPath, action: str) -> str:
    """Return the path ``REPOSITORY/ACTION/REVISION/PATH`` of a request to the Hub, URL-encoded."""
    revision = quote(place.revision or "main", safe="")
    return f"{quote(place.repository)}/{action}/{revision}/{quote(place.path)}".rstrip("/")


def _is_at_or_below(path: str, pattern: re.Pattern[str]) -> bool:
    """Whether a pattern matches a path or a folder above it."""
    parts = path.split("/")
    return any(pattern.match("/".join(parts[:end])) for end in range(1, len(parts) + 1))
