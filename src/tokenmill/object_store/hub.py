"""Data sets and models of the Hugging Face Hub: listed a thousand files a request, and read by ranges.

``huggingface_hub`` supplies the endpoint (``HF_ENDPOINT``) and the token (``HF_TOKEN``, or ``hf auth
login``). Its file system is not used for reading, since it asks for every match of a glob and gives up within
seconds.

Source: huggingface.co/docs/hub/api.
"""

import glob
import json
import os
import queue
import re
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote, unquote

from fsspec.utils import glob_translate

from tokenmill.errors import InputError, MissingExtraError, NetworkError
from tokenmill.object_store import hub_cache
from tokenmill.object_store.names import FileInfo
from tokenmill.object_store.web import WebFile
from tokenmill.object_store.web_client import Access, Refusal, WebClient

__all__ = [
    "HubPath",
    "HubStore",
    "cached_file",
    "cached_model",
    "download_commit",
    "download_model",
    "find_model",
    "fixed_folder",
    "is_listed",
    "is_offline",
    "needed_files",
]

_URL = re.compile(r"hf://(datasets/)?([^/@]+/[^/@]+)(?:@(refs/(?:convert|pr)/[^/]+|[^/]+))?(?:/(.*))?")
_NEXT_PAGE = re.compile(r'<([^>]+)>\s*;\s*rel="next"')
_LOGIN = "hf auth login, or export HF_TOKEN=TOKEN (or secrets: {HF_TOKEN: FILE} in the site's file)"
_LOOKUP_SECONDS = 5.0
_WEIGHTS = (".safetensors", ".bin", ".gguf")
_SMALL_FILES = (".json", ".model", ".jinja", ".txt", "README.md")


@dataclass(frozen=True, kw_only=True)
class HubPath:
    """The parts of ``hf://datasets/OWNER/NAME@REVISION/PATH``; that of a model has no ``datasets/``."""

    repository: str
    """With ``datasets/`` for a data set."""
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
            raise InputError("not the name of a data set or a model", where=url, expected=expected)
        repository, path = (match[1] or "") + match[2], (match[4] or "").strip("/")
        return cls(repository=repository, revision=unquote(match[3] or ""), path=path)

    @property
    def is_dataset(self) -> bool:
        """Whether it is a data set, not a model."""
        return self.repository.startswith("datasets/")

    @property
    def url(self) -> str:
        """The URL."""
        revision = f"@{quote(self.revision, safe='')}" if self.revision else ""
        return f"hf://{self.repository}{revision}/{self.path}".rstrip("/")


def fixed_folder(pattern: str) -> str:
    """Folder of a glob, up to its first wildcard.

    >>> fixed_folder("data/en/part-*/*.parquet"), fixed_folder("train.csv")
    ('data/en', '')
    """
    return re.split(r"[*?\[]", pattern, maxsplit=1)[0].rpartition("/")[0]


