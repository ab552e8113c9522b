"""The lines that name the weights which a command uses."""

import sys

from tokenmill.api.options import Output
from tokenmill.inputs.downloads import describe_models
from tokenmill.inputs.weights_origin import WeightsOrigin
from tokenmill.run_folder.jobs.job import Recipe

__all__: list[str] = []


def print_origin(origin: WeightsOrigin, output: Output, *, label: str = "weights") -> None:
    """Name the weights on stderr; a warning is printed even with ``--quiet``."""
    if not output.quiet:
        print(f"{label}: {origin.description}", file=sys.stderr, flush=True)
    if origin.warning:
        print(f"warning: {origin.warning}", file=sys.stderr, flush=True)


def print_commits(recipe: Recipe, run_dir: str, output: Output) -> None:
    """Name the commit of each of a recipe's models from the Hub, on stderr."""
    for line in () if output.quiet else describe_models(recipe, run_dir):
        print(line, file=sys.stderr, flush=True)
