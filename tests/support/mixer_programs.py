"""A rank's part of models with experts and Mamba-2, whose data are divided as well, against the whole one."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
from layout_programs import CONFIG, batch, box, fill, whole_values
from torch import Tensor

from tokenmill.kernels.attention import attention_backward, attention_with_lse
from tokenmill.models.experts import Experts
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.parameters import placements
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World, all_reduce
from tokenmill.parallel.context_parallel import Kernels, local_positions, ring_attention, take_local
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.tensor_parallel import with_key_group

EXPERTS = ExpertsConfig(
    num_experts=4, num_active=2, intermediate_size=12, balance_loss=0.3, z_loss=0.02, bias_rate=0.1
)
MAMBA = MambaConfig(num_heads=4, head_dim=6, state_size=8, num_groups=2)
MIXERS: dict[str, TransformerConfig] = {
    "experts": replace(CONFIG, experts=EXPERTS),
    "shared_expert": replace(
        CONFIG,
        experts=replace(EXPERTS, shared_intermediate_size=10, score="sigmoid", gate_scale=2.5),
        num_dense_layers=1,
        tied_embeddings=False,
        mup_base_hidden_size=8,
    ),
    "mamba": replace(CONFIG, mamba=MAMBA, intermediate_size=0),
    "hybrid": replace(CONFIG, mamba=MAMBA, attention_layers=(1,), experts=EXPERTS, tied_embeddings=False),
}


def scale_losses(model: Transformer, value: float) -> None:
    for module in model.modules():
        if isinstance(module, Experts):
            module.loss_scale.value = value


def forward(model: Transformer, ids: Tensor, labels: Tensor) -> Tensor:
    """Loss of what this rank has of some sequences."""
    layout = model.layout
    if layout.cp.size == 1:
        return model.loss(model(ids), labels)
    kernels = Kernels(forward=attention_with_lse, backward=attention_backward)

    def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        return ring_attention(query, key, value, layout.cp, order=layout.context_order, kernels=kernels)

    positions = local_positions(ids.shape[1], layout.cp, layout.context_order).expand(len(ids), -1)
    mine, wanted = (take_local(part, layout.cp, layout.context_order) for part in (ids, labels))
    return model.loss(model(mine, positions=positions, attend=attend), wanted)


def reference_of(config: TransformerConfig) -> tuple[Transformer, float]:
    """The whole model after a backward pass, and its loss."""
    ids, labels = batch(config)
    model = fill(Transformer(config, Layout.alone()), whole_values(config))
    scale_losses(model, 0.5)
    loss = model.loss(model(ids), labels)
    torch.autograd.backward(0.5 * loss)
    return model, loss.item()


def divided(
    world: World,
    config: TransformerConfig,
    sequence_parallel: bool,
    order: str,
    rows: Sequence[Sequence[int]],
) -> dict[str, Any]:
    """Loss and gradients of all ranks together and of one; ``rows``: sequences of each data parallel rank."""
    reference, want = reference_of(config)
    layout = Layout.of(world, sequence_parallel=sequence_parallel, context_order=order)
    layout = with_key_group(layout, world, config.num_kv_heads)
    model = fill(Transformer(config, layout), whole_values(config))
    scale_losses(model, 0.5)
    ids, labels = batch(config)
    mine = list(rows[layout.dp.rank])
    loss = forward(model, ids[mine], labels[mine])
    torch.autograd.backward(0.5 * loss)
    errors = {}
    for name, placement in placements(model).items():
        piece, whole = model.get_parameter(name).grad, reference.get_parameter(name).grad
        assert piece is not None
        assert whole is not None
        all_reduce(piece, layout.expert_data if placement.is_expert else layout.data)
        for group in placement.sums:
            all_reduce(piece, layout.group(group))
        scale = whole.abs().max().item()
        assert scale > 1e-9, name
        errors[name] = (piece - box(placement, whole, piece)).abs().max().item() / scale
    total = all_reduce(loss.detach().clone(), layout.data).item()
    pairs = zip(model.modules(), reference.modules(), strict=True)
    balance = [
        (one.finish_step(), other.finish_step(), torch.equal(one.router.bias, other.router.bias))
        for one, other in pairs
        if isinstance(one, Experts) and isinstance(other, Experts)
    ]
    return {"loss": total, "want": want, "errors": errors, "balance": balance}
