"""Programs that compare a rank's part of a model with the whole one."""

from dataclasses import replace
from typing import Any

import torch
from collective_programs import Counted
from torch import Tensor

from tokenmill.kernels.cross_entropy import IGNORED
from tokenmill.models.parameters import initialise, placements
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.collectives import World, all_reduce
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.tensor_parallel import with_key_group

CONFIG = TransformerConfig(
    vocab_size=131,  # three units of rows for two ranks, the last unit not full
    hidden_size=24,
    num_layers=2,
    num_heads=4,
    num_kv_heads=2,
    head_dim=6,
    intermediate_size=20,
    rope_theta=500.0,
)


def box(placement: Placement, whole: Tensor, piece: Tensor) -> Tensor:
    """A rank's expected part of a whole tensor."""
    slices = [slice(start, start + size) for start, size in zip(placement.offset, piece.shape, strict=True)]
    return whole[tuple(slices)]


def whole_values(config: TransformerConfig) -> dict[str, Tensor]:
    """Values far from the drawn ones for every parameter of a model: norms and biases matter."""
    generator = torch.Generator().manual_seed(5)
    layout = Layout.alone()
    with torch.device("meta"):
        shapes = {name: value.shape for name, value in Transformer(config, layout).named_parameters()}
    result = {
        name: torch.randn(shape, generator=generator, dtype=torch.float64) * 0.3 + 0.1
        for name, shape in shapes.items()
    }
    if config.tied_embeddings:
        result["head.weight"] = result["embed.weight"].clone()
    return result


def fill(model: Transformer, whole: dict[str, Tensor]) -> Transformer:
    model = model.double()
    with torch.no_grad():
        for name, placement in placements(model).items():
            parameter = model.get_parameter(name)
            assert placement.shape == tuple(whole[name].shape), name
            parameter.copy_(box(placement, whole[name], parameter))
    return model


def batch(config: TransformerConfig, seq_len: int = 8) -> tuple[Tensor, Tensor]:
    """Ids and labels, both ends of the vocabulary among them, some labels left out, unevenly."""
    generator = torch.Generator().manual_seed(6)
    ids = torch.randint(config.vocab_size, (3, seq_len), generator=generator)
    labels = torch.randint(config.vocab_size, (3, seq_len), generator=generator)
    ids[1, :2] = labels[1, 2:4] = torch.tensor([0, config.vocab_size - 1])
    labels[0, :5] = IGNORED
    labels[2, -1] = IGNORED
    return ids, labels


def layout_of(world: World, config: TransformerConfig, *, sequence_parallel: bool) -> Layout:
    layout = Layout.of(world, sequence_parallel=sequence_parallel)
    return with_key_group(layout, world, config.num_kv_heads)


def parts(world: World, config: TransformerConfig, sequence_parallel: bool, z_loss: float) -> dict[str, Any]:
    """Loss and gradients here and in one process; gradients before and after the sums of placements."""
    whole, (ids, labels) = whole_values(config), batch(config)
    reference = fill(Transformer(config, Layout.alone()), whole)
    expected = reference.loss(reference(ids), labels, z_loss=z_loss)
    torch.autograd.backward(expected)
    layout = layout_of(world, config, sequence_parallel=sequence_parallel)
    model = fill(Transformer(config, layout), whole)
    hidden = model(ids)
    loss = model.loss(hidden, labels, z_loss=z_loss)
    torch.autograd.backward(loss)
    gradients = {}
    for name, placement in placements(model).items():
        piece, want = model.get_parameter(name).grad, reference.get_parameter(name).grad
        assert piece is not None
        assert want is not None
        summed = piece.clone()
        for group in placement.sums:
            all_reduce(summed, layout.group(group))
        gradients[name] = {
            "partial": piece,
            "summed": summed,
            "want": box(placement, want, piece).clone(),
            "scale": want.abs().max().item(),
            "placement": placement,
        }
    return {
        "hidden_shape": tuple(hidden.shape),
        "loss": loss.item(),
        "want": expected.item(),
        "gradients": gradients,
    }


