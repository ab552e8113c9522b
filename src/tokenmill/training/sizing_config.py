"""Config of the job that sizes a model."""

import math
from dataclasses import dataclass
from typing import Literal

from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class SizingConfig:
    """Config of ``run``."""

    minutes: float = 10.0
    """Time budget of the training on this machine."""
    tokens_per_parameter: float = 20.0
    """Minimum training tokens per parameter."""
    max_epochs: float = 10.0
    """Maximum passes over the data."""
    min_tokens: int = 5000
    """Minimum size of the data, in tokens."""
    preset: str = ""
    """Model preset; if set, only the other options are chosen."""
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device to train on."""

    def __post_init__(self) -> None:
        for name in ("minutes", "tokens_per_parameter", "max_epochs", "min_tokens"):
            if not 0 < getattr(self, name) < math.inf:
                raise ConfigError(
                    "a number is not positive", where=name, expected="above 0", got=str(getattr(self, name))
                )
