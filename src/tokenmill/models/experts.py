"""The mixture-of-experts (MoE) layer, which takes the place of a block's MLP in ``transformer``.

    x ──► router ──► k experts and gates of each token ──► exchange ──► grouped matmuls ──► Σ gate · result
                                                                                              + shared expert

The exchange sends each token to the ranks that hold its experts (see ``parallel.expert_parallel``).

Sources: Switch (arXiv:2101.03961, section 2.2) for expert capacity; ST-MoE (arXiv:2202.08906, equation 5) for
the router's z-loss; MegaBlocks (arXiv:2211.15841) for routing without dropped tokens; DeepSeek-V3
(arXiv:2412.19437, section 2.1.2) for load balancing by a bias and by a per-sequence loss. A per-batch balance
loss is not offered, because it would depend on how a batch is divided among the ranks.

Shape letters, used as suffixes:

    B batch   S positions   T = B · S tokens   E experts of all ranks   k experts per token
    H hidden_size   F width of an expert
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.errors import ConfigError
from tokenmill.kernels.grouped_mm import grouped_mm
from tokenmill.kernels.matmuls.wide import wide_linear
from tokenmill.kernels.swiglu import scaled_swiglu, swiglu
from tokenmill.models.attention import PartRunner, run_part, times
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.parameters import Initialiser, constant, replicated_in_region
from tokenmill.parallel.collectives import all_reduce
from tokenmill.parallel.expert_parallel import route
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import equal_part, expert_part
from tokenmill.parallel.tensor_parallel import ColumnLinear, enter, leave

_GATE_SLOPE = 1.702
"""Slope of the sigmoid in the gate of gpt-oss, which approximates GELU."""


def _multiply(
    product: Callable[..., Tensor], inputs: Tensor, matrix: Tensor | nn.Module, *others: Tensor
) -> Tensor:
    """Return ``product(inputs, matrix, *others)``.

    LoRA replaces a matrix with a module, which computes the product itself (``alignment.lora_experts``).
    """
    return matrix(inputs, *others) if isinstance(matrix, nn.Module) else product(inputs, matrix, *others)


@dataclass
class LossScale:
    """Gradient scale of auxiliary losses: one over the number of valid labels in a step."""

    value: float = 1.0


class Router(nn.Module):
    """Top-k router, which computes in at least float32 and multiplies its logits by ``score_factor``.

    Attributes:
        placements: how each parameter is sharded, by the parameter's name.
        bias: [E], the load-balancing bias. It is added to the scores only for choosing the experts.
        score_bias: [E], added to the logits, in models whose router has a bias.
        gate_scales: [E], factors of the gates, in models that have them.
        losses: the balance loss and the z-loss, summed over the forward passes of a step.
        exact: the names of the buffers that stay in at least float32.
        pinned: inside ``pinned_routing``, a list that holds the experts chosen by the first call.
            Otherwise None.
    """

    bias: Tensor
    losses: Tensor
    exact = ("bias", "losses")

    def __init__(
        self, hidden_size: int, config: ExpertsConfig, layout: Layout, *, score_factor: float = 1.0
    ) -> None:
        super().__init__()
        self._config = config
        self._layout = layout
        self._score_factor = score_factor
        self.weight = nn.Parameter(torch.empty(config.num_experts, hidden_size))
        self.placements = {"weight": replicated_in_region((config.num_experts, hidden_size), layout)}
        self.score_bias = nn.Parameter(torch.empty(config.num_experts)) if config.has_biases else None
        if self.score_bias is not None:
            self.placements["score_bias"] = replicated_in_region((config.num_experts,), layout)
        self.gate_scales = nn.Parameter(torch.empty(config.num_experts)) if config.has_gate_scales else None
        if self.gate_scales is not None:
            self.placements["gate_scales"] = replicated_in_region((config.num_experts,), layout)
        self.register_buffer("bias", torch.zeros(config.num_experts))
        self.register_buffer("losses", torch.zeros(2), persistent=False)
        self.pinned: list[Tensor] | None = None

    def forward(self, x_bsh: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return each token's gates [T, k] and experts [T, k] int64, and the scalar auxiliary loss."""
        config = self._config
        exact_dtype = torch.promote_types(x_bsh.dtype, torch.float32)
        logits_bse = times(_multiply(wide_linear, x_bsh, self.weight), self._score_factor)
        if self.score_bias is not None:
            logits_bse = logits_bse + self.score_bias.to(exact_dtype)
        scores_bse = logits_bse.softmax(dim=-1) if config.score == "softmax" else logits_bse.sigmoid()
        with torch.no_grad():
            chosen_bsk = self._top_experts(scores_bse + self.bias)
        # Inside `pinned_routing`, the first call stores its choice, and later calls repeat it.
        if self.pinned:
            [chosen_bsk] = self.pinned
        elif self.pinned is not None:
            self.pinned.append(chosen_bsk)
        gates_bsk = scores_bse.gather(-1, chosen_bsk)
        if config.normalise_gates:
            gates_bsk = gates_bsk / gates_bsk.sum(dim=-1, keepdim=True)
        if self.gate_scales is not None:
            gates_bsk = gates_bsk * self.gate_scales.to(exact_dtype)[chosen_bsk]
        loss = self._loss(logits_bse, scores_bse, chosen_bsk)
        return times(gates_bsk, config.gate_scale).flatten(0, 1), chosen_bsk.flatten(0, 1), loss

    def _top_experts(self, scores_bse: Tensor) -> Tensor:
        """Return each token's top-k experts [B, S, k], chosen from its best groups of experts."""
        config = self._config
        if config.num_active_groups < config.num_groups:
            groups_bsge = scores_bse.view(*scores_bse.shape[:2], config.num_groups, -1)
            # A group's score is the sum of its two best scores. Experts outside the best groups are masked.
            group_scores_bsg = groups_bsge.topk(min(2, groups_bsge.shape[-1]), dim=-1).values.sum(dim=-1)
            kept_bsg = group_scores_bsg.topk(config.num_active_groups, dim=-1).indices
            mask_bsg = torch.ones_like(group_scores_bsg, dtype=torch.bool).scatter_(-1, kept_bsg, value=False)
            scores_bse = groups_bsge.masked_fill(mask_bsg[..., None], float("-inf")).flatten(-2)
        return scores_bse.topk(config.num_active, dim=-1).indices

    def _loss(self, logits_bse: Tensor, scores_bse: Tensor, chosen_bsk: Tensor) -> Tensor:
        """Return the per-sequence balance loss plus the z-loss, summed over this rank's tokens."""
        config = self._config
        balance = z_loss = logits_bse.new_zeros(())
        # Only tensor parallel rank 0 computes the loss, so that its gradient counts once.
        if self._layout.tp.rank or not (config.balance_loss or config.z_loss):
            return balance
        if config.balance_loss:
            balance = config.balance_loss * self._balance(scores_bse, chosen_bsk)
        if config.z_loss:
            z_loss = config.z_loss * logits_bse.logsumexp(dim=-1).square().sum()
        if torch.is_grad_enabled():
            self.losses += torch.stack([balance, z_loss]).detach()
        return balance + z_loss

    def _balance(self, scores_bse: Tensor, chosen_bsk: Tensor) -> Tensor:
        """Return this rank's part of the balance loss: Σ over sequences of S · Σ over experts of f · P.

        f is an expert's relative load and P its mean score in the sequence (arXiv:2412.19437, equations 17 to
        20). The loss is linear in P, so with context parallelism each rank adds the scores of its own tokens.
        """
        config = self._config
        group = self._layout.cp
        num_experts = config.num_experts
        probabilities_bse = scores_bse / scores_bse.sum(dim=-1, keepdim=True)
        chosen = chosen_bsk.flatten(1)
        token_counts_be = chosen.new_zeros(len(chosen), num_experts).scatter_add_(
            1, chosen, torch.ones_like(chosen)
        )
        token_counts_be = all_reduce(token_counts_be.to(probabilities_bse.dtype), group)
        seq_len = scores_bse.shape[1] * group.size
        load_be = token_counts_be * num_experts / (config.num_active * seq_len)
        return (load_be * probabilities_bse.sum(dim=1)).sum()


