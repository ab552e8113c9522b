"""Draft with a model's own layers of multi-token prediction (MTP), as in DeepSeek-V3 (arXiv:2412.19437, 2.2).

    tokens          t0   t1   t2   t3                 the model has sampled t3 from its hidden state h2
    the model       h0   h1   h2
    the MTP layer   h0   h1   h2   m2   m3            reads a hidden state …
                    t1   t2   t3   a    b             … with the token that follows it,
    its states      m0   m1   m2   m3   m4
    draft tokens              a    b    c             and predicts the token after that

Each further MTP layer reads the states of the layer before it at the same positions, as in training, and
gives one more draft token. The last layer then continues from its own states, as drawn above.

Draft tokens are greedy even if the request samples. The model samples as usual and accepts a draft token that
matches, so a seed gives the same output as without a draft.
"""

import functools
import weakref
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from tokenmill.errors import ConfigError
from tokenmill.executors.references.adapter_names import find_base, is_adapter
from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.batching import ScheduledSequence, check_speculation
from tokenmill.inference.generation.paged_cache import PagedSpan
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput, SequenceOutput
from tokenmill.inference.generation.pages import find_slots
from tokenmill.inference.generation.sequences import SequenceState
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.inference.speculative.catching_up import CacheGaps, forward_in_passes
from tokenmill.inference.speculative.mtp_decoder import MtpInput, build_engines
from tokenmill.inference.speculative.speculation import DraftTokens
from tokenmill.inference.stored_weights import (
    StoredTensors,
    checkpoint_tensors,
    load_mtp_layers,
    whole_tensors,
)
from tokenmill.inference.uploads import upload
from tokenmill.models.carried import count_mtp_layers
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.models.huggingface.convert import HfModel
from tokenmill.models.mtp import MTPLayer
from tokenmill.models.mtp_weights import read_folder_mtp, with_mtp


class _Proposal(NamedTuple):
    """A sequence's length at its last draft, and the number of draft tokens that it got."""

    num_tokens: int
    num_drafted: int


def load_mtp_draft(url: str, engine: EngineLike, num_tokens: int) -> "MtpDraft":
    """Load the MTP layers of the model at ``url``, whose other weights ``engine`` holds.

    The layers are sharded and quantized as the engine's model is. An adapter uses those of its base model.

    Raises:
        ConfigError: the model has no MTP layers, or cannot draft with them.
        FormatError: the MTP tensors are damaged or do not fit the model.
    """
    check_mtp_target(engine)
    num_layers, tensors = _open_layers(url) if url else (0, ())
    if not num_layers:
        raise ConfigError(
            "the model has no layers for multi-token prediction (MTP) to draft with",
            where="--draft mtp",
            expected="a checkpoint or a Hugging Face folder with MTP layers",
            got=url or "a model that was not loaded from files",
            fix="train the model with --mtp-depth 1, or use --draft ngram; "
            "if the model was imported without its MTP layers, import it again",
        )
    layers = load_mtp_layers(engine.model, min(num_layers, num_tokens), tensors, engine.config.weights)
    return MtpDraft(engine, layers, num_tokens)


def _open_layers(url: str) -> tuple[int, StoredTensors]:
    """Return the number of a stored model's MTP layers, and readers that include their tensors."""
    source = (
        resolve_model(find_base(url, url).model) if is_adapter(url) else ResolvedModel(place=url, url=url)
    )
    if source.state is not None and count_mtp_layers(source.state):
        return count_mtp_layers(source.state), checkpoint_tensors(with_mtp(open_folder(source.url)))
    if source.stored.kind == "huggingface":
        folder = HfModel(source.url, source.implementation)
        carried, _ = folder.find_carried()
        if carried.num_mtp_layers:
            return carried.num_mtp_layers, whole_tensors(read_folder_mtp(folder)[1])
    return 0, ()


def check_mtp_target(engine: EngineLike) -> None:
    """Raise ConfigError if a model cannot draft with MTP layers, even if it has them."""
    check_speculation(engine)
    if engine.model.config.is_whole:
        raise ConfigError(
            "only tokenmill's own decoder can draft with MTP layers",
            where="--draft mtp",
            got="a model that transformers or a custom module runs",
            fix="load the model without #implementation=transformers, or use --draft ngram",
        )
    if engine.model.layout.pp.size > 1:
        raise ConfigError(
            "drafting with MTP layers does not work with pipeline parallelism",
            where="--draft mtp",
            fix="shard the model with tensor parallelism only",
        )