def trained(world: World, config: TransformerConfig, sequence_parallel: bool, num_steps: int) -> Any:
    """Losses and parameters after some plain steps, beside those of one process; gradients as declared."""
    whole, (ids, labels) = whole_values(config), batch(config)
    layout = layout_of(world, config, sequence_parallel=sequence_parallel)
    subjects = [(Layout.alone(), fill(Transformer(config, Layout.alone()), whole))]
    subjects.append((layout, fill(Transformer(config, layout), whole)))
    losses: list[list[float]] = [[], []]
    for _ in range(num_steps):
        for (groups, model), reported in zip(subjects, losses, strict=True):
            loss = model.loss(model(ids), labels)
            torch.autograd.backward(loss)
            reported.append(loss.item())
            _descend(model, groups)
    reference = dict(subjects[0][1].named_parameters())
    return losses, {
        name: (
            subjects[1][1].get_parameter(name).detach(),
            box(placement, reference[name].detach(), subjects[1][1].get_parameter(name)).clone(),
            placement,
        )
        for name, placement in placements(subjects[1][1]).items()
    }


@torch.no_grad()
def _descend(model: Transformer, layout: Layout) -> None:
    gradients = {}
    for name, placement in placements(model).items():
        gradient = model.get_parameter(name).grad
        assert gradient is not None
        for group in placement.sums:
            all_reduce(gradient, layout.group(group))
        gradients[name] = gradient
    for name, parameter in model.named_parameters():
        own = gradients[name]
        if name == "embed.weight" and model.tied:
            own = own + gradients["head.weight"]
        if name == "head.weight" and model.tied:
            own = gradients["embed.weight"] + own
        parameter.sub_(own * 0.002)
    model.zero_grad()


def drawn(world: World, config: TransformerConfig, sequence_parallel: bool) -> list[str]:
    """Parameters whose drawn values are not the box of the whole ones, bit by bit."""
    reference = Transformer(config, Layout.alone())
    initialise(reference, seed=3)
    layout = layout_of(world, config, sequence_parallel=sequence_parallel)
    model = Transformer(config, layout)
    initialise(model, seed=3)
    whole = dict(reference.named_parameters())
    differing = []
    for name, placement in placements(model).items():
        piece = model.get_parameter(name)
        if piece.shape == whole[name].shape and piece.dim() > 1 and config.num_kv_heads > 1:
            differing.append(f"{name} is not divided")
        if not torch.equal(box(placement, whole[name], piece), piece):
            differing.append(name)
    return differing


def communication(world: World, sequence_parallel: bool) -> dict[str, list[str]]:
    """Kinds of collectives of one block, forward and backward."""
    layout = layout_of(world, CONFIG, sequence_parallel=sequence_parallel)
    chunk = Chunk(first_layer=1, end_layer=2, has_embedding=False, has_head=False)
    model = Transformer(CONFIG, layout, chunk)
    seq_len = 4 if sequence_parallel else 8
    stream = torch.randn(3, seq_len, CONFIG.hidden_size, requires_grad=True)
    with Counted() as forward:
        output = model(stream)
    with Counted() as backward:
        torch.autograd.backward(output.square().sum())
    assert stream.grad is not None
    return {"forward": forward, "backward": backward}


def whole_communication(world: World, sequence_parallel: bool) -> dict[str, list[str]]:
    """Kinds of collectives of a model with its embedding and loss, forward and backward."""
    layout = layout_of(world, CONFIG, sequence_parallel=sequence_parallel)
    model, (ids, labels) = Transformer(CONFIG, layout), batch(CONFIG)
    with Counted() as forward:
        loss = model.loss(model(ids), labels)
    with Counted() as backward:
        torch.autograd.backward(loss)
    return {"forward": forward, "backward": backward}


def refused(world: World, values: dict[str, Any]) -> None:
    """Build a model that does not fit."""
    Transformer(replace(CONFIG, **values), Layout.of(world))


def long_sequence(world: World) -> None:
    """Seven tokens are not for two ranks."""
    model = Transformer(CONFIG, Layout.of(world, sequence_parallel=True))
    model(torch.zeros(1, 7, dtype=torch.int64))
