"""Models and tokenizers by name: ``OWNER/NAME`` is a path if there is one, else a repository of the Hub."""

import contextlib
import os
import re
from typing import TYPE_CHECKING

from tokenmill import storage
from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import InputError, MissingExtraError, NetworkError
from tokenmill.listing.options import split_options

if TYPE_CHECKING:
    from tokenmill.storage.hub_download import HubModel

__all__ = [
    "describe_commit",
    "download_hub_file",
    "downloaded",
    "hub_name",
    "name_in_transformers",
    "open_hub_model",
    "path_or_hub",
]

_WORD = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_NAME = lazy_pattern(rf"((?:{_WORD}/)?{_WORD})(?:@({_WORD}))?((?:/{_WORD})+\.gguf)?")
"""Repository, revision and GGUF file. The oldest repositories, such as gpt2, are also known without owner."""
_FILES = (".json", ".model", ".gguf")
_ADDRESS = lazy_pattern(
    rf"(?P<scheme>https?://)?(?:www\.)?(?:hf|huggingface)\.co/(?!datasets/|spaces/)(?P<name>{_WORD}/{_WORD})"
    rf"(?:(?P<tag>:{_WORD})|/tree/(?P<tree>{_WORD})"
    rf"|/(?P<view>blob|resolve)/(?P<revision>{_WORD})(?P<file>(?:/{_WORD})+\.gguf))?/?(?:[?#].*)?"
)
"""The address of a model's page, of its list of files, or of one of its GGUF files."""
_QUANTIZED = lazy_pattern(
    rf"({_WORD}/{_WORD}(?:@{_WORD})?):((?:UD-)?(?:[IT]?Q\d|B?F16|F32|MXFP4)\w*)", re.IGNORECASE
)
"""``OWNER/NAME:QUANT``. Only names of quantizations match, so that ``RUN:job`` keeps its own error."""
_USUAL_FOLDERS = ("runs/", "data/", "datasets/", "models/", "checkpoints/", "output/", "outputs/")


def is_in_usual_folder(text: str) -> bool:
    """Return whether a text is a path by its first folder, even if that folder is missing.

    Typed in the wrong working directory, ``runs/web`` must not reach the Hub, where anyone may own that name.
    """
    return text.startswith(_USUAL_FOLDERS)


