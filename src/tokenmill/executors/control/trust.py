"""Require the user's consent before a command acts on a run that another account has written.

A run's records name code to import, shell commands, secret files and output locations. A command that
continues the run uses all of these with its own user's permissions, so such commands call ``confirm_run``
first. Consent is ``--trust-run``, or a yes at a terminal. A missing terminal is no consent.

Records are replaced and never edited in place, so a file's owner is its author, even in the user's own run.
Object stores have no file owners, so the modules that a run has stored there always need consent.
"""

import contextlib
import grp
import os
import re
import shlex
import stat
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import IdentityError, TokenmillError
from tokenmill.run_folder.secrets.streams import unfiltered
from tokenmill.storage.names import JOB_YAML, PICKLES, RECORD_JSON, RUN_JSON
from tokenmill.storage.sharing import user_name

TRUST_OPTION = "--trust-run"
CONFIRMED_VARIABLE = "TOKENMILL_CONFIRMED_RUN"
"""Environment variable with the run that a command confirmed before it started this process.

It is set for a restart under frozen code, and for a controller job.
"""
# Files and folders of a run that decide what is executed. Their owners are checked.
_RECORDS = (
    RUN_JSON,
    "placement.json",
    "telling.json",
    "command.json",
    "repeat.json",
    "code",
    "container",
    "jobs",
    PICKLES,
    RECORD_JSON,
)
_INNER_RECORDS = (
    "code/*",
    "code/site/*",
    "sources",
    "sources/**/*",
    "container/*",
    f"jobs/*/{JOB_YAML}",
    f"{PICKLES}/**/*",
)
_CODE_KEYS = ("entry", "kind", "function", "factory", "agent", "tools", "allow_modules")
"""Config keys whose values name code to import."""
_DOTTED_NAME = re.compile(r"(?!tokenmill\.)\w+([.:]\w+)+")
"""Matches a dotted name outside tokenmill, such as ``my_package.filters:clean``."""
_MAX_SHOWN = 3


@dataclass(kw_only=True)
class _Scope:
    """The trust decisions of one command."""

    is_trusted: bool = False
    confirmed: set[str] = field(default_factory=set)
    authors: set[tuple[Path, int]] = field(default_factory=set)
    """The pairs of run folder and user id to which the user has already agreed."""


_scope: ContextVar[_Scope | None] = ContextVar("trust_scope", default=None)


@contextlib.contextmanager
def trust_scope(*, is_trusted: bool) -> Iterator[None]:
    """Make the command in the block confirm each run only once. ``is_trusted`` skips the question."""
    token = _scope.set(_Scope(is_trusted=is_trusted))
    try:
        yield
    finally:
        _scope.reset(token)


def confirm_run(run_url: str) -> None:
    """Require consent if other accounts have written a run's records.

    A notice lists the code, commands and secrets that the records name.

    Raises:
        IdentityError: the user has not agreed.
    """
    if not storage.is_local(run_url):
        return
    run = Path(os.path.realpath(storage.absolute(run_url)))
    scope = _scope.get() or _Scope()
    if str(run) in (*scope.confirmed, variable(CONFIRMED_VARIABLE)):
        return
    records = list(_stat_records(run))
    authors: dict[int, list[str]] = {}
    for name, status in records:
        if status.st_uid != os.geteuid():
            authors.setdefault(status.st_uid, []).append(name)
    if authors:
        _confirm_authors(run, authors, scope)
    elif writable := [name for name, status in records if _may_others_edit(status)]:
        print(
            f"warning: other accounts can edit {_abridge(writable)} unnoticed, and so run code as you. "
            f"To prevent that: find {shlex.quote(str(run))} -type f -exec chmod go-w {{}} +",
            file=sys.stderr,
        )
    scope.confirmed.add(str(run))


def confirm_pickles(run_url: str, urls: Iterable[str]) -> None:
    """Require consent, like ``confirm_run``, before pickled results of another account are loaded.

    That account's tasks may have written them after the run was confirmed.

    Raises:
        IdentityError: the user has not agreed.
    """
    if not storage.is_local(run_url):
        return
    run = Path(os.path.realpath(storage.absolute(run_url)))
    scope = _scope.get() or _Scope()
    authors: dict[int, list[str]] = {}
    accepted_owners = {
        os.geteuid(),
        *(owner for confirmed_run, owner in scope.authors if confirmed_run == run),
    }
    for path in map(storage.local_path, urls):
        with contextlib.suppress(FileNotFoundError):  # the code that loads the file reports this
            for owner in {path.lstat().st_uid, path.stat().st_uid} - accepted_owners:
                authors.setdefault(owner, []).append(path.name)
    if authors:
        _confirm_authors(run, authors, scope)


