"""The download of a model whose files the caller has listed.

Deprecated: use ``tokenmill.executors.inputs.model_names.downloaded``.
"""

from collections.abc import Sequence

from tokenmill.executors.inputs.model_names import downloaded

__all__ = ["download_model"]


def download_model(url: str, files: Sequence[str]) -> str:
    """Fill the Hub's cache with a model, and return its folder or its GGUF file.

    Args:
        url: of the repository, or of a folder or a GGUF file in it.
        files: not used any more, since the download lists the repository itself.

    Raises:
        InputError: there is no model, or the Hub refuses.
        NetworkError: the transfer fails.
    """
    return downloaded(url)
