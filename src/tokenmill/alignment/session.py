"""Set up one rank of an alignment job: its process groups, tokenizer, models and examples.

Each alignment job that runs a model starts with ``open_session``. On GPUs this also plans the memory (the
*fit*), which chooses the microbatch size and parallelism options that the config leaves open. On CPUs it
chooses only the microbatch size, and recomputation if long rows need it.
"""

import contextlib
import datetime
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch

from tokenmill import storage
from tokenmill.alignment.configs import ModelOptions, SamplingOptions, check_cut_prompts
from tokenmill.alignment.cpu_microbatch import choose_cpu_microbatch, gather_limit_bytes
from tokenmill.alignment.examples import Examples, Kind, max_tokens_of, read_origin
from tokenmill.alignment.first_step import open_checks
from tokenmill.alignment.lora import with_default_layers
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.new_tokens import check_new_rows
from tokenmill.alignment.planning.fit import Fit, choose, fit_long_rows, refusal, setup_of
from tokenmill.alignment.planning.memory import Setup
from tokenmill.alignment.preparing.lengths import RowLengths
from tokenmill.alignment.weights import SCORE, Role
from tokenmill.errors import IdentityError, InputError
from tokenmill.evaluation.grading.sandbox_warnings import report_isolations
from tokenmill.kernels.checking.fast_paths import job_scope
from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.continued import describe_new_mtp
from tokenmill.models.cpu_threads import count_job_threads
from tokenmill.models.mtp_start import with_mtp_depth
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.rounded_buffers import TRAINING_REMEDY, check_stored_buffers
from tokenmill.parallel.collectives import World, gather_objects
from tokenmill.parallel.devices import choose_dtype, dtype_name, log_device
from tokenmill.parallel.gpu_check import choose_task_device
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, NEW_TOKENS_KEY, State
from tokenmill.run_folder.jobs.job import Piece, Task, TaskStopped
from tokenmill.tokens.chat.begun import asks_for_date, with_run_date
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.new_tokens import ADD_TOKENS_FIX
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.resumed import open_resumed, read_own_state
from tokenmill.training.checkpointing.tokenizer_files import find_tokenizer_files
from tokenmill.training.compute_settings import compute_settings
from tokenmill.training.first_step.job import JobCheck
from tokenmill.training.gang import connect
from tokenmill.training.planning.job_start import GpuLimits, gather_gpu_limits, record_options
from tokenmill.training.planning.out_of_memory import MemoryChoice, guarding_memory
from tokenmill.training.torch_setup import allow_varying_sizes

T = TypeVar("T")