def _confirm_authors(run: Path, authors: Mapping[int, Sequence[str]], scope: _Scope) -> None:
    """Print which records other accounts have written, and require consent.

    ``authors`` maps each user id to the names of the files that it owns.
    """
    notice = _build_notice(run, authors)
    # Bypass the redaction of stderr: the records declare which strings are secrets, and so could hide any
    # words of the notice.
    print(notice, file=unfiltered(sys.stderr), flush=True)
    if not _has_consent(notice, scope):
        raise IdentityError(
            "you have not confirmed that you trust this run, so nothing was done",
            where=str(run),
            fix=f"answer y at a terminal, or add {TRUST_OPTION} (in Python: trust_run=True)",
        )
    scope.authors.update((run, owner) for owner in authors)


def _has_consent(notice: str, scope: _Scope) -> bool:
    """Return whether the user has agreed in advance, or agrees now at a terminal."""
    return scope.is_trusted or (is_at_terminal() and _ask(notice))


def confirm_remote_modules(run_url: str, modules: Sequence[str]) -> None:
    """List the stored modules of a remote run, whose author is unknown, and require consent to import them.

    Raises:
        IdentityError: the user has not agreed, or cannot be asked.
    """
    if storage.is_local(run_url) or not modules:
        return
    notice = (
        "warning: whoever can write to the run's store may have changed its modules, which this command "
        f"runs as {user_name(os.geteuid())}: {', '.join(map(repr, modules))}"
    )
    print(notice, file=unfiltered(sys.stderr), flush=True)
    if _has_consent(notice, _scope.get() or _Scope()):
        return
    raise IdentityError(
        "you have not confirmed that you trust this run, so nothing was done",
        where=run_url,
        fix=f"read the archive in its folder `sources`; then answer y at a terminal, or add {TRUST_OPTION}",
    )


