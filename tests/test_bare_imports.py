"""The packages that run on machines with GPUs import with torch, numpy and safetensors alone."""

import subprocess
import sys

PACKAGES = ("kernels", "parallel", "models", "training", "inference")
BASE = (
    "submitit",
    "orjson",
    "fsspec",
    "pydantic",
    "typer",
    "rich",
    "zstandard",
    "yaml",
    "tokenizers",
    "gigatoken",
    "fastwarc",
    "triton",
    "numba",
)
"""Packages that such a machine may lack."""
NEEDS_MORE = {"tokenmill.training.on_the_fly": "orjson", "tokenmill.inference.generation.cpu_steps": "numba"}
NEEDS_MORE |= dict.fromkeys(
    (
        f"tokenmill.kernels.cpu.{n}"
        for n in (
            *("atomics", "numba_ops", "paged_attention", "machine_code", "product_code"),
            *("pass_program", "float_products"),
            *("step_code", "row_code", "attention_code", "recurrent_code", "training_code"),
        )
    ),
    "numba",
)
NEEDS_MORE |= dict.fromkeys(
    (
        "tokenmill.inference.batch.job",
        "tokenmill.inference.batch.samples",
        *(f"tokenmill.inference.batch.{n}" for n in ("body", "config", "backends", "rows", "shard", "table")),
    ),
    "orjson",
)
"""Module -> what it cannot do without: it reads documents, or is taken only where that is installed."""

PROGRAM = """
import importlib, pkgutil, sys
sys.modules |= dict.fromkeys({base!r})
from tokenmill.errors import MissingExtraError
for name in {packages!r}:
    package = importlib.import_module("tokenmill." + name)
    for found in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        try:
            importlib.import_module(found.name)
            print(found.name)
        except (ImportError, MissingExtraError) as error:
            if {needs_more!r}.get(found.name) not in str(error).split():
                raise
"""


def test_gpu_packages_import_with_only_torch_numpy_and_safetensors() -> None:
    program = PROGRAM.format(base=BASE, packages=PACKAGES, needs_more=NEEDS_MORE)
    command = [sys.executable, "-W", "error", "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert {name.split(".")[1] for name in done.stdout.split()} == set(PACKAGES)
    assert {"tokenmill.inference.engine", "tokenmill.training.training_loop"} <= set(done.stdout.split())
