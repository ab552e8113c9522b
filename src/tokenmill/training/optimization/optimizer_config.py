"""The ``optimizer`` section of a training config: hyperparameters and per-parameter rules.

Pretraining and alignment share these options. Plans read them too, so this module does not import torch.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from tokenmill.config.values import added, check_range, nearest
from tokenmill.errors import ConfigError
from tokenmill.training.optimization.class_options import (
    SCHEDULED,
    checked_options,
    find_optimizer,
    has_l2_penalty,
)
from tokenmill.training.option_effects import fixed
from tokenmill.training.schedules.lr import interpolate

DEFAULTS_KEY = "has_current_defaults"
"""Key of a checkpoint's counter which says that its run began with the current defaults.

They are: no default weight decay as an L2 penalty, frozen routers in a model that transformers runs, and
auxiliary losses in SFT. A run whose checkpoints lack the counter continues without these defaults.
"""
_BUILT_IN = ("adamw", "adamw_8bit", "muon")
"""The keys of ``table.OPTIMIZERS``."""


@dataclass(frozen=True, kw_only=True)
class ParameterRule:
    """Learning rate, weight decay and eps of a group of parameters.

    Raises:
        ConfigError: a factor is negative, or ``names`` is not a regular expression.
    """

    names: str = ""
    """Regular expression that is searched in a parameter's name, or in its name in a Hugging Face folder.

    ``names_of`` chooses between the two.
    """
    min_dims: int = 1
    """Minimum number of dims; 2 excludes biases and norm weights."""
    learning_rate_factor: float = 1.0
    """Multiplier of the scheduled learning rate."""
    weight_decay_factor: float = 1.0
    """Multiplier of the weight decay, which ``learning_rate_factor`` does not affect."""
    eps_factor: float = 1.0
    """Multiplier of eps."""
    frozen: bool = added(False)
    """Freeze the parameters: they get no update and no weight decay, and are left out of the gradient norm.
    """
    names_of: Literal["auto", "tokenmill", "huggingface"] = added("auto")
    """The set of parameter names in which ``names`` is searched.

    ``auto`` uses tokenmill's names if the expression matches any of them, and otherwise Hugging Face's.
    """

    def __post_init__(self) -> None:
        check_range(self, "learning_rate_factor", "weight_decay_factor", "eps_factor", at_least=0)
        try:
            re.compile(self.names)
        except re.error as error:
            raise ConfigError(
                "`names` of a parameter rule is not a valid regular expression",
                where=self.names,
                got=str(error),
            ) from error

    def fits(self, name: str, num_dims: int) -> bool:
        """Whether the rule matches a parameter."""
        return num_dims >= self.min_dims and re.search(self.names, name) is not None


VECTORS_DO_NOT_DECAY = (ParameterRule(min_dims=2), ParameterRule(weight_decay_factor=0.0))
"""The default rules: weight decay only for parameters with two or more dims."""


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig:
    """The optimizer and its hyperparameters, the z-loss and gradient clipping.

    Raises:
        ConfigError: a value is out of range, or a class is missing or has other options.
    """

    kind: str = fixed(added("adamw"))
    """The optimizer: ``adamw``, ``adamw_8bit``, ``muon``, or the dotted name of an optimizer class.

    ``muon`` uses Muon for the matrices of the blocks, and AdamW for the embedding, the output layer, routers
    and vectors. ``adamw_8bit`` needs the package bitsandbytes, and keeps 8-bit moments for all but the
    embeddings. A class must be a ``torch.optim.Optimizer``, such as torch.optim.SGD or mine.optim.Lion.
    """
    options: Mapping[str, Any] | None = added(None)
    """Constructor arguments for the class in ``kind``, which ``tokenmill fields CLASS`` lists.

    The class gets ``lr`` and ``weight_decay`` at every step. It does not get ``beta1``, ``beta2`` or ``eps``,
    which are AdamW's.
    """
    group_options: Mapping[str, Any] | None = fixed(added(None))
    """Keys that the class in ``kind`` reads from its parameter groups, as in ``{use_muon: true}``."""
    applies_to: Literal["all", "hidden_matrices"] = fixed(added("all"))
    """The parameters that the class in ``kind`` updates.

    With ``hidden_matrices`` it updates those that ``muon`` would, and AdamW updates the others.
    """
    muon_momentum: float = added(0.95)
    """Decay rate of Muon's momentum."""
    muon_scaling: Literal["match_rms_adamw", "original"] = added("match_rms_adamw")
    """Scale of Muon's update of an M × N matrix, named as in torch.

    ``match_rms_adamw`` is 0.2 √max(M, N), with which AdamW's learning rate and weight decay carry over.
    ``original`` is √max(1, M / N), with which a learning rate carries over to other widths.
    """
    beta1: float = 0.9
    """Decay rate of the first moment."""
    beta2: float = 0.95
    """Decay rate of the second moment."""
    eps: float = 1e-8
    """Added to the square root of the second moment."""
    weight_decay: float = 0.1
    """Decoupled weight decay per step, multiplied by the learning rate.

    An optimizer class gets it as its argument ``weight_decay``. In torch's SGD and Adam that is an L2
    penalty, so these classes get none unless it is set.
    """
    last_weight_decay: float | None = None
    """Weight decay at the end of the run, reached linearly in consumed tokens; null keeps it constant."""
    z_loss: float = 0.0
    """Weight of the squared log-sum-exp of the logits, which keeps it near zero. Included in the training
    loss, but not in the held-out loss."""
    max_gradient_norm: float = 1.0
    """Gradients are clipped to this global norm."""
    rules: tuple[ParameterRule, ...] = VECTORS_DO_NOT_DECAY
    """Rules for groups of parameters. Each parameter takes the first rule that matches it.

    If none does, the default rules apply. A rule with ``names`` that no parameter takes is an error. In
    pretraining with muP, muP's factors multiply those of the rules.
    """

    def weight_decay_after(self, consumed_tokens: int, total_tokens: int) -> float:
        """Return the weight decay of the step that ends at ``consumed_tokens``."""
        last = self.weight_decay if self.last_weight_decay is None else self.last_weight_decay
        return interpolate(self.weight_decay, last, total_tokens, consumed_tokens)

    @property
    def withholds_decay(self) -> bool:
        """Whether the class in ``kind`` gets no weight decay, since it would misread AdamW's default."""
        is_default = self.weight_decay == OptimizerConfig.weight_decay and self.last_weight_decay is None
        return (
            is_default and "." in self.kind and has_l2_penalty(find_optimizer(self.kind), self.options or {})
        )

    def pin_defaults(self, written: Mapping[str, Any], inputs: Collection[str]) -> "OptimizerConfig":
        """Return a config that applies a ``weight_decay`` in ``written``, even if it equals the default."""
        if "weight_decay" in written and self.withholds_decay:
            return replace(self, last_weight_decay=self.weight_decay)
        return self

    def __post_init__(self) -> None:
        check_range(self, "beta1", "beta2", "muon_momentum", at_least=0, below=1)
        check_range(self, "eps", "max_gradient_norm", above=0)
        check_range(self, "weight_decay", "last_weight_decay", "z_loss", at_least=0)
        if "." in self.kind:  # the dotted name of a class
            checked_options(self.kind, self.options or {})
            reserved_keys = sorted({"params", *SCHEDULED} & set(self.group_options or ()))
            if reserved_keys:
                key = reserved_keys[0]
                raise ConfigError(
                    f"{key} cannot be a group option, since the trainer sets it in every parameter group",
                    where=f"group_options.{key}",
                    fix="remove it",
                )
        elif self.kind not in _BUILT_IN:
            raise ConfigError(
                f"unknown optimizer {self.kind!r}",
                where="kind",
                expected=f"{', '.join(_BUILT_IN)}, or the dotted name of a class such as torch.optim.SGD",
                fix=nearest(self.kind, _BUILT_IN),
            )
        elif self.options or self.group_options or self.applies_to != "all":
            key = next((key for key in ("options", "group_options") if getattr(self, key)), "applies_to")
            raise ConfigError(
                f"{self.kind} does not take {key}, which is only for subclasses of torch.optim.Optimizer",
                where=key,
                fix="set beta1, beta2, eps or muon_momentum next to `kind`, or name a class in `kind`",
            )

    def unused_options(self) -> list[str]:
        """Return the AdamW and Muon options that are set but have no effect on a custom optimizer class."""
        if "." not in self.kind:  # a built-in optimizer
            return []
        names = ["muon_momentum", "muon_scaling"]
        if self.applies_to == "all":  # otherwise AdamW updates the remaining parameters
            names += ["beta1", "beta2", "eps"]
        return [name for name in names if getattr(self, name) != getattr(OptimizerConfig, name)]
