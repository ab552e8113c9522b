"""``tokenmill completion``: print a shell's Tab completion script, and compute completions for it.

On each Tab, the script calls this command again with the hidden options ``--line`` and ``--word``.
"""

from typing import Annotated

import typer

from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.editing.shells import SCRIPTS, format_candidates, split_line
from tokenmill.config.values import unknown


@command
def completion(
    shell: Annotated[str, typer.Argument(metavar="bash|zsh|fish", help="Your shell.")],
    line: Annotated[str | None, typer.Option("--line", hidden=True)] = None,
    word: Annotated[str, typer.Option("--word", hidden=True)] = "",
    *,
    output: Output,
) -> None:
    """Print the shell script for Tab completion of commands, options, recipes, runs and --set keys.

    For bash, add this line to ~/.bashrc: eval "$(tokenmill completion bash)"
    """
    if shell not in SCRIPTS:
        raise unknown("shell", shell, SCRIPTS, "tokenmill completion")
    if line is None:
        script = SCRIPTS[shell].rstrip()
        output.show({"shell": shell, "script": script}, lambda: print(script), script)
        return
    # Imported late, because every new shell runs this command to get the script.
    from tokenmill.cli.editing.completion import complete

    candidates = complete(split_line(line)[0])
    for candidate in format_candidates(shell, candidates, line, word):
        print(candidate)
