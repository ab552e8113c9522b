"""Checks that the program and the script of a user's command exist, and that the script compiles.

``tokenmill submit`` and ``tokenmill map`` call this before they write anything, in a dry run too. Nothing of
the command is executed. The check follows a command to the script that it runs:

    env SEED=1 bash train.sh ─▶ bash train.sh ─▶ torchrun train.py ─▶ train.py

A real run is refused only if its command would certainly fail. If the nodes may have something that this
machine lacks, the check records a warning, or a sentence that says what it could not check. A dry run is also
refused for a syntax error that another Python or an earlier command could still remove.
"""

import difflib
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from warnings import catch_warnings

from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.scripts import find_module_file
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.launchers import find_launched_script, is_launcher
from tokenmill.mapping.shell_code import SimpleCommand, split_commands

_SHELLS = ("bash", "sh", "zsh")
_PYTHON = re.compile(r"python(3[\d.]*)?")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*\+?=")
_SEARCH_PATH = re.compile(r"(PATH|PYTHONPATH|PYTHONHOME)\+?=")
_EXPANDED = re.compile(r"[$*?\[{]|^~")
"""Matches a word of shell code whose value is known only when it runs."""
_HARMLESS_PROGRAMS = ("set", "export", "echo", "printf", "mkdir", "date", "hostname", "ulimit", "true")
"""Commands that neither create a script nor install a program."""
_NEWER_SYNTAX = re.compile(r"""^\s*type\s|\b(def|class)\s+\w+\[|\br?[ft]r?["']|^\s*except\s.*,""", re.I)
"""Matches a line that may use the syntax of Python 3.12 or later, such as type parameters."""
_FINAL_LINE = re.compile(r"\s*(exit\b|exec\s+(?!\d*[<>&])\S)")
"""Matches a line after which a shell may read no further. An ``exec`` that only redirects is not one."""
_MAX_SCRIPT_BYTES = 1 << 22
_MAX_DEPTH = 4
"""Limit on shell scripts that start shell scripts, since a script may start itself."""


def start_check(
    site: Site, *, waits_for_jobs: bool, queues: bool = False, is_real_run: bool = False
) -> "CommandCheck":
    """Return the check for a command that runs in the current folder, on the nodes of ``site``.

    ``waits_for_jobs`` says whether the run depends on other jobs, which may still write its script.
    """
    check = CommandCheck(queues=queues, is_real_run=is_real_run)
    job_sites = site.job_sites()
    if any(job_site.container for job_site in job_sites):
        return check.with_source("the site's container")
    has_setup = any(
        job_site.setup or job_site.variables.keys() & {"PATH", "PYTHONPATH"} for job_site in job_sites
    )
    file_source = "a job of --dependency" if waits_for_jobs else ""
    return replace(
        check, software_source="the site's setup" if has_setup else file_source, file_source=file_source
    )


