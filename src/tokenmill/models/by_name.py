"""A model of the Hub on this machine: checked by its description first, so that no weights come in vain."""

from tokenmill import storage
from tokenmill.inputs.adapter_names import find_base, is_adapter
from tokenmill.inputs.model_names import open_hub_model
from tokenmill.models.stored import check_supported, find_model

__all__ = ["fetch_model"]


def fetch_model(url: str, place: str, *, is_dry_run: bool = False, implementation: str = "auto") -> str:
    """Return the local folder or GGUF file of a model on the Hub, and any other URL as it is.

    Args:
        url: as ``path_or_hub`` returns it.
        place: the model as the user named it.
        is_dry_run: fetch no weights; if the cache lacks some, return the URL of the model's commit.
        implementation: as in an import.

    Raises:
        InputError: there is not one whole model, or the Hub refuses.
        FormatError: the family or the quantization method is not supported.
        StorageError: the transfer fails, or the disk is full.
    """
    if not storage.is_hub_model(url):
        return url
    model = open_hub_model(url)
    model.download_descriptions()
    if is_adapter(model.url):
        find_base(model.url, place)
    model.check_weights()
    if stored := find_model({each: each for each in model.urls}):
        check_supported(stored, implementation)
    return model.url if is_dry_run and not model.has_cached_weights() else model.download()
