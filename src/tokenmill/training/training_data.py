"""Open and check the token shards of a pretraining job, and build the data loader over them.

The training loop and trial runs create a ``TrainingData`` before the model, because the shards and the input
``checkpoint`` determine the model's vocabulary. ``TrainingData`` also saves and restores the position in each
source of the mixture, so that a resumed or branched run continues with unread text.
"""

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.config.values import plain
from tokenmill.errors import InputError
from tokenmill.models.continued import changed_model, refuse_other_tokenizer
from tokenmill.models.presets import preset
from tokenmill.parallel.collectives import Group, gather_objects
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.storage.names import FileRange
from tokenmill.tokens.block_packing import is_large
from tokenmill.tokens.ranges import NUM_READERS
from tokenmill.tokens.shards import TokenShard, TokenSource, check_tokenizer, open_shards, read_footers
from tokenmill.training.bigram_init import Bigrams, load_bigrams
from tokenmill.training.checkpointing.checkpointer import RunIdentity
from tokenmill.training.checkpointing.previous_run import find_previous_run
from tokenmill.training.checkpointing.resumed import open_resumed
from tokenmill.training.checkpointing.start_model import StartModel, find_start_model
from tokenmill.training.learner import Learner
from tokenmill.training.loader import Loader
from tokenmill.training.parallel_config import check
from tokenmill.training.samples.positions import (
    SOURCE_DIGESTS,
    SOURCE_OFFSETS,
    SOURCE_TOKENS,
    build_mixture,
    describe_new_order,
    describe_unused_blocks,
    digest_source,
    find_offsets,
    find_order,
    find_shuffle_len,
)
from tokenmill.training.schedules.microbatches import count_passes
from tokenmill.training.schedules.mixture import mixture_stages
from tokenmill.training.streams import IN_BLOCKS, ShortStream, Stream, TokenStream, build_stream
from tokenmill.training.trainer_config import TrainerConfig

_MIN_SHARED_SHARDS = 64
"""With at least this many remote shards, the ranks split the work of reading the shards' footers."""
_BIGRAM_WINDOW = 16_384
"""Tokens per window of the text that is sampled for the bigram counts."""
_MAX_BIGRAM_TOKENS = 25_000_000


def shared_shards(config: TrainerConfig, task: Task) -> list[str]:
    """Return the URLs of the remote shards whose footers the ranks should read together.

    The list is empty if there is one rank or there are few such shards. Each rank then reads all footers
    itself.
    """
    pieces = [piece for name in (*config.mixture, config.heldout_input) for piece in task.inputs(name)]
    urls = [piece.url for piece in pieces if not storage.is_local(piece.url)]
    return urls if task.world_size > 1 and len(urls) >= _MIN_SHARED_SHARDS else []


def gather_footers(urls: Sequence[str], everyone: Group) -> dict[str, FileRange]:
    """Read the footers of shards with one request per shard, and return all of them on every rank."""
    shares = gather_objects(read_footers(urls[everyone.rank :: everyone.size]), everyone)
    return {url: footer for share in shares for url, footer in share.items()}


