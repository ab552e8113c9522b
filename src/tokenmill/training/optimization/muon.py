"""Muon (arXiv:2502.16982) for the hidden matrices, and AdamW for all other parameters.

    m = μ m + (1-μ) g      u = μ m + (1-μ) g      w = w - λ η w - η f s orthogonalised(u)

Here μ is the momentum, η the learning rate, λ the weight decay, f the factor of the parameter's rule, and s
the scale that ``muon_scaling`` selects. The formulas and constants are those of ``torch.optim.Muon`` with
Nesterov momentum. The state is sharded by rows like AdamW's. Only the orthogonalisation sees whole matrices,
so the result is the same in every parallel layout.

The table of optimizers builds this class for ``optimizer.kind: muon``.
"""

import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from tokenmill.models.parameter_shapes import is_hidden_matrix
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.parallel.data_parallel import ParameterRows
from tokenmill.parallel.whole_matrices import WholeMatrices
from tokenmill.training.optimization.optimizer import AdamW, rule_for
from tokenmill.training.optimization.optimizer_config import OptimizerConfig, ParameterRule

_A, _B, _C = 3.4445, -4.7750, 2.0315  # coefficients of the quintic Newton-Schulz iteration
_NUM_ITERATIONS = 5
_MIN_NORM = 1e-7


def orthogonalise(matrices: Tensor) -> Tensor:
    """Move the singular values of matrices [..., M, N] close to one, by Newton-Schulz iterations."""
    is_tall = matrices.shape[-2] > matrices.shape[-1]
    x = matrices.reshape(-1, *matrices.shape[-2:])
    x = x.mT if is_tall else x
    x = x / torch.linalg.vector_norm(x, dim=(1, 2), keepdim=True).clamp(min=_MIN_NORM)
    for _ in range(_NUM_ITERATIONS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=_B, alpha=_C), x, beta=_A)
    return (x.mT if is_tall else x).reshape(matrices.shape)


class Muon(AdamW):
    """Muon over this rank's rows of the parameters. All ranks must construct it and call ``step``.

    Matrices are orthogonalised in the dtype of the parameters.
    """

    def __init__(self, rows: Mapping[str, ParameterRows], config: OptimizerConfig, everyone: Group) -> None:
        self._rows = {
            name: part
            for name, part in rows.items()
            if is_hidden_matrix(part.stored_name, part.placement.shape)
        }
        adamw_rows = {name: part for name, part in rows.items() if name not in self._rows}
        super().__init__(_values(adamw_rows), config, rule_names=_stored_names(adamw_rows))
        self._rules = {
            name: rule_for(config.rules, part.stored_name, part.values.dim())
            for name, part in self._rows.items()
        }
        for name, part in self._rows.items():
            self._add_state(name, part.values.detach(), kinds=("momentum",))
        self._whole = WholeMatrices(self._rows, everyone)
        # All ranks must send the same dtype, including those that hold no matrices.
        dtypes = gather_objects({part.values.dtype for part in self._rows.values()}, everyone)
        self._dtype = min(set().union(*dtypes), key=lambda dtype: dtype.itemsize, default=torch.float32)

    def assign_rules(self, choose: Callable[[str, int], ParameterRule]) -> None:
        """Replace the config's rules, as in ``AdamW.assign_rules``."""
        super().assign_rules(choose)
        self._rules = {name: choose(part.stored_name, part.values.dim()) for name, part in self._rows.items()}

    @torch.no_grad()
    def step(
        self,
        gradients: Mapping[str, Tensor],
        *,
        learning_rate: float,
        scale: float = 1.0,
        weight_decay: float | None = None,
    ) -> None:
        """Update this rank's rows of all parameters. The arguments are those of ``AdamW.step``."""
        super().step(gradients, learning_rate=learning_rate, scale=scale, weight_decay=weight_decay)
        config = self._config
        momentum = config.muon_momentum
        decay = learning_rate * (config.weight_decay if weight_decay is None else weight_decay)
        # Update the momentum, and overwrite each gradient with its Nesterov update u.
        for name in self._rows:
            gradient = gradients[name].mul_(scale)
            momentum_buffer = self._moments[name]["momentum"]
            gradient.lerp_(momentum_buffer.lerp_(gradient, 1 - momentum), momentum)
        # Orthogonalise the updates as whole matrices. The results replace the gradients in place.
        local_updates = {name: gradients[name].movedim(0, part.dim) for name, part in self._rows.items()}
        self._whole.apply(orthogonalise, local_updates, self._dtype)
        # Apply the weight decay and the update to the master weights.
        for name, part in self._rows.items():
            rule = self._rules[name]
            master = self._masters[name]
            rate = learning_rate * rule.learning_rate_factor * self._scale(*part.placement.shape[-2:])
            master.mul_(1 - decay * rule.weight_decay_factor).add_(gradients[name], alpha=-rate)
        self._shorten(list(self._rows))

    def _scale(self, num_rows: int, num_columns: int) -> float:
        """Return the factor s on the update of a matrix of this shape, as ``muon_scaling`` selects it."""
        if self._config.muon_scaling == "original":
            return math.sqrt(max(1, num_rows / num_columns))
        return 0.2 * math.sqrt(max(num_rows, num_columns))


def _values(rows: Mapping[str, ParameterRows]) -> dict[str, Tensor]:
    return {name: part.values for name, part in rows.items()}


def _stored_names(rows: Mapping[str, ParameterRows]) -> dict[str, str]:
    return {name: part.stored_name for name, part in rows.items()}
