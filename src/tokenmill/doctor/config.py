"""The config of the doctor's job, in a module of its own so that it can be imported without torch."""

from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import check_range


@dataclass(frozen=True, kw_only=True)
class DoctorConfig:
    """Options of the cluster checks that ``tokenmill doctor`` runs."""

    started: str = ""
    """The time at which the command started.

    It is part of the job's identity, so each call measures again.
    """
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """The dtype of the kernels and models. With auto, it is bfloat16 if the GPU supports it, else float32."""
    matmul_seconds: float = 3.0
    """Duration of the matmul benchmark. A GPU that throttles when hot may need a minute to show it."""

    def __post_init__(self) -> None:
        check_range(self, "matmul_seconds", above=0)
