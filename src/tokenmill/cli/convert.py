"""``tokenmill convert``: turn a nanotron or TRL config into a recipe.

The conversion itself is in ``recipes.conversion``. A key that has no equivalent in tokenmill is reported as
*lost*.
"""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.editing.schemas import with_schema_line
from tokenmill.errors import ConfigError
from tokenmill.recipes.conversion.writing import convert_config, format_recipe, format_report, summarize


@command
def convert(
    source: Annotated[
        str, typer.Argument(metavar="CONFIG", help="A YAML file of nanotron, TRL or the alignment handbook.")
    ],
    output_file: Annotated[
        str | None,
        typer.Option(
            "--output",
            metavar="FILE",
            help="Write the recipe to this file. The default is NAME-recipe.yaml in the current folder.",
        ),
    ] = None,
    gpus: Annotated[
        int | None,
        typer.Option(
            "--gpus",
            metavar="N",
            min=1,
            help="The total number of GPUs that TRL trains on, which multiplies its batch size.",
        ),
    ] = None,
    trainer: Annotated[
        str | None,
        typer.Option(
            "--trainer",
            metavar="sft|dpo|orpo|grpo",
            help="The TRL trainer that the config is for. By default it is inferred from the keys.",
        ),
    ] = None,
    *,
    output: Output,
) -> None:
    """Convert a nanotron or TRL config to a recipe, and list the keys that cannot be converted.

    If CONFIG is a model instead of a YAML file, the command acts as `tokenmill export`.
    """
    target = f"{Path(source).stem}-recipe.yaml" if output_file is None else output_file
    if not target.endswith((".yaml", ".yml")):
        raise ConfigError(
            "the name of a recipe file must end in .yaml or .yml",
            where="--output",
            got=target,
            fix="--output mine.yaml",
        )
    result = convert_config(source, num_gpus=gpus, trainer=trainer)
    text = with_schema_line(format_recipe(result, Path(target).stem), "recipe")
    if not storage.publish_once(target, text.encode()):
        raise ConfigError(
            "the file already exists", where=target, fix="remove it, or pass --output OTHER.yaml"
        )
    summary = summarize(result)
    ending = f"Wrote {target}; lost keys: {len(summary['lost'])}. Next: tokenmill plan {shlex.quote(target)}"
    output.show(
        {"recipe": target, **summary}, lambda: print(*format_report(result), "", ending, sep="\n"), target
    )
