"""Call a function of this folder in a fresh process, which may have the Python of a peer."""

import json
import subprocess
import sys
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from tools.lib.meter import ONE_THREAD

MARK = "FIGURES "


def measure(function: str, arguments: Mapping[str, Any], *, python: str = sys.executable) -> dict[str, float]:
    """Return the figures that a function such as ``own.speeds`` returns for some keyword arguments."""
    command = ["env", *ONE_THREAD, python, "-m", __name__, function, json.dumps(dict(arguments))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    for line in reversed(done.stdout.splitlines()):
        if line.startswith(MARK):
            figures: dict[str, float] = json.loads(line.removeprefix(MARK))
            return figures
    raise RuntimeError(f"{function} failed ({done.returncode}): {done.stderr[-2000:]}")


if __name__ == "__main__":
    module, name = sys.argv[1].split(".")
    found = getattr(import_module(f"tools.bench.inference.{module}"), name)(**json.loads(sys.argv[2]))
    print(MARK + json.dumps(found), flush=True)
