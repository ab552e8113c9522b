"""Load secrets into a worker's environment, and redact them from logs, records and messages.

A recipe or a site names a file for each secret, never its value::

    recipe or site:   secrets: {HF_TOKEN: /home/me/.hf_token}
    worker:           file (0600) ──load──> its environment ──> the job's entry function
    what is written:  logs, records, reports, messages ──Redactor──> ***

A process knows a secret if the run declares it (see ``declared``), or if it is in an environment variable
with a secret-like name or in the credentials of a URL (see ``secret_values``). The output files of a job are
not redacted.

>>> Redactor(["hunter2-hunter2"]).text("login with hunter2-hunter2 failed")
'login with *** failed'
"""

import base64
import contextlib
import hashlib
import html
import json
import logging
import os
import re
import shlex
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TextIO
from urllib.parse import quote, unquote

from tokenmill import storage
from tokenmill.base.jit.folders import user_cache
from tokenmill.errors import ConfigError
from tokenmill.run_folder.files.paths import is_run, split_job_url
from tokenmill.run_folder.files.run_file import read_run_file
from tokenmill.run_folder.reporting.units import printable
from tokenmill.run_folder.secrets.streams import filter_stream

HIDDEN = "***"
"""Replacement for a secret."""
DIGEST_PREFIX = "sha256:"
_MAX_FILE_BYTES = 1 << 20
MIN_VALUE_CHARS = 8
"""Shorter environment values are not redacted: they would match ordinary words."""
_MIN_FILE_CHARS = 4
"""The minimum length of a secret in a file. A shorter value could not be redacted sensibly."""
_MIN_LINE_CHARS = 16
"""Length from which a line of a multi-line secret (a private key) is redacted by itself."""
_SECRET_NAME = re.compile(r"TOKEN(?!MILL|IZER)|SECRET|PASSW|CREDENTIAL|KEY", re.IGNORECASE)
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_QUERY_VALUE = r"""[^\s&#"'<>\\]*[^\s&#"'<>\\.,:;)\]]"""
"""Matches a value in the query of a URL, without the punctuation of the sentence around it."""
_URL_START = re.compile("https?://")
_SHELL_FOLDER = "shell-secrets"
_log = logging.getLogger("tokenmill.worker")