@dataclass(frozen=True, kw_only=True)
class CommandCheck:
    """The check of a command. Its methods raise ``ConfigError`` if the command would certainly fail."""

    software_source: str = ""
    """Something that may provide a program or module that this machine lacks, such as "the site's setup"."""
    file_source: str = ""
    """Something that may provide a script that this machine lacks."""
    queues: bool = False
    """Whether the command goes through a scheduler's queue, to nodes with their own programs and disks."""
    is_real_run: bool = False
    """False for a dry run and a smoke test."""
    is_shell_code: bool = False
    """Whether a shell reads the words, so that they may be its builtins, variables or globs."""
    depth: int = 0
    unchecked: list[str] = field(default_factory=list)
    """A sentence for each thing that could not be checked. The checks of inner commands share the list."""
    warnings: list[str] = field(default_factory=list)
    """A sentence for each probable mistake that was not refused. This list is shared too."""

    def check_submitted(self, words: Sequence[str]) -> None:
        """Check the command of ``submit``.

        Its first program, and a script right after ``python``, must exist on this machine even with a queue.
        """
        local_check = replace(self, queues=False)
        local_check.check_program(words)
        first_argument = "".join(words[1:2])
        if _PYTHON.fullmatch(os.path.basename(words[0])) and first_argument.endswith(".py"):
            local_check.check_file(first_argument)
        self.check_words(words)

    def check_words(self, words: Sequence[str]) -> None:
        """Check a program and its arguments."""
        program, *arguments = words
        name = os.path.basename(program)
        if self._is_unknown(program, "the program"):
            return
        is_found = self.check_program(words)
        if name == "env":
            self.check_with_variables(arguments)
        elif self.is_shell_code and name in ("exec", "time") and arguments and arguments[0][:1] != "-":
            self.check_words(arguments)
        elif is_launcher(words):
            self._check_launcher(words)
        elif _PYTHON.fullmatch(name):
            self._check_python(program, arguments)
        elif name in _SHELLS:
            self._check_shell(program, arguments)
        elif is_found and "/" in program:
            self._check_executable(words)
        elif scripts := [word for word in arguments if word.endswith((".py", ".sh"))]:
            self.unchecked.append(f"{scripts[0]}, since tokenmill does not know what {name} does with it")

    def check_shell_code(self, code: str, name: str = "the command") -> None:
        """Check the commands of shell code whose syntax is right, as far as they certainly run."""
        if self.depth >= _MAX_DEPTH:
            return
        commands, is_complete = split_commands(code)
        check = replace(self, is_shell_code=True, depth=self.depth + 1)
        for command in commands:
            if command.words[:1] in (("cd",), ("pushd",), ("exit",)):
                self.unchecked.append(f"the programs and scripts after `{command.words[0]}` in {name}")
                return
            # A missing program, such as nvidia-smi, does no harm in a statement that others follow.
            doubt = "" if command.is_in_last_statement else "the cluster"
            check.with_source(doubt).check_with_variables(command.words)
            if _may_provide_software(command):
                check = check.with_source(f"an earlier command of {name}")
        if not is_complete:
            self.unchecked.append(f"the programs and scripts in and after a compound statement of {name}")

    def with_source(self, source: str) -> "CommandCheck":
        """Return a check that assumes that ``source`` may provide any missing program or file."""
        return replace(
            self, software_source=self.software_source or source, file_source=self.file_source or source
        )

    def _is_unknown(self, word: str, kind: str) -> bool:
        """Return whether only the shell knows the value of a word, and if so, record it as unchecked."""
        if not (self.is_shell_code and _EXPANDED.search(word)) or word == "[":
            return False
        shown = re.sub(r"\$TOKENMILL_WORD_\d+", "{}", word)
        self.unchecked.append(f"{kind} {shown}, whose name is known only when the command runs")
        return True

    def _report_missing(self, name: str, source: str, error: ConfigError) -> None:
        """Raise ``error`` for something that this machine lacks, unless ``source`` may provide it."""
        if not source:
            raise error
        self.unchecked.append(f"{name}, which is missing here, but may come from {source}")

    def _report_missing_software(self, name: str, error: ConfigError) -> None:
        """Report a missing program or file outside the project, which the nodes of a queue may still have."""
        if self.queues and not self.software_source:
            self.warnings.append(f"{name} is MISSING here, so the command fails unless the nodes have it")
        else:
            self._report_missing(name, self.software_source, error)

    def _report_mistake(self, error: ConfigError, source: str) -> None:
        """Raise ``error`` for a script. A real run only warns if ``source`` may make the script work."""
        if not (source and self.is_real_run):
            raise error from None
        self.warnings.append(f"{error.where}: {error.what}. It runs anyway, since {source} may change that")

    # Programs

    def check_program(self, words: Sequence[str]) -> bool:
        """Check that the first word is a program, and return whether it was found as a file."""
        program = words[0]
        if shutil.which(program):
            return True
        if self.is_shell_code and _is_known_to_bash(program):
            return False
        correction = _correct_first_word(words)
        if correction:
            fix = correction if self.is_shell_code else f"-- {correction}"
            error = ConfigError("the command must begin with a program", got=program, fix=fix)
            # An earlier line may make a file executable, but a site's setup cannot repair the command.
            self._report_missing(f"the program {program}", self.file_source, error)
            return False
        fix = "correct its name, activate its environment, or load its module in the `setup` of your site"
        error = ConfigError("the program is not on the PATH", got=program, fix=fix)
        if "/" in program:
            error = ConfigError("no such program", where=os.getcwd(), got=program, fix=_suggest_path(program))
        is_in_project = "/" in program and not os.path.isabs(program)
        if is_in_project:
            self._report_missing(f"the program {program}", self.file_source, error)
        else:
            self._report_missing_software(f"the program {program}", error)
        return False

    def check_with_variables(self, words: Sequence[str]) -> None:
        """Check a command that may begin with assignments, as the arguments of ``env`` do."""
        check = self
        for index, word in enumerate(words):
            if word.startswith("-"):  # an option of env can change the folder and the PATH
                self.unchecked.append(f"the command after `env {word}`")
                return
            if not _ASSIGNMENT.match(word):
                check.check_words(words[index:])
                return
            if search_path := _SEARCH_PATH.match(word):
                check = replace(check, software_source=f"the command's own {search_path[1]}")

    def _check_executable(self, words: Sequence[str]) -> None:
        """Check a program that is named by its path, if it is a script that begins with ``#!``."""
        path = words[0]
        data = _read_script(path)
        if not data.startswith(b"#!"):
            if path.endswith(".py"):
                what = "the script has no #! line, so the shell would run it instead of Python"
                error = ConfigError(what, where=path, fix=shlex.join(["python", *words]))
                self._report_mistake(error, self.file_source)
            return
        first_line = os.fsdecode(data[2:].partition(b"\n")[0])
        if first_line.endswith("\r"):
            fix = rf"sed -i 's/\r$//' {shlex.quote(path)}"
            error = ConfigError("the script has the line ends of Windows", where=path, fix=fix)
            self._report_mistake(error, self.file_source)
            return
        interpreter = first_line.split()
        if interpreter and self.depth < _MAX_DEPTH:
            replace(self, is_shell_code=False, depth=self.depth + 1).check_words([*interpreter, path])

    def check_file(self, path: str) -> bool:
        """Check that a script exists, and return whether it was found."""
        if self._is_unknown(path, "the script"):
            return False
        if os.path.exists(path):
            return True
        error = ConfigError("no such script", where=os.getcwd(), got=path, fix=_suggest_path(path))
        # A site's setup may mount or copy software, but does not write into the user's project.
        if os.path.isabs(path):
            self._report_missing_software(f"the script {path}", error)
        else:
            self._report_missing(f"the script {path}", self.file_source, error)
        return False

    # Shells

    def _check_shell(self, shell: str, arguments: Sequence[str]) -> None:
        """Check the file or the text of ``-c`` that a shell runs."""
        has_text = False
        for previous, word in zip(["", *arguments], arguments, strict=False):
            if word.startswith("--") or re.fullmatch(r"-\w*[ils]\w*", word):  # it reads other files first
                self.unchecked.append(f"the code that `{shell} {word}` runs")
                return
            if word.startswith(("-", "+")):
                has_text = has_text or "c" in word
            elif not re.fullmatch(r"[-+]\w*[oO]", previous):  # as in -o pipefail
                self._check_shell_argument(shell, word, is_text=has_text)
                return

    def _check_shell_argument(self, shell: str, word: str, *, is_text: bool) -> None:
        if is_text:
            if not self._is_unknown(word, "the shell code"):
                _check_shell_syntax(shell, word, f"{shell} -c")
                self.check_shell_code(word)
            return
        is_on_path = not os.path.exists(word) and shutil.which(word, mode=os.R_OK)  # bash searches there too
        if is_on_path or not self.check_file(word):
            return
        code = os.fsdecode(_read_script(word))
        try:
            _check_shell_syntax(shell, code, word)
        except ConfigError as error:
            if _may_end_before_error(code, error.got):
                self.warnings.append(
                    f"{word}: {error.got}. That is harmless if `exit` or `exec` ends it earlier"
                )
            else:
                self._report_mistake(error, self.file_source)
        else:
            self.check_shell_code(code, word)

    # Python

    def _check_launcher(self, words: Sequence[str]) -> None:
        script = find_launched_script(words)
        if script is None:
            self.unchecked.append(f"the program that {os.path.basename(words[0])} starts")
        elif script.is_module:
            self._check_module(words[0], script.name)
        else:
            self._check_python_file(words[0], script.name)

    def _check_python(self, python: str, arguments: Sequence[str]) -> None:
        """Check the file, the module or the text of ``-c`` that Python runs."""
        for previous, word in zip(["", *arguments], arguments, strict=False):
            if re.fullmatch(r"-[A-Za-z]*m", previous):
                self._check_module(python, word)
            elif re.fullmatch(r"-(?![WX])[A-Za-z]*c", previous):
                if not self._is_unknown(word, "the Python code"):
                    self._compile(python, os.fsencode(word), f"{python} -c")
            elif word == "-" or re.fullmatch(r"-[mc].+", word):
                self.unchecked.append(f"the code that `{python} {word}` runs")
            elif word.startswith("-") or previous in ("-W", "-X", "--check-hash-based-pycs"):
                continue
            else:
                self._check_python_file(python, word)
            return

    def _check_python_file(self, program: str, path: str) -> None:
        if self.check_file(path):
            self._compile(program, _read_script(path), path)

    def _check_module(self, program: str, name: str) -> None:
        if self._is_unknown(name, "the module"):
            return
        path = find_module_file(name)
        if path is None:
            fix = "correct its name, or install its package"
            if name.endswith(".py") or "/" in name:
                fix = f"write -m {name.removesuffix('.py').replace('/', '.')}, or leave out -m"
            error = ConfigError("no such module", where=os.getcwd(), got=name, fix=fix)
            # Only the project's own packages are the same for every Python.
            top_name = name.partition(".")[0]
            is_own = os.path.isfile(f"{top_name}/__init__.py") or os.path.isfile(f"{top_name}.py")
            source = self.file_source if is_own else self._name_other_python(program)
            self._report_missing(f"the module {name}", source, error)
        elif path:
            self._compile(program, _read_script(path), os.path.relpath(path))

    def _name_other_python(self, program: str) -> str:
        """Return what may give ``program`` another Python than this process has, or "" if nothing does."""
        path = shutil.which(program) or ""
        is_same = os.path.dirname(path) == os.path.dirname(sys.executable)
        if is_same and _PYTHON.fullmatch(os.path.basename(path)):  # /usr/bin may have several versions
            is_same = os.path.samefile(path, sys.executable)
        return self.software_source or ("" if is_same else f"the environment of {program}")

    def _compile(self, program: str, source: bytes, name: str) -> None:
        try:
            with catch_warnings(action="ignore"):  # the script's own run shows them
                compile(source, name, "exec", dont_inherit=True)
        except SyntaxError as error:
            self._report_syntax_error(error, name, self._name_other_python(program))

    def _report_syntax_error(self, error: SyntaxError, name: str, other_python: str) -> None:
        line = (error.text or "").strip()
        if other_python and _NEWER_SYNTAX.search(line):
            self.unchecked.append(f"the syntax of {name}, whose line {error.lineno} may need a newer Python")
            return
        what = f"the script does not compile: {error.msg}"
        mistake = ConfigError(what, where=f"{name}, line {error.lineno}", got=line, fix="correct that line")
        self._report_mistake(mistake, other_python or self.file_source)


