"""Compute settings: the number of threads, matmul precision, and ``torch.compile``."""

import shutil

import pytest
import torch
from processor_programs import losses_of
from tools.lib.ranks import COMPILE_SECONDS, pool, succeeded

from tokenmill.errors import ConfigError
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.torch_setup import check_compiler

CPU = torch.device("cpu")


def test_compute_settings_apply_threads_and_matmul_precision_only_inside_the_context() -> None:
    before = torch.get_num_threads(), torch.get_float32_matmul_precision()
    with compute_settings(torch.device("meta"), num_threads=before[0] + 1, products="bfloat16"):
        assert torch.get_num_threads() == before[0] + 1
        assert torch.get_float32_matmul_precision() == "medium"
        with compute_settings(torch.device("meta"), num_threads=1, products="exact"):
            assert torch.get_float32_matmul_precision() == "highest"
    assert (torch.get_num_threads(), torch.get_float32_matmul_precision()) == before


def test_compiling_on_cpu_requires_a_cpp_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.which", lambda name: "/usr/bin/c++" if name == "c++" else None)
    check_compiler(CPU)
    monkeypatch.setattr("shutil.which", lambda _: None)
    check_compiler(torch.device("cuda"))
    with pytest.raises(ConfigError, match=r"needs a C\+\+ compiler"):
        check_compiler(CPU)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="no compiler")
@pytest.mark.parametrize(("recompute", "tp"), [("none", 1), ("none", 2), ("full", 1)])
def test_compiled_model_gives_same_losses_as_eager_model(recompute: str, tp: int) -> None:
    """Whole chunks, and blocks alone where tensors are sent or computed twice between them."""
    losses = []
    for compiled in (False, True):
        values = {"recompute": recompute, "compile": compiled, "sharding": "none", "tp": tp}
        parallel = ParallelConfig(**values)  # type: ignore[arg-type]  # of several types
        mesh = Mesh.of_world(2, pp=1, cp=1, tp=tp, ep=1)
        losses.append(succeeded(pool(2).run(losses_of, parallel, mesh=mesh, seconds=COMPILE_SECONDS))[0])
    assert losses[0][0] > 1
    assert losses[1] == pytest.approx(losses[0], rel=1e-12)