def hub_name(text: str) -> str:
    """Return the name of a model whose address on the Hub was pasted, and any other text as it is.

    A download link stays, since it is read as a file on the web.

    >>> hub_name("hf.co/team/llama:Q8_0"), hub_name("https://huggingface.co/team/llama/blob/v2/q4.gguf")
    ('team/llama:Q8_0', 'team/llama@v2/q4.gguf')
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or os.path.lexists(text) or (match["scheme"] and match["view"] == "resolve"):
        return text
    revision = match["tree"] or match["revision"] or "main"
    suffix = "" if revision == "main" else f"@{revision}"
    return f"{match['name']}{suffix}{match['tag'] or match['file'] or ''}"


def path_or_hub(text: str, *, where: str = "", missing: str = "no model here") -> str:
    """A text as it is, unless it is no path that exists and has the form of a name on the Hub.

    Such a name becomes ``hf://OWNER/NAME``, also without the Hub if tokenmill has downloaded the model, so
    that jobs keep their identities. A copy that only another program has made has no listing; without the Hub
    it is named by its folder in the cache. An address on the Hub's site is read as by ``hub_name``, and
    ``OWNER/NAME:QUANT`` becomes the GGUF file of that quantization. Options after a ``#`` are kept.

    >>> path_or_hub("./team/llama"), path_or_hub("team/llama.gguf"), path_or_hub("runs/a:train.checkpoint")
    ('./team/llama', 'team/llama.gguf', 'runs/a:train.checkpoint')

    Args:
        text: as the user typed it.
        where: the place of the error; by default the text.
        missing: its first line.

    Raises:
        InputError: the name is in neither place.
    """
    location = split_options(text)[0]
    if location != text:
        return path_or_hub(location, where=where, missing=missing) + text.removeprefix(location)
    if storage.is_hub_model(text):
        return _cached_if_offline(text)
    named = hub_name(text)
    quantization = ""
    if quantized := _QUANTIZED.fullmatch(named):
        named, quantization = quantized.groups()
    match = _NAME.fullmatch(named)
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
    """Return the URL of a name that ``_NAME`` has matched, or of its cached copy if the look-up fails."""
    from tokenmill.storage import hub  # deferred: it needs fsspec and urllib

    name, revision, file = match.groups("")
    file = file.lstrip("/")
    try:
        found = hub.find_model(name, revision)
    except MissingExtraError as error:
        answer, fix = "was not asked: huggingface-hub is not installed", f"for the Hub, {error.fix}"
    except (InputError, NetworkError) as error:
        if cached := _find_cached(name, revision, file, error):
            return cached
        answer, fix = f"answers: {error.what}", f"for the Hub, {error.fix}"
        if isinstance(error, NetworkError):
            answer = error.got
            fix = f"for a model of the Hub, first on a machine with internet: hf download {name} {file}"
            fix = fix.rstrip()
    else:
        _record_alias(name, found)
        return hub.HubPath(repository=found, revision=revision, path=file).url
    raise InputError(
        missing,
        where=where,
        expected=f"the path {storage.absolute(text)}, or {text} on the Hugging Face Hub",
        got=f"no such path, and the Hub {answer}",
        fix=f"check the path; {fix}",
    )


def _record_alias(name: str, repository: str) -> None:
    from tokenmill.storage import hub, hub_cache

    if hub_cache.read_alias(hub.import_library(), name) != repository:
        with contextlib.suppress(OSError):  # the download reports a cache that cannot be written
            hub_cache.write_alias(hub.import_library(), name, repository)


def _find_cached(name: str, revision: str, file: str, error: InputError | NetworkError) -> str:
    """Return the URL or path of a downloaded model, with a note on the failed look-up; empty if none."""
    from tokenmill.storage import hub, hub_cache

    repository = hub_cache.read_alias(hub.import_library(), name)
    place = hub.HubPath(repository=repository, revision=revision, path=file)
    if hub.HubStore(storage.web_client_of(os.getpid())).use_cached_commit(place, error):
        return place.url
    if path := hub.cached_model(repository, revision, file):
        commit = hub_cache.url_of_snapshot(path).partition("@")[2].partition("/")[0]
        hub.note_cached_commit(repository, commit, error)
    return path


def _find_quantized(url: str, quantization: str, where: str) -> str:
    """Return the GGUF file of a quantization in a repository; of a split file, the first part."""
    paths = sorted(file.url.removeprefix(f"{url}/") for file in storage.list_files(url))
    # Files named mmproj hold the image encoder of a multimodal model, not a language model.
    models = [path for path in paths if path.endswith(".gguf") and "mmproj" not in path.lower()]
    firsts = [path for path in models if not re.search(r"-(?!00001)\d{5}-of-\d{5}\.gguf$", path)]
    ending = re.compile(rf"(?:^|[-._/]){re.escape(quantization)}(?:-00001-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    matches = [path for path in firsts if ending.search(path)]
    if len(matches) == 1:
        return f"{url}/{matches[0]}"
    name = url.removeprefix("hf://")
    choices = matches or firsts
    raise InputError(
        f"the repository has {'several GGUF files' if matches else 'no GGUF file'} of this quantization",
        where=where,
        expected=f"one file like MODEL-{quantization}.gguf",
        got=", ".join(choices) or "no GGUF files",
        fix=f"name one file, such as {name}/{choices[0]}" if choices else f"name the model alone: {name}",
    )


def _cached_if_offline(url: str) -> str:
    from tokenmill.storage import hub

    if not hub.is_offline():
        return url
    place = hub.HubPath.of(url)
    offline = NetworkError("the Hub may not be asked", got="was not asked: HF_HUB_OFFLINE is set")
    cached = _find_cached(place.repository, place.revision, place.path, offline)
    return cached if cached and storage.is_local(cached) else url


def describe_commit(url: str) -> str:
    """Return the URL with the commit of a model on the Hub or in its cache, and any other path as it is."""
    from tokenmill.storage import hub_cache

    return open_hub_model(url).url if storage.is_hub(url) else hub_cache.url_of_snapshot(url) or url


def name_in_transformers(folder_url: str) -> dict[str, str]:
    """Return the ``name`` and any ``revision`` by which transformers loads a folder; empty if it cannot.

    >>> name_in_transformers("hf://team/small@12fd"), name_in_transformers("s3://models/small")
    ({'name': 'team/small', 'revision': '12fd'}, {})
    """
    from tokenmill.storage import hub, hub_cache

    url = hub_cache.url_of_snapshot(folder_url) or folder_url
    if storage.is_hub(url) and not (place := hub.HubPath.of(url)).path and not place.is_dataset:
        return {"name": place.repository} | ({"revision": place.revision} if place.revision else {})
    return {"name": str(storage.local_path(folder_url))} if storage.is_local(folder_url) else {}


def open_hub_model(url: str) -> "HubModel":
    """Return a model of the Hub at its present commit, ready to be downloaded; raises as ``HubModel``."""
    from tokenmill.storage.hub_download import HubModel

    return HubModel(storage.web_client_of(os.getpid()), url)


def download_hub_file(url: str) -> str:
    """Return the path of a file of the Hub in its cache, which is filled first; raises as ``downloaded``."""
    from tokenmill.storage.hub_download import download_file

    return download_file(url)


def downloaded(url: str) -> str:
    """A path as it is; for a model of the Hub its copy in the client's cache, which is filled first.

    The model may be of any kind; ``models.by_name.fetch_model`` first checks that tokenmill can load it.

    Raises:
        InputError: there is no model, or the Hub refuses.
        StorageError: the transfer fails, or the disk is full.
    """
    if not storage.is_hub(url):
        return url
    model = open_hub_model(url)
    model.check_weights()
    return model.download()
