"""The scripts, files and variables that a command names, as they are when its map begins."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Collection

from tokenmill import storage
from tokenmill.base.environment import variables
from tokenmill.errors import ConfigError
from tokenmill.mapping.command import WORD_MARK, ShellCommand
from tokenmill.mapping.placeholders import CommandTemplate
from tokenmill.run_folder.secrets import secret_values

__all__: list[str] = []

NODE_VARIABLE = re.compile(
    r"(SLURMD?|TOKENMILL|OMPI|PMIX?|XDG)_.*|.*_(VISIBLE_DEVICES|NUM_THREADS)|"
    r"(PYTHON|LD_LIBRARY_)?PATH|TMPDIR|HOSTNAME|(OLD)?PWD|SHLVL|_"
)
_SCRIPT_NAME = re.compile(
    r"(\.(py|ipynb|(ba|z)?sh|pl|rb?|jl|m?js|ts|lua|m|awk|sed|jq|jar|mk)|makefile)$", re.I
)
_SYSTEM_FOLDERS = ("/usr/", "/bin/", "/sbin/")
"""Their programs may differ from node to node."""


def build_command(template: CommandTemplate, site_variables: Collection[str]) -> ShellCommand:
    """Return the function that runs a command as it would run here and now.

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
    shell = variables()
    names = sorted(set(re.findall(r"\$\{?#?(\w+)", template.script)) & shell.keys() - set(site_variables))
    named = {name: shell[name] for name in names if not NODE_VARIABLE.fullmatch(name)}
    secrets = tuple(name for name in named if secret_values({name: named[name]}))
    public = {name: value for name, value in named.items() if name not in secrets}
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
    """Return the values whose change makes the same text another command."""
    scripts = {f"the script {path!r}": checksum for path, checksum in command.scripts.items()}
    named = {f"the variable ${name}": value for name, value in command.variables.items()}
    return scripts | named | {"the working folder": command.folder}


def find_edited_scripts(command: ShellCommand) -> list[str]:
    """Return the scripts that have changed or gone since a command was built."""
    scripts = command.scripts.items()
    return [path for path, checksum in scripts if not _is_script(path) or storage.sha256_of(path) != checksum]


def _list_words(script: str, values: dict[str, str]) -> list[str]:
    """Return what may be a path, also within quotes or after ``cd``, except outputs that items share."""
    text = re.sub(r"\$(?:(\w+)|\{(\w+)\})", lambda match: values.get(match[1] or match[2], "$"), script)
    word = r"""(?:"[^"]*"|'[^']*'|\\.|[^\s;&|()<>='"`\\])+"""
    text = re.sub(rf">+\s*{word}", lambda match: " " if _is_shared_output(match[0]) else match[0], text)
    words = re.findall(r"""[^\s;&|()<>='"`]+""", text) + list(map(_unquote, re.findall(word, text)))
    for module in re.findall(r"\s-m\s+([\w.]+)", text):
        words += [module.replace(".", "/") + ending for ending in (".py", "/__main__.py")]
    folders = ["", *map(_unquote, re.findall(rf"\bcd\s+({word})", text))]
    paths = {os.path.join(*map(os.path.expanduser, (folder, each))) for folder in folders for each in words}
    return sorted(path for path in paths if "$" not in path and not path.startswith(("-", "/dev/", "/proc/")))


def _is_shared_output(redirection: str) -> bool:
    if redirection.count(" ") > 1:  # probably a ">" within quotes, with the words that follow it
        return False
    return redirection.startswith(">>") or not WORD_MARK.search(redirection)


def _unquote(word: str) -> str:
    try:
        return "".join(shlex.split(word))
    except ValueError:
        return word


def _find_scripts(words: list[str]) -> list[str]:
    programs = [path for path in map(shutil.which, words) if path]
    return sorted(filter(_is_script, {*words, *programs}))


def _is_script(path: str) -> bool:
    """Modes are no evidence, since some file systems make every file executable."""
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return False
    with open(path, "rb") as file:
        is_program = file.read(4).startswith((b"#!", b"\x7fELF", b"\xcf\xfa\xed\xfe"))
    return bool(_SCRIPT_NAME.search(path)) or (
        is_program and not os.path.realpath(path).startswith(_SYSTEM_FOLDERS)
    )
