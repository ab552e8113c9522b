"""The shell commands of a page of the manual, and the changes that make them small."""

import re

from markdown_it import MarkdownIt

__all__ = ["read_commands", "shrink"]

_MINUTES = "budget.minutes=0.1"
_SHRINKING = (
    (r"budget\.minutes=[\d.]+", _MINUTES, "a shorter training"),
    (
        r"^tokenmill run own-model(?!.*(minutes=|--dry-run)).*",
        rf"\g<0> --set {_MINUTES}",
        "a shorter training",
    ),
    (r"--limit \d+", "--limit 2", "fewer items"),
    (r"^tokenmill chat .*", r"\g<0> --max-new-tokens 8", "a shorter answer, to one message from a pipe"),
    (r"^tokenmill (serve|ui) .*", r"\g<0> --port 0", "the usual port may be taken"),
)
"""Pattern, replacement and reason."""
_QUOTE_OR_COMMENT = re.compile(r"""("[^"]*"|'[^']*')|(?:^|\s)#.*""")


def read_commands(page: str) -> list[str]:
    """Return the commands of a page's ``sh`` blocks, each on one line and without its comment."""
    blocks = [token.content for token in MarkdownIt().parse(page) if token.info.strip() == "sh"]
    lines = re.sub(r"\\\n *", "", "".join(blocks)).splitlines()
    return [command for line in lines if (command := _QUOTE_OR_COMMENT.sub(r"\1", line).strip())]


def shrink(command: str, source: str) -> tuple[str, list[str]]:
    """Return a command as it is run, and the reason of each change; ``source`` is the package's URL."""
    if match := re.fullmatch(r'pip install "(?:\.|tokenmill)(\[[\w,]+\])(?: @ \S+)?"', command):
        return f'pip install "tokenmill{match[1]} @ {source}"', ["the package under test"]
    reasons = []
    for pattern, replacement, reason in _SHRINKING:
        command, count = re.subn(pattern, replacement, command)
        if count:
            reasons.append(reason)
    return command, reasons
