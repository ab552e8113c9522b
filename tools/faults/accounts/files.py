"""The files of the first account's runs, as the second account finds them."""

import secrets
import zipfile
from collections.abc import Sequence
from pathlib import Path

from tools.faults.accounts.lab import FIRST, HOME, ON_SLURM, SCRATCH, SERVE_JOB, Findings, Lab
from tools.lib.hosts import ACCOUNTS

_FOLDERS = {
    "made by tokenmill, with umask 022": "umask 022",
    "made by tokenmill, with umask 002": "umask 002",
    "`mkdir -m 755`, with umask 022": "umask 022; mkdir -m 755 {run}",
    "`mkdir -m 2750`, with umask 022": "umask 022; mkdir -m 2750 {run}",
    "`mkdir -m 2775`, with umask 022": "umask 022; mkdir -m 2775 {run}",
    "`mkdir -m 2775`, with umask 077": "umask 077; mkdir -m 2775 {run}",
}


def _list_files(lab: Lab, pattern: str, host: str = "login") -> list[str]:
    """Return the files that are not empty, as root sees them on a host."""
    return lab.hosts.on(host, "sh", "-c", f"find {pattern} -type f -size +0").stdout.splitlines()


def _describe(allowed: Sequence[str], files: Sequence[str]) -> str:
    if not files:
        return "no such file"
    if not allowed:
        return "no"
    denied = sorted(
        {"logs" if path.endswith((".log", ".out")) else path for path in set(files) - set(allowed)}
    )
    return f"all but {' '.join(denied)}" if denied else "yes"


def _content(path: Path) -> bytes:
    if not zipfile.is_zipfile(path):
        return path.read_bytes()
    with zipfile.ZipFile(path) as archive:
        return b"".join(map(archive.read, archive.namelist()))


def _try_private(lab: Lab, pattern: str, hosts: Sequence[str] = ("login",)) -> list[str]:
    """Return the modes of the paths that match, and whether the second account reads a file there."""
    modes = set()
    files = []
    readable = []
    for host in hosts:
        modes |= set(lab.hosts.on(host, "sh", "-c", f"stat -c 0%a {pattern}").stdout.split())
        own = _list_files(lab, pattern, host)
        files += own
        readable += lab.probe(host, "read", *own)
    return [" or ".join(sorted(modes)), _describe(readable, files)]


def try_files(lab: Lab) -> Findings:
    """Return what the second account can read and change, for each kind of folder and of private file."""
    secret = secrets.token_hex(16)
    lab.write(f"{HOME}/secret", f"file{secret}", mode="600")
    lab.write(f"{HOME}/mine/__init__.py", "")
    lab.write(f"{HOME}/mine/work.py", lab.hosts.outside(f"{HOME}/entries.py").read_text())
    lab.write(f"{HOME}/mine/credentials.py", f"PASSWORD = '{secret}'\n", mode="600")
    recipe = lab.write_recipe("files", "mine.work.log_secrets")
    command = f"HF_TOKEN=shell{secret} tokenmill run {recipe} {ON_SLURM} --set secrets.DECLARED={HOME}/secret"
    found = {}
    for number, (name, setup) in enumerate(_FOLDERS.items()):
        run = f"{SCRATCH}/files-{number}"
        lab.shell(f"{setup.format(run=run)}; {command} --run-dir {run}")
        files = _list_files(lab, run)
        readable = lab.probe("login", "read", *files)
        leaks = [path for path in readable if secret.encode() in _content(lab.hosts.outside(path))]
        # Results, and the links to them, follow the umask.
        records = [path for path in files if "/data/" not in path and "/latest/" not in path]
        readable_records = [path for path in readable if path in records]
        changeable = lab.probe("login", "change", *records)
        found[name] = [
            _describe(readable_records, records),
            _describe(changeable, records),
            " ".join(leaks) or "no",
        ]
    lab.shell(f"chmod 600 mine/work.py; {command} --run-dir {SCRATCH}/private")
    return found | _try_private_files(lab)


def _try_private_files(lab: Lab) -> Findings:
    uid = ACCOUNTS[FIRST]
    nodes = lab.hosts.cluster.names
    key = f"{SCRATCH}/keyed/api_key"
    with lab.running(f"{SERVE_JOB} --run-dir {SCRATCH}/keyed", lambda: bool(_list_files(lab, key))):
        of_key = _try_private(lab, key)
    return {
        "`RUN/api_key`, the key of a server job": of_key,
        "`RUN/code/modules-*.zip`, if a job imports a module of mode 0600": _try_private(
            lab, f"{SCRATCH}/private/code/modules-*.zip"
        ),
        "`~/.cache/tokenmill/shell-secrets/UID`, tokens of the shell": _try_private(
            lab, f"{HOME}/.cache/tokenmill/shell-secrets/{uid}"
        ),
        "`TMPDIR/tokenmill-code-UID`, unpacked code": _try_private(lab, f"/tmp/tokenmill-code-{uid}", nodes),  # noqa: S108
        "`TMPDIR/tokenmill-UID-HOST`, compiled kernels": _try_private(lab, f"/tmp/tokenmill-{uid}-*", nodes),  # noqa: S108
    }