@dataclass(frozen=True)
class Session:
    """One rank's view of a running alignment job."""

    options: ModelOptions
    """The job's options, with the dtype and the options that depend on memory resolved."""
    task: Task
    world: World
    tokenizer: Tokenizer
    fit: Fit | None = None
    """The GPU memory plan, or None on a CPU."""
    checks: JobCheck | None = None
    """The first-step checks of the job's models, or None if no check is due."""
    has_cpu_plan: bool = False
    """True if ``microbatch_tokens`` was chosen for the memory of CPUs."""

    @functools.cached_property
    def tokenizer_files(self) -> dict[str, bytes]:
        """The tokenizer files that are saved with checkpoints. Only rank 0 has them."""
        return find_tokenizer_files(self.task, self.tokenizer.sha256)

    def read_start(self) -> State | None:
        """Return the state of the checkpoint that this attempt will load, or None if it starts at step 1."""

        def read() -> State | None:
            if saved_state := read_own_state(self.task):
                return saved_state
            resumed = open_resumed(self.task)
            # Only the checkpoint of a fine-tuning job has the counter "updaters", and can be continued.
            return resumed.state if resumed and "updaters" in resumed.state.extra["counters"] else None

        return self.on_first(read)

    def examples(self, split: str, *kinds: Kind, is_collective: bool = False) -> Examples:
        """Open one split of the job's ``examples`` input.

        With ``is_collective``, all ranks must call this, and each reads only its share of the bytes. Raises
        ``ConfigError`` if the job cannot use truncated prompts, and the errors of ``Examples``.
        """
        pieces = self.task.inputs("examples")
        if not is_collective:
            examples = Examples(pieces, split, kinds, self.tokenizer.sha256)
        else:
            examples = Examples(pieces, split, kinds, self.tokenizer.sha256, map_blocks=self._map_together)
        if "max_prompt_tokens" in examples.origin:
            check_cut_prompts(self.options, self.task.job.name)
        return examples

    def _map_together(self, read: Callable[[T], bytes], blocks: Sequence[T]) -> Iterator[bytes]:
        """Yield ``read(block)`` for every block on all ranks. In each round, every rank reads one block."""
        everyone = self.world.everyone
        for start in range(0, len(blocks), everyone.size):
            round_blocks = blocks[start : start + everyone.size]
            if len(round_blocks) == 1:  # all ranks read it, since the others would only wait for one reader
                yield read(round_blocks[0])
                continue
            local_result = read(round_blocks[everyone.rank]) if everyone.rank < len(round_blocks) else None
            yield from gather_objects(local_result, everyone)[: len(round_blocks)]

    def model(self, role: Role, name: str = "checkpoint", pieces: Sequence[Piece] = ()) -> ExampleModel:
        """Load the model of the input ``name``, or from ``pieces`` if they are given.

        Raises:
            IdentityError: the model has another tokenizer than the job.
            InputError: a language model was given in place of a reward model, or the other way round.
        """
        stored = tensor_files.open_pieces(pieces or self.task.inputs(name))
        source = with_mtp_depth(stored, role.mtp_depth, seed=self.options.seed)
        if new_layers := describe_new_mtp(count_mtp_layers(stored.state), role.mtp_depth):
            self.task.log.warning("%s", new_layers)
        sha256 = source.state.extra.get("tokenizer_sha256", self.tokenizer.sha256)
        vocab_size = source.state.model["vocab_size"]
        has_same_tokenizer = sha256 == self.tokenizer.sha256
        # A teacher reads only ids, so the same vocabulary is enough.
        if name == "teacher" and not has_same_tokenizer:
            has_same_tokenizer = (
                source.state.extra.get("vocabulary_sha256") == self.tokenizer.vocabulary_sha256
            )
        if not has_same_tokenizer or vocab_size < self.tokenizer.vocab_size:
            raise IdentityError(
                "the model was made for another tokenizer",
                where=f"input {name}: {source.url}",
                expected=f"{self.tokenizer.vocab_size} ids, sha256 {self.tokenizer.sha256}",
                got=f"{vocab_size} ids, sha256 {sha256}",
                fix="policy, reference and reward model must share a tokenizer: derive them from one model; "
                + ADD_TOKENS_FIX,
            )
        gives_rewards = role.head == "reward" and not role.learns
        is_reward_model = SCORE in source.names
        is_wrong_kind = role.head == "tokens" if is_reward_model else gives_rewards
        if is_wrong_kind:
            raise InputError(
                "the model is of the wrong kind",
                where=f"input {name}: {source.url}",
                expected="a reward model" if gives_rewards else "a language model",
                got="a language model" if gives_rewards else "a reward model",
            )
        if role.lora is not None and NEW_TOKENS_KEY in source.state.extra:
            sizes = TransformerConfig(**source.state.model)
            check_new_rows(sizes, role.lora, job=self.task.job.name, has_head=role.head == "tokens")
        # Do not quantize a frozen reward model, since rounding would change its scores.
        options = replace(self.options, nf4=False) if gives_rewards else self.options
        self.task.report_phase(f"loading the model of the input {name}")
        model = ExampleModel(source, self.world, options, self._with_layers(role, source))
        self.task.report_phase("")
        model.sampler_check.task = self.task
        model.cache_tokens = self.fit.setup.cache_tokens if self.fit else 0
        model.is_capacity_planned |= self.has_cpu_plan
        model.checks = self.checks
        return model

    def _with_layers(self, role: Role, source: tensor_files.Checkpoint) -> Role:
        """Return the role with the model's default LoRA layers filled in.

        The role stays unchanged if the job has already saved adapters on Mamba-2's output layer, which the
        default layers omit.
        """
        if role.lora is None:
            return role
        lora = with_default_layers(role.lora, TransformerConfig(**source.state.model))
        if lora == role.lora or self.on_first(self._has_saved_mamba_output):
            return role
        return replace(role, lora=lora)

    def _has_saved_mamba_output(self) -> bool:
        """Return whether the job has saved adapters on Mamba-2's output layer."""
        urls = [file.url for file in storage.list_files(self.task.progress_url)]
        if not any(url.endswith(f"/{INDEX_NAME}") for url in urls):
            resumed = open_resumed(self.task)
            urls = [resumed.url] if resumed else []
        indices = (storage.read_bytes(url) for url in urls if url.endswith(f"/{INDEX_NAME}"))
        # The text is searched and not parsed, since the restore deals with a damaged index.
        return any(b".mamba.output.lora_" in index for index in indices)

    def stop_requested(self) -> bool:
        """Return True on all ranks if any rank was asked to stop."""
        return any(gather_objects(self.task.stop_requested(), self.world.everyone))

    def on_first(self, function: Callable[[], T]) -> T:
        """Call ``function`` on rank 0, and return its result on all ranks.

        Use this to read files, since nodes may see a new file at different times.
        """
        result: T = gather_objects(None if self.task.rank else function(), self.world.everyone)[0]
        return result

    def once(self, name: str, make: Callable[[], bytes]) -> bytes:
        """Return the result of ``make``, which all ranks call, and cache it for later attempts.

        If an earlier attempt has stored a result under ``name``, ``make`` is not called.

        Raises:
            TaskStopped: the task was asked to stop.
        """
        url = storage.join(self.task.progress_url, "parts", name)
        cached = self.on_first(lambda: storage.read_bytes(url) if storage.exists(url) else None)
        if cached is not None:
            return cached
        if self.stop_requested():
            raise TaskStopped
        data = make()
        if self.task.rank == 0:
            storage.write_atomic(url, data)
        return data


