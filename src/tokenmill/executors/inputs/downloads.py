"""Downloads of a recipe's models, tokenizers and encoders where it is submitted: nodes may have no internet.

The inputs keep their ``hf://`` URLs, and so the jobs their identities; see ``object_store.hub_cache``.
"""

import os
import sys

from tokenmill import storage
from tokenmill.executors.graph import lay_out
from tokenmill.executors.inputs.listing import list_input, read_pin
from tokenmill.executors.job import Recipe

__all__ = ["MODEL_INPUTS", "TOKENIZER_INPUTS", "download_models"]

MODEL_INPUTS = ("checkpoint", "reference", "teacher", "reward_model", "model")
"""Inputs of a job that hold a model."""
TOKENIZER_INPUTS = ("tokenizer", "reward_tokenizer")


def download_models(recipe: Recipe, run_dir: str) -> None:
    """Fill the Hub's cache with what the recipe's incomplete jobs read of models; a line for each on stderr.

    Raises:
        InputError: a download fails.
    """
    readers = [
        (job.name, text, key in MODEL_INPUTS)
        for job in recipe.jobs
        for key, reference in job.inputs.items()
        for text in recipe.inputs.get(reference, ())
        if key in (*MODEL_INPUTS, *TOKENIZER_INPUTS)
        if storage.is_hub(text) and not text.startswith("hf://datasets/")
    ]
    if not readers:
        return
    from tokenmill.object_store import hub  # deferred: it needs fsspec and urllib

    run_url = storage.absolute(run_dir)
    nodes = lay_out(recipe, run_url)
    for name, text, has_weights in readers:
        if storage.exists(nodes[name].folder.at("manifest.json")):
            continue
        files = read_pin(run_url, text) or list_input(text)
        needed = hub.needed_files(files, has_weights=has_weights)
        if missing := [file for file in needed if not hub.cached_file(file.url)]:
            gigabytes = sum(file.num_bytes for file in missing) / 1e9
            print(f"downloading {text} for the nodes: {gigabytes:.2f} GB", file=sys.stderr)
        hub.download_commit(storage.web_client_of(os.getpid()), [file.url for file in needed])