class TrainingData:
    """The opened training and held-out data of one rank. All shards must use the model's tokenizer.

    Args:
        config: the training options.
        task: one rank of the gang.
        opener: takes the name of an input and its files, and returns their sources of token ids, in order.

    Raises:
        InputError: an input has no files, or too few tokens.
        ConfigError: shards were made with another tokenizer.

    Attributes:
        loader: loads batches of the mixture.
        heldout: the held-out text, which is empty if the job has none.
        model: the model of the input ``checkpoint``, with the config's changes. Without that input it is
            the config's model, with the vocabulary size of the shards unless the config sets one.
        model_changes: a sentence on the model options that differ from the checkpoint's, or "" if none does.
        has_new_tokens: whether the checkpoint has added tokens that have never been trained on.
    """

    def __init__(
        self,
        config: TrainerConfig,
        task: Task,
        opener: Callable[[str, Sequence[Piece]], Sequence[TokenSource]],
    ) -> None:
        self._config = config
        self._log = task.log
        self._in_blocks = True  # new runs pack large inputs in blocks; see `_follow_packing`
        self._open: Callable[[str], Sequence[TokenSource]] = lambda name: opener(name, task.inputs(name))

        # Open the shards, and check that their tokenizer fits the model's vocabulary.
        _check_inputs(config, task)
        self._sources = {name: self._open(name) for name in config.mixture}
        self._heldout = self._open(config.heldout_input)
        shards = [shard for files in (*self._sources.values(), self._heldout) for shard in files]
        vocab_size = config.model.vocab_size if config.model else config.vocab_size
        start_model = find_start_model(config, task)
        vocab_size = start_model.model.vocab_size if start_model else vocab_size
        # A model may have more rows than its own tokenizer has ids, as Qwen has.
        has_same_tokenizer = (
            start_model is not None and start_model.tokenizer_sha256 == shards[0].tokenizer_sha256
        )
        is_padded = (has_same_tokenizer or config.pad_vocab) and vocab_size > shards[0].vocab_size
        check_tokenizer(shards, vocab_size=0 if is_padded else vocab_size)
        if start_model and not (has_same_tokenizer or config.allow_other_tokenizer):
            _check_start_tokenizer(config, start_model.tokenizer_sha256, shards[0])

        # Build the loader and the held-out stream.
        is_remote = not all(storage.is_local(shard.url) for shard in shards)
        self.loader = Loader(
            self._build_streams(),
            weights=config.mixture,
            seed=config.seed,
            num_workers=max(config.num_workers, NUM_READERS if is_remote else 0),
            seq_len=config.seq_len,
            mask_documents=config.mask_documents,
            order=find_order(vars(config)),
        )
        self._earlier_tokens: Mapping[str, int] = {}  # the size of each source according to the checkpoint
        self._earlier_digests: Mapping[str, list[str]] = {}
        if warning := describe_unused_blocks(vars(config), f"jobs.{task.job.name}.config"):
            task.log.warning("%s", warning)
        self.heldout = self._build_heldout_stream(self._heldout)

        # Take the model from the input `checkpoint`, or else from the config.
        if start_model:
            self.model = start_model.model
        else:
            configured_model = config.model or preset(config.preset, vocab_size or shards[0].vocab_size)
            self.model = changed_model(configured_model, plain(config))
        self.model_changes = start_model.changes if start_model else ""
        self.has_new_tokens = start_model is not None and start_model.has_new_tokens
        self._context_len = (
            start_model.context_len if start_model and start_model.context_len > config.seq_len else 0
        )
        config.check_bigram_init(self.model)
        config.check_mtp(self.model)
        self._tokenizer_sha256 = shards[0].tokenizer_sha256
        if start_model and start_model.unbalanced and self._has_begun_with(start_model.unbalanced, task):
            self.model = start_model.unbalanced.model
            self.model_changes = start_model.unbalanced.changes

    def _has_begun_with(self, start_model: StartModel, task: Task) -> bool:
        """Return whether the job continues a training, from another folder, that has this model."""
        identity = replace(self.identity(self._config), model=plain(start_model.model))
        if resumed := open_resumed(task):
            return not identity.differences(resumed.state, with_config=False)
        previous = find_previous_run(task, identity)
        return previous is not None and not previous.obstacle

    @functools.cached_property
    def _digests(self) -> dict[str, list[str]]:
        return {name: digest_source(shards) for name, shards in self._sources.items()}

    def identify_sources(self) -> dict[str, list[str]]:
        """Return the counter ``SOURCE_DIGESTS``, by which a later stage notices other files."""
        return {**self._earlier_digests, **self._digests}

    @property
    def source_tokens(self) -> dict[str, int]:
        """Number of tokens in each source of the mixture."""
        return {name: sum(shard.num_tokens for shard in shards) for name, shards in self._sources.items()}

    def describe_sources(self) -> dict[str, str]:
        """Return the size of each source, by which a resumed job notices other data."""
        return {name: f"{num_tokens:,} tokens" for name, num_tokens in self.source_tokens.items()}

    def heldout_of(self, name: str) -> Stream:
        """Open the input ``name`` as held-out text. Raises ConfigError if it uses another tokenizer."""
        shards = self._open(name)
        check_tokenizer(shards, tokenizer_sha256=self._tokenizer_sha256)
        return self._build_heldout_stream(shards)

    def initialise(self, learner: Learner, before_bigrams: Callable[[], None] = lambda: None) -> None:
        """Initialise a learner's weights for training from scratch.

        If the config asks for a bigram initialisation, ``before_bigrams`` is called between the random
        initialisation and the bigram one.
        """
        config = self._config
        learner.model.initialise(config.seed)
        if config.bigram_init_steps:
            learner.optimizer.refresh()
            before_bigrams()
            load_bigrams(self._bigrams, learner, num_steps=config.bigram_init_steps, seed=config.seed)
        learner.optimizer.refresh()

    def _bigrams(self) -> Bigrams:
        """Count bigrams in evenly spaced windows of each source.

        Each source is weighted by its initial share of the mixture, regardless of its size.
        """
        config = self._config
        shares = mixture_stages(config.mixture, seq_len=config.seq_len)[0][1]
        windows = []
        weights = []  # for each window: its source's share, and the tokens counted from that source
        num_counted = 0
        for name, shards in self._sources.items():
            window_tokens = min(sum(shard.num_tokens for shard in shards), _BIGRAM_WINDOW + 1)
            stream = TokenStream(shards, seq_len=window_tokens - 1)
            share = shares[name] / sum(shares.values())
            num_windows = min(len(stream), math.ceil(_MAX_BIGRAM_TOKENS * share / _BIGRAM_WINDOW))
            windows += [(stream, index * len(stream) // num_windows) for index in range(num_windows)]
            weights += [(share, num_windows * (window_tokens - 1))] * num_windows
            num_counted += num_windows * (window_tokens - 1)
        return Bigrams(
            (stream.window(index) for stream, index in windows),
            self.model.vocab_size,
            [share * num_counted / size for share, size in weights],
        )

    def identity(self, config: TrainerConfig) -> RunIdentity:
        """Return the model, options and tokenizer that identify the checkpoints of this run."""
        return RunIdentity(
            model=plain(self.model),
            config=config.learned(),
            tokenizer_sha256=self._tokenizer_sha256,
            context_len=self._context_len,
        )

    def counters(self) -> dict[str, Any]:
        """Return the state of the data order for a checkpoint. ``follow`` restores it."""
        counters: dict[str, Any] = {IN_BLOCKS: self._in_blocks} if self._config.packing == "best_fit" else {}
        if self.loader.offsets:
            counters[SOURCE_OFFSETS] = dict(self.loader.offsets)
        if find_shuffle_len(vars(self._config)):
            counters[SOURCE_TOKENS] = {**self._earlier_tokens, **self.source_tokens}
        return counters

    def follow(self, state: State) -> None:
        """Restore the sample order of the run that wrote a checkpoint."""
        self._follow_packing(state)
        self.loader.set_offsets(state.extra["counters"].get(SOURCE_OFFSETS, {}))
        self._earlier_tokens = state.extra["counters"].get(SOURCE_TOKENS, {})
        self._earlier_digests = state.extra["counters"].get(SOURCE_DIGESTS, {})

    def branch(self, state: State, first_sample: int) -> None:
        """Continue each source where another run's checkpoint left off, using this run's mixture shares."""
        options = vars(self._config)
        self._follow_packing(state)
        self._earlier_tokens = state.extra["counters"].get(SOURCE_TOKENS, {})
        self._earlier_digests = state.extra["counters"].get(SOURCE_DIGESTS, {})
        replaced = [
            name
            for name, digests in self._digests.items()
            if set(digests).isdisjoint(self._earlier_digests.get(name, digests))
        ]
        for name, size in self.source_tokens.items():
            if name in replaced:
                self._log.info("the source %s has other files now, so it starts at its first sample", name)
            elif self._earlier_tokens.get(name, size) != size:
                # The source keeps its position, since a slightly different size gives nearly the same order.
                message = "the source %s had %d tokens and now has %d, so text may be repeated or skipped"
                self._log.warning(message, name, self._earlier_tokens[name], size)
        self.loader.set_offsets(find_offsets(state, options, first_sample, replaced))
        positions = build_mixture(options, self.counters()).counts(first_sample)
        listed = ", ".join(f"{name} {positions[name]}" for name in self._sources)
        self._log.info("sequences already read from each source before this stage: %s", listed)
        if warning := describe_new_order(state.extra["config"], options):
            self._log.warning("%s", warning)

    def branch_from_weights(self, state: State) -> None:
        """Continue the sources where a checkpoint left off, although only its weights are loaded.

        This applies only if ``shuffle_len`` is used. If the checkpoint has no positions or another sample
        order, that is logged and the sources start from their beginning.
        """
        options = vars(self._config)
        if not (find_shuffle_len(options) or find_shuffle_len(state.extra.get("config", {}))):
            return
        if "mixture" not in state.extra.get("config", {}) or "counters" not in state.extra:
            self._log.info("the checkpoint has no saved data positions, so each source starts over")
        elif warning := describe_new_order(state.extra["config"], options):
            self._log.warning("%s", warning)
        else:
            self.branch(state, 0)

    def _follow_packing(self, state: State) -> None:
        """Pack whole shards if the checkpoint's run did so with ``best_fit``."""
        packings = {self._config.packing, state.extra.get("config", {}).get("packing")}
        if packings != {"best_fit"} or state.extra["counters"].get(IN_BLOCKS) or not self._in_blocks:
            return
        self._in_blocks = False
        if any(is_large(files, self._config.seq_len) for files in (*self._sources.values(), self._heldout)):
            self._log.info("packing all shards whole, to keep the sample order of the checkpoint")
            self.loader.use(self._build_streams())
            self.heldout = self._build_heldout_stream(self._heldout)

    def _build_streams(self) -> dict[str, Stream]:
        return {name: self._build_stream(shards) for name, shards in self._sources.items()}

    def _build_stream(self, shards: Sequence[TokenSource]) -> Stream:
        return build_stream(shards, vars(self._config), in_blocks=self._in_blocks)

    def _build_heldout_stream(self, shards: Sequence[TokenSource]) -> Stream:
        """Return a stream over held-out shards, padded to one sequence if the text is shorter than that."""
        config = self._config
        stream = self._build_stream(shards)
        if len(stream) or stream.num_tokens < 2:
            return stream
        # Files that are each shorter than a chunk may fill sequences together.
        stream_class = TokenStream if stream.num_tokens > config.seq_len else ShortStream
        return stream_class(shards, seq_len=config.seq_len, mask_document_starts=config.mask_document_starts)


def open_data(
    config: TrainerConfig, task: Task, opener: Callable[[str, Sequence[Piece]], Sequence[TokenSource]]
) -> TrainingData:
    """Open the data, which determines the model, and check that model against the parallel layout."""
    data = TrainingData(config, task, opener)
    dp = config.parallel.mesh(task.world_size).dp
    counts = {
        count_passes(config.parallel, stage.batch_size, config.microbatch_size, dp=dp)
        for stage in config.batches.stages
    }
    check(config.parallel, data.model, seq_len=config.seq_len, num_microbatches=sorted(counts))
    return data


def _check_start_tokenizer(config: TrainerConfig, start_sha256: str, shard: TokenSource) -> None:
    """Refuse a shard whose tokenizer differs from the checkpoint's, unless either is unknown."""
    # With ``start: state``, the checkpointer compares the tokenizers.
    if config.start == "weights" and start_sha256 and shard.tokenizer_sha256:
        expected, got = (f"tokenizer {sha256[:12]}" for sha256 in (start_sha256, shard.tokenizer_sha256))
        raise refuse_other_tokenizer(shard.url, expected, got, "jobs.JOB.config")


def _check_inputs(config: TrainerConfig, task: Task) -> None:
    """Raise InputError if a source of the mixture has no files."""
    present = sorted(name for name, pieces in task.shard.inputs.items() if pieces)
    for name in config.mixture:
        if not task.inputs(name):
            raise InputError(
                "an input of the mixture has no files",
                where=name,
                got=f"inputs with files: {', '.join(present) or 'none'}",
                fix='name an input that has files: --set "jobs.JOB.config.mixture={NAME: 1}"',
            )


def open_pieces(
    name: str, pieces: Sequence[Piece], *, footers: Mapping[str, FileRange] | None = None
) -> list[TokenShard]:
    """Open the token shards of an input. ``footers`` is passed on to ``open_shards``."""
    return open_shards([piece.url for piece in pieces], footers=footers)
