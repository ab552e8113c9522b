"""Predict the peak memory of a rank of an alignment job, assuming rows of the maximum length.

``fit`` calls this module for each combination of options that it tries. A job goes through up to three
phases::

    always      the states of all models: weights and, for trained models, gradients and optimizer state
    learning    plus activations of the microbatches in flight, and the output layer or one block
    scoring     plus one block or the output layer, without gradients
    sampling    plus the KV cache, and a whole copy of weights that are sharded, in NF4 or have adapters

The models run one at a time, so the job's peak is the highest of these phases over all models and pipeline
ranks. In the formulas, ``short`` is the bytes per value of the compute dtype, and ``exact`` those of the
dtype of at least float32 in which sums are made.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from tokenmill.alignment.lora_targets import count_factors, is_adapted, is_quantized, select_matrices
from tokenmill.alignment.packing import packing_of
from tokenmill.alignment.planning.work import HeldModel, Work
from tokenmill.inference.generation.pages import MAX_ROWS, PAGE_SIZE
from tokenmill.inference.gpu.sizes import pass_tokens, state_bytes, step_bytes
from tokenmill.kernels.sizes import BLOCK, CHUNK_VALUES
from tokenmill.models.layers.sizes import ParameterShard
from tokenmill.models.parameter_shapes import block_pieces
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.parts import Chunk
from tokenmill.parallel.schedule import FORWARD
from tokenmill.training.optimization.entry import OptimizerEntry
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import ParallelConfig, check
from tokenmill.training.planning.activations import HeadBytes, block_bytes, table_bytes, working_bytes
from tokenmill.training.planning.host_memory import GPU_PROCESS_BYTES, count_largest_bytes
from tokenmill.training.planning.memory import TrainingLayout, message_bytes, schedule_states
from tokenmill.training.planning.model_states import ModelStates, UnitBytes

Parts = dict[str, int]
"""Bytes by category of memory, such as "gradients" or "KV cache"."""
_NF4_BYTES = 0.5 + 4 / BLOCK  # per weight: four bits, and its share of a block's float32 scale
_FILE_BYTES = 2_000_000_000
"""Host memory for the weights that are collected for one file of the result."""
_ADAPTER_COPIES = 4
"""Copies of the adapters in float32 on the host at the end: gathered, read back, reordered and serialized."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """Everything that determines a job's memory: its models, batches, ranks and options.

    ``fit.choose`` resolves the options that are 0 or ``auto``. ``peaks_of`` needs them resolved.
    """

    work: Work
    sizes: Mapping[str, TransformerConfig]
    """The model config of each input, by the input's name."""
    max_tokens: int
    """Maximum tokens of a stored prompt plus one answer."""
    world_size: int
    is_gpu: bool
    is_fused: bool
    """Whether the fused Triton kernels run, which store fewer activations."""
    dtype: str
    nf4: bool
    parallel: ParallelConfig
    microbatch_tokens: int
    nf4_experts: bool = False
    """Whether the routed experts are in NF4 too."""
    is_plain: bool = False
    """Whether the job runs in plain mode, as in ``TrainingLayout``."""
    is_checked: bool = True
    """Whether the job begins with the first-step check, if it has GPUs."""
    has_bfloat16: bool = True
    """Whether the device computes in bfloat16; GPUs before Ampere only emulate it."""
    offload: bool = False
    cache_tokens: int = 0
    """Capacity of the KV cache, in tokens."""
    optimizer: OptimizerEntry | str = "adamw"
    """The optimizer's entry in the table of optimizers, or the name of its kind."""

    @property
    def text_tokens(self) -> int:
        """Maximum tokens of a prompt plus one answer, whether stored or sampled."""
        return self.max_tokens + self.work.max_new_tokens


@dataclass(frozen=True, kw_only=True)
class Peak:
    """Memory of the fullest rank in one phase."""

    phase: str
    pp_rank: int
    parts: Mapping[str, int]
    """Bytes by category."""

    @property
    def total(self) -> int:
        """Sum of all categories."""
        return sum(self.parts.values())


def peaks_of(setup: Setup) -> dict[str, Peak]:
    """Return the peak memory of each phase, over all pipeline ranks.

    Raises:
        ConfigError: a model cannot be sharded as ``setup`` asks.
    """
    peaks: dict[str, Peak] = {}
    for rank in range(setup.parallel.pp):
        for phase, parts in _phases(setup, [_Stage(setup, held, rank) for held in setup.work.models]):
            peak = Peak(phase=phase, pp_rank=rank, parts={key: size for key, size in parts.items() if size})
            if phase not in peaks or peak.total > peaks[phase].total:
                peaks[phase] = peak
    return peaks