class HubStore:
    """Files behind ``hf://``. With ``HF_HUB_OFFLINE``, whatever needs a request raises ``InputError``.

    Raises:
        MissingExtraError: ``huggingface_hub`` is not installed.
    """

    def __init__(self, client: WebClient) -> None:
        self._library = _library()
        self._client = client
        self._endpoint: str = self._library.constants.ENDPOINT.rstrip("/")
        self._access = Access(
            headers=self._headers,
            error=self._error,
            signs_range=lambda address: address.startswith(f"{self._endpoint}/") and "/resolve/" in address,
        )

    def file(self, url: str) -> WebFile:
        """The file of a URL."""
        _refuse_offline()
        address = f"{self._endpoint}/{_route(HubPath.of(url), 'resolve')}"
        return WebFile(self._client, url, address, self._access)

    def at_commit(self, url: str) -> str:
        """A URL with the commit that its revision names now."""
        place = HubPath.of(url)
        if hub_cache.is_commit(place.revision):
            return place.url
        info, _ = self._api(self._api_address(replace(place, path=""), "revision"), url)
        return replace(place, revision=info["sha"]).url

    def model_name(self, name: str, revision: str) -> str:
        """``OWNER/NAME`` of a model as the Hub spells it, also for a former name or one without owner."""
        place = HubPath(repository=name, revision=revision)
        asked = replace(place, repository=name if "/" in name else f"OWNER/{name}").url
        try:
            info, _ = self._api(self._api_address(place, "revision"), asked)
        except FileNotFoundError:
            raise InputError("no such model", where=asked, fix="check the name") from None
        except InputError as error:
            if "/" in name:
                raise
            raise InputError(error.what, where=asked, fix="name it with its owner: OWNER/NAME") from None
        return str(info.get("id", name))

    def find(self, url: str) -> list[FileInfo]:
        """Files below a URL, or matched by a glob, or the one named; in no order."""
        place = HubPath.of(url)
        if re.search(r"[*?]", place.path):
            pattern = re.compile(glob_translate(place.path))
            sizes = self._sizes_below(replace(place, path=fixed_folder(place.path)))
            sizes = {path: size for path, size in sizes.items() if _is_at_or_below(path, pattern)}
        else:
            sizes = self._sizes_below(place) or self._size_of_file(place)
        return [FileInfo(url=replace(place, path=path).url, num_bytes=size) for path, size in sizes.items()]

    def _sizes_below(self, folder: HubPath) -> dict[str, int]:
        """Path -> bytes of the files below a folder; none if it is no folder."""
        if (listing := self._listing(folder)) is not None:
            prefix = f"{folder.path}/" if folder.path else ""
            return {path: size for path, size in listing.items() if path.startswith(prefix)}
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
        return hub_cache.read_listing(self._library, place.repository, place.revision)

    def _size_of_file(self, place: HubPath) -> dict[str, int]:
        if (listing := self._listing(place)) is not None:
            return {place.path: listing[place.path]} if place.path in listing else {}
        try:
            return {place.path: self.file(place.url).state().num_bytes} if place.path else {}
        except FileNotFoundError:
            return {}

    def _api_address(self, place: HubPath, action: str) -> str:
        return f"{self._endpoint}/api/{'' if place.is_dataset else 'models/'}{_route(place, action)}"

    def _api(self, address: str, url: str) -> tuple[Any, str]:
        """Value of a response, and the address of its next page, if any."""
        _refuse_offline()
        body, headers = self._client.read(address, self._access, url)
        try:
            value = json.loads(body)
        except ValueError as error:
            raise InputError(
                "the Hub's answer is not JSON",
                where=url,
                got=repr(body[:100]),
                fix=f"check HF_ENDPOINT, now {self._endpoint}, and the proxy",
            ) from error
        following = _NEXT_PAGE.search(headers.get("Link", ""))
        return value, following[1] if following else ""

    def _headers(self, address: str) -> dict[str, str]:
        """The token, for the Hub alone; it is read anew each time, since it may have been renewed."""
        is_sent = address.startswith(f"{self._endpoint}/")
        is_sent &= not self._library.constants.HF_HUB_DISABLE_IMPLICIT_TOKEN
        token = self._library.get_token() if is_sent else None
        return {"Authorization": f"Bearer {token}"} if token else {}

    def _error(self, refusal: Refusal) -> Exception:
        code, message = (refusal.headers.get(f"X-Error-{name}", "") for name in ("Code", "Message"))
        place = HubPath.of(refusal.url)
        page, kind = f"{self._endpoint}/{place.repository}", "data set" if place.is_dataset else "model"
        has_token = bool(self._headers(page))
        again = "then the same command, or tokenmill resume RUN"
        if code == "RevisionNotFound":
            what, fix = f"the {kind} has no such revision", f"name one of {page}/commits"
        elif code == "EntryNotFound" or (refusal.status == 404 and code != "RepoNotFound"):
            return FileNotFoundError(refusal.url)
        elif refusal.status == 401 and has_token:
            what, fix = "the Hub refuses the token: it has expired or is wrong", f"{_LOGIN}; {again}"
        elif code == "GatedRepo":
            what, fix = f"the {kind} is gated", f"accept its terms at {page}; {_LOGIN}; {again}"
        elif refusal.status in (401, 404):  # the Hub does not reveal private repositories
            what, fix = f"no such {kind}, or a private one", f"check {page}; for a private one {_LOGIN}"
        else:
            what, fix = "the Hub refuses a request", f"check that the token may read {page}; {again}"
        got = f"{refusal.status} {message or refusal.reason}"
        return InputError(what, where=refusal.url, got=got, fix=fix)


def is_offline() -> bool:
    """Whether ``HF_HUB_OFFLINE`` forbids requests."""
    return bool(_library().constants.HF_HUB_OFFLINE)


def _refuse_offline() -> None:
    if is_offline():
        fix = "unset it; for nodes without internet, first tokenmill fetch SOURCE FOLDER"
        raise InputError("the Hub may not be asked", where="HF_HUB_OFFLINE", fix=fix)


class _OneTry(WebClient):
    """A client that repeats no request."""

    def deadline_seconds(self, address: str) -> float:
        return 0.0


def find_model(name: str, revision: str = "") -> str:
    """As ``HubStore.model_name``, in one try of a few seconds, since the name may be a mistyped path.

    Raises:
        InputError: the Hub has no such model, or refuses.
        MissingExtraError: ``huggingface_hub`` is not installed.
        NetworkError: the Hub is out of reach; ``got`` continues the words "the Hub".
    """
    if is_offline():
        raise NetworkError("the Hub may not be asked", got="was not asked: HF_HUB_OFFLINE is set")
    store, answers = HubStore(_OneTry()), queue.SimpleQueue[str | Exception]()

    def ask() -> None:
        try:
            answers.put(store.model_name(name, revision))
        except Exception as error:  # raised below
            answers.put(error)

    # a socket's timeout bounds neither the DNS lookup nor the tries of all addresses of a host
    threading.Thread(target=ask, daemon=True).start()
    try:
        answer = answers.get(timeout=_LOOKUP_SECONDS)
    except queue.Empty:
        raise NetworkError("the Hub is silent", got=f"did not answer in {_LOOKUP_SECONDS:g} s") from None
    if isinstance(answer, NetworkError):
        raise NetworkError(answer.what, got=f"is out of reach: {answer.got.rpartition('the last: ')[2]}")
    if isinstance(answer, Exception):
        raise answer
    return answer


