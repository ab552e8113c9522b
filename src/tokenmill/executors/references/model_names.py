"""Decide whether the name of a model or tokenizer is a local path or a repository on the Hub.

Commands and recipe inputs that take a model use ``path_or_hub``. ``OWNER/NAME`` is a path if that path
exists, and is otherwise looked up on the Hugging Face Hub. The module also has the helpers that download such
models.
"""

import contextlib
import os
import re
from typing import TYPE_CHECKING

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import InputError, MissingExtraError, NetworkError
from tokenmill.run_folder.listing.options import split_options

if TYPE_CHECKING:
    from tokenmill.storage.hub_download import HubModel


_WORD = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_NAME = lazy_pattern(rf"((?:{_WORD}/)?{_WORD})(?:@({_WORD}))?((?:/{_WORD})+\.gguf)?")
"""Matches a Hub name. The groups are the repository, the revision and a GGUF file.

The owner is optional, because the oldest repositories, such as gpt2, are known without one.
"""
_FILES = (".json", ".model", ".gguf")
"""Endings that make ``OWNER/NAME`` the path of a file, and not the name of a repository."""
_ADDRESS = lazy_pattern(
    rf"(?P<scheme>https?://)?(?:www\.)?(?:hf|huggingface)\.co/(?!datasets/|spaces/)(?P<name>{_WORD}/{_WORD})"
    rf"(?:(?P<tag>:{_WORD})|/tree/(?P<tree>{_WORD})"
    rf"|/(?P<view>blob|resolve)/(?P<revision>{_WORD})(?P<file>(?:/{_WORD})+\.gguf))?/?(?:[?#].*)?"
)
"""The address of a model's page, of its list of files, or of one of its GGUF files."""
_QUANTIZED = lazy_pattern(
    rf"({_WORD}/{_WORD}(?:@{_WORD})?):((?:UD-)?(?:[IT]?Q\d|B?F16|F32|MXFP4)\w*)", re.IGNORECASE
)
"""Matches ``OWNER/NAME:QUANT``. Only known quantizations match, so ``RUN:job`` keeps its own error."""
_USUAL_FOLDERS = ("runs/", "data/", "datasets/", "models/", "checkpoints/", "output/", "outputs/")


def is_in_usual_folder(text: str) -> bool:
    """Return whether a text starts with a common folder name, and so is a path even if it is missing.

    Typed in the wrong working directory, ``runs/web`` must not reach the Hub, where anyone may own that name.
    """
    return text.startswith(_USUAL_FOLDERS)