def _phases(setup: Setup, stages: list["_Stage"]) -> Iterator[tuple[str, Parts]]:
    """Yield the phase and the memory of each moment that may be a pipeline rank's peak."""

    def states(*, is_learning: bool, is_scoring: bool) -> Parts:
        parts = dict.fromkeys([f"weights of the {stage.held.label}" for stage in stages], 0)
        for stage in stages:
            if is_scoring or not (setup.offload and stage.held.can_offload):
                parts[f"weights of the {stage.held.label}"] += stage.states.parameters
        freed = 0 if is_learning or not setup.offload else sum(stage.released_bytes() for stage in stages)
        gradients = sum(stage.states.gradients for stage in stages) - freed
        return parts | {"gradients": gradients, "optimizer": sum(stage.states.optimizer for stage in stages)}

    if setup.offload and setup.work.num_learnt:  # gradients are allocated before their first release
        yield "learning", states(is_learning=True, is_scoring=False)
    if setup.work.sampled:
        yield "sampling", states(is_learning=False, is_scoring=False) | stages[0].sampling()
    for stage in stages:
        if setup.work.num_scored:
            yield "scoring", states(is_learning=False, is_scoring=True) | stage.scoring()
        if stage.held.learns:
            for parts in stage.learning():
                yield "learning", states(is_learning=True, is_scoring=False) | parts


