"""The keywords ``output`` and ``keep_columns`` of ``tokenmill.run`` and ``resume``.

They do what ``--output FILE`` and ``--keep-columns`` do for the commands. ``api.output_file`` writes the
file, and is imported only when it is needed, since it imports all readers.
"""

import contextlib
import sys
from collections.abc import Mapping
from typing import Any

from tokenmill import recipes, storage
from tokenmill.api.arguments import path_text
from tokenmill.api.driving import RecipeRun, RunMode
from tokenmill.api.flags import print_note
from tokenmill.api.options import Output
from tokenmill.config.yaml_values import load_yaml
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.recipes.flags.declared import read_options
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.run_folder.output_request import OutputRequest


def take_output_request(
    options: Mapping[str, Any], recipe: str = ""
) -> tuple[dict[str, Any], OutputRequest | None]:
    """Return the other keywords, and the request for a file. A ``recipe`` keeps its own flag ``output``.

    Raises:
        ConfigError: ``output`` is not a path, or is given together with ``output_format``.
    """
    remaining = dict(options)
    if "output" not in options or (recipe and _has_own_output(recipe)):
        return remaining, None
    path = remaining.pop("output")
    if path is None:
        return remaining, None
    if "output_format" in options:
        raise ConfigError(
            "the ending of the output file sets its format", where="output_format", fix="remove it"
        )
    keeps_columns = bool(remaining.pop("keep_columns", False))
    request = OutputRequest(path=storage.absolute(path_text(path, "output")), keeps_columns=keeps_columns)
    return remaining, request


def _has_own_output(recipe: str) -> bool:
    """Return whether a recipe has an input, a flag or a job option that is named ``output``."""
    with contextlib.suppress(TokenmillError, OSError):  # reported later, when the recipe is loaded
        values = load_yaml(recipes.find_recipe(recipe))
        outline = RecipeOutline(values)
        job_options = (path[3] for path in outline.keys if path[2:-1] == ("config",))
        return "output" in {*outline.inputs, *read_options(values), *job_options}
    return False


def is_detached(mode: RunMode) -> bool:
    """Return whether the caller does not wait for the run, and so cannot write its file."""
    return mode.detach or mode.controller != "process"


def check_requested_file(run: RecipeRun, mode: RunMode) -> None:
    """Raise ConfigError if the run could not write the file that it is asked for."""
    if request := run.output_request:
        from tokenmill.api.output_file import check_output_file

        check_output_file(
            run.recipe,
            run.run_dir,
            request.path,
            is_detached=is_detached(mode),
            keeps_columns=request.keeps_columns,
        )


def write_documents(run_dir: str, path: str, output: Output, *, keeps_columns: bool) -> None:
    """Write the file of ``--output``, and print how many documents it has."""
    from tokenmill.api.output_file import write_output_file

    count, notes = write_output_file(run_dir, path, keeps_columns=keeps_columns)
    for note in notes:
        print_note(note)
    if not output.quiet:
        print(f"documents in {path}: {count:,}", file=sys.stderr)
