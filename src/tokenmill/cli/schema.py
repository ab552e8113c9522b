"""The ``tokenmill schema`` command, which prints the JSON schema of recipe or site files."""

from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.editing.schemas import find_schema, format_schema_line


@command
def schema(
    name: Annotated[str, typer.Argument(metavar="recipe|site", help="The kind of file.")],
    comment: Annotated[
        bool,
        typer.Option("--comment", help="Print the comment line that links a YAML file to the schema."),
    ] = False,
    *,
    output: Output,
) -> None:
    """Print the JSON schema with which an editor checks and completes recipes or sites."""
    if comment:
        line = format_schema_line(name)
        output.show({"comment": line, "file": str(find_schema(name))}, lambda: print(line), line)
    else:
        print(find_schema(name).read_text("utf-8"), end="")
