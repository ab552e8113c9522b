"""Convert a GGUF file to a K-quant format, such as ``q4_k_m``, with ``llama-quantize``.

That program is part of llama.cpp, and chooses a block format for each tensor. The GGUF export first writes an
unquantised temporary file, and then passes it to ``quantize``.
"""

import shutil
import subprocess
from typing import IO

import torch

from tokenmill.errors import ConfigError, FormatError

K_QUANTS = ("q6_k", "q5_k_m", "q4_k_m", "q3_k_m")
_PROGRAM = "llama-quantize"
_MAX_SHOWN_LINES = 3


def find_quantizer(dtype: str, option: str) -> str:
    """Return the path of ``llama-quantize``.

    Args:
        dtype: the K-quant format that was requested, for the error message.
        option: the prefix of ``dtype=`` in the suggested fix, such as ``--``.

    Raises:
        ConfigError: the program is not in PATH.
    """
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
    """Return the ``/dev/fd`` path of an open file.

    The path lets the export use unnamed temporary files, which are not left behind if the process is killed.
    """
    return f"/dev/fd/{file.fileno()}"


def quantize(program: str, source: IO[bytes], target: IO[bytes], dtype: str) -> None:
    """Quantise the open GGUF file ``source`` to the format ``dtype``, and write it to ``target``.

    Raises:
        FormatError: ``llama-quantize`` failed.
    """
    result = subprocess.run(
        [program, path_of(source), path_of(target), dtype.upper(), str(torch.get_num_threads())],
        pass_fds=(source.fileno(), target.fileno()),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    if result.returncode:
        lines = result.stdout.decode(errors="replace").strip().splitlines()
        raise FormatError(
            f"{_PROGRAM} failed",
            where=program,
            got=f"exit code {result.returncode}: {' '.join(lines[-_MAX_SHOWN_LINES:])}",
            fix="update llama.cpp and check that TMPDIR has space for two copies of the model, "
            "or use the dtype q8_0",
        )
