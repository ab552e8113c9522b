"""Choose the fastest settings with which an alignment job fits into the memory of its GPUs or CPUs.

The *open* options are those that the config leaves to this module: ``microbatch_tokens: 0``, and ``auto`` for
``parallel.recompute``, ``parallel.sharding`` and ``offload``. They affect memory and speed, and change
results only by rounding. All combinations are sorted by a rough cost that needs no description of the
hardware, and the first one that fits is taken. ``tokenmill plan`` and the job itself both call ``choose``.
On CPUs, only the microbatch size is chosen, and recomputation if long rows need it.
"""

import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from tokenmill.alignment.configs import ModelOptions, TuningConfig
from tokenmill.alignment.examples import Kind
from tokenmill.alignment.planning.memory import Peak, Setup, layout_of, needed_cache_tokens, peaks_of
from tokenmill.alignment.preparing.lengths import MAX_LENGTH_OPTION, USUAL_TOKENS
from tokenmill.errors import ConfigError
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.training.optimization.table import entry_of
from tokenmill.training.parallel_config import Recompute, ShardingKind
from tokenmill.training.planning.fitting import MAX_SHARE

CPU_MICROBATCH_TOKENS = 256
"""The smallest microbatch that is chosen on a CPU, and the size if none was chosen."""
_LARGER_CPU_MICROBATCH_TOKENS = (1024, 512)
"""Every microbatch reads all weights and adds to all gradients. Larger sizes would save little more."""
CPU_RESERVED_BYTES = 400_000_000
"""Memory of Python and torch, as in the hardware description ``cpu``, which a rank may be unable to parse."""
GPU_MICROBATCH_TOKENS = (8192, 4096, 2048, 1024)
_MIN_SEQUENCES = 16
"""Minimum number of sequences that the KV cache must have room for."""
_MAX_RANKS = 4096
"""Maximum number of ranks that the error for a job that does not fit suggests."""
_RECOMPUTE_COST = {"none": 0.0, "selective": 0.1, "full": 0.33}
"""Time that recomputation adds, as a share: a second forward pass is a third of both passes."""
_FIXED_TOKENS = {"none": 256, "optimizer": 256, "gradients": 512, "parameters": 1024}
"""Fixed cost of a microbatch for each kind of sharding, in tokens: kernel launches and communication."""
_OFFLOAD_COST = 0.5
"""Rough share of time that offloading adds. It is above that of recomputation, which is thus preferred."""


@dataclass(frozen=True, kw_only=True)
class Fit:
    """A job's settings with the ``auto`` memory options resolved, and its predicted memory."""

    setup: Setup
    peaks: Mapping[str, Peak]
    """The peak memory of each phase, by the phase's name."""
    limit_bytes: float

    @property
    def peak(self) -> Peak:
        """The highest peak of all phases."""
        return max(self.peaks.values(), key=lambda peak: peak.total)

    @property
    def fits(self) -> bool:
        """True if the peak is within the limit."""
        return self.peak.total <= self.limit_bytes

    def options(self) -> dict[str, int | str]:
        """Return the values of the memory options that tokenmill can choose, by their dotted config keys."""
        setup = self.setup
        if not (setup.work.num_learnt or setup.work.num_scored):
            return {}
        options: dict[str, int | str] = {"microbatch_tokens": setup.microbatch_tokens}
        if setup.work.num_learnt:
            options["parallel.recompute"] = setup.parallel.recompute_kind
        options["parallel.sharding"] = setup.parallel.sharding_kind
        if any(held.can_offload for held in setup.work.models) or setup.offload:
            options["offload"] = str(setup.offload).lower()
        return options

    def __str__(self) -> str:
        options = ", ".join([self.setup.dtype, *(f"{key}={value}" for key, value in self.options().items())])
        return f"{options}: at most {gib(self.peak.total)} of {gib(max(0, self.limit_bytes))} GiB on a rank"


def gib(num_bytes: float) -> str:
    """Format bytes as GiB, for messages.

    >>> gib(80e9), gib(5e6)
    ('74.5', '0.005')
    """
    return f"{num_bytes / 2**30:,.1f}" if num_bytes >= 2**30 else f"{num_bytes / 2**30:.3f}"


