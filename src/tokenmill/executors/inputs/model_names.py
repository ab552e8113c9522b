"""Models and tokenizers by name: ``OWNER/NAME`` is a path if there is one, else a repository of the Hub."""

import os
import re

from tokenmill import storage
from tokenmill.errors import InputError, MissingExtraError, NetworkError

__all__ = ["downloaded", "path_or_hub"]

_WORD = r"[A-Za-z0-9_][A-Za-z0-9_.-]*"
_NAME = re.compile(rf"((?:{_WORD}/)?{_WORD})(?:@({_WORD}))?((?:/{_WORD})+\.gguf)?")
"""Repository, revision and GGUF file. The oldest repositories, such as gpt2, are also known without owner."""
_FILES = (".json", ".model", ".gguf")


def path_or_hub(text: str, *, where: str = "", missing: str = "no model here") -> str:
    """A text as it is, unless it is no path that exists and has the form of a name on the Hub.

    Such a name becomes ``hf://OWNER/NAME``; if the Hub cannot be asked, the folder in its client's cache.
    With ``HF_HUB_OFFLINE``, so does that URL.

    >>> path_or_hub("./team/llama"), path_or_hub("team/llama.gguf"), path_or_hub("runs/a:train.checkpoint")
    ('./team/llama', 'team/llama.gguf', 'runs/a:train.checkpoint')

    Args:
        text: as the user typed it.
        where: the place of the error; by default the text.
        missing: its first line.

    Raises:
        InputError: the name is in neither place.
    """
    if storage.is_hub(text) and not text.startswith("hf://datasets/"):
        return _cached_if_offline(text)
    match = _NAME.fullmatch(text)
    if match is None or match[1].endswith(_FILES) or os.path.lexists(text):
        return text
    from tokenmill.object_store import hub  # deferred: it needs fsspec and urllib

    name, revision, file = match.groups("")
    try:
        found = hub.find_model(name, revision)
        return hub.HubPath(repository=found, revision=revision, path=file.lstrip("/")).url
    except MissingExtraError as error:
        answer, fix = "was not asked: huggingface-hub is not installed", f"for the Hub, {error.fix}"
    except NetworkError as error:
        if cached := hub.cached_model(name, revision, file.lstrip("/")):
            return cached
        answer = error.got
        fix = f"for a model of the Hub, first on a machine with internet: hf download {name}"
    except InputError as error:
        answer, fix = f"answers: {error.what}", f"for the Hub, {error.fix}"
    raise InputError(
        missing,
        where=where or text,
        expected=f"the path {storage.absolute(text)}, or {text} on the Hugging Face Hub",
        got=f"no such path, and the Hub {answer}",
        fix=f"check the path; {fix}",
    )


def _cached_if_offline(url: str) -> str:
    from tokenmill.object_store import hub

    if not hub.is_offline():
        return url
    place = hub.HubPath.of(url)
    return hub.cached_model(place.repository, place.revision, place.path) or url


def downloaded(url: str) -> str:
    """A path as it is; for a model of the Hub its copy in the client's cache, which is filled first.

    Raises:
        InputError: the download fails.
    """
    if not storage.is_hub(url):
        return url
    from tokenmill.object_store import hub

    return hub.download_model(url, [file.url for file in storage.list_files(url)])
