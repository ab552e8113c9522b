"""Parts of every program: paths, options, a work folder, result rows and the closing JSON line.

Standard library only: peers and the bare Python of tools/test import it too.
"""

import argparse
import json
import math
import os
import platform
import re
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tools.lib.known_misses import mark_known_miss

TOOLS = Path(__file__).resolve().parents[1]
ROOT = TOOLS.parent
CLUSTER = ROOT / "slurm/local_cluster"
ASSEMBLED = ROOT / ".cache/shared"
"""Output of tools/make_test_data."""
SERVERS = ROOT / ".cache/servers/bin"
"""Programs that ``.ci/run --servers`` installs."""
TOKENMILL = str(Path(sys.executable).parent / "tokenmill")
Row = dict[str, Any]
NO_PEER: Row = {"peer": None, "ratio": None}


def new_parser(description: str | None) -> argparse.ArgumentParser:
    """Parser whose help begins with a program's docstring."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    # Before Python 3.14, argparse would call every program that is a folder __main__.py.
    command = f"python -m {spec.name.removesuffix('.__main__')}" if spec else None
    return argparse.ArgumentParser(
        prog=command, description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )


def new_row(work: str, value: float, unit: str, digits: int | None = None, **fields: Any) -> Row:
    """Result row, its value rounded to ``digits`` after it is checked.

    Unless ``ok`` is given, ``at_least`` and ``at_most`` limit the ``ratio`` if there is one, else the value.
    """
    if "ok" not in fields:
        checked = value if fields.get("ratio") is None else fields["ratio"]
        fields["ok"] = bool(fields.get("at_least", -math.inf) <= checked <= fields.get("at_most", math.inf))
    return {"work": work, "value": value if digits is None else round(value, digits), "unit": unit, **fields}


def timed_row(work: str, value: float, unit: str, digits: int | None = None, **fields: Any) -> Row:
    """Result row that depends on the machine's speed, load or allocator, so pytest reports a miss as xfailed.

    A row that also judges a result must set ``depends_on_load`` itself, and only if that result is right.
    """
    return new_row(work, value, unit, digits, depends_on_load=True, **fields)


def format_row(row: Row) -> str:
    """A row as a line of text."""
    keys = [key for key in ("peer", "ratio", "at_least", "at_most") if row.get(key) is not None]
    details = "".join(f", {key.replace('_', ' ')} {row[key]:g}" for key in keys)
    if "known_miss" in row:
        details += f"; known to miss that: {row['known_miss']}"
    return f"{'ok ' if row['ok'] else 'NOT'} {row['work']}: {row['value']:g} {row['unit']}".rstrip() + details


def report(name: str, rows: Sequence[Row], *, table: bool = False, allow_empty: bool = False) -> int:
    """Print the closing JSON line, with ``table`` after a line per row; returns the exit code."""
    rows = [mark_known_miss(name, row) for row in rows]
    if table:
        print("\n".join(map(format_row, rows)))
    print(json.dumps({"name": name, "rows": rows}))
    return 0 if (rows or allow_empty) and all(row["ok"] for row in rows) else 1


@contextmanager
def work_folder(path: Path | None = None) -> Iterator[Path]:
    """The user's folder, which is kept, or else a temporary one."""
    with tempfile.TemporaryDirectory(prefix="tokenmill-", ignore_cleanup_errors=True) as temporary:
        folder = (path or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        yield folder


def exit_on_sigterm() -> None:
    """Turn SIGTERM into SystemExit, so that cleanup code runs."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def shared_data() -> Path:
    """Folder of real data; it may not exist."""
    if named := os.environ.get("TOKENMILL_SHARED"):
        return Path(named) / "data"
    beside = ROOT.parent / "shared/data"
    # With only some parts, tests would fail and benchmarks would measure less than they say.
    if not beside.is_dir() and (ASSEMBLED / "complete").exists():
        return ASSEMBLED / "data"
    return beside


def machine() -> str:
    """CPU, interpreter and system in one line."""
    info = Path("/proc/cpuinfo")
    match = re.search(r"model name\s*: (.*)", info.read_text() if info.exists() else "")
    name = match[1] if match else platform.machine()
    return f"{os.cpu_count()} x {name}; Python {platform.python_version()}; {platform.platform()}"


def peak_bytes() -> int:
    """Peak resident memory of this program; ru_maxrss would include the time before exec."""
    status = Path("/proc/self/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in status if line.startswith("VmHWM"))
