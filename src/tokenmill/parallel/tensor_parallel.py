"""Tensor-parallel layers, in which each rank holds some rows or columns of a matrix.

    x ──► enter ──► column parallel ──► each rank's heads or channels ──► row parallel ──► leave ──► y

The models build their attention and MLP layers from these classes (arXiv:1909.08053, section 3). The ranks
communicate where they enter and leave a region. ``leave`` sums the outputs in the forward pass, and ``enter``
sums the gradient in the backward pass. ``columns`` can do the work of ``enter`` itself, to overlap that sum
with its matmuls. With sequence parallelism (arXiv:2205.05198, section 4.2.2) the ranks all-gather and
reduce-scatter instead, and between layers each rank holds only seq_len / tp tokens. The letters I, R, V and P
in the docstrings are explained in ``autograd_collectives``.

The layers do not initialize their weights. Their ``placements`` give the position of each piece in its whole
parameter.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional

from tokenmill.kernels.checking.fast_paths import is_on
from tokenmill.parallel.autograd_collectives import copy_in, gather_seq, scatter_seq, start_leaving, sum_out
from tokenmill.parallel.collectives import World
from tokenmill.parallel.layout import Layout, Placement
from tokenmill.parallel.linear import Matmuls, OwnMatmuls, linear, sink_of, weight_gradients
from tokenmill.parallel.parts import DimSlice, Shape, vocabulary_part


def with_key_group(layout: Layout, world: World, num_kv_heads: int) -> Layout:
    """Return the layout with a group ``kv`` of the ranks that share a key-value head.

    All ranks must call this with the same arguments.
    """
    return with_sharing(layout, world, "kv", num_kv_heads)


def with_sharing(layout: Layout, world: World, name: str, number: int) -> Layout:
    """Return the layout with a group ``name`` of the tensor-parallel ranks that replicate the same item.

    ``number`` is the number of items, such as key-value heads. They are replicated if there are fewer of them
    than ranks. All ranks must call this with the same arguments.
    """
    size = layout.tp.size
    ranks_per_item = size // number if number < size and size % number == 0 else 1
    groups = [
        peers[start : start + ranks_per_item]
        for peers in world.mesh.groups(("tp",))
        for start in range(0, size, ranks_per_item)
    ]
    return replace(layout, named={**layout.named, name: world.pick(groups)})


def replicated(shape: Shape, layout: Layout) -> Placement:
    """Return the placement of a parameter that all tensor-parallel ranks use on the residual stream.

    With sequence parallelism each rank applies it to other tokens, so its gradient is partial.
    """
    return Placement(
        shape=shape,
        offset=(0,) * len(shape),
        sums=("tp",) if layout.sequence_parallel else (),
        is_owner=layout.tp.rank == 0,
    )


def enter(stream: Tensor, layout: Layout) -> Tensor:
    """Enter a tensor-parallel region from the residual stream: [B, S or S / tp, H] to [B, S, H].

    In the types of ``autograd_collectives``, this is I or V → R.
    """
    if layout.sequence_parallel:
        return gather_seq(stream, layout.tp)
    return copy_in(stream, layout.tp)


def leave(partial: Tensor, layout: Layout) -> Tensor:
    """Leave a tensor-parallel region by summing the partial outputs [B, S, H]: P → I or V."""
    if layout.sequence_parallel:
        return scatter_seq(partial, layout.tp)
    return sum_out(partial, layout.tp)


class _Linear(nn.Module):
    """A linear layer that holds one rank's piece of its weight matrix.

    Attributes:
        matmuls: custom matmuls, for example in FP8 or with oneDNN. None uses torch's own.
    """

    weight: nn.Parameter
    matmuls: Matmuls | None = None

    def find_matmuls(self, inputs: Tensor) -> Matmuls | None:
        """Return the custom matmuls if they apply to these inputs. A compiled layer never uses them."""
        if torch.compiler.is_compiling() or self.matmuls is None:
            return None
        return self.matmuls if self.matmuls.suits(inputs) else None

    def _multiply(self, inputs: Tensor, bias: Tensor | None) -> Tensor:
        # Our own autograd function is used for custom matmuls, and to write the gradient of a layer without a
        # bias straight into its bucket.
        matmuls = self.find_matmuls(inputs)
        is_eager_training = torch.is_grad_enabled() and not torch.compiler.is_compiling()
        if matmuls is None and not (is_eager_training and bias is None and sink_of(self.weight)):
            return functional.linear(inputs, self.weight, bias)
        outputs = linear(inputs, self.weight, matmuls or OwnMatmuls())
        return outputs if bias is None else outputs + bias


class ColumnLinear(_Linear):
    """A column-parallel linear layer, in which each rank computes some outputs of x Wᵀ + b: R → V.

    Args:
        in_features: the number of input features.
        part: this rank's slice of the output features.
        bias: whether the layer has a bias.

    Attributes:
        placements: the placement of each parameter, by name.
    """

    def __init__(self, in_features: int, part: DimSlice, *, bias: bool = False) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(part.length, in_features))
        self.bias = nn.Parameter(torch.empty(part.length)) if bias else None
        weight = Placement(
            shape=(part.size, in_features), offset=(part.start, 0), sums=part.sums, is_owner=part.is_owner
        )
        self.placements = {"weight": weight}
        if bias:
            self.placements["bias"] = replace(weight, shape=(part.size,), offset=(part.start,))

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [..., in_features] to [..., this rank's output features]."""
        return self._multiply(inputs, self.bias)