class MtpDraft:
    """A proposer of up to ``num_tokens`` draft tokens from a model's MTP layers.

    Each layer gives one draft token. Beyond that, a sequence gets one more draft token than were accepted in
    its previous step, so that few passes are spent on a text that is hard to draft.

    Raises:
        ConfigError: as ``check_mtp_target``.
    """

    def __init__(self, engine: EngineLike, layers: Sequence[MTPLayer], num_tokens: int) -> None:
        check_mtp_target(engine)
        self.num_tokens = num_tokens
        self.engines = build_engines(engine, layers[:num_tokens])
        self.lookahead = len(self.engines)
        self.state_bytes = len(self.engines) * engine.model.config.hidden_size * engine.stage.dtype.itemsize
        self._models: list[PagedModel] = []
        self._gaps = CacheGaps()
        self._proposals = weakref.WeakKeyDictionary[SequenceState, _Proposal]()

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Allocate each layer's KV cache, and the hidden states that it reads."""
        self.close()
        for engine in self.engines:
            engine.input.allocate(num_pages, engine.stage)
        # Each layer but the last passes its states on to the next layer.
        observers = [*(functools.partial(_store, engine.input) for engine in self.engines[1:]), None]
        self._models = [
            PagedModel(engine, num_pages, observe=observe)
            for engine, observe in zip(self.engines, observers, strict=True)
        ]
        self._gaps = CacheGaps()

    def close(self) -> None:
        """Free the KV caches and the hidden states."""
        for model in self._models:
            model.close()
        for engine in self.engines:
            engine.input.allocate(0, engine.stage)

    def observe(self, spans: Sequence[PagedSpan], states_th: Tensor) -> None:
        """Store the hidden states of a pass of the target. The layers read them when they next draft."""
        _store(self.engines[0].input, spans, states_th)
        for span in spans:
            self._gaps.add(span.pages, span.start, span.end)

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        """Propose draft tokens for each sequence whose last hidden state the target has computed."""
        counts = {
            entry.text: self._choose_count(entry)
            for entry in planned
            if entry.num_guesses and entry.text.num_left == 1 and entry.text.num_read
        }
        drafts = self._draft(counts) if counts else {}
        for sequence, count in counts.items():
            self._proposals[sequence] = _Proposal(sequence.num_tokens, count)
        return [DraftTokens(ids=tuple(drafts.get(entry.text, ())[: entry.num_guesses])) for entry in planned]

    def _choose_count(self, planned: ScheduledSequence) -> int:
        """Choose the number of a sequence's draft tokens, from the success of its previous draft."""
        count = 0
        if previous := self._proposals.get(planned.text):
            num_accepted = planned.text.num_tokens - previous.num_tokens - 1
            count = min(num_accepted, previous.num_drafted) + 1  # a pause adds tokens that were not drafted
        return min(max(count, len(self.engines)), planned.num_guesses)

    def _draft(self, counts: dict[SequenceState, int]) -> dict[SequenceState, list[int]]:
        """Return the draft tokens of each sequence: one from each layer, and more up to its count."""
        drafts = {sequence: list[int]() for sequence in counts}
        # 1. Run each layer on all positions that it has not seen, up to the target's last hidden state.
        with self._gaps.filling():
            starts = {
                sequence: self._gaps.claim(sequence.pages, sequence.num_read - 1, sequence.num_read)
                for sequence in counts
            }
            for depth, model in enumerate(self._models):
                inputs = [
                    self._build_input(depth, sequence, start, drafts[sequence])
                    for sequence, start in starts.items()
                ]
                output = forward_in_passes(model, inputs)
                _append_greedy(output, [*drafts.values()])
        # The deeper layers have read draft tokens at their last positions, and must compute those again.
        for sequence in counts:
            first_unsure = max(sequence.num_tokens - len(self.engines), 0)
            self._gaps.add(sequence.pages, first_unsure, sequence.num_read)

        # 2. Continue with the last layer, from its own states. The target will overwrite these positions.
        last_input = self.engines[-1].input
        sequences = [*counts]
        for offset in range(max(counts.values()) - len(self.engines)):
            rows = [row for row, sequence in enumerate(sequences) if len(drafts[sequence]) < counts[sequence]]
            states_rh = output.states
            if len(rows) < len(sequences):
                states_rh = states_rh.index_select(0, upload([rows], states_rh.device)[0])
                sequences = [sequences[row] for row in rows]
            inputs = []
            all_slots = []
            for sequence in sequences:
                start = sequence.num_read + offset
                slots = find_slots(sequence.pages, start, start + 1)
                inputs.append(
                    _sequence_input(sequence, start, last_input.encode(slots, drafts[sequence][-1:]))
                )
                all_slots += slots
            last_input.store(all_slots, states_rh)
            output = self._models[-1].forward(inputs)
            _append_greedy(output, [drafts[sequence] for sequence in sequences])
        return drafts

    def _build_input(
        self, depth: int, sequence: SequenceState, start: int, drafted: Sequence[int]
    ) -> SequenceInput:
        """Build a layer's input from ``start`` on. ``drafted`` holds the tokens of the layers before it."""
        slots = find_slots(sequence.pages, start, sequence.num_read)
        next_tokens = [*sequence.part(start + 1, sequence.num_tokens), *drafted][depth:]
        return _sequence_input(sequence, start, self.engines[depth].input.encode(slots, next_tokens))


def _sequence_input(sequence: SequenceState, start: int, ids: Sequence[int]) -> SequenceInput:
    return SequenceInput(
        pages=sequence.pages, start=start, ids=ids, num_scored=1, text_len=sequence.num_tokens
    )


def _store(layer_input: MtpInput, spans: Sequence[PagedSpan], states_th: Tensor) -> None:
    """Store the hidden states of a pass for the layer that reads them."""
    slots = [slot for span in spans for slot in find_slots(span.pages, span.start, span.end)]
    layer_input.store(slots, states_th)


def _append_greedy(output: SequenceOutput, drafts: Sequence[list[int]]) -> None:
    """Append the greedy token of each row of logits to its draft. Logits that are not finite do no harm."""
    # On a CPU, NumPy is faster for so few rows, and does not wake torch's other threads.
    logits_rv = output.logits.numpy() if output.logits.is_cpu else output.logits
    for draft, token in zip(drafts, logits_rv.argmax(1).tolist(), strict=True):
        draft.append(token)
