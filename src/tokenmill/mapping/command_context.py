"""Finds the scripts, files and environment variables that a mapped shell command depends on.

``tokenmill map`` calls ``build_command`` when the map starts. The command's text is only scanned, and not
run. Its scripts are hashed and its variables are recorded, so that a change to them makes it a different
command.
"""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Collection

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.modules import UserModules
from tokenmill.executors.frozen.scripts import find_named_files
from tokenmill.mapping.command import WORD_MARK, ShellCommand
from tokenmill.mapping.placeholders import CommandTemplate
from tokenmill.run_folder.secrets import secret_values

NODE_VARIABLE = re.compile(
    r"(SLURMD?|TOKENMILL|OMPI|PMIX?|XDG)_.*|.*_(VISIBLE_DEVICES|NUM_THREADS)|"
    r"(PYTHON|LD_LIBRARY_)?PATH|TMPDIR|HOSTNAME|(OLD)?PWD|SHLVL|_"
)
"""Names of the variables that belong to a node or a shell, and so are not copied from the caller."""
_SCRIPT_NAME = re.compile(
    r"(\.(py|ipynb|(ba|z)?sh|pl|rb?|jl|m?js|ts|lua|m|awk|sed|jq|jar|mk)|makefile)$", re.I
)
_SYSTEM_FOLDERS = ("/usr/", "/bin/", "/sbin/")
"""Folders whose programs are not hashed, because they may differ from node to node."""
_SHELL_WORD = r"""(?:"[^"]*"|'[^']*'|\\.|[^\s;&|()<>='"`\\])+"""
"""Matches one shell word, with its quoted parts and escapes. It ends at a space, an operator or ``=``."""
_BARE_WORD = r"""[^\s;&|()<>='"`]+"""
"""Matches a word without regard to quotes, and so also finds the words inside a quoted string."""


def build_command(template: CommandTemplate, site_variables: Collection[str]) -> ShellCommand:
    """Return a ``ShellCommand`` that runs the template with the current folder and variables.

    Raises:
        ConfigError: bash is missing, or cannot parse the command.
    """
    if not shutil.which("bash"):
        raise ConfigError("bash is not on the PATH", where="tokenmill map", fix="install bash")
    parsed = subprocess.run(
        ["bash", "-nO", "extglob", "-c", template.script], capture_output=True, check=False
    )
    if parsed.returncode:
        got = parsed.stderr.decode(errors="replace").partition("\n")[0]
        raise ConfigError("bash cannot parse the command", got=got, fix="check its quotes and brackets")
    # Record the variables that the command mentions, except those that the site or the node provides. For
    # secrets, record only the names.
    environment = variables()
    mentioned_names = set(re.findall(r"\$\{?#?(\w+)", template.script))
    names = sorted(mentioned_names & (environment.keys() - set(site_variables)))
    mentioned = {name: environment[name] for name in names if not NODE_VARIABLE.fullmatch(name)}
    secrets = tuple(name for name in mentioned if secret_values({name: mentioned[name]}))
    public = {name: value for name, value in mentioned.items() if name not in secrets}

    # A placeholder's value differs from item to item, so it stays in the words as a ``WORD_MARK``.
    marks = {name: f"{{{name}}}" for name in template.placeholders}
    words = _list_words(template.script, public | marks | {"PWD": os.getcwd()})
    return ShellCommand(
        template=template,
        folder=os.getcwd(),
        scripts={path: storage.sha256_of(path) for path in _find_scripts(words)},
        other_words=tuple(words),
        variables=public,
        needed_variables=secrets,
    )


def name_parts(command: ShellCommand) -> dict[str, str]:
    """Return the scripts, variables and folder that a command depends on, keyed by a description.

    A change to any of these values makes the same command text a different command.
    """
    scripts = {f"the script {path!r}": checksum for path, checksum in command.scripts.items()}
    used_variables = {f"the variable ${name}": value for name, value in command.variables.items()}
    return scripts | used_variables | {"the working folder": command.folder}


def find_edited_scripts(command: ShellCommand) -> list[str]:
    """Return the scripts that were changed or removed since the command was built."""
    scripts = command.scripts.items()
    return [path for path, checksum in scripts if not _is_script(path) or storage.sha256_of(path) != checksum]


def find_imported_modules(command: ShellCommand) -> list[str]:
    """Return the user's Python files that the scripts of a command import or run.

    They belong to the map's surroundings, and so are no part of the command's digest.
    """
    if not command.scripts:  # as with --code-version
        return []
    words = ["bash", "-c", command.template.script, *command.scripts]
    files = UserModules().command_files(words, command.folder, with_siblings=False)
    # ``find_named_files`` lists a Python file only if the command writes it.
    excluded = {
        os.path.realpath(path) for path in (*command.scripts, *find_named_files(words, command.folder))
    }
    return sorted(path for path in files if os.path.realpath(path) not in excluded)


def _list_words(script: str, values: dict[str, str]) -> list[str]:
    """Return the words of a shell script that may be paths, given the ``values`` of its variables.

    This includes words inside quotes, modules after ``-m``, and paths relative to the target of a ``cd``.
    Output files that all items share are left out.
    """
    # Substitute the known variables. An unknown one becomes "$", and words with it are dropped at the end.
    text = re.sub(r"\$(?:(\w+)|\{(\w+)\})", lambda match: values.get(match[1] or match[2], "$"), script)
    text = re.sub(
        rf">+\s*{_SHELL_WORD}", lambda match: " " if _is_shared_output(match[0]) else match[0], text
    )
    words = re.findall(_BARE_WORD, text) + list(map(_unquote, re.findall(_SHELL_WORD, text)))
    for module in re.findall(r"\s-m\s+([\w.]+)", text):
        words += [module.replace(".", "/") + ending for ending in (".py", "/__main__.py")]
    # Try each word relative to the working folder, and to the target of each ``cd``.
    folders = ["", *map(_unquote, re.findall(rf"\bcd\s+({_SHELL_WORD})", text))]
    paths = {
        os.path.join(os.path.expanduser(folder), os.path.expanduser(word))
        for folder in folders
        for word in words
    }
    return sorted(path for path in paths if "$" not in path and not path.startswith(("-", "/dev/", "/proc/")))


def _is_shared_output(redirection: str) -> bool:
    """Return whether a redirection appends, or writes to a path that is the same for all items."""
    if redirection.count(" ") > 1:  # probably a ">" within quotes, with the words that follow it
        return False
    return redirection.startswith(">>") or not WORD_MARK.search(redirection)


def _unquote(word: str) -> str:
    try:
        return "".join(shlex.split(word))
    except ValueError:
        return word


def _find_scripts(words: list[str]) -> list[str]:
    """Return the scripts that the words name, directly or as programs on the PATH."""
    programs = [path for path in map(shutil.which, words) if path]
    return sorted(filter(_is_script, {*words, *programs}))


def _is_script(path: str) -> bool:
    """Return whether a file is a script or a non-system program, by its name or its first bytes.

    The executable bit is ignored, because some file systems set it on every file.
    """
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return False
    with open(path, "rb") as file:
        # The first bytes of a script with a shebang, of an ELF binary, and of a Mach-O binary.
        is_program = file.read(4).startswith((b"#!", b"\x7fELF", b"\xcf\xfa\xed\xfe"))
    if _SCRIPT_NAME.search(path):
        return True
    return is_program and not os.path.realpath(path).startswith(_SYSTEM_FOLDERS)