@contextlib.contextmanager
def open_session(options: ModelOptions, task: Task) -> Iterator[Session]:
    """Connect the ranks, and resolve the options that the config leaves to tokenmill, such as the dtype.

    Raises:
        ConfigError: the job does not fit into the memory of its GPUs, or long rows into that of its CPUs.
        InputError: too many rows were longer than the model's context, or a prompt and its answer would be.
        GangError: as ``gang.connect``.
    """
    lengths = RowLengths.read(task.inputs("examples"))
    if lengths:
        lengths.check_dropped()
        # The prompts were kept for the policy's answers, and a comparison cannot choose them again. It is
        # refused only while it samples, if a prompt and its answer exceed the model's learned positions.
        if isinstance(options, SamplingOptions) and task.job.kind.role != "comparison":
            lengths.check_answer_space(options.max_new_tokens)
    mesh = options.parallel.mesh(task.world_size)
    device = choose_task_device(options.device, task)
    dtype = choose_dtype(options.dtype, device)
    if options.dtype == "auto" and dtype == torch.bfloat16:
        _check_buffers(task)
    log_device(task.log, device, dtype, plain=options.plain)
    resolved: dict[str, Any] = {"dtype": dtype_name(dtype)}
    tokenizer = load_dated_tokenizer(task, is_lazy=True)
    num_threads = count_job_threads(task, options.num_threads, device.type, trains=True)
    with (
        compute_settings(device, num_threads=num_threads, products="exact"),
        job_scope(plain=options.plain, triton=options.triton),
        report_isolations(task),
        connect(task, mesh, device, timeout_seconds=options.gang_timeout_seconds) as world,
    ):
        allow_varying_sizes(device)
        gpus = gather_gpu_limits(task, world, wants_triton=options.triton and not options.plain)
        fit: Fit | None = None
        choice: MemoryChoice | None = None
        if gpus is not None:
            fit, choice = _fit(replace(options, **resolved), task, world, gpus)
        if fit is not None:
            task.log.info("%s", fit)
            resolved |= {"microbatch_tokens": fit.setup.microbatch_tokens, "parallel": fit.setup.parallel}
        options = replace(options, **resolved)
        cpu_tokens = 0
        if fit is None and not options.microbatch_tokens:
            build_setup = functools.partial(_build_cpu_setup, options, task, world)
            cpu_tokens = choose_cpu_microbatch(task, world.everyone, build_setup)
            options = replace(options, microbatch_tokens=cpu_tokens)
        if fit is None and lengths and lengths.has_long_rows:
            cpu_fit = fit_long_rows(
                _build_cpu_setup(options, task, world), gather_limit_bytes(task, world.everyone), lengths.kind
            )
            options = replace(options, parallel=cpu_fit.setup.parallel)
        budgeted = fit
        # After running out of memory the budget is lower, and the first-step check must keep to it too.
        if fit is not None and gpus is not None:
            budgeted = replace(fit, limit_bytes=gpus.budget.limit_bytes)
        with guarding_memory(task, device, choice):
            checks = open_checks(options, task, world, budgeted)
            yield Session(options, task, world, tokenizer, fit, checks, has_cpu_plan=cpu_tokens > 0)