def _may_provide_software(command: SimpleCommand) -> bool:
    """Return whether a command may create a file or change a search path for the commands after it."""
    if command.writes_file or any(_SEARCH_PATH.match(word) for word in command.words):
        return True
    words = [word for word in command.words if not _ASSIGNMENT.match(word)]
    return bool(words) and words[0] not in _HARMLESS_PROGRAMS


def _is_known_to_bash(name: str) -> bool:
    """Return whether a name is a builtin of bash, or a function that the user has exported."""
    command = ["bash", "-c", 'type -t -- "$0"', name]
    return subprocess.run(command, capture_output=True, check=False).stdout.strip() not in (b"", b"file")


def _correct_first_word(words: Sequence[str]) -> str:
    """Return the command that the user probably meant if the first word is no program, or else ""."""
    program = words[0]
    if os.path.isfile(program):
        return shlex.join(["python" if program.endswith(".py") else "bash", *words])
    if " " in program:
        return "bash -c " + shlex.quote(" ".join(words))
    if "=" in program:
        return shlex.join(["env", *words])
    return ""


def _suggest_path(path: str) -> str:
    """Return the fix for a file that does not exist, with a similar name from its folder if there is one."""
    if path.endswith("\r"):
        return "the shell script has the line ends of Windows; convert them with dos2unix"
    folder, name = os.path.split(path)
    names = os.listdir(folder or ".") if os.access(folder or ".", os.R_OK) and Path(folder).is_dir() else []
    similar_names = difflib.get_close_matches(name, names, n=1, cutoff=0.8)
    return f"did you mean {os.path.join(folder, similar_names[0])}?" if similar_names else "correct its path"