class Redactor:
    """Replaces secret values in texts, including their JSON, URL, HTML and base64 encodings.

    Args:
        values: the secrets.
        parameters: names of query parameters whose values are hidden in any URL.
        url_digests: the ``url_digest`` of each secret URL whose text this process does not know.
    """

    def __init__(
        self, values: Iterable[str] = (), *, parameters: Iterable[str] = (), url_digests: Iterable[str] = ()
    ) -> None:
        self._values = set(filter(None, values))
        self._parameters = set(parameters)
        self._url_digests = set(url_digests)
        # A digest has the form sha256:LENGTH:HASH.
        self._url_lengths = sorted({int(digest.split(":")[1]) for digest in self._url_digests}, reverse=True)
        self._is_empty = not (self._values or self._parameters or self._url_digests)
        forms = {form for value in self._values for form in _forms(value)}
        # Match the longest form first, so that a secret which contains another one is hidden completely.
        longest_first = sorted(forms, key=lambda form: (-len(form), form))
        self._pattern = re.compile("|".join(map(re.escape, longest_first))) if forms else None
        any_parameter = "|".join(map(re.escape, sorted(self._parameters)))
        self._query_pattern = (
            re.compile(f"([?&;](?:{any_parameter})=){_QUERY_VALUE}") if any_parameter else None
        )

    def __or__(self, other: "Redactor") -> "Redactor":
        """Return a redactor that hides the secrets of both redactors."""
        return Redactor(
            self._values | other._values,
            parameters=self._parameters | other._parameters,
            url_digests=self._url_digests | other._url_digests,
        )

    def text(self, text: str) -> str:
        """Return the text with all known secrets replaced by ``***``."""
        # For a URL that is known only by its digest, hash each substring of its length that starts like a
        # URL.
        for length in self._url_lengths:
            candidates = {text[match.start() : match.start() + length] for match in _URL_START.finditer(text)}
            for url in candidates:
                if url_digest(url) in self._url_digests:
                    text = text.replace(url, HIDDEN)
        if self._pattern:
            text = self._pattern.sub(HIDDEN, text)
        if self._query_pattern and "=" in text:
            text = self._query_pattern.sub(rf"\1{HIDDEN}", text)
        return text

    def value(self, value: Any) -> Any:
        """Redact all strings in a nested JSON value, including dict keys."""
        if self._is_empty:
            return value
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, Mapping):
            return {self.value(key): self.value(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.value(item) for item in value]
        return value

    def formatter(self, form: str) -> logging.Formatter:
        """Return a log formatter that removes secrets and control characters, also from tracebacks."""
        return _RedactingFormatter(form, self)

    def stream(self, stream: TextIO) -> TextIO:
        """Wrap a text stream so that it hides secrets. Without known secrets, it is returned unwrapped."""
        return stream if self._is_empty else filter_stream(stream, [self.text], has_progress=True)


class _RedactingFormatter(logging.Formatter):
    def __init__(self, form: str, redactor: Redactor) -> None:
        super().__init__(form)
        self._redactor = redactor

    def format(self, record: logging.LogRecord) -> str:
        return printable(self._redactor.text(super().format(record)))


def url_digest(url: str) -> str:
    """Return a URL's length and hash, which let a process redact the URL without knowing it."""
    return f"{DIGEST_PREFIX}{len(url)}:{hashlib.sha256(url.encode(errors='replace')).hexdigest()[:16]}"


def _forms(value: str) -> set[str]:
    """Return the encodings in which a secret may appear in a text."""
    data = value.encode(errors="replace")  # a variable need not be UTF-8
    # The slices drop the quotes that JSON and repr put around a string.
    forms = {value, json.dumps(value)[1:-1], repr(value)[1:-1], html.escape(value)}
    forms |= {quote(data), quote(data, safe=""), base64.b64encode(data).decode().rstrip("=")}
    forms.add(value.replace("'", "'\"'\"'"))  # as ``shlex.quote`` writes it in a command
    # Many messages are put on one line before they reach a redactor.
    one_line = " ".join(value.split())
    if len(one_line) >= _MIN_FILE_CHARS:
        forms.add(one_line)
    forms |= {line.strip() for line in value.splitlines() if len(line.strip()) >= _MIN_LINE_CHARS}
    return forms


def secret_values(environment: Mapping[str, str]) -> list[str]:
    """Return the secrets in an environment: values with secret-like names, and passwords in URLs.

    A value that is the path of an existing file is not a secret.

    >>> secret_values({"HF_TOKEN": "hf_0123456789", "HF_TOKEN_PATH": "/etc/passwd", "TOKENIZERS": "parallel"})
    ['hf_0123456789']
    """
    values = [
        value
        for name, value in environment.items()
        if _SECRET_NAME.search(name) and len(value) >= MIN_VALUE_CHARS and not os.path.exists(value)
    ]
    for name, value in environment.items():
        credentials = credentials_in(name, value)
        if password := credentials.partition(":")[2]:
            values += [f"{credentials}@", unquote(credentials) + "@"]
            if len(password) >= MIN_VALUE_CHARS:
                values += [password, unquote(password)]
    return values


def credentials_in(name: str, value: str) -> str:
    """Return the ``user:password`` part of a URL in an environment variable, or an empty string.

    The URL in a proxy variable need not have a scheme.

    >>> credentials_in("https_proxy", "me:p@ss@proxy:3128"), credentials_in("HF_ENDPOINT", "https://hub/a@b")
    ('me:p@ss', '')
    """
    is_proxy = name.lower().endswith("_proxy")
    match = re.match(r"(?:[\w+]+://)?(.+)@" if is_proxy else r"[\w+]+://([^/\s]+)@", value)
    return match[1] if match else ""


def store_from_shell(name: str, value: str) -> str:
    """Store a shell variable's value in a private file in the user's cache, and return its path.

    An existing file with the same name and value is reused.

    Raises:
        ConfigError: the file cannot be written.
    """
    folder = user_cache() / _SHELL_FOLDER / str(os.getuid())
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        for path in sorted(folder.glob(f"{name}-*")):
            if known_values({name: str(path)}) == [value.rstrip("\r\n")]:
                return str(path)
        # The name is random rather than a hash of the value, since runs record the path.
        path = folder / f"{name}-{os.urandom(4).hex()}"
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
            file.write(value)
    except OSError as error:
        raise ConfigError(
            f"your shell's variable {name} cannot be stored for the tasks",
            where=str(folder),
            got=error.strerror or type(error).__name__,
            fix=f"export XDG_CACHE_HOME=FOLDER, or secrets: {{{name}: FILE}} in the site's file",
        ) from error
    return str(path)


def is_from_shell(path: str) -> bool:
    """Whether ``store_from_shell`` wrote the file of a secret."""
    return path.split("/")[-3:-2] == [_SHELL_FOLDER]  # the path ends with shell-secrets/UID/FILE


def check_variables(variables: Mapping[str, str], where: str) -> None:
    """Raise ``ConfigError`` if a variable holds a secret, since batch scripts would show its value."""
    for name, value in variables.items():
        if secret_values({name: value}):
            raise ConfigError(
                "a secret would appear in batch scripts that other users can read",
                where=f"{where}, variables.{name}",
                fix=f"write its value into a file of mode 0600 and name that file as secrets.{name}",
            )


def load(files: Mapping[str, str]) -> dict[str, str]:
    """Read secrets from local files, and return their values by variable name.

    ``files`` has the path for each variable. A secret that was stored from the user's shell and cannot be
    read on this node is left out with a warning, since few jobs need it.

    Raises:
        ConfigError: a file is missing, empty, or readable by others.
    """
    values = {}
    for name, path in files.items():
        if is_from_shell(path) and not os.access(path, os.R_OK):
            fix = f"name a file that the nodes can read with secrets: {{{name}: FILE}} in the site's file"
            _log.warning("%s is not set, since this node cannot read %s; %s", name, path, fix)
        else:
            values[name] = _read(name, path)
    return values


def check(files: Mapping[str, str], *, must_exist: bool = True) -> None:
    """Check the names and files of secrets ahead of time, by the rules that a worker applies.

    Args:
        files: name of a variable -> file that holds its value.
        must_exist: whether a file must exist on this machine. If not, it may exist only on the workers.

    Raises:
        ConfigError: a name is invalid, or a file is missing, empty, or readable by others.
    """
    for name, path in files.items():
        if not _NAME.fullmatch(name):
            raise ConfigError(
                "the name of a secret must be a valid environment variable name",
                where="secrets",
                expected="letters, digits and _",
                got=repr(name),
            )
        if is_from_shell(path):
            if os.access(path, os.R_OK):
                _read(name, path)
        elif must_exist or os.path.exists(path):
            _read(name, path)


def merged(recipe: Mapping[str, str], site: Mapping[str, str]) -> dict[str, str]:
    """Merge the secret files of a recipe and a site, with absolute paths.

    The site's files take precedence, since the site knows its nodes.
    """
    return {name: storage.absolute(path) for name, path in {**recipe, **site}.items()}


def files_of_run(run_url: str) -> dict[str, str]:
    """Return the file of each of a run's secrets by variable name. Empty if the folder is not a run."""
    return dict(read_run_file(run_url)["recipe"].get("secrets", {})) if is_run(run_url) else {}


def files_of_job(job_url: str) -> dict[str, str]:
    """Return the file of each secret by variable name, for the run that a job belongs to."""
    run_url = split_job_url(job_url).run_url
    return files_of_run(run_url) if run_url else {}


def known_values(files: Mapping[str, str]) -> list[str]:
    """Return the values of the secrets that this process can read. It cannot leak the unreadable ones."""
    values = []
    for name, path in files.items():
        # A colleague's run may name any file, such as a pipe on which reading would block forever.
        with contextlib.suppress(ConfigError, OSError):
            if os.path.isfile(path) and os.path.getsize(path) <= _MAX_FILE_BYTES:
                values.append(_read(name, path))
    return values


def exposure_warning(path: str, what: str) -> str:
    """Return a warning if a key file's mode is wider than 0600, or else an empty string.

    This is for files that a team may share on purpose. For files under ``secrets``, any wider mode is an
    error.

    Raises:
        ConfigError: the file is this user's, and every account can read it.
    """
    if not os.path.isfile(path):
        return ""
    status = os.stat(path)
    try:
        _check_mode(stat.S_IMODE(status.st_mode), path, f"{what}, {path}")
    except ConfigError as error:
        is_reachable = all(folder.stat().st_mode & stat.S_IXOTH for folder in Path(path).resolve().parents)
        if status.st_uid == os.geteuid() and status.st_mode & stat.S_IROTH and is_reachable:
            raise
        return str(error)
    return ""


def _check_mode(mode: int, path: str, where: str) -> None:
    """Raise ``ConfigError`` if a secret's file mode gives any access to the group or to others."""
    if mode & 0o077:
        raise ConfigError(
            "other users can access the secret's file",
            where=where,
            expected="mode 0600",
            got=f"mode {mode:04o}",
            fix=f"chmod 600 {shlex.quote(path)}",
        )


def _read(name: str, path: str) -> str:
    """Read the secret ``name`` from its file, and check the file's mode and content."""
    where = f"secret {name}, {path}"
    try:
        with open(path, "rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read()
    except OSError as error:
        raise ConfigError(
            "the secret's file cannot be read",
            where=where,
            got=error.strerror or type(error).__name__,
            fix="write the value into that file on every node, with mode 0600",
        ) from error
    _check_mode(mode, path, where)
    try:
        text = content.decode("utf-8-sig").rstrip("\r\n")
    except UnicodeDecodeError as error:
        raise ConfigError("the secret's file is not a text file", where=where, expected="UTF-8") from error
    if len(text) < _MIN_FILE_CHARS or "\0" in text:
        raise ConfigError(
            "the secret's file does not contain a usable value",
            where=where,
            expected=f"text of at least {_MIN_FILE_CHARS} characters; shorter values cannot be redacted",
        )
    return text
