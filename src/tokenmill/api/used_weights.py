"""Tell the user which weights a command uses, and detect scores of weights that were replaced.

The commands that load, evaluate, export or serve a model print the weights' origin through this module.
"""

import os
import shlex
import sys
from collections.abc import Sequence

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.errors import IdentityError
from tokenmill.executors.references.downloads import describe_models
from tokenmill.executors.references.weights_origin import WeightsOrigin
from tokenmill.run_folder.changes import describe_changes, find_input_changes, is_fresh
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reading import list_job_folders
from tokenmill.tokens.special import COMPANIONS, TOKENIZER_NAME

_MODEL_SUFFIXES = (".safetensors", ".bin", ".gguf", ".model", "index.json")


def print_origin(origin: WeightsOrigin, output: Output, *, label: str = "weights") -> None:
    """Print the origin of the weights to stderr. A warning is printed even with ``--quiet``."""
    if not output.quiet:
        print(f"{label}: {origin.description}", file=sys.stderr, flush=True)
    if origin.warning:
        print(f"warning: {origin.warning}", file=sys.stderr, flush=True)


def print_commits(recipe: Recipe, run_dir: str, output: Output) -> None:
    """Print to stderr which commit is used for each of a recipe's models from the Hub."""
    if output.quiet:
        return
    for line in describe_models(recipe, run_dir):
        print(line, file=sys.stderr, flush=True)


def choose_run_dir(run_dir: str, paths: Sequence[str], *, is_fixed: bool) -> str:
    """Return a run folder for an evaluation that holds no scores of model files that were replaced since.

    The folder is the first such one among ``run_dir``, ``run_dir-2``, and so on. This exists for programs
    that were written against earlier releases. Commands now compare a model's content instead.

    Args:
        run_dir: the folder of the evaluation.
        paths: the models and tokenizers.
        is_fixed: only ``run_dir`` itself may be used.

    Raises:
        IdentityError: the folder is fixed, and a model has changed since it was scored there.
    """
    urls = {storage.absolute(path).rstrip("/") for path in paths}
    changes = _find_replaced_files(run_dir, urls)
    if not changes:
        return run_dir
    number = 2
    while _find_replaced_files(free_dir := f"{run_dir.rstrip('/')}-{number}", urls):
        number += 1
    if is_fixed:
        raise IdentityError(
            "the model's weights have changed since this run scored them",
            where=run_dir,
            expected="the files that were scored",
            got=describe_changes(changes),
            fix=f"score the new weights in another folder: --run-dir {shlex.quote(free_dir)}",
        )
    print(
        f"{run_dir} holds scores of earlier weights ({changes[0]}); this run uses {free_dir} instead",
        file=sys.stderr,
        flush=True,
    )
    return free_dir


def _find_replaced_files(run_dir: str, urls: set[str]) -> list[str]:
    """Describe each file of these models that has changed since a job of the run worked on it."""
    changes = []
    # Jobs with earlier options count too, since repeating those options brings their results back.
    for folder in list_job_folders(storage.absolute(run_dir)):
        if is_fresh(folder):
            continue
        if any(path.rstrip("/") in urls for source in folder.sources.values() for path in source.paths):
            changes += [
                str(change) for change in find_input_changes(folder) if _concerns_model(change.url, urls)
            ]
    return list(dict.fromkeys(changes))


def _concerns_model(url: str, urls: set[str]) -> bool:
    """Return whether a file belongs to one of the models, unlike a README or a file in a subfolder."""
    folder, name = os.path.split(url)
    is_model_file = name.endswith(_MODEL_SUFFIXES) or name in (TOKENIZER_NAME, *COMPANIONS)
    return url in urls or (folder in urls and is_model_file)
