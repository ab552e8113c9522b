"""K-quants, written by llama.cpp's own ``llama-quantize``, which chooses a block format for each tensor."""

import shutil
import subprocess
from typing import IO

import torch

from tokenmill.errors import ConfigError, FormatError

__all__: list[str] = []

K_QUANTS = ("q6_k", "q5_k_m", "q4_k_m", "q3_k_m")
_PROGRAM = "llama-quantize"
_MAX_SHOWN_LINES = 3


def find_quantizer(dtype: str, option: str) -> str:
    """Return the program's path; raises ConfigError if it is missing, whose fix has ``option`` for dtype."""
    path = shutil.which(_PROGRAM)
    if path is None:
        raise ConfigError(
            f"{dtype} needs llama.cpp's quantizer, which was not found",
            where="dtype",
            expected=f"the program {_PROGRAM} in PATH",
            fix=f"conda install -c conda-forge llama.cpp, or brew install llama.cpp; or {option}dtype=q8_0",
        )
    return path


def path_of(file: IO[bytes]) -> str:
    """Return a path that opens a file without a name, which no end of the process can leave behind."""
    return f"/dev/fd/{file.fileno()}"


def quantize(program: str, source: IO[bytes], target: IO[bytes], dtype: str) -> None:
    """Round the open GGUF file ``source`` into ``target``; raises FormatError if the program fails."""
    done = subprocess.run(
        [program, path_of(source), path_of(target), dtype.upper(), str(torch.get_num_threads())],
        pass_fds=(source.fileno(), target.fileno()),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    if done.returncode:
        lines = done.stdout.decode(errors="replace").strip().splitlines()
        raise FormatError(
            f"{_PROGRAM} has failed",
            where=program,
            got=f"exit code {done.returncode}: {' '.join(lines[-_MAX_SHOWN_LINES:])}",
            fix="update llama.cpp, and see that TMPDIR has room for the model twice; or take the dtype q8_0",
        )
