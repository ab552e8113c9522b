"""Options of the doctor's checks. Imports no torch."""

from dataclasses import dataclass
from typing import Literal

from tokenmill.config.values import check_range

__all__ = ["DoctorConfig"]


@dataclass(frozen=True, kw_only=True)
class DoctorConfig:
    """Options of the checks."""

    started: str = ""
    """Time of the command; part of the identity, so that every call measures anew."""
    dtype: Literal["auto", "float32", "bfloat16"] = "auto"
    """Dtype of kernels and models; auto: bfloat16 on a GPU that supports it, else float32."""
    matmul_seconds: float = 3.0
    """Duration of the matmul benchmark; a GPU that throttles when it is hot may need a minute to show it."""

    def __post_init__(self) -> None:
        check_range(self, "matmul_seconds", above=0)
