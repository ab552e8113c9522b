"""Activation memory of one microbatch on one rank.

Sums what each operation saves for the backward pass, for our GPU kernels (``is_fused``) or for the unfused
versions, which save more. In the notation of arXiv:2205.05198, section 4, a 16-bit GPT block that stores no
attention scores takes 32 s b h bytes; the paper's 34 include dropout masks.

A region is the computation between two tensor parallel collectives, in which a rank sees all tokens of its
sequences. Its input is gathered once and saved in full. Sequence parallelism shards only the residual stream.
"""

from dataclasses import dataclass

from tokenmill.kernels import DELTA_CHUNK
from tokenmill.kernels import SSD_CHUNK as CHUNK
from tokenmill.models.dtypes import Dtype, bytes_of, exact_bytes
from tokenmill.models.layer_configs import DeltaNetConfig
from tokenmill.models.parameter_shapes import delta_net_parts
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.parallel.parts import RankOf, group_part
from tokenmill.training.parallel_config import Recompute

__all__ = ["BlockBytes", "HeadBytes", "LocalMicrobatch", "block_bytes", "table_bytes", "working_bytes"]


@dataclass(frozen=True, kw_only=True)
class LocalMicrobatch:
    """A microbatch as one rank sees it, assuming balanced expert routing."""

    mesh: Mesh
    batch: int
    seq_len: int
    """Tokens per sequence, before context parallel sharding."""
    dtype: Dtype
    sequence_parallel: bool = False
    """Whether the residual stream is sharded over tensor parallel ranks."""
    context_order: str = "zigzag"
    """Split of sequences over context parallel ranks."""
    is_fused: bool = True
    """Whether the fused GPU kernels run."""
    is_gpu: bool = False
    """Whether the rank has a GPU; this matters only if they do not."""

    @property
    def is_cpu(self) -> bool:
        """Whether the kernels for CPUs run."""
        return not (self.is_fused or self.is_gpu)

    @property
    def short(self) -> int:
        """Bytes per element of ``dtype``."""
        return bytes_of(self.dtype)

    @property
    def exact(self) -> int:
        """Bytes per element held in at least float32."""
        return exact_bytes(self.dtype)

    @property
    def is_by_hand(self) -> bool:
        """Whether the CPU kernels with hand-written backward passes run."""
        return self.is_cpu and self.short == self.exact

    @property
    def length(self) -> int:
        """Local sequence length."""
        return self.seq_len // self.mesh.cp

    @property
    def num_context_chunks(self) -> int:
        """Contiguous pieces of a sequence that a rank has."""
        return 2 if self.mesh.cp > 1 and self.context_order == "zigzag" else 1

    @property
    def tokens(self) -> int:
        """Tokens in a tensor parallel region."""
        return self.batch * self.length

    @property
    def stream(self) -> int:
        """Local tokens of the residual stream."""
        return self.tokens // (self.mesh.tp if self.sequence_parallel else 1)


@dataclass(frozen=True, kw_only=True)
class SavedBytes:
    """Activation bytes of one part of a model."""

    whole: int = 0
    """Saved without recomputation."""
    products: int = 0
    """Saved under selective recomputation: outputs of matmuls and of torch's attention."""

    def __add__(self, other: "SavedBytes") -> "SavedBytes":
        return SavedBytes(whole=self.whole + other.whole, products=self.products + other.products)


@dataclass(frozen=True, kw_only=True)
class BlockBytes:
    """Activation bytes of one block."""

    kept: int
    """Saved for the backward pass."""
    again: int
    """Recomputed while the backward pass is in this block."""


def block_bytes(
    config: TransformerConfig, layer: int, load: LocalMicrobatch, recompute: Recompute
) -> BlockBytes:
    """Return the saved and recomputed bytes of a block."""
    config = config.of_layer(layer)
    recurrent = _delta_net if config.mamba is None else _mamba
    mixer = _attention(config, load) if config.attends(layer) else recurrent(config, load)
    norms = _norm(config.hidden_size, load.stream, load)
    norms += norms if config.norms == "both" else SavedBytes()
    parts = mixer + norms
    if config.has_mlp(layer):
        parts += norms
        parts += _experts(config, load) if config.has_experts(layer) else _mlp(config, load)
    parts += _extras(config, layer, load)
    input_bytes = load.stream * config.hidden_size * load.short
    if recompute == "none":
        return BlockBytes(kept=parts.whole, again=0)
    kept = input_bytes + (parts.products if recompute == "selective" else 0)
    return BlockBytes(kept=kept, again=max(0, parts.whole - input_bytes))