def cached_model(name: str, revision: str = "", file: str = "") -> str:
    """Folder of a model, or one file of it, in the cache that ``hf download`` fills; empty if it is not."""
    for each in [file] if file else ["config.json", "tokenizer.json"]:
        path = _library().try_to_load_from_cache(name, each, revision=revision or None)
        if isinstance(path, str):
            return path if file else os.path.dirname(path)
    return ""


def download_model(url: str, files: Sequence[str]) -> str:
    """Fill the cache that ``cached_model`` reads with a model; returns its folder, or its GGUF file.

    Args:
        url: of the repository, or of a folder or a GGUF file in it.
        files: URLs of the files there. Weights in other formats than the best are left out.

    Raises:
        InputError: there is no model, or the download fails.
    """
    place = HubPath.of(url)
    paths = [HubPath.of(file).path for file in files]
    paths = [path for path in paths if place.path in (path, os.path.dirname(path))]
    weights = next((end for end in _WEIGHTS if any(path.endswith(end) for path in paths)), "")
    ggufs = [path for path in paths if path.endswith(".gguf") and "-of-" not in path]
    if not weights or (weights == ".gguf" and len(ggufs) > 1):
        fix = f"name one file: {place.repository}/{ggufs[0]}" if ggufs else "check the name"
        raise InputError("not one model", where=url, got=", ".join(paths[:8]) or "no files", fix=fix)
    wanted = [path for path in paths if path.endswith((weights, ".json", ".model", ".jinja"))]
    return os.path.join(_download(place, wanted), place.path).rstrip("/")


def needed_files(files: Sequence[FileInfo], *, has_weights: bool) -> list[FileInfo]:
    """The files that a model or a tokenizer is read from: the top folder's, with one kind of weights."""
    depth = min((file.url.count("/") for file in files), default=0)
    top = [file for file in files if file.url.count("/") == depth]
    weights = next((end for end in _WEIGHTS if any(file.url.endswith(end) for file in top)), ".gguf")
    small = [file for file in top if file.url.endswith(_SMALL_FILES)]
    large = [file for file in top if file.url.endswith(weights)]
    if weights == ".gguf" and len({re.sub(r"-\d{5}-of-\d{5}", "", file.url) for file in large}) > 1:
        return small  # several models: the import refuses them, and a tokenizer has files of its own
    return top if len(top) == 1 else small + (large if has_weights or not small else [])


def download_commit(client: WebClient, urls: Sequence[str]) -> None:
    """Store files of one commit of a model and its listing, after which reading them needs no request.

    Raises:
        InputError: the download fails.
    """
    if not urls:
        return
    root = replace(HubPath.of(urls[0]), path="")
    if missing := [HubPath.of(url).path for url in urls if not cached_file(url)]:
        _download(root, missing)
    if hub_cache.read_listing(_library(), root.repository, root.revision) is None:
        sizes = {HubPath.of(file.url).path: file.num_bytes for file in HubStore(client).find(root.url)}
        hub_cache.write_listing(_library(), root.repository, root.revision, sizes)


def cached_file(url: str) -> str:
    """Local path of a file of a model's commit; empty if it was not downloaded."""
    place = HubPath.of(url)
    return hub_cache.find_cached_file(_library(), place.repository, place.revision, place.path)


def is_listed(url: str) -> bool:
    """Whether the listing of a URL's commit was stored by ``download_commit``."""
    place = HubPath.of(url)
    return hub_cache.read_listing(_library(), place.repository, place.revision) is not None


def _download(place: HubPath, paths: Sequence[str]) -> str:
    """Download files of a repository; returns the folder of its snapshot."""
    patterns = [glob.escape(path) for path in paths]
    try:
        return str(
            _library().snapshot_download(
                place.repository, revision=place.revision or None, allow_patterns=patterns
            )
        )
    except Exception as error:  # the errors of the library's HTTP clients have no common base
        fix = f"the same command continues; for a gated model, accept its terms and {_LOGIN}"
        raise InputError(
            "the model cannot be downloaded", where=place.url, got=str(error), fix=fix
        ) from error


def _library() -> Any:
    try:
        import huggingface_hub.constants
    except ImportError as error:
        raise MissingExtraError.of("for hf://", "remote", "the Hugging Face Hub") from error
    return huggingface_hub


def _route(place: HubPath, action: str) -> str:
    revision = quote(place.revision or "main", safe="")
    return f"{quote(place.repository)}/{action}/{revision}/{quote(place.path)}".rstrip("/")


def _is_at_or_below(path: str, pattern: re.Pattern[str]) -> bool:
    """Whether a pattern matches a path or a folder above it."""
    parts = path.split("/")
    return any(pattern.match("/".join(parts[:end])) for end in range(1, len(parts) + 1))
