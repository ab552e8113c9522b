"""Recognize the folder of a PEFT adapter, and find the base model that it was trained on.

Commands that take an adapter as their model, such as ``serve`` and ``export``, need this to load the base.
"""

import json
import os
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.errors import FormatError, InputError
from tokenmill.executors.references.model_names import open_hub_model, path_or_hub
from tokenmill.executors.references.other_runs import merge_command, name_input
from tokenmill.run_folder.files.paths import is_job
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer
from tokenmill.storage.model_files import LAYOUTS

ADAPTER_CONFIG = "adapter_config.json"
TUNING_NAME = "tuning.json"
"""The file that records an adapter's fine-tuning and its base model. See ``models.tuning``."""
_BASE_KEY = "base_model_name_or_path"
_WHOLE_WEIGHTS = {name for layout in LAYOUTS for name in layout}
"""The file names that show that a folder holds the weights of a full model."""


@dataclass(frozen=True, kw_only=True)
class AdapterBase:
    """The base model and the tokenizer of an adapter, as a user would name them. Empty if unknown."""

    model: str = ""
    tokenizer: str = ""
    """The tokenizer. Set only for an adapter inside its run, where the adapter's folder has none."""
    is_from_config: bool = False
    """Whether ``model`` comes from ``adapter_config.json`` and not from the run that trained it."""


def is_adapter(url: str) -> bool:
    """Return whether a folder holds an adapter and no full model."""
    if url.endswith(".gguf") or url.startswith(("http://", "https://")):
        return False
    names = storage.list_names(_at_commit(url))
    has_model = any(name in _WHOLE_WEIGHTS or name.endswith(".gguf") for name in names)
    return ADAPTER_CONFIG in names and not has_model


def _at_commit(url: str) -> str:
    """Return the URL of a Hub model at its current commit. Any other URL is returned unchanged."""
    return open_hub_model(url).url if storage.is_hub_model(url) else url


def read_base(url: str) -> AdapterBase:
    """Return the base model that an adapter's config names, or else the input of its training job.

    Raises:
        FormatError: the config is damaged, or names a URL.
    """
    path = storage.join(_at_commit(url), ADAPTER_CONFIG)
    try:
        config = json.loads(storage.read_bytes(path))
        name = str(config.get(_BASE_KEY) or "")
    except (ValueError, AttributeError) as error:
        raise FormatError("the adapter's config is not a JSON object", where=path, got=str(error)) from error
    if "://" in name:  # PEFT takes no URL, and a downloaded file must not choose the servers that we ask
        raise FormatError(f"{_BASE_KEY} is a URL", where=path, expected="a folder, or OWNER/NAME", got=name)
    if name and config.get("revision") and not storage.exists(storage.absolute(name)):
        name = f"{name}@{config['revision']}"
    base = AdapterBase(model=name, is_from_config=bool(name))
    writer = find_writer(url)
    if writer is None or not is_job(writer.job_url):
        return base
    training = JobFolder(writer.job_url)
    job_input = name_input(training, "checkpoint", writer.run_url)
    if job_input not in ("", name) and os.path.isabs(name) and not os.path.exists(name):
        # The base's folder was moved or deleted after training. Use the copy that the run imported.
        base = AdapterBase()
    model = base.model or job_input
    return replace(base, model=model, tokenizer=name_input(training, "tokenizer", writer.run_url))


def find_base(url: str, place: str) -> AdapterBase:
    """Return an adapter's base as ``read_base`` does, with a name from the config resolved to a URL.

    Raises:
        InputError: the base model is not named, cannot be found, or is itself an adapter.
    """
    base = read_base(url)
    if base.model and not base.is_from_config:
        return base
    what = "the adapter's base model was not found"
    where = f"{place}, {_BASE_KEY} in {ADAPTER_CONFIG}"
    merge = merge_command("BASE_MODEL", place)
    fix = f"write the base model's name into that file, or merge the adapter with its base: {merge}"
    if not base.model:
        raise InputError("the adapter's config does not name a base model", where=where, fix=fix)
    try:
        found = storage.absolute(path_or_hub(base.model))
    except InputError as error:
        fix = f"{error.fix}; or {fix}"
        raise InputError(what, where=where, expected=error.expected, got=error.got, fix=fix) from error
    if storage.is_local(found) and not storage.exists(found):
        raise InputError(what, where=where, expected=found, got="no such path", fix=fix)
    if is_adapter(found):
        raise InputError("the adapter's base is an adapter too", where=where, got=base.model, fix=fix)
    return replace(base, model=found)