def _extras(config: TransformerConfig, layer: int, load: LocalMicrobatch) -> SavedBytes:
    """Return the bytes of a dense MLP beside experts, of the per-layer input and of the block's scale."""
    hidden = load.tokens * config.hidden_size * load.short
    norm = _norm(config.hidden_size, load.stream, load)
    parts = SavedBytes(whole=load.stream * config.hidden_size * load.short if config.block_scale else 0)
    if config.experts_beside_mlp and config.has_experts(layer):
        parts += _mlp(config, load) + SavedBytes(whole=4 * norm.whole)
    if config.per_layer_size:
        parts += (
            _gated(config.per_layer_size, load.tokens, load)
            + norm
            + SavedBytes(whole=hidden, products=hidden)
        )
    return parts


def table_bytes(config: TransformerConfig, load: LocalMicrobatch) -> int:
    """Return the bytes of the RoPE tables that the blocks of a chunk share."""
    width = (config.full_head_dim or config.head_dim) + (
        config.head_dim if config.window_rope_theta > 0 else 0
    )
    return 2 * load.length * width * load.short


@dataclass(frozen=True, kw_only=True)
class HeadBytes:
    """Bytes of the last norm, the output layer and the loss."""

    kept: int
    """Saved for the backward pass."""
    forward: int
    """Temporaries of the forward pass."""
    backward: int
    """Temporaries of the backward pass."""


_MAX_SHORT_KEYS = 128  # up to this many keys, the CPU kernel saves all attention weights
# The sizes of the chunks in kernels/cross_entropy.py, which imports torch.
_MAX_GPU_LOGITS = 1 << 29
_MAX_CPU_LOGITS = 1 << 22


