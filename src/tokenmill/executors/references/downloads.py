"""Download a recipe's models, tokenizers and encoders on the machine that submits the run.

Compute nodes may have no internet access, so ``run`` fills the Hub's cache before any job starts. The inputs
keep their ``hf://`` URLs, so the jobs keep their identities. See ``storage.hub_cache``.
"""

from collections.abc import Iterator
from dataclasses import replace

from tokenmill import storage
from tokenmill.executors.references.model_names import describe_commit, open_hub_model
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS, TOKENIZER_INPUTS
from tokenmill.run_folder.lineage import is_import_in_place
from tokenmill.run_folder.listing.locations import list_input, read_pin
from tokenmill.run_folder.listing.options import split_options


def download_models(recipe: Recipe, run_dir: str) -> None:
    """Download into the Hub's cache the models that the recipe's incomplete jobs will read.

    Raises:
        InputError: the Hub refuses the request.
        StorageError: a transfer fails, or the disk is full.
    """
    readers = [(job, key, text) for job, key, text in _find_readers(recipe) if storage.is_hub_model(text)]
    if not readers:
        return
    run_url = storage.absolute(run_dir)
    nodes = lay_out(recipe, run_url)
    incomplete_jobs = {name for name, node in nodes.items() if not has_manifest(node.folder.url)}
    # A finished import may have left the weights in the cache, so the jobs after it still need them.
    parents = [nodes[parent].job for name in incomplete_jobs for parent in nodes[name].parents]
    incomplete_jobs.update(job.name for job in parents if is_import_in_place(job))
    needed = [(text, key not in TOKENIZER_INPUTS) for job, key, text in readers if job in incomplete_jobs]
    for text, has_weights in dict.fromkeys(needed):
        url = _at_commit_of(text, read_pin(run_url, text))
        open_hub_model(url).download(has_weights=has_weights, named_url=split_options(text)[0])


def describe_models(recipe: Recipe, run_dir: str) -> list[str]:
    """Return a line for each recipe input that comes from the Hub, showing the commit in use."""
    run_url = storage.absolute(run_dir)
    lines: dict[str, None] = {}  # an ordered set
    for job, key, text in _find_readers(recipe):
        if storage.is_hub_model(text):
            url = _at_commit_of(text, read_pin(run_url, text) or list_input(text))
        else:
            url = describe_commit(text) if storage.is_local(text) else ""
        if storage.is_hub(url):
            name = next(reader.inputs[key] for reader in recipe.jobs if reader.name == job)
            # A tokenizer is given as several files, which share one line.
            shown = "/".join(url.split("/")[:4]) if key in TOKENIZER_INPUTS else url
            lines[f"inputs.{name}: {shown}"] = None
    return list(lines)


def _find_readers(recipe: Recipe) -> Iterator[tuple[str, str, str]]:
    """Yield (job, input name, path) for each model, tokenizer or adapter that the user gave."""
    for job in recipe.jobs:
        for key, reference in job.inputs.items():
            if key in NAMED_INPUTS:
                yield from ((job.name, key, text) for text in recipe.inputs.get(reference, ()))


def _at_commit_of(text: str, files: list[storage.FileInfo]) -> str:
    """Return a Hub URL with the commit of its listed ``files`` as its revision.

    If there are no files, the URL keeps the revision that the user gave, if any.
    """
    from tokenmill.storage.hub import HubPath  # deferred: it needs fsspec and urllib

    hub_path = HubPath.of(split_options(text)[0])
    return replace(hub_path, revision=HubPath.of(files[0].url).revision).url if files else hub_path.url
