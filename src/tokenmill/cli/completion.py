"""``tokenmill completion``."""

from typing import Annotated

import typer

from tokenmill.cli.command import Output, command
from tokenmill.config.values import unknown
from tokenmill.editing.shells import SCRIPTS, format_candidates, split_line

__all__: list[str] = []


@command
def completion(
    shell: Annotated[str, typer.Argument(metavar="bash|zsh|fish", help="Your shell.")],
    line: Annotated[str | None, typer.Option("--line", hidden=True)] = None,
    word: Annotated[str, typer.Option("--word", hidden=True)] = "",
    *,
    output: Output,
) -> None:
    """Print the script with which Tab completes commands, options, recipes, runs and the keys of --set.

    For bash, add this line to ~/.bashrc: eval "$(tokenmill completion bash)"
    """
    if shell not in SCRIPTS:
        raise unknown("shell", shell, SCRIPTS, "tokenmill completion")
    if line is None:
        script = SCRIPTS[shell].rstrip()
        output.show({"shell": shell, "script": script}, lambda: print(script), script)
        return
    from tokenmill.editing.completion import complete  # deferred: every new shell asks for the script

    for candidate in format_candidates(shell, complete(split_line(line)[0]), line, word):
        print(candidate)
