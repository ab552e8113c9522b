"""Estimate the number of tokens in documents that are not tokenized yet, from their file sizes.

Planning uses the estimate to predict epochs and training time before the tokenizing job has run.
"""

from collections.abc import Sequence

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.executors.planning.estimate import InputOrigin
from tokenmill.run_folder.listing.file_formats import COMPRESSIONS
from tokenmill.run_folder.listing.file_types import find_type
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN, COMPRESSED_BYTES_PER_TOKEN

_MAX_LOCAL_FILES = 1000
_MAX_REMOTE_FILES = 8  # each takes a request


def estimate_tokens(origin: InputOrigin | None) -> int:
    """Estimate how many tokens a tokenizing job will write, or return 0 if that is unknown."""
    if origin is None or origin.role.name != "tokens":
        return 0
    documents = origin.inputs.get(origin.option("documents_input", "documents"))
    return estimate_file_tokens(list(documents.files().values()) if documents else [])


def estimate_file_tokens(urls: Sequence[str]) -> int:
    """Estimate the tokens in text files from a sample of them, or return 0 if that is unknown."""
    max_files = _MAX_LOCAL_FILES if all(map(storage.is_local, urls)) else _MAX_REMOTE_FILES
    num_sampled = min(len(urls), max_files)
    sample = [urls[index * len(urls) // num_sampled] for index in range(num_sampled)]  # evenly spaced
    ratios = {url: _bytes_per_token(url) for url in sample}
    if not ratios or not all(ratios.values()):
        return 0
    try:
        sampled_tokens = sum(
            file.num_bytes / ratio for url, ratio in ratios.items() for file in storage.list_files(url)
        )
    except TokenmillError:  # the job that reads the file will report the error
        return 0
    total_tokens = sampled_tokens * len(urls) / num_sampled
    return round(float(f"{total_tokens:.2g}"))  # two significant digits


def _bytes_per_token(url: str) -> float:
    """Return the typical stored bytes per token for a file's format, or 0 if that is unknown."""
    record = find_type(url).record
    source = record.text_yield.source if record else ""
    if source not in ("text", "compressed_text"):
        return 0.0
    is_compressed = source == "compressed_text" or url.lower().rpartition(".")[2] in COMPRESSIONS
    return COMPRESSED_BYTES_PER_TOKEN if is_compressed else BYTES_PER_TOKEN