def _read_script(path: str) -> bytes:
    """Return the text of a script, or nothing for a folder, an archive, a binary or an unreadable file."""
    is_readable = os.path.isfile(path) and os.access(path, os.R_OK)
    if not is_readable or os.path.getsize(path) > _MAX_SCRIPT_BYTES:
        return b""
    data = Path(path).read_bytes()
    return b"" if b"\0" in data else data


def _may_end_before_error(code: str, message: str) -> bool:
    """Return whether a script may end before the line that a shell's error message names.

    With ``-n`` a shell parses the whole file, but in a real run it parses only as far as it gets.
    """
    line_number = re.search(r"\b(\d+):", message)
    if line_number is None:
        return False
    earlier_lines = code.split("\n")[: int(line_number[1]) - 1]
    return any(map(_FINAL_LINE.match, earlier_lines))


def _check_shell_syntax(shell: str, code: str, name: str) -> None:
    """Raise ConfigError if a shell cannot parse ``code``. With ``-n``, it executes nothing."""
    if not shutil.which(shell):
        return
    # A script may turn extglob on, which has no effect under -n.
    options = ["-nO", "extglob"] if os.path.basename(shell) == "bash" else ["-n"]
    parsed = subprocess.run([shell, *options], input=os.fsencode(code), capture_output=True, check=False)
    if parsed.returncode:
        got = parsed.stderr.decode(errors="replace").partition("\n")[0]
        raise ConfigError(f"{shell} cannot parse the script", where=name, got=got, fix="correct that line")
