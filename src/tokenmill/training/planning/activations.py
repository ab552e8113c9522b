"""Estimate the activation memory of one microbatch on one rank.

The memory estimates of pretraining and alignment call this module. It sums what each operation saves for the
backward pass, either for tokenmill's GPU kernels (``is_fused``) or for the unfused versions, which save more.
In the notation of arXiv:2205.05198, section 4, a 16-bit GPT block that stores no attention scores takes
32 s b h bytes. The paper's 34 include dropout masks.

A *region* is the computation between two tensor parallel collectives, in which a rank sees all tokens of its
sequences. Its input is gathered once and saved in full. Sequence parallelism shards only the residual stream.

``load`` describes the microbatch: ``short`` and ``exact`` are the bytes per value in the model's dtype and in
at least float32, and ``stream`` is this rank's number of tokens in the residual stream. In a ``SavedBytes``,
``whole`` is all that is saved, and ``products`` is what selective recomputation keeps.
"""

from dataclasses import dataclass

from tokenmill.models.layers.sizes import LocalMicrobatch, SavedBytes, gated_bytes, norm_bytes
from tokenmill.models.parameter_shapes import block_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.kinds import OUTSIDE_BLOCKS, TracedBlock
from tokenmill.training.parallel_config import Recompute

MEAN_EXPERT_LOAD = 1.25
"""Load of the busiest expert parallel GPU over all its layers, as a multiple of an even share.

No token is dropped, so a plan needs a margin. This value is the capacity factor of arXiv:2202.08906, section
5.
"""
PEAK_EXPERT_LOAD = 2.0
"""Load of the busiest expert parallel GPU within one layer, as a multiple of an even share."""


@dataclass(frozen=True, kw_only=True)
class BlockBytes:
    """Activation bytes of one block."""

    kept: int
    """Bytes that are saved for the backward pass."""
    again: int
    """Bytes that are recomputed while the backward pass is in this block."""


def block_bytes(
    config: TransformerConfig, layer: int, load: LocalMicrobatch, recompute: Recompute
) -> BlockBytes:
    """Return the saved and recomputed bytes of a block."""
    if config.is_whole:
        return _traced_block_bytes(config, layer, load, recompute)
    config = config.of_layer(layer)
    mixer = config.mixer_of(layer).saved_bytes(config, load)
    # The norms of one sublayer (the mixer or the MLP): one norm, or one before and one after it.
    sublayer_norms = _stream_norm(config, load)
    sublayer_norms += sublayer_norms if config.norms == "both" else SavedBytes()
    total = mixer + sublayer_norms
    if config.has_mlp(layer):
        total += sublayer_norms
        total += _experts(config, load) if config.has_experts(layer) else _mlp(config, load)
    total += _extras(config, layer, load)

    if recompute == "none":
        return BlockBytes(kept=total.whole, again=0)
    if recompute == "selective" and (load.mesh.cp > 1 or load.mesh.ep > 1):
        return _recomputed_in_parts(config, layer, load, mixer + sublayer_norms, total.whole)
    # The block is recomputed as one unit, from its input.
    input_bytes = load.stream * config.hidden_size * load.short
    kept = input_bytes + (total.products if recompute == "selective" else 0)
    if config.has_experts(layer):  # the int64 permutations of the dispatch are not recomputed
        permutation_bytes_per_row = 32 if load.mesh.ep > 1 else 16
        kept += expert_rows(config, load, 1) * permutation_bytes_per_row
    return BlockBytes(kept=kept, again=max(0, total.whole - input_bytes))


def _traced_block_bytes(
    config: TransformerConfig, layer: int, load: LocalMicrobatch, recompute: Recompute
) -> BlockBytes:
    """Return the bytes of a block of a custom or transformers model, as measured by tracing it."""
    costs = TracedBlock(layer=layer).measure_load(config, load)
    if recompute == "none":
        return BlockBytes(kept=costs.saved, again=0)
    return BlockBytes(kept=costs.inputs, again=costs.saved)


