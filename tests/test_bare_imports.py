"""The packages that run on machines with GPUs import with torch, numpy and safetensors alone."""

import subprocess
import sys

import pytest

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
    "triton",
    "numba",
)
"""Packages that such a machine may lack."""
NEEDS_MORE = {"tokenmill.training.on_the_fly": "orjson"}
NEEDS_MORE |= dict.fromkeys(
    (
        f"tokenmill.kernels.{n}"
        for n in (
            *("atomics", "numba_ops", "numba_packed", "paged_attention", "shared_products"),
            *("pass_program", "pass_steps", "tile_code", "vector_code"),
        )
    ),
    "numba",
)
NEEDS_MORE |= dict.fromkeys(
    (
        "tokenmill.inference.batch.job",
        *(f"tokenmill.inference.batch_{n}" for n in ("body", "config", "backends", "rows", "shard")),
    ),
    "orjson",
)
"""Module -> what it cannot do without: it reads documents, or is taken only where that is installed."""

PROGRAM = """
import importlib, pkgutil, sys
sys.modules |= dict.fromkeys({base!r})
from tokenmill.errors import MissingExtraError
room = importlib.import_module("tokenmill.{room}")
count = 1
for found in pkgutil.walk_packages(room.__path__, room.__name__ + "."):
    try:
        importlib.import_module(found.name)
        count += 1
    except (ImportError, MissingExtraError) as error:
        if {needs_more!r}.get(found.name) not in str(error).split():
            raise
print(count)
"""


@pytest.mark.parametrize("room", PACKAGES)
def test_packages_import_without_the_base_install(room: str) -> None:
    program = PROGRAM.format(base=BASE, room=room, needs_more=NEEDS_MORE)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert int(done.stdout) > 1