def head_bytes(config: TransformerConfig, load: LocalMicrobatch) -> HeadBytes:
    """Return the bytes of the loss, whose forward pass also computes the gradients of its inputs.

    On a CPU, small logits are saved instead. The fused loss computes logits in chunks of 1 GiB on a GPU, or
    16 MiB of float32 on a CPU.
    """
    hidden = load.tokens * config.hidden_size
    short = load.short
    exact = load.exact
    logits = load.tokens * config.vocab_size
    norm = _norm(config.hidden_size, load.stream, load).whole
    if load.is_fused and config.output_factor != 1:
        norm += hidden * short
    if load.mesh.tp == 1 and load.is_cpu and logits <= _MAX_CPU_LOGITS:
        return HeadBytes(
            kept=norm + hidden * short + logits * exact,
            forward=logits * (short + exact),
            backward=2 * logits * exact,
        )
    local_weights = -(-config.vocab_size // load.mesh.tp) * config.hidden_size
    max_logits = _MAX_CPU_LOGITS if load.is_cpu else _MAX_GPU_LOGITS
    chunk = min(load.tokens, max(1, max_logits // config.vocab_size)) * -(-config.vocab_size // load.mesh.tp)
    if load.is_fused:  # the kernel overwrites the logits with their gradient
        chunk_bytes = chunk * short
    elif load.is_gpu:  # the logits, two copies in float32, and the gradient of the chunk before
        chunk_bytes = chunk * (short + 2 * exact + (short if logits > max_logits else 0))
    else:
        chunk_bytes = chunk * (short + 3 * exact)
    return HeadBytes(
        kept=norm + hidden * short + local_weights * exact,
        forward=chunk_bytes + local_weights * short,
        backward=local_weights * (exact + short) + hidden * short,
    )


def working_bytes(config: TransformerConfig, layer: int, load: LocalMicrobatch) -> int:
    """Return the bytes of the temporary gradients of a block's widest activations and largest matrix."""
    hidden = config.hidden_size
    config = config.of_layer(layer)
    tp = load.mesh.tp
    widths = [config.num_heads * config.head_dim // tp]
    if config.recurrent is not None:
        widths.append(config.recurrent.inner_size // tp)
    matrix = hidden * max(*widths, 0 if config.has_experts(layer) else config.intermediate_size // tp)
    rows = load.tokens
    if config.experts is not None and config.has_experts(layer):
        rows *= config.experts.num_active
        widths.append(config.experts.intermediate_size // tp)
        matrix = max(matrix, hidden * widths[-1] * config.experts.num_experts // load.mesh.ep)
    elif config.intermediate_size:
        widths.append(config.intermediate_size // tp)
    gradients = 3 * rows * max(widths) * load.short
    if config.delta_net is not None and not config.attends(layer):
        gradients = max(gradients, load.tokens * rule_values(config.delta_net, load.mesh) * load.exact)
    return gradients + load.short * (2 * load.tokens * hidden + matrix)


def rule_values(net: DeltaNetConfig, mesh: Mesh) -> int:
    """Count the values per token that the backward pass of the chunked delta rule computes again."""
    width = _rule_width(net, mesh)
    of_head = 8 * net.key_dim + 5 * width + 6 * DELTA_CHUNK + 2 * net.key_dim * width // DELTA_CHUNK
    return net.num_heads // mesh.tp * of_head


def _rule_width(net: DeltaNetConfig, mesh: Mesh) -> int:
    """Count the columns of a head's state; context parallelism adds some for the initial state."""
    return net.value_dim + (net.key_dim if mesh.cp > 1 else 0)


def _norm(width: int, rows: int, load: LocalMicrobatch) -> SavedBytes:
    """A norm saves its input and one value per row; under autograd, an upcast and a normalised input."""
    numel = rows * width
    if load.is_fused or load.is_by_hand:
        return SavedBytes(whole=numel * load.short + rows * load.exact)
    return SavedBytes(whole=numel * (load.exact + load.short) + rows * load.exact)


def _attention(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Count what attention saves: its input, queries, keys, values, output and log-sum-exp."""
    tp = load.mesh.tp
    short = load.short
    exact = load.exact
    heads = config.num_heads // tp
    key_heads = max(1, config.num_kv_heads // tp)
    query = heads * config.head_dim
    key = key_heads * config.head_dim
    is_ring = load.mesh.cp > 1
    # on a CPU each key head is repeated for its query heads, except in ring attention
    saved_key = key if load.is_fused or is_ring else query
    inputs = load.tokens * (config.hidden_size + query + 2 * saved_key) * short
    products = load.tokens * (query + 2 * key + config.hidden_size) * short
    result = load.tokens * query * short
    weights = load.tokens * heads * exact
    if load.is_by_hand and not is_ring and load.length <= _MAX_SHORT_KEYS:
        weights *= load.length
    whole = inputs + result + weights
    if is_ring:  # its output is ordered by head, so the output projection saves a copy
        whole += result
    if load.is_by_hand and not config.learned_positions:
        whole += _expanded_tables(load, query, key)
    if not is_ring:
        products += result + weights
    elif not load.is_fused:  # unfused ring attention consists of matmuls
        products += load.batch * heads * int(_ring_steps(load) * load.length**2) * exact
        products += int(_ring_steps(load) * load.tokens) * query * exact
    kept = SavedBytes(whole=whole, products=products)
    if config.attention_gate:  # its sigmoid, and the gated output
        kept += SavedBytes(whole=2 * result, products=result)
    if config.qk_norm == "none":
        return kept
    return kept + _norm(config.head_dim, load.tokens * (heads + key_heads), load)


def _expanded_tables(load: LocalMicrobatch, query: int, key: int) -> int:
    """Return the bytes of a block's copies of the RoPE tables, one per head."""
    return 2 * load.length * load.short * (query if query == key else query + key)


def _ring_steps(load: LocalMicrobatch) -> float:
    """Count the ring steps in which the busiest rank attends, in full sets of its queries."""
    cp = load.mesh.cp
    return cp if load.context_order == "contiguous" else 1 + (cp - 1) * 0.5


def _gated(width: int, rows: int, load: LocalMicrobatch) -> SavedBytes:
    """Count what a gated unit saves: gate, up projection and product; if unfused, also the SiLU."""
    whole = rows * width * load.short * (3 if load.is_fused else 4)
    return SavedBytes(whole=whole, products=rows * width * load.short * 2)


def _mlp(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    hidden = load.tokens * config.hidden_size * load.short
    width = config.intermediate_size // load.mesh.tp
    if not config.gated_mlp:  # the activation's input and output
        inner = load.tokens * width * load.short
        return SavedBytes(whole=hidden + 2 * inner, products=hidden + inner)
    # only SiLU is fused; any other activation saves its output on a GPU as well
    activated = load.tokens * width * load.short if load.is_fused and config.activation != "silu" else 0
    return _gated(width, load.tokens, load) + SavedBytes(whole=hidden + activated, products=hidden)


def _experts(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Count what experts save: sorted inputs, inner activations, outputs in both orders, and gates."""
    experts = config.experts
    tp = load.mesh.tp
    short = load.short
    exact = load.exact
    assert experts is not None
    assigned = load.tokens * experts.num_active
    hidden = load.tokens * config.hidden_size
    rows = assigned * config.hidden_size * short
    copies = 4 if load.mesh.ep > 1 else 3
    scores = load.tokens * experts.num_experts * exact
    small = scores * (2 if experts.balance_loss else 1) + assigned * (16 + 2 * exact + short)
    whole = copies * rows + small + hidden * exact
    products = rows + scores
    result = _gated(experts.intermediate_size // tp, assigned, load) + SavedBytes(
        whole=whole, products=products
    )
    if experts.shared_intermediate_size:
        extra = hidden * short if short < exact else 0
        shared = _gated(experts.shared_intermediate_size // tp, load.tokens, load)
        result += shared + SavedBytes(whole=extra, products=hidden * short)
        result += SavedBytes(whole=hidden * short if experts.has_shared_gate else 0)
    return result


def _mamba(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Count what Mamba-2 saves; if unfused, that includes the intermediate values of its scan."""
    mamba = config.mamba
    tp = load.mesh.tp
    short = load.short
    exact = load.exact
    assert mamba is not None
    inner = mamba.inner_size // tp
    heads = mamba.num_heads // tp
    groups = group_part(mamba.num_groups, 1, RankOf(tp)).length
    shared = groups * mamba.state_size
    tokens = load.tokens
    hidden = config.hidden_size
    products = tokens * (2 * inner + 2 * shared + heads + hidden) * short
    outer = tokens * (hidden + 8 * inner + 4 * shared) * short + tokens * heads * exact
    state = load.batch * heads * mamba.head_dim * mamba.state_size * exact
    if load.is_fused:
        inside = tokens * (inner + 2 * shared) * short + tokens * heads * exact + state
        return SavedBytes(whole=outer + inside, products=products)
    parts = load.num_context_chunks
    chunks = parts * -(-load.length // parts // CHUNK)
    padded = load.batch * chunks * CHUNK
    scores = padded * CHUNK * (3 * heads + groups)
    inside = (scores + padded * (4 * inner + 4 * shared + 4 * heads)) * exact + 2 * chunks * state
    results = (padded * (CHUNK * groups + 2 * inner) + chunks * state // exact) * exact
    return SavedBytes(whole=outer + inside + tokens * inner * exact, products=products + results)


def _delta_net(config: TransformerConfig, load: LocalMicrobatch) -> SavedBytes:
    """Count what Gated DeltaNet saves: its input, convolutions, the rule's inputs, norm and gate."""
    net = config.delta_net
    tokens = load.tokens
    short = load.short
    exact = load.exact
    assert net is not None
    keys, inner, heads = (part.length for part in delta_net_parts(net, RankOf(load.mesh.tp)))
    channels = 2 * keys + inner
    width = _rule_width(net, load.mesh)
    states = load.batch * heads * net.key_dim * width * exact
    whole = tokens * (config.hidden_size + 3 * channels) * short + 4 * tokens * heads * exact + states
    if load.mesh.cp > 1:  # the wider values, the reads of the initial state, and the maps of all chunks
        whole += tokens * heads * net.key_dim * (short + exact)
        whole += 2 * load.mesh.cp * load.num_context_chunks * states
    length = min(DELTA_CHUNK, load.length // load.num_context_chunks)
    inside = tokens * heads * (2 * length + 3 * width + net.key_dim * width // length) * exact
    products = tokens * (channels + 2 * heads - inner + config.hidden_size) * short + inside
    gated = _norm(net.value_dim, tokens * heads, load) + _gated(inner, tokens, load)
    return SavedBytes(whole=whole, products=products) + gated
