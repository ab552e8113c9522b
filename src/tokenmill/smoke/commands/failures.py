"""Explains the failure of a user's command in a smoke test, from the command's output.

A correct command can fail here, because this machine has no GPU or the test has fewer ranks. A user's program
reports its errors only as text, so this module has to recognize such causes by the messages of torch and
Lightning.
"""

import re
from dataclasses import dataclass

from tokenmill.executors.sites.site import Site
from tokenmill.smoke.commands.progress import list_lines, quote_lines
from tokenmill.smoke.report import SmokeReport

_ERROR_LINE = re.compile(r"^(\[rank\d+\]: )?[\w.]*(Error|Exception)\b|: error: ")
_CONSEQUENCE = re.compile(r"ChildFailedError|CalledProcessError|Connection (closed|reset) by peer")
"""Matches the errors with which a launcher or another rank reacts to the first error."""
_GPU_LIBRARY = r"lib(cu(da|dnn|blas|fft|file|pti|rand|solver|sparse)|nccl|nvrtc|nvidia|amdhip)[\w-]*\.so"
_NEEDS_GPU = re.compile(
    r"not compiled with CUDA|no NVIDIA driver|No (CUDA|HIP) GPUs|NCCL built in|"
    r"NCCL is only supported with GPUs|_cuda_\w+|No supported gpu backend|CUDAAccelerator|"
    rf"doesn't support bf16|torch\.cuda\.|libcuda|nvidia-smi|{_GPU_LIBRARY}",
    re.IGNORECASE,
)
_NEEDS_SIZE = re.compile(r"world.?size|`devices=|`num_nodes=", re.IGNORECASE)
_CODE_MISTAKE = re.compile(
    r"^(\[rank\d+\]: )?"
    r"(Name|UnboundLocal|Attribute|Type|Key|Syntax|Indentation|Tab|Import|ModuleNotFound)Error\b"
)
"""Matches the errors that are mistakes in the code, even if their message mentions a GPU or the ranks."""
_LACKS_CUDA_BUILD = re.compile(
    rf"'torch\._C' has no attribute '_cuda_|not compiled with CUDA|{_GPU_LIBRARY}", re.IGNORECASE
)
"""Matches the AttributeError and ImportError that correct code gets on a machine without CUDA."""
_CPU_FALLBACK = "let it use the CPU and gloo if torch.cuda.is_available() is false"
_LACKS_MODULE = re.compile(r"No module named")
_LACKS_PROGRAM = re.compile(r": (command )?not found|SLURM is not available in a smoke test")
_LACKS_FILE = re.compile(
    r"No such file|FileNotFoundError|not found|not exist|No valid checkpoint", re.IGNORECASE
)
_NUM_SHOWN_LINES = 8
_NUM_DECIDING_LINES = 3
"""Number of last lines that name the cause. A bare ``assert`` has its condition above the error's line."""


@dataclass(frozen=True, kw_only=True)
class CommandFailure:
    """A failed command, with the lines of its output that end in the error."""

    summary: str
    lines: list[str]

    def __str__(self) -> str:
        return f"{self.summary}:\n{quote_lines(self.lines)}"

    @property
    def may_need_full_size(self) -> bool:
        """Whether the error is about the number of ranks or nodes."""
        return self._mentions(_NEEDS_SIZE) and not self._is_code_mistake

    @property
    def _is_code_mistake(self) -> bool:
        error_line = "".join(self.lines[-1:])
        return bool(_CODE_MISTAKE.search(error_line)) and not _LACKS_CUDA_BUILD.search(error_line)

    @property
    def lacks_file(self) -> bool:
        """Whether the error is about a missing file."""
        return bool(_LACKS_FILE.search("".join(self.lines[-1:])))

    def add_to_report(self, report: SmokeReport, site: Site, *, has_gpus: bool) -> None:
        """Report a problem, or an incomplete test if the cause is something that only the cluster has."""
        has_own_software = bool(site.container or site.setup)
        needs_gpu = self._mentions(_NEEDS_GPU) and not self._is_code_mistake
        if has_gpus and needs_gpu:
            fix = f"to test the rest, {_CPU_FALLBACK}"
            report.add_incomplete(
                f"the command needs a GPU, and was tested only up to an error; {self}\n{fix}"
            )
        elif has_own_software and self._mentions(_LACKS_PROGRAM):
            report.add_incomplete(f"the command needs a program that the site may provide; {self}")
        elif has_own_software and self._mentions(_LACKS_MODULE):
            hint = "if only the site's setup or container provides the module, load or install it here first"
            report.problems.append(f"{self}\n{hint}")
        elif needs_gpu:
            report.problems.append(f"{self}\nthe command asks for no GPU; add --gpus N if it needs some")
        else:
            report.problems.append(str(self))

    def _mentions(self, pattern: re.Pattern[str]) -> bool:
        # Python marks the failing expression with a line of carets.
        lines = [line for line in self.lines if line.rpartition("]:")[2].strip(" ^~")]
        has_message = bool(lines) and not lines[-1].endswith("Error")
        is_exception = bool(lines) and bool(_ERROR_LINE.search(lines[-1]))
        deciding_lines = lines[-1:] if has_message and is_exception else lines[-_NUM_DECIDING_LINES:]
        return any(map(pattern.search, deciding_lines))


def find_failure(summary: str, output: str) -> CommandFailure:
    """Return the failure with the last error in ``output`` that is no mere reaction, or else its end."""
    lines = list_lines(output)
    end = len(lines)
    for index, line in enumerate(lines):
        if _ERROR_LINE.search(line) and not _CONSEQUENCE.search(line):
            end = index + 1
    return CommandFailure(summary=summary, lines=lines[:end][-_NUM_SHOWN_LINES:])
