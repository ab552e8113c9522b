"""The first run of ``web`` on a machine that has no compiled kernel."""

import os
import subprocess
import sys
import time
from pathlib import Path

from tools.lib.program import Row, timed_row
from tools.lib.runs import PROCESSES

from tokenmill.data.classifiers import language_id


def web_rows(checkout: Path, work: Path, archive: Path) -> list[Row]:
    """Time ``web`` on one archive, with empty caches. The folder ``web`` gets the run and the log."""
    language_id.obtain(is_needed=True, setting="language_model")
    folder = work / "web"
    command = [sys.executable, "-m", "tokenmill.cli", "run", "web", *PROCESSES, f"--run-dir={folder}/run"]
    command += [f"--set=inputs.crawl={archive}", f"--set=inputs.language_model={language_id.cache_path()}"]
    empty = {name: str(folder / name.lower()) for name in ("NUMBA_CACHE_DIR", "XDG_CACHE_HOME", "TMPDIR")}
    for path in empty.values():
        os.makedirs(path)
    environment = {**os.environ, **empty, "PYTHONPATH": str(checkout / "src"), "PYTHONDONTWRITEBYTECODE": ""}
    used = os.times()
    began = time.perf_counter()
    with (folder / "log").open("w") as log:
        code = subprocess.call(command, cwd=checkout, env=environment, stdout=log, stderr=log)
    wall_seconds = time.perf_counter() - began
    if code:
        sys.exit(f"{(folder / 'log').read_text()[-3000:]}\nerror: web ended with exit code {code}")
    after = os.times()
    cpu_seconds = after.children_user + after.children_system - used.children_user - used.children_system
    name = f"cold web on {archive.stat().st_size / 1e6:.1f} MB"
    return [timed_row(name, wall_seconds, "s", 1, cpu_seconds=round(cpu_seconds, 1))]
