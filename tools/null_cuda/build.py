"""Installs the CUDA build of torch into a folder, and compiles the stub that it runs on."""

import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lib.program import ROOT

__all__ = ["FOLDER", "environment", "obstacle"]

FOLDER = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "tokenmill/null-gpu")
NEEDED_BYTES = 9e9
"""The build takes 5 GB, and its downloads nearly as much again while they are unpacked."""
_STUB = Path(__file__).with_name("stub.c")
_STUBBED = re.compile(r"cuda[A-Z]|__cuda|cublas|nccl[A-Z]")
_REAL = re.compile(r"ncclGet(Version|ErrorString|LastError)|cublas(Lt)?Get(Version|Property)")
_MATMUL = re.compile(r"cublas.*([gG]emm|gemv|[dD]ot|LtMatmul$)")
_QUIET = {
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_PROPAGATE_ERROR": "0",
    "TORCH_FR_BUFFER_SIZE": "0",
    "TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING": "false",
}
"""Threads of torch that would ask the missing ranks about their health."""


def _version() -> str:
    return importlib.metadata.version("torch").partition("+")[0]


def _packages(folder: Path) -> Path:
    """Folder with the CUDA build: this environment's own, if it has one."""
    own = Path(str(importlib.metadata.distribution("torch").locate_file("")))
    return own if (own / "torch/lib/libtorch_cuda.so").exists() else folder / f"torch-{_version()}"


def obstacle(folder: Path) -> str:
    """Reason why the stand-in cannot be built in a folder; empty if it can."""
    if missing := [name for name in ("gcc", "nm") if shutil.which(name) is None]:
        return f"there is no {missing[0]} on PATH (Debian: apt-get install gcc)"
    folder.mkdir(parents=True, exist_ok=True)
    free = shutil.disk_usage(folder).free
    if not _packages(folder).exists() and free < NEEDED_BYTES:
        return (
            f"the disk has no room for the CUDA build of torch: {folder} has {free / 1e9:.1f} GB free, "
            f"{NEEDED_BYTES / 1e9:.0f} GB are needed; name another place with --folder"
        )
    return ""


def environment(folder: Path) -> dict[str, str]:
    """Environment of a Python that runs on the stand-in; installs and compiles what is missing."""
    packages = _packages(folder)
    if not packages.exists():
        _install(packages)
    library = folder / hashlib.sha256(_STUB.read_bytes() + bytes(packages)).hexdigest()[:12] / "libcuda.so.1"
    if not library.exists():
        _compile(packages, library)
    paths = [Path(__file__).with_name("site"), ROOT, ROOT / "src", packages]
    own = {"LD_PRELOAD": str(library), "PYTHONPATH": os.pathsep.join(map(str, paths))}
    own |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TRITON_CACHE_DIR": str(folder / "triton")}
    own["PYTORCH_ALLOC_CONF"] = "expandable_segments:False"  # the stub has no virtual memory
    own["THP_MEM_ALLOC_ENABLE"] = "1"  # merging the adapters of 70B would spend minutes on page faults
    left_out = ("PYTHONDONTWRITEBYTECODE", "NULL_GPU_MODE", "TRITON_INTERPRET")
    return {key: value for key, value in os.environ.items() if key not in left_out} | _QUIET | own


def _install(packages: Path) -> None:
    print(f"installing the CUDA build of torch {_version()} into {packages}", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory(dir=packages.parent) as temporary:
        target = Path(temporary, "packages")
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-cache-dir"]
        command += ["--disable-pip-version-check", "--no-warn-conflicts", "--target", str(target)]
        # === passes over a build with a local version, such as +cpu
        command += ["-c", str(ROOT / "constraints.txt"), f"torch==={_version()}"]
        subprocess.run(command, check=True, env={**os.environ, "TMPDIR": temporary})
        target.rename(packages)


def _compile(packages: Path, library: Path) -> None:
    """The stub, with a function that returns success for every other symbol that torch imports."""
    library.parent.mkdir(exist_ok=True)
    headers = [*packages.glob("nvidia/*/include"), packages / "triton/backends/nvidia/include"]
    with tempfile.TemporaryDirectory(dir=library.parent) as temporary:
        own, rest, made = (Path(temporary, name) for name in ("stub.o", "rest.c", library.name))
        gcc = ["gcc", "-O1", "-w", "-fPIC"]
        subprocess.run([*gcc, "-c", _STUB, *(f"-I{each}" for each in headers), "-o", own], check=True)
        users = [packages / f"torch/lib/lib{name}.so" for name in ("torch_cuda", "c10_cuda", "torch_python")]
        wanted = _symbols("-D", "--undefined-only", *users) - _symbols("--defined-only", own)
        lines = ["extern long long null_counts[];"]
        for name in sorted(name for name in wanted if _STUBBED.match(name) and not _REAL.match(name)):
            counting = "null_counts[0]++; null_counts[1]++; " if _MATMUL.match(name) else ""
            lines.append(f"int {name}(void) {{ {counting}return 0; }}")
        rest.write_text("\n".join(lines))
        linking = ["-shared", f"-Wl,-soname,{library.name}", "-ldl", "-lpthread"]
        subprocess.run([*gcc, own, rest, "-o", made, *linking], check=True)
        made.replace(library)


def _symbols(*arguments: str | Path) -> set[str]:
    lines = subprocess.run(["nm", *arguments], check=True, capture_output=True, text=True).stdout.splitlines()
    return {line.split()[-1].partition("@")[0] for line in lines if line.strip()}