def layout_of(setup: Setup, sizes: TransformerConfig, num_examples: int) -> TrainingLayout:
    """Describe a batch as a pretraining layout, so that the pretraining formulas apply to it.

    Each microbatch counts as one sequence, with the length of the fullest microbatch.

    Raises:
        ConfigError: the model cannot be sharded as ``setup`` asks.
    """
    parallel = setup.parallel
    work = setup.work
    capacity = setup.microbatch_tokens
    packing, unit = packing_of(sizes, parallel)
    check(parallel, sizes, seq_len=unit, num_microbatches=())
    dp = parallel.mesh(setup.world_size).dp
    longest = work.num_answers * setup.text_tokens  # tokens of the largest example
    if work.max_new_tokens:  # sampled answers are trained on one by one, so ``split_large`` splits examples
        shared_tokens = setup.max_tokens if packing == "shared" else 0
        answer_tokens = setup.text_tokens - shared_tokens
        limit = max(capacity, 2 * setup.max_tokens)
        answers_per_example = max(1, (limit - shared_tokens) // answer_tokens)
        num_examples *= -(-work.num_answers // answers_per_example)
        longest = max(setup.text_tokens, min(shared_tokens + work.num_answers * answer_tokens, limit))
    per_rank = max(1, -(-num_examples // dp))
    # A batch in tokens may have more and shorter examples, which ranks cannot share quite evenly.
    max_per_rank = min(per_rank + 1, max(1, num_examples)) if work.batch_tokens else per_rank
    tokens = min(max(capacity, longest), max_per_rank * longest)
    num_microbatches = -(-per_rank // (tokens // longest))
    if parallel.pipeline == "interleaved":  # round up to a multiple of the pipeline's ranks
        num_microbatches += -num_microbatches % parallel.pp
    return TrainingLayout(
        model=sizes,
        parallel=parallel,
        world_size=setup.world_size,
        seq_len=tokens + -tokens % unit,
        batch_size=num_microbatches * dp,
        microbatch_size=1,
        dtype=setup.dtype,
        is_gpu=setup.is_gpu,
        is_fused=setup.is_fused,
        is_plain=setup.is_plain,
        optimizer=setup.optimizer,
    )


def needed_cache_tokens(setup: Setup) -> int:
    """Return the KV cache size, in tokens, with which a rank can sample all its answers at once."""
    return _num_sequences(setup) * (setup.text_tokens + PAGE_SIZE)


def _num_sequences(setup: Setup) -> int:
    """Return the largest number of sequences that a rank samples at once."""
    mesh = setup.parallel.mesh(setup.world_size)
    counts = (
        -(-request.num_prompts // (mesh.dp * mesh.cp)) * request.num_samples for request in setup.work.sampled
    )
    return min(MAX_ROWS, max(counts, default=0))


def num_learning(setup: Setup) -> int:
    """Count the trained parameters of all models, which are the ones that a checkpoint holds."""
    work = setup.work
    total = 0
    for sizes in (setup.sizes[held.input] for held in work.models if held.learns):
        if not work.lora_rank:
            total += sizes.num_parameters
            continue
        blocks = {layer: block_pieces(sizes, layer, tp=1, ep=1) for layer in range(sizes.num_layers)}
        total += count_factors(_select_adapted(sizes, work, blocks), work.lora_rank)
        total += len(work.lora_saved) * sizes.vocab_size * sizes.hidden_size
    return total


def _select_adapted(
    sizes: TransformerConfig, work: Work, blocks: Mapping[int, Iterable[ParameterShard]]
) -> list[ParameterShard]:
    """Return the matrices that get adapters, given the parameters of some blocks by the block's index."""
    if not work.lora_target_modules:
        matrices = select_matrices(chain.from_iterable(blocks.values()), has_experts=work.lora_experts)
        return [matrix for matrix in matrices if is_adapted(matrix.name, len(matrix.shape), work.lora_layers)]
    from tokenmill.alignment.configs import LoraConfig
    from tokenmill.alignment.target_modules import find_targets  # it imports torch

    lora = LoraConfig(target_modules=work.lora_target_modules, experts=work.lora_experts)
    targets = find_targets(sizes, lora)
    return [
        piece
        for layer, pieces in blocks.items()
        for piece in pieces
        if f"layers.{layer}.{piece.name}" in targets
    ]


def host_bytes(setup: Setup) -> int:
    """Return the host memory of a rank with a GPU: its process, and the tensors that it reads or writes."""
    largest = max(map(count_largest_bytes, setup.sizes.values())) // setup.parallel.tp
    # Only the adapters of experts are large enough to count.
    adapter_bytes = _ADAPTER_COPIES * 4 * num_learning(setup) if setup.work.lora_experts else 0
    return GPU_PROCESS_BYTES + _FILE_BYTES + 2 * largest + adapter_bytes


def check_bytes(setup: Setup) -> int:
    """Return the free host memory that a rank's first-step check needs for full-length sequences.

    The job does not request this memory: the check can use shorter sequences, while a larger request may fit
    no node.
    """
    num_examples = max(setup.work.num_learnt, setup.work.num_scored)
    return max(
        layout_of(setup, setup.sizes[held.input], num_examples).check_bytes(rank, learns=held.learns)
        for held in setup.work.models
        for rank in range(setup.parallel.pp)
    )


def import_bytes(sizes: TransformerConfig, file_bytes: int) -> int:
    """Return the host memory to import a model: one file's tensors, and two copies of the next tensor."""
    largest = count_largest_bytes(sizes)
    return 1_000_000_000 + min(4 * sizes.num_parameters, max(file_bytes, largest)) + 2 * largest


class _Stage:
    """The memory formulas for the layers of one model on one pipeline rank."""

    def __init__(self, setup: Setup, held: HeldModel, rank: int) -> None:
        self._setup = setup
        self.held = held
        self._rank = rank
        work = setup.work
        self.layout = layout_of(setup, setup.sizes[held.input], work.num_learnt or work.num_scored)
        self._sizes = self.layout.model
        self._mesh = self.layout.mesh
        self._short = self.layout.load.short
        self._chunks = self.layout.chunks(rank)
        self._sharding = setup.parallel.sharding_on(self._mesh)
        self._is_nf4 = setup.nf4 and (held.learns or not held.has_score)
        self._lora_rank = work.lora_rank if held.learns else 0
        self._learns_all = held.learns and not self._lora_rank
        saved = work.lora_saved if held.learns else ()
        self._saved = ("embed", "head") if saved and self._sizes.tied_embeddings else saved
        # Blocks of the same kind have the same shapes, so ``_layer_of`` keeps one layer for each kind.
        self._kinds = {
            layer: self._sizes.block_kind(layer)
            for chunk in self._chunks
            for layer in range(chunk.first_layer, chunk.end_layer)
        }
        self._layer_of = {kind: layer for layer, kind in self._kinds.items()}
        matrices = {kind: self._list_matrices(layer) for kind, layer in self._layer_of.items()}
        self._matrices = [matrix for kind in self._kinds.values() for matrix in matrices[kind]]
        self._adapted = self._list_adapted() if self._lora_rank else []
        self._largest_matrix_bytes = self._short * max((matrix.size for matrix in self._matrices), default=0)
        self._unsharded_bytes = self.layout.count_states(
            map(self._weights_of, self._chunks), "none"
        ).parameters
        self.states = self._states()

    def _list_matrices(self, layer: int) -> list[ParameterShard]:
        """Return the matrices of a block that can have an adapter, or be in NF4."""
        setup = self._setup
        has_experts = (self._is_nf4 and setup.nf4_experts) or (self.held.learns and setup.work.lora_experts)
        pieces = block_pieces(self._sizes, layer, tp=self._mesh.tp, ep=self._mesh.ep)
        return list(select_matrices(pieces, has_experts=has_experts))

    def _list_adapted(self) -> list[ParameterShard]:
        """Return this rank's shards of the matrices that get adapters."""
        pieces = {
            kind: list(block_pieces(self._sizes, layer, tp=self._mesh.tp, ep=self._mesh.ep))
            for kind, layer in self._layer_of.items()
        }
        blocks = {layer: pieces[kind] for layer, kind in self._kinds.items()}
        return _select_adapted(self._sizes, self._setup.work, blocks)

    def _weights_of(self, chunk: Chunk) -> Chunk:
        """Return the chunk without its language-model head if the model has a score head instead."""
        return replace(chunk, has_head=False) if self.held.has_score else chunk

    def _states(self) -> ModelStates:
        """Return the bytes of the weights, gradients and optimizer state.

        Adapters and the savings of NF4 are computed as a share of the blocks' states.
        """
        full = self.layout.count_states(map(self._weights_of, self._chunks), self._sharding)
        if self._learns_all:
            return full
        block_chunks = [replace(chunk, has_embedding=False, has_head=False) for chunk in self._chunks]
        blocks = self.layout.count_states(block_chunks, self._sharding)
        whole_blocks = self.layout.count_states(block_chunks, "none")
        with_saved = self.layout.count_states(map(self._with_saved, self._chunks), self._sharding)
        total = replace(with_saved + -1 * blocks, parameters=full.parameters)
        # With expert parallelism, the routed experts are sharded over fewer ranks than the other weights.
        experts = self.layout.count_expert_states(block_chunks, self._sharding)
        whole_experts = self.layout.count_expert_states(block_chunks, "none")
        total += self._count_adapters(experts, whole_experts.parameters, is_expert=True)
        other_bytes = whole_blocks.parameters - whole_experts.parameters
        return total + self._count_adapters(blocks + -1 * experts, other_bytes, is_expert=False)

    def _count_adapters(self, states: ModelStates, weight_bytes: int, *, is_expert: bool) -> ModelStates:
        """Return the states of the adapters on the experts or on the other matrices, less what NF4 saves.

        The matrices belong to weights that take ``weight_bytes`` unsharded, and ``states`` in full training.
        """
        matrices = [matrix for matrix in self._matrices if matrix.is_expert == is_expert]
        adapted = [matrix for matrix in self._adapted if matrix.is_expert == is_expert]
        num_factors = count_factors(adapted, self._lora_rank)
        adapter_share = num_factors * self._short / max(1, weight_bytes)
        saved_share = self._count_saved_bytes(matrices) / max(1, weight_bytes)
        return ModelStates(
            parameters=round(states.parameters * (adapter_share - saved_share)),
            gradients=round(states.gradients * adapter_share),
            optimizer=round(states.optimizer * adapter_share),
        )

    def _count_saved_bytes(self, matrices: Sequence[ParameterShard]) -> float:
        """Return the bytes that NF4 saves on some matrices, if the model is quantized."""
        if not self._is_nf4:
            return 0
        return (self._short - _NF4_BYTES) * sum(
            matrix.size for matrix in matrices if is_quantized(matrix.name)
        )

    def _with_saved(self, chunk: Chunk) -> Chunk:
        """Return the chunk with its embedding and output layer only if LoRA training trains them too."""
        return replace(
            chunk,
            has_embedding=chunk.has_embedding and "embed" in self._saved,
            has_head=self._weights_of(chunk).has_head and "head" in self._saved,
        )

    def released_bytes(self) -> int:
        """Return the gradient bytes that ``offload`` frees between updates: all but ZeRO-1's shard."""
        size = self._setup.parallel.shard_size(self._mesh)
        return self.states.gradients * size // (size + 1 if self._sharding == "optimizer" else size)

    def _units(self, chunk: Chunk, *, learns: bool) -> UnitBytes:
        return self.layout.units(self._weights_of(chunk), learns=learns)

    def _head(self, layout: TrainingLayout, *, may_fuse: bool = True) -> HeadBytes:
        """Return the bytes of the last norm and of ``log_probabilities``, assuming all tokens are scored."""
        load = layout.load
        sizes = self._sizes
        hidden = load.tokens * sizes.hidden_size * load.short
        if self.held.has_score:
            return HeadBytes(
                kept=hidden * (1 + load.exact // load.short), forward=2 * hidden, backward=2 * hidden
            )
        learns = self._learns_all or "head" in self._saved
        if may_fuse and self._setup.is_gpu and self._setup.work.has_fused_loss and not sizes.logit_soft_cap:
            fused = layout.fused_loss_bytes()
            return fused if learns else replace(fused, kept=2 * hidden, backward=hidden)
        # Without the fused loss, the logits are computed in chunks of ``rows`` tokens.
        rows = min(
            load.tokens, max(1, CHUNK_VALUES["cuda" if self._setup.is_gpu else "cpu"] // sizes.vocab_size)
        )
        local_vocab = -(-sizes.vocab_size // self._mesh.tp)
        short_logits = rows * local_vocab * load.short if load.short < load.exact else 0
        exact_logits = rows * local_vocab * load.exact * (2 if sizes.logit_soft_cap else 1)
        gradient_bytes = load.exact + (load.short if load.short < load.exact else 0)  # summed, then rounded
        return HeadBytes(
            kept=2 * hidden + exact_logits,
            forward=hidden + short_logits + (exact_logits if load.tokens > rows else 0),
            backward=hidden
            + short_logits
            + (local_vocab * sizes.hidden_size * gradient_bytes if learns else 0),
        )

    def _blocks(self, chunk: Chunk) -> tuple[int, int, int]:
        """Return three byte counts for one microbatch in a chunk.

        They are the activations that the chunk stores, the most that one block recomputes, and a block's
        temporaries.
        """
        load = self.layout.load
        sizes = self._sizes
        kinds = [self._kinds[layer] for layer in range(chunk.first_layer, chunk.end_layer)]
        counts = Counter((kind, self._setup.parallel.recompute_of(index)) for index, kind in enumerate(kinds))
        kept = table_bytes(sizes, load)
        recomputed = 0
        for (kind, recompute), count in counts.items():
            block = block_bytes(sizes, self._layer_of[kind], load, recompute)
            repeated = self._repeated_key_bytes() if sizes.attends(self._layer_of[kind]) else 0
            kept += count * (block.kept + (repeated if recompute == "none" else 0))
            recomputed = max(recomputed, 0 if recompute == "none" else block.again + repeated)
        working = max((working_bytes(sizes, self._layer_of[kind], load) for kind in set(kinds)), default=0)
        # The temporaries include a matrix's gradient. With NF4 the dequantized matrix takes its place, and
        # with plain LoRA nothing does.
        if not (self._learns_all or self._is_nf4):
            working = max(0, working - self._largest_matrix_bytes)
        return kept, recomputed, working

    def _repeated_key_bytes(self) -> int:
        """Return the bytes of a block's extra copies of attention keys and values.

        A prompt's keys and values are copied for every answer, and in float32 also for every query head.
        """
        setup = self._setup
        load = self.layout.load
        sizes = self._sizes
        if self._mesh.cp > 1:
            return 0
        examples_per_rank = -(-setup.work.num_learnt // self._mesh.dp)
        keys = max(
            load.tokens, setup.work.num_answers * min(load.tokens, examples_per_rank * setup.text_tokens)
        )
        for_all_heads = 2 * sizes.num_heads // self._mesh.tp * sizes.head_dim * self._short
        # ``block_bytes`` counts one copy, for all heads unless the kernels are fused
        counted = self._key_bytes() if load.is_fused else for_all_heads
        return keys * (counted if self._short < load.exact else for_all_heads) - load.tokens * counted

    def _key_bytes(self) -> int:
        """Return the bytes of one token's keys and values in one layer on this rank."""
        heads = max(1, self._sizes.num_kv_heads // self._mesh.tp)
        return 2 * heads * self._sizes.head_dim * self._short

    def learning(self) -> Iterator[Parts]:
        """Yield the bytes beyond the model states at each moment that may be the peak of an update."""
        blocks = [self._blocks(chunk) for chunk in self._chunks]
        head = self._head(self.layout)
        mtp = self.layout.mtp_bytes()
        head = replace(head, kept=head.kept + mtp.kept, backward=max(head.backward, mtp.backward))
        for num_in_flight, kind, chunk_index in schedule_states(self.layout.schedule, self._rank):
            chunk = self._chunks[chunk_index]
            kept, recomputed, working = blocks[chunk_index]
            units = self._units(chunk, learns=self._learns_all or bool(self._saved))
            activations = sum(count * block[0] for count, block in zip(num_in_flight, blocks, strict=True))
            heads = num_in_flight[-1] * head.kept if self._chunks[-1].has_head else 0
            messages = message_bytes(self.layout)
            parts = {"activations": activations, "output layer": heads, "communication": messages}
            # The candidates for the peak: inside the output layer, inside a block's forward or backward pass,
            # and while the gradient of the embedding or the output layer is computed.
            if chunk.has_head:
                head_working = head.forward if kind == FORWARD else head.backward
                yield parts | {"output layer": heads + head_working, "communication": messages + units.loss}
            if kind == FORWARD:
                yield parts | {"one block": recomputed, "communication": messages + units.forward}
                continue
            parts["output layer"] -= head.kept if chunk.has_head else 0
            yield parts | {"one block": recomputed + working, "communication": messages + units.blocks}
            if (self._learns_all or self._saved) and (chunk.has_head or chunk.has_embedding):
                gradient = -(-self._sizes.vocab_size // self._mesh.tp) * self._sizes.hidden_size * self._short
                parts["activations"] -= kept if not chunk.has_head or self.held.has_score else 0
                yield parts | {"communication": messages + (units.ends or gradient)}
        # The optimizer step, and sharing the updated weights among the ranks.
        if self._learns_all:
            yield {
                f"{entry_of(self._setup.optimizer).name}'s temporaries": self.layout.update_bytes(self._rank)
            }
        if self._sharding in ("optimizer", "gradients") and self._learns_all:
            yield {"communication": self._unsharded_bytes // self._setup.parallel.shard_size(self._mesh)}

    def scoring(self) -> Parts:
        """Return the bytes beyond the model states in a pass without gradients."""
        layout = layout_of(self._setup, self._sizes, self._setup.work.num_scored)
        gathered = max(self._units(chunk, learns=False).forward for chunk in self._chunks)
        head = self._head(layout, may_fuse=False)  # the fused loss has no value for each example
        block = self._forward_bytes(layout)
        head_bytes = head.kept + head.forward if self._chunks[-1].has_head else 0
        largest_part = {"output layer": head_bytes} if head_bytes > block else {"one block": block}
        return largest_part | {"communication": message_bytes(layout) + gathered}

    def _forward_bytes(self, layout: TrainingLayout) -> int:
        """Return the activation bytes of the largest block, a bound for a pass without gradients."""
        sizes = (block_bytes(self._sizes, layer, layout.load, "none") for layer in self._layer_of.values())
        return max((block.kept for block in sizes), default=0) + (
            self._largest_matrix_bytes if self._is_nf4 else 0
        )

    def sampling(self) -> Parts:
        """Return the bytes beyond the model states while answers are sampled."""
        setup = self._setup
        rows = _num_sequences(self._setup)
        # Experts in NF4 stay quantized, and the engine dequantizes one stack at a time.
        packed = [matrix for matrix in self._matrices if self._is_nf4 and len(matrix.shape) == 3]
        num_copied = sum(matrix.size for matrix in self._matrices) - sum(matrix.size for matrix in packed)
        copied = self._short * num_copied if self._is_nf4 or self._lora_rank else 0
        if self._sharding == "parameters":
            copied = self._unsharded_bytes - round(self._count_saved_bytes(packed))
        num_layers = sum(attends for attends, *_ in self._kinds.values())
        tokens = min(pass_tokens(self._sizes, self._short), rows * setup.max_tokens)
        step = step_bytes(
            self._sizes, self._short, num_tokens=tokens, num_rows=rows, seq_len=setup.text_tokens
        )
        states = rows * state_bytes(self._sizes, setup.text_tokens)
        return {
            "whole weights": copied,
            "KV cache": setup.cache_tokens * num_layers * self._key_bytes() + states,
            "one block": step + (self._largest_matrix_bytes if packed else 0),
        }