def _stat_records(run: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the name and status of each file and folder that decides what the run executes.

    A symbolic link is yielded twice: with its own status, and with that of its target.
    """
    paths = [run / name for name in _RECORDS]
    with contextlib.suppress(OSError):  # the command reports a folder that it cannot read
        paths += sorted(path for pattern in _INNER_RECORDS for path in run.glob(pattern))
    for path in paths:
        with contextlib.suppress(OSError):
            # NFS may cache the attributes of a replaced file until the name is opened.
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW))
        with contextlib.suppress(OSError):
            yield str(path.relative_to(run)), path.lstat()
            if path.is_symlink():
                yield str(path.relative_to(run)), path.stat()


def _may_others_edit(status: os.stat_result) -> bool:
    """Return whether a regular file is writable by everyone, or by a group with other members."""
    if not stat.S_ISREG(status.st_mode) or not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        return False
    try:
        group = grp.getgrgid(status.st_gid)
    except KeyError:
        return True
    is_private_group = {group.gr_name, *group.gr_mem} == {user_name(status.st_uid)}
    return bool(status.st_mode & stat.S_IWOTH) or not is_private_group


def _build_notice(run: Path, authors: Mapping[int, Sequence[str]]) -> str:
    who = "; ".join(f"{user_name(uid)} ({_abridge(names)})" for uid, names in authors.items())
    lines = [f"warning: the run {run} has records written by another account: {who}"]
    lines.append(
        f"This command may run or use the following from these records, as {user_name(os.geteuid())}:"
    )
    for label, items in _list_uses(run).items():
        if shown := list(dict.fromkeys(filter(None, items))):
            lines.append(f"  {label}: {', '.join(shown)}")
    # The records must not be able to rewrite the notice on the screen.
    return "\n".join(line if line.isprintable() else repr(line)[1:-1] for line in lines)


def _abridge(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_SHOWN} more" if len(names) > _MAX_SHOWN else ""
    return ", ".join(names[:_MAX_SHOWN]) + more


def _list_uses(run: Path) -> dict[str, list[str]]:
    """Return the code, commands, secrets and paths that a run's records name, by label.

    The records are only read. Nothing is imported.
    """
    run_record = _read_texts(run / RUN_JSON)
    job_texts = [(keys, text) for keys, text in run_record if keys[:2] == ("recipe", "jobs")]
    for path in sorted(run.glob(f"jobs/*/{JOB_YAML}")):  # workers read these, and not run.json
        job_texts += [(keys, text) for keys, text in _read_texts(path) if "sources" not in keys]
    placement = _read_texts(run / "placement.json")
    notifications = _read_texts(run / "telling.json")
    snapshots = _select(_read_texts(run / "code/current.json"), "snapshot")
    archives = _select(_read_texts(run / RECORD_JSON), "archive")

    code_names = [text for key in _CODE_KEYS for text in _select(job_texts, key)]
    custom_code = [name for name in code_names if _DOTTED_NAME.fullmatch(name)]
    custom_code += dict.fromkeys(_select(job_texts, "taskset"))  # a verifiers module name, without a dot
    command_words = dict.fromkeys(map(_without_secrets, _select(job_texts, "command")))
    pickles = [_without_secrets(text) for text in _select(job_texts, "pickled")]
    paths = [text for _, text in job_texts if text.startswith(("/", "~", "../")) or "://" in text]
    paths += _select(job_texts, "folder")
    mlflow_uris = [_without_secrets(text) for text in _select(run_record, "mlflow_uri")]
    return {
        "jobs": [text for keys, text in run_record if keys == ("jobs", "name")],
        "custom code": custom_code,
        "commands": [" ".join(command_words)],
        "pickles, which run code when they are read": pickles,
        "frozen code": [str(run / "code" / name) for name in snapshots],
        "stored modules": [str(run / "sources" / name) for name in archives if name],
        "executor": _select(placement, "executor"),
        "site, with its setup, programs, secrets and notifications": _select(placement, "site"),
        "secrets": [text for keys, text in run_record if keys[:2] == ("recipe", "secrets")],
        "notifications": [_without_secrets(text) for text in _select(notifications, "notify")],
        "metrics file": _select(notifications, "prometheus"),
        "trackers": [*_select(run_record, "trackers"), *mlflow_uris],
        "paths in configs": [_without_secrets(path) for path in paths],
    }


_Texts = list[tuple[tuple[str, ...], str]]
"""The strings of a record, each with the keys that lead to it."""


def _read_texts(path: Path) -> _Texts:
    """Return all strings in a JSON record with their key paths, or an empty list if it is unreadable."""
    try:
        return _flatten(storage.read_json(str(path)), ()) if path.is_file() else []
    except (TokenmillError, OSError):  # the command fails at the same record, with a better message
        return []


def _flatten(value: Any, keys: tuple[str, ...]) -> _Texts:
    """Return the strings in a nested JSON value with their key paths. List indices are not in a path."""
    if isinstance(value, dict):
        return [found for key, inner in value.items() for found in _flatten(inner, (*keys, key))]
    if isinstance(value, list):
        return [found for inner in value for found in _flatten(inner, keys)]
    return [(keys, value)] if isinstance(value, str) else []


def _select(texts: _Texts, key: str) -> list[str]:
    """Return the strings whose innermost key is ``key``."""
    return [text for keys, text in texts if keys[-1:] == (key,)]


def _without_secrets(text: str) -> str:
    """Remove passwords from the URLs in a text, and shorten web addresses to their host.

    The notice may end up in a log.

    >>> _without_secrets("https://me:word@example.org/hook?key=1"), _without_secrets("s3://bucket/a")
    ('https://example.org', 's3://bucket/a')
    """
    without_passwords = re.sub(r"://[^/?#\s]*@", "://", text)
    return re.sub(r"(https?://[^/?#\s]*)\S*", r"\1", without_passwords)


def is_at_terminal() -> bool:
    """Return whether this process can ask its user a question."""
    # Under torchrun only rank 0 asks, and the other ranks wait for it.
    is_other_rank = bool(variable("TORCHELASTIC_RUN_ID")) and variable("RANK") != "0"
    if not sys.stdin or not sys.stdin.isatty() or is_other_rank:
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()  # a read would stop a job in the background
    except OSError:  # it is not the controlling terminal, as under su -c
        return True


def _ask(notice: str) -> bool:
    """Ask the user whether to continue, and return True if the answer is yes."""
    question = f"Continue? ({TRUST_OPTION} skips this question) [y/N] "
    print(question, end="", file=unfiltered(sys.stderr), flush=True)
    if not sys.stderr.isatty():  # repeat the question on the terminal, or the command would seem to hang
        with contextlib.suppress(OSError):
            os.write(sys.stdin.fileno(), f"{notice}\n{question}".encode(errors="replace"))
    return sys.stdin.readline().strip().lower() in ("y", "yes")