def hub_name(text: str) -> str:
    """Convert a pasted address of a model's Hub page to the model's name.

    Any other text is returned unchanged. So is a download link, since it is read as a file on the web.

    >>> hub_name("hf.co/team/llama:Q8_0"), hub_name("https://huggingface.co/team/llama/blob/v2/q4.gguf")
    ('team/llama:Q8_0', 'team/llama@v2/q4.gguf')
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or os.path.lexists(text) or (match["scheme"] and match["view"] == "resolve"):
        return text
    revision = match["tree"] or match["revision"] or "main"
    suffix = "" if revision == "main" else f"@{revision}"
    return f"{match['name']}{suffix}{match['tag'] or match['file'] or ''}"


def path_or_hub(text: str, *, where: str = "", missing: str = "no model was found at this path") -> str:
    """Convert the name of a Hub model to ``hf://OWNER/NAME``, and return a path unchanged.

    A text is a Hub name if it has that form and is not an existing path. If the Hub cannot be reached, a
    model that tokenmill has downloaded still gets its ``hf://`` URL, so that jobs keep their identities. A
    copy that only another program has downloaded has no file listing, and is then named by its folder in the
    cache.

    An address on the Hub's site is converted as in ``hub_name``. ``OWNER/NAME:QUANT`` becomes the GGUF file
    of that quantization. Options after a ``#`` are kept.

    >>> path_or_hub("./team/llama"), path_or_hub("team/llama.gguf"), path_or_hub("runs/a:train.checkpoint")
    ('./team/llama', 'team/llama.gguf', 'runs/a:train.checkpoint')

    Args:
        text: the name as the user typed it.
        where: the location to show in an error. By default the text.
        missing: the first line of that error.

    Raises:
        InputError: the name is neither a path nor on the Hub.
    """
    location = split_options(text)[0]
    if location != text:
        return path_or_hub(location, where=where, missing=missing) + text.removeprefix(location)
    if storage.is_hub_model(text):
        return _cached_if_offline(text)
    name = hub_name(text)
    quantization = ""
    if quantized := _QUANTIZED.fullmatch(name):
        name, quantization = quantized.groups()
    match = _NAME.fullmatch(name)
    if match is None or match[1].endswith(_FILES) or os.path.lexists(text):
        return text
    if is_in_usual_folder(text):
        raise InputError(
            missing,
            where=where or text,
            expected=f"the path {storage.absolute(text)}",
            got="no such path",
            fix="check the path, and the folder in which you run the command",
        )
    url = _look_up(match, text, where or text, missing)
    return _find_quantized(url, quantization, where or text) if quantization else url


def _look_up(match: re.Match[str], text: str, where: str, missing: str) -> str:
    """Look a name up on the Hub and return its URL, or that of a cached copy if the lookup fails."""
    from tokenmill.storage import hub  # deferred: it needs fsspec and urllib

    name, revision, file = match.groups("")
    file = file.lstrip("/")
    try:
        repository = hub.find_model(name, revision)
    except MissingExtraError as error:
        answer = "was not asked: huggingface-hub is not installed"
        fix = f"for the Hub, {error.fix}"
    except (InputError, NetworkError) as error:
        if cached := _find_cached(name, revision, file, error):
            return cached
        answer = f"answers: {error.what}"
        fix = f"for the Hub, {error.fix}"
        if isinstance(error, NetworkError):
            answer = error.got
            fix = f"for a Hub model, first run this on a machine with internet: hf download {name} {file}"
            fix = fix.rstrip()
    else:
        _record_alias(name, repository)
        return hub.HubPath(repository=repository, revision=revision, path=file).url
    raise InputError(
        missing,
        where=where,
        expected=f"the path {storage.absolute(text)}, or {text} on the Hugging Face Hub",
        got=f"no such path, and the Hub {answer}",
        fix=f"check the path; {fix}",
    )


def _record_alias(name: str, repository: str) -> None:
    """Record in the cache which repository a name resolved to, for later use without the Hub."""
    from tokenmill.storage import hub, hub_cache

    if hub_cache.read_alias(hub.import_library(), name) != repository:
        with contextlib.suppress(OSError):  # the download reports a cache that cannot be written
            hub_cache.write_alias(hub.import_library(), name, repository)


def _find_cached(name: str, revision: str, file: str, error: InputError | NetworkError) -> str:
    """Return the URL or path of a model's cached copy, or "" if there is none.

    If there is one, the user gets a note that the lookup failed with ``error``.
    """
    from tokenmill.storage import hub, hub_cache

    repository = hub_cache.read_alias(hub.import_library(), name)
    hub_path = hub.HubPath(repository=repository, revision=revision, path=file)
    if hub.HubStore(storage.web_client_of(os.getpid())).use_cached_commit(hub_path, error):
        return hub_path.url
    if path := hub.cached_model(repository, revision, file):
        commit = hub_cache.url_of_snapshot(path).partition("@")[2].partition("/")[0]
        hub.note_cached_commit(repository, commit, error)
    return path


def _find_quantized(url: str, quantization: str, where: str) -> str:
    """Return a repository's GGUF file for a quantization. For a split file, return the first part."""
    paths = sorted(file.url.removeprefix(f"{url}/") for file in storage.list_files(url))
    # Files named mmproj hold the image encoder of a multimodal model, not a language model.
    models = [path for path in paths if path.endswith(".gguf") and "mmproj" not in path.lower()]
    first_parts = [path for path in models if not re.search(r"-(?!00001)\d{5}-of-\d{5}\.gguf$", path)]
    ending = re.compile(rf"(?:^|[-._/]){re.escape(quantization)}(?:-00001-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    matches = [path for path in first_parts if ending.search(path)]
    if len(matches) == 1:
        return f"{url}/{matches[0]}"
    name = url.removeprefix("hf://")
    choices = matches or first_parts
    raise InputError(
        f"the repository has {'several GGUF files' if matches else 'no GGUF file'} of this quantization",
        where=where,
        expected=f"one file like MODEL-{quantization}.gguf",
        got=", ".join(choices) or "no GGUF files",
        fix=f"name one file, such as {name}/{choices[0]}" if choices else f"name the model alone: {name}",
    )


def _cached_if_offline(url: str) -> str:
    """With HF_HUB_OFFLINE, return a model's folder in the cache if its URL cannot be used."""
    from tokenmill.storage import hub

    if not hub.is_offline():
        return url
    hub_path = hub.HubPath.of(url)
    offline = NetworkError("access to the Hub is disabled", got="was not asked: HF_HUB_OFFLINE is set")
    cached = _find_cached(hub_path.repository, hub_path.revision, hub_path.path, offline)
    return cached if cached and storage.is_local(cached) else url


def describe_commit(url: str) -> str:
    """Return the URL, including the commit, of a model on the Hub or in the Hub's cache.

    Any other path is returned unchanged.
    """
    from tokenmill.storage import hub_cache

    return open_hub_model(url).url if storage.is_hub(url) else hub_cache.url_of_snapshot(url) or url


def name_in_transformers(folder_url: str) -> dict[str, str]:
    """Return the ``name`` and any ``revision`` with which transformers can load a model folder.

    The result is empty if transformers cannot load from there.

    >>> name_in_transformers("hf://team/small@12fd"), name_in_transformers("s3://models/small")
    ({'name': 'team/small', 'revision': '12fd'}, {})
    """
    from tokenmill.storage import hub, hub_cache

    url = hub_cache.url_of_snapshot(folder_url) or folder_url
    if storage.is_hub(url):
        hub_path = hub.HubPath.of(url)
        if not hub_path.path and not hub_path.is_dataset:
            return {"name": hub_path.repository} | (
                {"revision": hub_path.revision} if hub_path.revision else {}
            )
    return {"name": str(storage.local_path(folder_url))} if storage.is_local(folder_url) else {}


def open_hub_model(url: str) -> "HubModel":
    """Open a Hub model at its current commit, ready to download. Raises the errors of ``HubModel``."""
    from tokenmill.storage.hub_download import HubModel

    return HubModel(storage.web_client_of(os.getpid()), url)


def download_hub_file(url: str) -> str:
    """Download a file from the Hub into the cache if needed, and return its local path.

    Raises the same errors as ``downloaded``.
    """
    from tokenmill.storage.hub_download import download_file

    return download_file(url)


def downloaded(url: str) -> str:
    """Download a Hub model into the cache if needed, and return its local path.

    Any other path is returned unchanged. The model may be of any kind. ``models.by_name.fetch_model`` also
    checks first that tokenmill can load it.

    Raises:
        InputError: there is no model, or the Hub refuses the request.
        StorageError: the transfer fails, or the disk is full.
    """
    if not storage.is_hub(url):
        return url
    model = open_hub_model(url)
    model.check_weights()
    return model.download()