@contextlib.contextmanager
def pinned_routing(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Make every router in the modules repeat its first choice of experts inside the ``with`` block.

    This is for comparing several passes over the same tokens. Otherwise rounding would send some tokens to
    other experts, and the results could not be compared.
    """
    routers = [child for module in modules for child in module.modules() if isinstance(child, Router)]
    for router in routers:
        router.pinned = []
    try:
        yield
    finally:
        for router in routers:
            router.pinned = None


class Experts(nn.Module):
    """The MoE layer: a router, the routed experts, and optionally a shared expert.

    ``score_factor`` multiplies the router's logits.

    Raises:
        ConfigError: the experts cannot be divided among the ranks.

    Attributes:
        placements: how each parameter is sharded, by the parameter's name.
        counts: [E] int64: how many of this rank's tokens went to each expert since the last ``finish_step``.
        loss_scale: the scale of the auxiliary losses, which the trainer sets before a backward pass.
    """

    counts: Tensor

    def __init__(
        self, hidden_size: int, config: ExpertsConfig, layout: Layout, *, score_factor: float = 1.0
    ) -> None:
        super().__init__()
        if config.capacity_factor is not None and layout.cp.size > 1:
            raise ConfigError(
                "an expert capacity needs whole sequences, but context parallelism splits them",
                where="capacity_factor",
                expected="none with context parallelism",
                got=f"{config.capacity_factor} with cp={layout.cp.size}",
                fix="remove capacity_factor, so that no token is dropped",
            )
        self._config = config
        self._layout = layout
        self.loss_scale = LossScale()
        self.router = Router(hidden_size, config, layout, score_factor=score_factor)
        expert_slice = expert_part(config.num_experts, layout.expert)
        width_slice = equal_part(config.intermediate_size, layout.tp, what="intermediate_size of experts")
        num_local = expert_slice.length
        width = width_slice.length
        self.gate = nn.Parameter(torch.empty(num_local, width, hidden_size))
        self.up = nn.Parameter(torch.empty(num_local, width, hidden_size))
        self.down = nn.Parameter(torch.empty(num_local, hidden_size, width))
        is_expert = layout.expert.size > 1
        gate_up_placement = Placement(
            shape=(config.num_experts, width_slice.size, hidden_size),
            offset=(expert_slice.start, width_slice.start, 0),
            is_expert=is_expert,
        )
        down_placement = Placement(
            shape=(config.num_experts, hidden_size, width_slice.size),
            offset=(expert_slice.start, 0, width_slice.start),
            is_expert=is_expert,
        )
        self.placements = {"gate": gate_up_placement, "up": gate_up_placement, "down": down_placement}
        self.draws: dict[str, Initialiser] = {}
        self.gate_bias: nn.Parameter | None = None
        if config.has_biases:
            self._add_biases(num_local, width)
        self.shared: _SharedExpert | None = None
        if config.shared_intermediate_size:
            self.shared = _SharedExpert(hidden_size, config, layout, score_factor)
        self.register_buffer("counts", torch.zeros(config.num_experts, dtype=torch.int64), persistent=False)

    def _add_biases(self, num_local: int, width: int) -> None:
        """Create the biases of this rank's experts."""
        self.gate_bias = nn.Parameter(torch.empty(num_local, width))
        self.up_bias = nn.Parameter(torch.empty(num_local, width))
        self.down_bias = nn.Parameter(torch.empty(num_local, self.down.shape[1]))
        for name in ("gate", "up", "down"):
            placement = self.placements[name]
            self.placements[f"{name}_bias"] = replace(
                placement, shape=placement.shape[:2], offset=placement.offset[:2]
            )
            self.draws[f"{name}_bias"] = constant(0.0)
        # Every tensor parallel rank has the whole down bias.
        if self._layout.tp.size > 1:
            down_bias_placement = self.placements["down_bias"]
            is_owner = self._layout.tp.rank == 0
            self.placements["down_bias"] = replace(down_bias_placement, sums=("tp",), is_owner=is_owner)

    def _run_experts(self, recompute: PartRunner, rows: Tensor, factors: Tensor, ends: Tensor) -> Tensor:
        """Pass each row through its expert, and multiply the result by the row's router gate.

        The rows are sorted by expert, and ``ends`` holds the end of each expert's rows. ``factors`` [rows, 1]
        holds the router gates.
        """
        gate, up = (_multiply(grouped_mm, rows, weight, ends) for weight in (self.gate, self.up))
        if self.gate_bias is None:
            return recompute(self._activate_and_project, gate, up, factors, ends)
        indices = torch.arange(len(rows), device=rows.device, dtype=ends.dtype)
        expert_of_row = torch.searchsorted(ends, indices, right=True)
        gate = gate + self.gate_bias[expert_of_row]
        up = up + self.up_bias[expert_of_row]
        # The outputs of the tensor parallel ranks are summed, so each rank adds only its share of the down
        # bias. A one-hot matrix [rows, local experts] of these shares selects and scales each row's bias.
        bias_shares = (factors / self._layout.tp.size).to(rows.dtype)
        bias_weights = bias_shares.new_zeros(len(rows), len(ends)).scatter(
            1, expert_of_row[:, None], bias_shares
        )
        return bias_weights @ self.down_bias + recompute(self._activate_and_project, gate, up, factors, ends)

    def _activate_and_project(self, gate: Tensor, up: Tensor, factors: Tensor, ends: Tensor) -> Tensor:
        """Apply the activation, the router's gates and the down projection.

        The router's gates are applied before the matmul, so that their gradient does not need the matmul's
        wider output.
        """
        limit = self._config.swiglu_limit
        if self._config.activation == "gelu_tanh":
            activations = functional.gelu(gate, approximate="tanh") * up * factors.to(up.dtype)
        elif limit:  # the clamped SwiGLU of gpt-oss
            gate = gate.clamp(max=limit)
            activations = gate * torch.sigmoid(_GATE_SLOPE * gate) * (up.clamp(-limit, limit) + 1)
            activations = activations * factors.to(up.dtype)
        else:
            activations = scaled_swiglu(gate, up, factors)
        return _multiply(grouped_mm, activations, self.down, ends)

    def forward(
        self, x_bsh: Tensor, routed_bsh: Tensor | None = None, *, recompute: PartRunner = run_part
    ) -> Tensor:
        """Apply the layer to the residual stream [B, S, H], and return the output [B, S, H].

        If ``routed_bsh`` is given, the router reads it instead of ``x_bsh``. ``recompute`` runs the routed
        experts' activation and last matmul.
        """
        x_bsh = enter(x_bsh, self._layout)
        gates_tk, experts_tk, loss = self.router(
            x_bsh if routed_bsh is None else enter(routed_bsh, self._layout)
        )
        if self._config.capacity_factor is not None:
            experts_tk = self._within_capacity(experts_tk, x_bsh.shape[0])
        # Run the shared expert first, so that recomputation can stop before the routed results are sent back.
        shared_bsh = None if self.shared is None else self.shared(x_bsh)
        output_th, counts = route(
            x_bsh.flatten(0, 1),
            gates_tk,
            experts_tk,
            functools.partial(self._run_experts, recompute),
            num_experts=self._config.num_experts,
            group=self._layout.expert,
            drops=self._config.capacity_factor is not None,
        )
        if torch.is_grad_enabled():
            self.counts += counts
        output_bsh = output_th.view_as(x_bsh)
        if shared_bsh is not None:
            output_bsh = output_bsh + shared_bsh
        if loss.requires_grad:
            output_bsh = _AuxiliaryLoss.apply(output_bsh, loss, self.loss_scale)  # type: ignore[no-untyped-call]
        return leave(output_bsh, self._layout)

    def _within_capacity(self, experts_tk: Tensor, batch_size: int) -> Tensor:
        """Drop the tokens that exceed an expert's capacity in their sequence.

        A dropped token gets the expert index ``num_experts``.
        """
        config = self._config
        per_sequence = experts_tk.reshape(batch_size, -1)
        capacity = math.ceil((config.capacity_factor or 0.0) * per_sequence.shape[1] / config.num_experts)
        one_hot = functional.one_hot(per_sequence, config.num_experts)
        # For each choice, count how many choices of the same expert the sequence has had so far.
        arrival = (one_hot.cumsum(dim=1) * one_hot).sum(dim=-1)
        return per_sequence.masked_fill(arrival > capacity, config.num_experts).view_as(experts_tk)

    @torch.no_grad()
    def finish_step(self, *, moves: bool = True) -> dict[str, float]:
        """Update the router's bias from the step's token counts, and reset the counts.

        This is a collective operation of the data parallel ranks.

        Args:
            moves: whether to update the bias. It is False if the step was skipped.

        Returns:
            ``least`` and ``most``, the lowest and highest expert load relative to the mean, and ``entropy``,
            the entropy of the loads in nats.
        """
        counts = all_reduce(self.counts.clone(), self._layout.data).to(torch.float64)
        self.counts.zero_()
        share = counts / counts.sum().clamp(min=1)
        if moves and self._config.bias_rate:
            self.router.bias += self._config.bias_rate * (counts.mean() - counts).sign()
        entropy = -(share * share.clamp(min=1e-30).log()).sum()
        load = share * len(share)
        values = torch.stack([load.min(), load.max(), entropy]).tolist()
        return dict(zip(("least", "most", "entropy"), values, strict=True))


@contextlib.contextmanager
def uncounted(layers: Iterable[Experts]) -> Iterator[None]:
    """Leave the forward passes of a ``with`` block out of the layers' token counts and router losses."""
    counters = [counter for layer in layers for counter in (layer.counts, layer.router.losses)]
    saved_values = [counter.clone() for counter in counters]
    try:
        yield
    finally:
        for counter, value in zip(counters, saved_values, strict=True):
            counter.copy_(value)


class _SharedExpert(nn.Module):
    """An expert that processes every token. It runs in the routed experts' tensor parallel region."""

    def __init__(self, hidden_size: int, config: ExpertsConfig, layout: Layout, score_factor: float) -> None:
        super().__init__()
        self._score_factor = score_factor
        part = equal_part(config.shared_intermediate_size, layout.tp, what="shared_intermediate_size")
        self.gate = ColumnLinear(hidden_size, part)
        self.up = ColumnLinear(hidden_size, part)
        self.down = nn.Parameter(torch.empty(hidden_size, part.length))
        self.placements = {"down": Placement(shape=(hidden_size, part.size), offset=(0, part.start))}
        self.score = nn.Parameter(torch.empty(1, hidden_size)) if config.has_shared_gate else None
        if self.score is not None:
            self.placements["score"] = replicated_in_region((1, hidden_size), layout)

    def forward(self, x_bsh: Tensor) -> Tensor:
        """Return this rank's partial output [B, S, H], to be summed over the tensor parallel ranks."""
        partial_bsh = _multiply(functional.linear, swiglu(self.gate(x_bsh), self.up(x_bsh)), self.down)
        if self.score is None:
            return partial_bsh
        return partial_bsh * (_multiply(functional.linear, x_bsh, self.score) * self._score_factor).sigmoid()


class _AuxiliaryLoss(torch.autograd.Function):
    """Returns its values unchanged, and backpropagates the auxiliary loss along with their gradient."""

    @staticmethod
    def forward(ctx: Any, values: Tensor, loss: Tensor, scale: LossScale) -> Tensor:
        ctx.scale = scale
        ctx.dtype = loss.dtype
        return values.view_as(values)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, None]:
        return gradients[0], gradients[0].new_full((), ctx.scale.value, dtype=ctx.dtype), None
