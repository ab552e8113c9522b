"""Downloads a model from the Hugging Face Hub to this machine, for ``inference.resolving``.

The small description files are downloaded and checked first, so that no weights are downloaded for a model
that tokenmill cannot run.
"""

from tokenmill import storage
from tokenmill.executors.references.adapter_names import find_base, is_adapter
from tokenmill.executors.references.model_names import open_hub_model
from tokenmill.models.stored import check_supported, find_model


def fetch_model(url: str, place: str, *, is_dry_run: bool = False, implementation: str = "auto") -> str:
    """Download a model from the Hub, and return its local folder or GGUF file.

    Any other URL is returned unchanged.

    Args:
        url: the model's URL, as ``path_or_hub`` returns it.
        place: the model as the user named it, for messages.
        is_dry_run: download no weights. If some are not in the cache, return the URL of the model's commit.
        implementation: "auto", "tokenmill" or "transformers", as when importing a model.

    Raises:
        InputError: the URL does not hold exactly one complete model, or the Hub refuses access.
        FormatError: the family or the quantization method is not supported.
        StorageError: the transfer fails, or the disk is full.
    """
    if not storage.is_hub_model(url):
        return url
    model = open_hub_model(url)
    model.download_descriptions()
    if is_adapter(model.url):
        find_base(model.url, place)  # raises an error if the adapter's base model cannot be found
    model.check_weights()
    if stored := find_model({file_url: file_url for file_url in model.urls}):
        check_supported(stored, implementation)
    return model.url if is_dry_run and not model.has_cached_weights() else model.download()
