"""One side of a check, as a process of its own that calls a function of this package.

``PYTHONPATH`` decides whether it imports a release or this checkout, so what runs on a release's side uses
only names which that release has. The function works in the current folder, and its result becomes
``FUNCTION.json`` there.
"""

import contextlib
import gc
import importlib
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tools.lib.program import ROOT

MAX_SECONDS = 1200


class CheckError(Exception):
    """A step of a check has failed, so that the later ones cannot run."""


def build_environment(checkout: Path, folder: Path) -> dict[str, str]:
    """Return the variables of a process that imports the tokenmill of a checkout, and a folder's modules."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    variables["PYTHONPATH"] = os.pathsep.join(map(str, (checkout / "src", ROOT, folder)))
    variables |= {
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "HF_HUB_OFFLINE": "1",
        "no_proxy": "127.0.0.1",
    }
    if checkout != ROOT:  # a release must not tidy the user's cache by its own rules
        variables["XDG_CACHE_HOME"] = str(checkout / "cache")
        variables["NUMBA_CACHE_DIR"] = str(checkout / "cache/kernels")
        variables["NUMBA_OPT"] = "0"  # compiling takes far longer than the work
    return variables


def call_side(
    checkout: Path, folder: Path, module: str, function: str, variables: dict[str, str] | None = None
) -> Any:
    """Return the result of a function of this package under the tokenmill of a checkout.

    ``variables`` replace those of ``build_environment``.
    """
    log = folder / f"{function}.log"
    command = [sys.executable, "-c", "from tools.lib.releases.side import main; main()", module, function]
    with log.open("w") as file:
        done = subprocess.run(
            command,
            cwd=folder,
            env=variables or build_environment(checkout, folder),
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            timeout=MAX_SECONDS,
            check=False,
        )
    if done.returncode:
        raise CheckError(
            f"{module}.{function} failed with the code in {checkout}:\n{log.read_text()[-1500:]}"
        )
    return json.loads((folder / f"{function}.json").read_text())


def compile_in_process() -> None:
    """Let either side compile only the kernels that it calls, and without a child process for each."""
    import tokenmill

    is_in_base = Path(tokenmill.__file__).with_name("base").joinpath("jit").is_dir()
    package = "tokenmill.base.jit" if is_in_base else "tokenmill.native"
    names = vars(importlib.import_module(package))
    for wrapper in names.keys() & {"CompiledApart", "ForkingCache"}:
        names[wrapper] = lambda kernel: kernel._cache
    with contextlib.suppress(ModuleNotFoundError):  # release 0.1 compiles nothing ahead
        vars(importlib.import_module(f"{package}.ahead"))["signatures"] = lambda names: []


def run_command(*words: str) -> None:
    """Run a command of tokenmill in this process, which saves importing torch for each."""
    from tokenmill.cli import app

    print("$ tokenmill", *words, flush=True)
    try:
        app(list(words), prog_name="tokenmill")
    except SystemExit as error:
        if error.code:
            raise CheckError(f"tokenmill {' '.join(words)} ended with exit code {error.code}") from None


def main() -> None:
    """Call the function, unless an installed tokenmill hides the one that is meant."""
    import tokenmill

    gc.set_threshold(100_000)  # imports create many objects and no garbage
    expected = os.environ["PYTHONPATH"].split(os.pathsep)[0]
    if not Path(tokenmill.__file__).is_relative_to(expected):
        sys.exit(f"expected the tokenmill in {expected}, but Python imports {tokenmill.__file__}")
    module, function = sys.argv[1:]
    try:
        result = getattr(importlib.import_module(f"tools.lib.releases.{module}"), function)()
    except CheckError as error:
        sys.exit(str(error))
    Path(f"{function}.json").write_text(json.dumps(result))
    gc.freeze()  # skips the collection at exit