def _check_buffers(task: Task) -> None:
    """Refuse to begin in bfloat16 if that would round a buffer of a custom model."""
    pieces = task.inputs("checkpoint")
    if pieces and not (read_own_state(task) or open_resumed(task)):
        check_stored_buffers(tensor_files.open_pieces(pieces).state, TRAINING_REMEDY)


def load_dated_tokenizer(task: Task, *, is_lazy: bool = False) -> Tokenizer:
    """Load the job's tokenizer, set to the chat template date that its examples were made with.

    The date matters because episodes render their prompts again.
    """
    tokenizer = load_tokenizer(task.inputs("tokenizer"), is_lazy=is_lazy)
    date = read_origin(task.inputs("examples")).get("template_date") if asks_for_date(tokenizer) else None
    return with_run_date(tokenizer, task, datetime.datetime.fromisoformat(date) if date else None)


def _fit(options: ModelOptions, task: Task, world: World, gpus: GpuLimits) -> tuple[Fit, MemoryChoice]:
    """Plan the job's memory for the smallest GPU of all ranks.

    Raises:
        ConfigError: the job does not fit that GPU.
    """
    sizes, max_tokens = _read_sizes(options, task, world)
    return fit_job(options, task, gpus, sizes, max_tokens, world.device)


def _build_cpu_setup(options: ModelOptions, task: Task, world: World) -> Setup:
    sizes, max_tokens = _read_sizes(options, task, world)
    return setup_of(options, sizes, max_tokens=max_tokens, world_size=task.world_size, is_gpu=False)


def _read_sizes(options: ModelOptions, task: Task, world: World) -> tuple[dict[str, TransformerConfig], int]:
    """Return the model config of each input, and the maximum tokens of a row. All ranks must call it."""
    input_names = [name for name, pieces in task.shard.inputs.items() if pieces]
    sizes = {
        held.input: TransformerConfig(**tensor_files.open_pieces(task.inputs(held.input)).state.model)
        for held in options.work(input_names).models
    }
    # the ranks share the files, of which there may be thousands
    urls = [piece.url for piece in task.inputs("examples")][task.rank :: task.world_size]
    lengths = gather_objects(max_tokens_of(urls), world.everyone)
    return sizes, max(1, *lengths)


def fit_job(
    options: ModelOptions,
    task: Task,
    gpus: GpuLimits,
    sizes: Mapping[str, TransformerConfig],
    max_tokens: int,
    device: torch.device,
) -> tuple[Fit, MemoryChoice]:
    """Plan the job's GPU memory, given each input's model config and the longest example's tokens.

    Raises:
        ConfigError: the job does not fit into the GPUs.
    """
    requested = setup_of(
        replace(options, triton=gpus.has_triton),
        sizes,
        max_tokens=max_tokens,
        world_size=task.world_size,
        is_gpu=True,
    )
    requested = replace(requested, has_bfloat16=choose_dtype("auto", device) == torch.bfloat16)
    fit = replace(choose(requested, gpus.budget.limit_bytes), limit_bytes=gpus.usable_bytes)
    is_gang = task.job.layout == "gang"
    if not fit.fits:
        raise refusal(requested, fit, is_gang=is_gang)
    if requested.work.num_learnt:  # only a training job resumes from checkpoints
        record_options(task, fit.options())
    return fit, MemoryChoice(
        gpus=gpus,
        plan_peak=lambda limit_bytes: choose(requested, limit_bytes).peak.total,
        find_fix=lambda max_bytes: (
            refusal(requested, replace(fit, limit_bytes=max_bytes), is_gang=is_gang).fix
        ),
    )