def _recomputed_in_parts(
    config: TransformerConfig, layer: int, load: LocalMicrobatch, mixer: SavedBytes, total_bytes: int
) -> BlockBytes:
    """Return the bytes of a block under selective recomputation with context or expert parallelism.

    Such a block recomputes its activation function, and its sequence mixer unless that is ring attention.
    ``total_bytes`` is what the block would save without recomputation.
    """
    feed_forward = SavedBytes()
    if config.has_experts(layer):
        feed_forward = _expert_activations(config, load)
    elif config.has_mlp(layer) and not config.find_layer("feed_forward"):
        feed_forward = _mlp(config, load)
    activation_bytes = feed_forward.whole - feed_forward.products
    is_ring_attention = load.mesh.cp > 1 and config.attends(layer)
    if is_ring_attention:
        return BlockBytes(kept=total_bytes - activation_bytes, again=activation_bytes)
    mixer_bytes = mixer.whole - load.stream * config.hidden_size * load.short  # without its input
    return BlockBytes(
        kept=total_bytes - activation_bytes - mixer_bytes + mixer.products,
        again=max(activation_bytes, mixer_bytes),
    )


def _extras(config: TransformerConfig, layer: int, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes of a block's optional parts: an MLP next to experts, a per-layer input, a scale."""
    hidden_bytes = load.tokens * config.hidden_size * load.short
    norm = norm_bytes(config.hidden_size, load.stream, load)
    parts = SavedBytes(whole=load.stream * config.hidden_size * load.short if config.block_scale else 0)
    if config.experts_beside_mlp and config.has_experts(layer):
        parts += _mlp(config, load) + SavedBytes(whole=4 * norm.whole)
    if config.per_layer_size:
        parts += (
            gated_bytes(config.per_layer_size, load.tokens, load)
            + norm
            + SavedBytes(whole=hidden_bytes, products=hidden_bytes)
        )
    return parts


def table_bytes(config: TransformerConfig, load: LocalMicrobatch) -> int:
    """Return the bytes of a chunk's RoPE tables.

    For a custom or transformers model, return all that it saves outside its blocks.
    """
    if config.is_whole:
        return TracedBlock(layer=OUTSIDE_BLOCKS).measure_load(config, load).saved
    width = config.full_head_dim or config.head_dim
    if config.window_rope_theta > 0:  # layers with a sliding window have their own table
        width += config.head_dim
    return 2 * load.length * width * load.short  # cosines and sines


@dataclass(frozen=True, kw_only=True)
class HeadBytes:
    """Bytes of the last norm, the output layer and the loss."""

    kept: int
    """Bytes that are saved for the backward pass."""
    forward: int
    """Bytes of temporaries in the forward pass."""
    backward: int
    """Bytes of temporaries in the backward pass."""


# Logits per chunk of the loss. They are repeated from kernels/cross_entropy.py, which imports torch.
_MAX_GPU_LOGITS = 1 << 29
_MAX_UNFUSED_LOGITS = 1 << 27
_MAX_CPU_LOGITS = 1 << 22


def head_bytes(config: TransformerConfig, load: LocalMicrobatch, *, is_direct: bool = False) -> HeadBytes:
    """Return the bytes of the final norm, the output layer and the loss.

    The loss's forward pass also computes the gradients of its inputs. On a CPU, small logits are saved
    instead. The fused loss computes logits in chunks of 1 GiB on a GPU, or 16 MiB of float32 on a CPU. With
    ``is_direct`` the weight's gradient is added straight to its bucket.
    """
    num_hidden = load.tokens * config.hidden_size
    num_logits = load.tokens * config.vocab_size
    short = load.short
    exact = load.exact
    norm_saved = _stream_norm(config, load).whole
    if load.is_fused and config.output_factor != 1:
        norm_saved += num_hidden * short

    saves_logits = load.mesh.tp == 1 and load.is_cpu and num_logits <= _MAX_CPU_LOGITS
    if saves_logits:
        return HeadBytes(
            kept=norm_saved + num_hidden * short + num_logits * exact,
            forward=num_logits * (short + exact),
            backward=2 * num_logits * exact,
        )

    # Otherwise the logits are computed in chunks of tokens, over this rank's part of the vocabulary.
    local_vocab_size = -(-config.vocab_size // load.mesh.tp)  # rounded up
    num_local_weights = local_vocab_size * config.hidden_size
    max_logits = _MAX_CPU_LOGITS if load.is_cpu else _MAX_GPU_LOGITS
    if load.is_gpu and not load.is_fused and load.mesh.tp == 1:
        max_logits = _MAX_UNFUSED_LOGITS
    chunk_tokens = min(load.tokens, max(1, max_logits // config.vocab_size))
    chunk_logits = chunk_tokens * local_vocab_size
    if load.is_fused:  # the kernel overwrites the logits with their gradient
        chunk_bytes = chunk_logits * short
    elif load.is_gpu:  # the logits and two copies in float32
        chunk_bytes = chunk_logits * (short + 2 * exact)
    else:
        chunk_bytes = chunk_logits * (short + 3 * exact)
    if config.logit_soft_cap:  # torch's operations make the tanh, its slope, a temporary and new logits
        chunk_bytes += chunk_logits * (short + 3 * exact)
    return HeadBytes(
        kept=norm_saved + num_hidden * short + num_local_weights * exact,
        forward=chunk_bytes + (0 if is_direct else num_local_weights * short),
        backward=(0 if is_direct else num_local_weights * (exact + short)) + num_hidden * short,
    )


def mtp_bytes(
    config: TransformerConfig, load: LocalMicrobatch, recompute: Recompute, head: HeadBytes
) -> HeadBytes:
    """Return the bytes of all MTP layers with their losses. ``head`` is the result of ``head_bytes``."""
    if not config.num_mtp_layers:
        return HeadBytes(kept=0, forward=0, backward=0)
    blocks = config.with_mtp_blocks
    block = block_bytes(blocks, config.num_layers, load, recompute)
    # Before the block come two norms, and the projection of their joined outputs.
    input_bytes = 2 * (_stream_norm(config, load).whole + load.stream * config.hidden_size * load.short)
    return HeadBytes(
        kept=config.num_mtp_layers * (input_bytes + block.kept + head.kept),
        forward=head.forward,
        backward=max(head.backward, block.again + working_bytes(blocks, config.num_layers, load)),
    )


def working_bytes(config: TransformerConfig, layer: int, load: LocalMicrobatch) -> int:
    """Return the bytes of the temporary gradients of a block's widest activations and largest matrix."""
    hidden_size = config.hidden_size
    if config.is_whole:
        largest_matrix = max((piece.size for piece in block_pieces(config, layer, tp=1, ep=1)), default=0)
        gradient_bytes = config.mixer_of(layer).gradient_bytes(config, load)
        return gradient_bytes + load.short * (2 * load.tokens * hidden_size + largest_matrix)

    # Find the widths of the block's inner activations, and the number of values in its largest matrix.
    config = config.of_layer(layer)
    tp = load.mesh.tp
    widths = [kind.activation_width(config) // tp for kind in config.all_layers]
    mlp_width = 0 if config.has_experts(layer) else config.intermediate_size // tp
    largest_matrix = hidden_size * max(*widths, mlp_width)
    num_rows = load.tokens
    if config.experts is not None and config.has_experts(layer):
        num_rows = expert_rows(config, load, PEAK_EXPERT_LOAD)
        expert_width = config.experts.intermediate_size // tp
        widths.append(expert_width)
        # With expert parallelism on a GPU, the gradients of the three expert matrices wait for the other half
        # of the tokens, which adds a fourth.
        num_stacks = 4 if load.is_gpu and load.mesh.ep > 1 else 1
        expert_values = num_stacks * hidden_size * expert_width * config.experts.num_experts // load.mesh.ep
        largest_matrix = max(largest_matrix, expert_values)
    elif config.intermediate_size:
        widths.append(config.intermediate_size // tp)

    widest_bytes = 3 * num_rows * max(widths) * load.short
    gradient_bytes = max(widest_bytes, config.mixer_of(layer).gradient_bytes(config, load))
    return gradient_bytes + load.short * (2 * load.tokens * hidden_size + largest_matrix)


def _stream_norm(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes that one norm of the residual stream saves."""
    if config.is_whole:  # ``table_bytes`` counts it
        return SavedBytes()
    if norm := config.find_layer("norm"):
        return norm.saved_bytes(config, load)
    return norm_bytes(config.hidden_size, load.stream, load)


def _mlp(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes that a block's dense MLP, or its custom feed-forward layer, saves."""
    if feed_forward := config.find_layer("feed_forward"):
        return feed_forward.saved_bytes(config, load)
    input_bytes = load.tokens * config.hidden_size * load.short
    width = config.intermediate_size // load.mesh.tp
    if not config.gated_mlp:  # the activation's input and output
        inner_bytes = load.tokens * width * load.short
        return SavedBytes(whole=input_bytes + 2 * inner_bytes, products=input_bytes + inner_bytes)
    # only SiLU is fused; any other activation saves its output on a GPU as well
    activation_output_bytes = (
        load.tokens * width * load.short if load.is_fused and config.activation != "silu" else 0
    )
    return gated_bytes(width, load.tokens, load) + SavedBytes(
        whole=input_bytes + activation_output_bytes, products=input_bytes
    )


def expert_rows(config: TransformerConfig, load: LocalMicrobatch, crowding: float) -> int:
    """Return the number of token rows that a rank's experts process.

    ``crowding`` is the load relative to an even share, and applies only to expert parallelism on GPUs.
    """
    assert config.experts is not None
    factor = min(crowding, load.mesh.ep, config.experts.capacity_factor or crowding) if load.is_gpu else 1
    return round(load.tokens * config.experts.num_active * max(1, factor))


def _expert_activations(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes that the experts' gated activation saves.

    Unless one fused kernel does both, its product with the router's gates is saved too.
    """
    experts = config.experts
    assert experts is not None
    rows = expert_rows(config, load, MEAN_EXPERT_LOAD)
    width = experts.intermediate_size // load.mesh.tp
    is_fused = load.is_fused and experts.activation == "silu" and not experts.swiglu_limit
    if is_fused:
        copies = 3
    elif experts.swiglu_limit:
        copies = 8
    else:
        copies = 5
    return SavedBytes(whole=copies * rows * width * load.short, products=2 * rows * width * load.short)


def _experts(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes that experts save: sorted inputs, activations, and the router's inputs and gates."""
    experts = config.experts
    tp = load.mesh.tp
    short = load.short
    exact = load.exact
    assert experts is not None
    num_assignments = load.tokens * experts.num_active
    num_hidden = load.tokens * config.hidden_size
    sorted_input_bytes = expert_rows(config, load, MEAN_EXPERT_LOAD) * config.hidden_size * short
    score_bytes = load.tokens * experts.num_experts * exact
    # The router's scores, and the indices and gates of each token's experts.
    routing_bytes = score_bytes * (2 if experts.balance_loss else 1) + num_assignments * (
        16 + 2 * exact + short
    )
    router_input_bytes = num_hidden * (short if load.is_gpu else exact)
    result = _expert_activations(config, load) + SavedBytes(
        whole=sorted_input_bytes + routing_bytes + router_input_bytes,
        products=sorted_input_bytes + score_bytes,
    )
    if experts.shared_intermediate_size:
        # The shared expert's input counts separately only if the router has saved it in a wider dtype.
        shared_input_bytes = num_hidden * short if short < exact and not load.is_gpu else 0
        shared = gated_bytes(experts.shared_intermediate_size // tp, load.tokens, load)
        result += shared + SavedBytes(whole=shared_input_bytes, products=num_hidden * short)
        result += SavedBytes(whole=num_hidden * short if experts.has_shared_gate else 0)
    return result
