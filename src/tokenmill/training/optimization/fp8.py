"""Switch the linear layers of a model's blocks to FP8 matmuls, for the pretraining option ``fp8``.

``build_learner`` calls this module. A layer keeps its usual matmuls if its sizes do not suit FP8.
"""

import logging

import torch

from tokenmill.errors import ConfigError
from tokenmill.kernels.libraries.checks import passes
from tokenmill.kernels.matmuls.fp8 import FP8_CHECK, MULTIPLE, Fp8Matmuls, has_fp8
from tokenmill.parallel.collectives import gather_objects
from tokenmill.parallel.tensor_parallel import ColumnLinear, RowLinear
from tokenmill.training.parallel_model import ParallelModel

_log = logging.getLogger("tokenmill.training")


def use_fp8(model: ParallelModel) -> None:
    """Make the linear layers of all blocks train in FP8, unless a GPU fails the FP8 self-test.

    All ranks must call it.

    Raises:
        ConfigError: the GPU does not support FP8, or no layer has sizes that suit it.
    """
    fix = "--set jobs.JOB.config.fp8=false"
    if not has_fp8(model.device):
        raise ConfigError(
            "this GPU does not support FP8 matmuls",
            where="fp8",
            expected="an NVIDIA GPU of compute capability 8.9 or more, such as the L40S, H100 or B200",
            got=torch.cuda.get_device_name(model.device),
            fix=fix,
        )
    modules = (module for chunk in model.chunks for module in chunk.layers.modules())
    layers = [module for module in modules if isinstance(module, ColumnLinear | RowLinear)]
    suited = [layer for layer in layers if not any(size % MULTIPLE for size in layer.weight.shape)]
    # Each rank reports whether its GPU passes the self-test, and how many of its layers suit FP8.
    reports = gather_objects((passes(FP8_CHECK, model.device), len(suited)), model.layout.everyone)
    if not any(num_suited for _, num_suited in reports):
        raise ConfigError(
            "no linear layer has sizes that FP8 matmuls support",
            where="fp8",
            expected=f"multiples of {MULTIPLE} on each tensor parallel rank",
            got=", ".join(sorted({str(tuple(layer.weight.shape)) for layer in layers})),
            fix=fix,
        )
    if failed := [rank for rank, (has_passed, _) in enumerate(reports) if not has_passed]:
        _log.warning("fp8 is off on all ranks, since rank %d has failed the FP8 self-test", failed[0])
        return
    model.uses_fp8 = True
    matmuls = Fp8Matmuls()
    for layer in suited:
        layer.matmuls = matmuls
    _log.warning("fp8 is experimental; %d of this rank's %d dense matrices use it", len(suited), len(layers))