def columns(
    inputs: Tensor, layers: Sequence[ColumnLinear], *, entering: Layout | None = None
) -> tuple[Tensor, ...]:
    """Apply several column-parallel layers to the same inputs.

    Their input gradients are accumulated within the matmuls, in the order of the layers.

    Args:
        inputs: [..., in_features].
        layers: the layers.
        entering: if given, the inputs are the residual stream, and first ``enter`` this layout's region. The
            sum of the input gradient over the ranks then overlaps with computing the weight gradients.

    Returns:
        The output [..., this rank's output features] of each layer.
    """
    if not _can_fuse(layers):
        inputs = inputs if entering is None else enter(inputs, entering)
        return tuple(layer(inputs) for layer in layers)
    entering = entering if entering and entering.tp.size > 1 else None  # a single rank has nothing to sum
    weights = (layer.weight for layer in layers)
    matmuls = layers[0].find_matmuls(inputs) or OwnMatmuls()
    results: tuple[Tensor, ...] = _Columns.apply(inputs, entering, matmuls, *weights)  # type: ignore[no-untyped-call]  # torch's
    return results


def _can_fuse(layers: Sequence[ColumnLinear]) -> bool:
    """Return whether one autograd function can compute all these layers together."""
    are_plain_layers = all(type(layer) is ColumnLinear and layer.bias is None for layer in layers)
    if torch.compiler.is_compiling() or not are_plain_layers or len({layer.matmuls for layer in layers}) > 1:
        return False
    return not torch.is_grad_enabled() or is_on("fused_accumulation")


class _Columns(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, inputs: Tensor, entering: Layout | None, matmuls: Matmuls, *weights: Tensor
    ) -> tuple[Tensor, ...]:
        ctx.entering = entering
        ctx.matmuls = matmuls
        ctx.sinks = [sink_of(weight) for weight in weights]
        inputs = inputs if entering is None else enter(inputs, entering)
        rows = inputs.flatten(0, -2)
        ctx.save_for_backward(rows, *weights)
        return tuple(output.view(*inputs.shape[:-1], -1) for output in matmuls.outputs(rows, weights))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        rows, *weights = ctx.saved_tensors
        grads = [grad.flatten(0, -2) for grad in grad_outputs]
        grad_inputs: Tensor | None = None
        if ctx.needs_input_grad[0]:
            grad_inputs = ctx.matmuls.input_gradient(grads, weights).view(*grad_outputs[0].shape[:-1], -1)
        wait_for_sum = None
        layout = ctx.entering
        if grad_inputs is not None and layout is not None:
            # The sum over the ranks overlaps with the weight gradients below.
            wait_for_sum = start_leaving(grad_inputs, layout.tp, scatters=layout.sequence_parallel)
        grad_weights = weight_gradients(ctx, grads, rows)
        return wait_for_sum() if wait_for_sum else grad_inputs, None, None, *grad_weights


class RowLinear(_Linear):
    """A row-parallel linear layer, which sums the ranks' partial products: Σ x Wᵀ + b.

    Its input is varying (V). Its output is equal on all ranks (I), or with sequence parallelism a slice of
    the sequence (V).

    Args:
        part: this rank's slice of the input features.
        out_features: the number of output features.
        layout: this rank's groups.
        bias: whether the layer has a bias, which is added once, after the sum.

    Attributes:
        placements: the placement of each parameter, by name.
    """

    def __init__(self, part: DimSlice, out_features: int, layout: Layout, *, bias: bool = False) -> None:
        super().__init__()
        self._layout = layout
        self.weight = nn.Parameter(torch.empty(out_features, part.length))
        self.bias = nn.Parameter(torch.empty(out_features)) if bias else None
        self.placements = {"weight": Placement(shape=(out_features, part.size), offset=(0, part.start))}
        if bias:
            self.placements["bias"] = replicated((out_features,), layout)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map [B, S, this rank's input features] to [B, S or S / tp, out_features]."""
        if self._layout.tp.size == 1:
            return self._multiply(inputs, self.bias)
        outputs = leave(self._multiply(inputs, None), self._layout)
        return outputs if self.bias is None else outputs + self.bias


class VocabularyEmbedding(nn.Module):
    """An embedding table that is sharded by vocabulary over the tensor-parallel ranks.

    All ranks get the same ids. Each looks up those in its own rows, and the results are summed.

    Args:
        vocab_size: the number of rows in the whole table.
        hidden_size: the size of each embedding.
        layout: this rank's groups.

    Attributes:
        placements: the placement of each parameter, by name.
        sparse: whether the gradient is sparse, holding only the rows that were used.
        quantised: in inference, a quantized module that replaces the weight.
    """

    sparse = False

    def __init__(self, vocab_size: int, hidden_size: int, layout: Layout) -> None:
        super().__init__()
        self._layout = layout
        self._part = vocabulary_part(vocab_size, layout.tp)
        self.weight = nn.Parameter(torch.empty(self._part.length, hidden_size))
        self.placements = {"weight": Placement(shape=(vocab_size, hidden_size), offset=(self._part.start, 0))}
        self.quantised: Callable[[Tensor], Tensor] | None = None

    def forward(self, ids: Tensor) -> Tensor:
        """Map token ids [B, S] to embeddings [B, S or S / tp, H]."""
        if self.quantised is not None:
            return self.quantised(ids)
        return look_up(ids, self.weight, self._part, self._layout, sparse=self.sparse)


def look_up(ids: Tensor, weight: Tensor, part: DimSlice, layout: Layout, *, sparse: bool = False) -> Tensor:
    """Return the embeddings [B, S or S / tp, H] of ids [B, S], given the rows ``part`` of the table."""
    if layout.tp.size == 1:
        return functional.embedding(ids, weight, sparse=sparse)
    outside = (ids < part.start) | (ids >= part.end)
    rows = (ids - part.start).masked_fill(outside, 0)
    vectors = functional.embedding(rows, weight, sparse=sparse)
    return leave(vectors.masked_fill(outside[..., None], 0.0), layout)
