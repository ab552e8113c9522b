"""The completion scripts for bash, zsh and fish, and the quoting of their input and output.

Each script passes the command line up to the cursor to ``tokenmill completion SHELL --line``. Typer's own
scripts are not used: its bash script loses ``KEY=VALUE`` and names with spaces, and all of its scripts import
the commands, some of which import torch.
"""

import contextlib
import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass

SCRIPTS = {
    "bash": r"""# Completion of tokenmill. In ~/.bashrc: eval "$(tokenmill completion bash)"
_tokenmill() {
    local candidate
    COMPREPLY=()
    while IFS= read -r candidate; do
        COMPREPLY+=("$candidate")
    done < <("${1/#\~/$HOME}" completion bash --line "${COMP_LINE:0:COMP_POINT}" --word "$2" 2>/dev/null)
}
complete -o nospace -F _tokenmill tokenmill
""",
    "zsh": r"""#compdef tokenmill
# Completion of tokenmill. In ~/.zshrc, after compinit: eval "$(tokenmill completion zsh)"
_tokenmill() {
    local line="${words[1,CURRENT-1]} $QIPREFIX$PREFIX" candidate
    local -a whole partial
    for candidate in ${(f)"$(${~words[1]} completion zsh --line "$line" --word "$PREFIX" 2>/dev/null)"}; do
        if [[ $candidate == *' ' ]]; then whole+=("${candidate% }"); else partial+=("$candidate"); fi
    done
    compadd -Q -a whole
    compadd -Q -S '' -a partial
    (( $#whole + $#partial ))
}
if [[ ${zsh_eval_context[-1]} == loadautofunc ]]; then _tokenmill; else compdef _tokenmill tokenmill; fi
""",
    "fish": r"""# Completion of tokenmill. In ~/.config/fish/config.fish: tokenmill completion fish | source
function __tokenmill_complete
    set -l line (commandline --current-process --cut-at-cursor | string collect)
    set -l program (commandline --current-process --tokenize)[1]
    type -q $program; and $program completion fish --line "$line" 2>/dev/null
end
complete --command tokenmill --no-files --arguments '(__tokenmill_complete)'
""",
}


@dataclass(frozen=True)
class CompletedWord:
    """A candidate for the word at the cursor."""

    text: str
    is_whole: bool = True
    """Whether the shell adds a space after the word. False for a folder or a partial key."""


def split_line(line: str) -> tuple[list[str], str]:
    """Split a partly typed command line into the words after the program name.

    The last word is the one being typed. Also returns the quote character that is still open, if any.

    >>> split_line("A=1 tokenmill status 'my ru"), split_line("tokenmill status ")
    ((['status', 'my ru'], "'"), (['status', ''], ''))
    """
    for quote in ("", "'", '"'):
        with contextlib.suppress(ValueError):  # this is not the open quote, so try the next
            # The added letter starts a new word after a space, and completes a half-typed escape.
            *words, last = shlex.split(line.replace("\\\n", "") + "x" + quote)
            # The program name is the first word that is not a variable assignment.
            start = next((index for index, word in enumerate(words) if not re.match(r"\w+=", word)), 0)
            return [*words[start + 1 :], last[:-1]], quote
    raise AssertionError("only one quote can be open")


def format_candidates(shell: str, candidates: Iterable[CompletedWord], line: str, word: str) -> list[str]:
    r"""Format the candidates as the lines that the shell's completion script reads.

    bash and zsh replace ``word``, which in bash is only the part after the last ``=`` or ``:``. It is kept as
    it was typed, with its quotes and variables, and the rest of each candidate is escaped and appended.

    >>> format_candidates("bash", [CompletedWord("a=my texts")], "tokenmill run --set a=m", "m")
    ['my\\ texts ']
    """
    candidates = [candidate for candidate in candidates if candidate.text.isprintable()]
    if shell == "fish":
        return [candidate.text for candidate in candidates]
    words, quote = split_line(line)
    # The common beginning of ``a\ b`` and ``a\(b`` ends within an escape. Drop that unpaired backslash.
    num_trailing_backslashes = len(word) - len(word.rstrip("\\"))
    if not quote and num_trailing_backslashes % 2:
        word = word[:-1]
    space = "" if quote and shell == "bash" else " "  # bash would put it before the closing quote
    lines = []
    for candidate in candidates:
        untyped_rest = candidate.text[len(words[-1]) :]
        lines.append(word + _escape(untyped_rest, quote) + (space if candidate.is_whole else ""))
    return lines


def _escape(text: str, quote: str) -> str:
    """Escape ``text`` for the shell, inside the open ``quote`` or outside quotes if that is empty."""
    if quote == "'":
        return text.replace("'", r"'\''")
    if quote == '"':
        return re.sub(r'[\\"$`]', r"\\\g<0>", text).replace("!", r'"\!"')
    return re.sub(r"[^\w@%+=:,./-]", r"\\\g<0>", text)
