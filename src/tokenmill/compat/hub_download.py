"""The download of a model whose files the caller has listed and chosen.

Deprecated: use ``tokenmill.executors.references.model_names.downloaded``.
"""

from collections.abc import Sequence
from dataclasses import replace

from tokenmill.executors.references.model_names import downloaded
from tokenmill.storage.hub import HubPath
from tokenmill.storage.hub_download import HubModel, download_file
from tokenmill.storage.model_files import is_description, whole_name
from tokenmill.storage.names import FileInfo
from tokenmill.storage.web_client import WebClient

_WEIGHTS = (".safetensors", ".bin", ".gguf")


def needed_files(files: Sequence[FileInfo], *, has_weights: bool) -> list[FileInfo]:
    """Return the files needed to load a model or a tokenizer: top-level files, with one weight format."""
    depth = min((file.url.count("/") for file in files), default=0)
    top_files = [file for file in files if file.url.count("/") == depth]
    # Take the first format of _WEIGHTS that the repository has.
    suffix = next((end for end in _WEIGHTS if any(file.url.endswith(end) for file in top_files)), ".gguf")
    descriptions = [file for file in top_files if is_description(file.url)]
    weights = [file for file in top_files if file.url.endswith(suffix)]
    has_several_gguf_models = suffix == ".gguf" and len({whole_name(file.url) for file in weights}) > 1
    if has_several_gguf_models:
        return descriptions
    if len(top_files) == 1:
        return top_files
    if has_weights or not descriptions:
        return descriptions + weights
    return descriptions


def download_commit(client: WebClient, urls: Sequence[str]) -> None:
    """Download the given files of one commit of a model, and its description files.

    Raises the same errors as ``download_model``.
    """
    for url in urls:
        download_file(url)
    if urls:
        HubModel(client, replace(HubPath.of(urls[0]), path="").url).download_descriptions()


def download_model(url: str, files: Sequence[str]) -> str:
    """Download a model into the Hub cache, and return its folder or its GGUF file.

    Args:
        url: the URL of the repository, or of a folder or a GGUF file in it.
        files: no longer used, since the download lists the repository itself.

    Raises:
        InputError: there is no model, or the Hub refuses.
        NetworkError: the transfer fails.
    """
    return downloaded(url)
