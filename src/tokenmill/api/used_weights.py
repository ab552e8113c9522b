"""Tell the user which weights a command uses.

The commands that load, evaluate, export or serve a model print the weights' origin through this module.
"""

import sys

from tokenmill.api.options import Output
from tokenmill.executors.references.downloads import describe_models
from tokenmill.executors.references.weights_origin import WeightsOrigin
from tokenmill.run_folder.jobs.job import Recipe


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