def setup_of(
    config: ModelOptions,
    sizes: Mapping[str, TransformerConfig],
    *,
    max_tokens: int,
    world_size: int,
    is_gpu: bool,
) -> Setup:
    """Build the ``Setup`` that ``choose`` takes. ``sizes`` has the model config of each input."""
    dtype: str = config.dtype
    if dtype == "auto":
        dtype = "bfloat16" if is_gpu else "float32"
    work = config.work(sizes.keys())
    if work.batch_sequences and not work.batch_tokens:
        work = replace(work, batch_tokens=work.batch_sequences * max_tokens)
    if work.batch_tokens:
        count = -(-work.batch_tokens // (work.num_answers * max_tokens))
        work = replace(work, num_learnt=count, num_scored=max(work.num_scored, count))
    return Setup(
        work=work,
        sizes={name: replace(model, num_mtp_layers=work.mtp_depth) for name, model in sizes.items()},
        max_tokens=max_tokens,
        world_size=world_size,
        is_gpu=is_gpu,
        is_fused=is_gpu and config.triton and not config.plain and dtype != "float64",
        is_plain=config.plain,
        is_checked=config.check_first_step and not config.plain,
        dtype=dtype,
        nf4=config.nf4,
        nf4_experts=config.quantizes_experts,
        parallel=config.parallel,
        microbatch_tokens=config.microbatch_tokens,
        optimizer=entry_of(config.optimizer) if isinstance(config, TuningConfig) else "adamw",
    )


def choose(asked: Setup, limit_bytes: float) -> Fit:
    """Choose the fastest microbatch size, recomputation, sharding and offload within ``limit_bytes``.

    Options that the config sets are kept. If nothing fits, the values that need the least memory are chosen.

    Raises:
        ConfigError: the ranks do not fill the device mesh, or a model cannot be sharded that way.
    """
    if not asked.is_gpu and not asked.microbatch_tokens:
        asked = replace(asked, microbatch_tokens=_choose_cpu_tokens(asked, limit_bytes))
    tried = []
    for setup in sorted(_candidates(asked), key=_cost):
        tried.append(Fit(setup=setup, peaks=peaks_of(setup), limit_bytes=limit_bytes))
        if tried[-1].peak.total <= MAX_SHARE * limit_bytes:
            return _with_cache(tried[-1])
    return _with_cache(min(tried, key=lambda fit: fit.peak.total))


def _choose_cpu_tokens(asked: Setup, limit_bytes: float) -> int:
    """Return the largest microbatch size for a CPU with which a full microbatch fits, or else the smallest.

    A row that is longer than a microbatch needs the same memory with every size, and most data has no row of
    the maximum length. So each size is judged with rows that are no longer than the size.
    """
    if asked.parallel.pp > 1:  # the stages of a pipeline wait for each other unless it has many microbatches
        return CPU_MICROBATCH_TOKENS
    work = asked.work
    for size in _LARGER_CPU_MICROBATCH_TOKENS:
        row_tokens = max(1, size // work.num_answers - work.max_new_tokens)
        shortened = replace(asked, microbatch_tokens=size, max_tokens=min(asked.max_tokens, row_tokens))
        peaks = peaks_of(next(_candidates(shortened)))
        peaks.pop("sampling", None)  # sampling has no microbatches
        if all(peak.total <= MAX_SHARE * limit_bytes for peak in peaks.values()):
            return size
    return CPU_MICROBATCH_TOKENS


def _candidates(asked: Setup) -> Iterator[Setup]:
    """Yield a setup for every combination of the ``auto`` options, each with the minimum KV cache."""
    parallel = asked.parallel
    work = asked.work
    recomputes: list[Recompute] = [parallel.recompute_kind]
    shardings: list[ShardingKind] = [parallel.sharding_kind]
    if asked.is_gpu and parallel.recompute == "auto" and work.num_learnt:
        recomputes.append("full")
    is_shardable = parallel.sharding_on(parallel.mesh(asked.world_size)) != "none"
    if asked.is_gpu and parallel.sharding == "auto" and is_shardable:
        shardings += ["gradients", "parameters"]
    cache_tokens = min(needed_cache_tokens(asked), _MIN_SEQUENCES * (asked.text_tokens + PAGE_SIZE))
    for size, recompute, sharding, offload in itertools.product(
        [asked.microbatch_tokens] if asked.microbatch_tokens else GPU_MICROBATCH_TOKENS,
        recomputes,
        dict.fromkeys(shardings),
        work.offloads if asked.is_gpu else work.offloads[:1],
    ):
        chosen = replace(parallel, recompute=recompute, sharding=sharding)
        yield replace(
            asked, microbatch_tokens=size, parallel=chosen, offload=offload, cache_tokens=cache_tokens
        )


def _cost(setup: Setup) -> float:
    """Return the rough time of an update, as a multiple of the time of its matmuls."""
    parallel = setup.parallel
    work = setup.work
    layout = layout_of(setup, setup.sizes[work.models[0].input], work.num_learnt or work.num_scored)
    fixed = _FIXED_TOKENS[parallel.sharding_kind] / layout.seq_len
    bubble = (parallel.pp - 1) / (layout.num_microbatches * parallel.chunks_per_rank)
    passes = (1 + _RECOMPUTE_COST[parallel.recompute_kind] + fixed) * (1 + bubble)
    return passes + _OFFLOAD_COST if setup.offload else passes


def _with_cache(fit: Fit) -> Fit:
    """Let the KV cache grow into the memory that is free while answers are sampled."""
    if "sampling" not in fit.peaks:
        return fit
    setup = fit.setup
    sampling_bytes = fit.peaks["sampling"].total
    # Grow the cache to the size that holds all sequences, or proportionally less if that does not fit.
    extra_tokens = needed_cache_tokens(setup) - setup.cache_tokens
    full_cache = replace(setup, cache_tokens=setup.cache_tokens + extra_tokens)
    extra_bytes = peaks_of(full_cache)["sampling"].total - sampling_bytes
    free_bytes = max(0.0, MAX_SHARE * fit.limit_bytes - sampling_bytes)
    if extra_bytes > free_bytes:
        extra_tokens = int(extra_tokens * free_bytes / extra_bytes)
    setup = replace(setup, cache_tokens=setup.cache_tokens + extra_tokens)
    return replace(fit, setup=setup, peaks=peaks_of(setup))


def fit_long_rows(asked: Setup, limit_bytes: float, kind: Kind) -> Fit:
    """Plan a job on CPUs whose rows have raised ``max_tokens: auto``, with recomputation if they need it.

    If rows of the usual length for ``kind`` exceed the limit too, the long rows are not the cause. The result
    then does not fit, as that of ``choose`` would not.

    Raises:
        ConfigError: the job's memory suffices for rows of the usual length, but not for its longest row.
    """
    fit = choose(asked, limit_bytes)
    if not fit.fits and asked.work.num_learnt and asked.parallel.recompute == "auto":
        fit = choose(replace(fit.setup, parallel=asked.parallel.fully_recomputed()), limit_bytes)
    if fit.fits:
        return fit
    setup = fit.setup
    lengths = [length for length in _list_shorter_lengths(setup) if length >= USUAL_TOKENS[kind]]
    fitting = (length for length in lengths if choose(replace(setup, max_tokens=length), limit_bytes).fits)
    max_tokens = next(fitting, None)
    if max_tokens is None:
        return fit
    needed_bytes = 10**9 * math.ceil((fit.peak.total + CPU_RESERVED_BYTES) / 10**9)
    more_memory = (
        f"raise --mem, if the machine has more: --set jobs.JOB.resources.memory_bytes={needed_bytes:_}"
    )
    shorter_rows = f"leave out the longer rows: {MAX_LENGTH_OPTION}{max_tokens}"
    if setup.parallel.recompute == "full":  # with a typed limit, nothing turns recomputation on
        shorter_rows += " --gradient-checkpointing"
    raise ConfigError(
        "the job's memory does not suffice for its longest row",
        where=f"{fit.peak.phase} on CPUs, rows of up to {setup.text_tokens:,} tokens",
        expected=f"at most {gib(fit.limit_bytes)} GiB on a rank",
        got=f"{gib(fit.peak.total)} GiB",
        fix=f"{more_memory}; or {shorter_rows}",
    )


def refusal(asked: Setup, fit: Fit, *, is_gang: bool, length_option: str = MAX_LENGTH_OPTION) -> ConfigError:
    """Build the error for a job that does not fit, whose fix lists changes that would make it fit.

    Args:
        asked: the job with its options still open.
        fit: the result of ``choose``.
        is_gang: whether the job's tasks already run as the ranks of one distributed job.
        length_option: the text to type before a limit for the rows' length, or empty if there is none.
    """
    fixes = []
    # For each kind of change, suggest the smallest variant that fits.
    for group in _changes(asked, is_gang=is_gang, length_option=length_option):
        for overrides, setup in group:
            try:
                changed_fit = choose(setup, fit.limit_bytes)
            except ConfigError:
                continue
            if changed_fit.peak.total <= MAX_SHARE * fit.limit_bytes:
                flags = " ".join(word if word.startswith("--") else f"--set {word}" for word in overrides)
                fixes.append(f"{flags} ({gib(changed_fit.peak.total)} GiB)")
                break
    parts = sorted(fit.peak.parts.items(), key=lambda item: -item[1])
    return ConfigError(
        "the job does not fit into the memory of its GPUs",
        where=f"{fit.peak.phase} on {asked.world_size} GPUs, rows of up to {asked.text_tokens:,} tokens",
        expected=f"at most {gib(fit.limit_bytes)} GiB on a rank",
        got=f"{gib(fit.peak.total)} GiB: {', '.join(f'{name} {gib(size)}' for name, size in parts[:4])}",
        fix=", or ".join(fixes) or "use a smaller model, or GPUs with more memory",
    )


_Change = tuple[list[str], Setup]
"""A change that may make a job fit: its flags or ``--set`` overrides, and the setup that results."""


def _changes(asked: Setup, *, is_gang: bool, length_option: str) -> Iterator[list[_Change]]:
    """Yield each kind of change that saves memory, as a list of its variants from smallest to largest."""
    prefix = "jobs.JOB.config."
    parallel = asked.parallel
    work = asked.work
    yield [([f"{prefix}microbatch_tokens=0"], replace(asked, microbatch_tokens=0))]
    yield [
        (
            [f"{prefix}parallel.recompute=auto"],
            replace(asked, parallel=replace(parallel, recompute="auto", recompute_layers=0)),
        )
    ]
    if parallel.sharding != "auto":
        yield [
            ([f"{prefix}parallel.sharding=auto"], replace(asked, parallel=replace(parallel, sharding="auto")))
        ]
    if asked.has_bfloat16:
        yield [([f"{prefix}dtype=bfloat16"], replace(asked, dtype="bfloat16"))]
    # More GPUs, doubling each time, and then the same counts with tensor parallelism.
    gang = [] if is_gang else ["jobs.JOB.layout=gang", "jobs.JOB.sharding.count=1"]
    counts = [asked.world_size << n for n in range(1, 13) if asked.world_size << n <= _MAX_RANKS]
    larger = [([*gang, f"jobs.JOB.resources.tasks={n}"], replace(asked, world_size=n)) for n in counts]
    yield larger + [
        ([*overrides, f"{prefix}parallel.tp=8"], replace(setup, parallel=replace(parallel, tp=8)))
        for overrides, setup in [([], asked), *larger]
    ]
    # LoRA, then QLoRA, and then QLoRA that includes the routed experts.
    adapted = asked
    lora = []
    if work.num_learnt and not work.lora_rank and not work.mtp_depth:
        models = tuple(held for held in work.models if not held.can_offload or held.input != "checkpoint")
        adapted = replace(asked, work=replace(work, lora_rank=16, models=models))
        lora = [f"{prefix}lora.rank=16"]
    qlora = [*lora, f"{prefix}nf4=true"]
    quantized = replace(adapted, nf4=True, nf4_experts=asked.nf4_experts or work.lora_experts)
    variants = [(lora, adapted), (qlora, quantized)]
    if work.num_learnt and any(sizes.experts for sizes in asked.sizes.values()):
        with_experts = replace(quantized, nf4_experts=True, work=replace(adapted.work, lora_experts=True))
        variants.append(([*qlora, f"{prefix}lora.experts=true"], with_experts))
    yield variants
    if length_option:
        yield [([f"{length_option}{n}"], replace(asked, max_tokens=n)) for n in _list_shorter_lengths(asked)]


def _list_shorter_lengths(setup: Setup) -> list[int]:
    """Return the powers of two below the limit of the rows, down to 512 tokens."""
    return [1 << n for n in range(20, 8, -1) if 1 << n < setup.max_tokens]
