"""The public function ``tokenmill.load_model``, and the ``Model`` that it returns.

A ``Model`` wraps the inference engine with methods that take and return text. The commands ``generate`` and
``chat`` use it too. There is no background thread for generation: the calling thread advances the continuous
batcher, one step at a time under a lock.
"""

import contextlib
import math
import signal
import threading
import weakref
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any, Self, TypeAlias, TypedDict, Unpack, overload

import torch

from tokenmill.api.arguments import PathLike, build_options, check_keywords
from tokenmill.api.model_options import ModelLoadOptions, TextOptions
from tokenmill.api.objects.arguments import store_model, store_tokenizer
from tokenmill.api.objects.models import is_model
from tokenmill.api.objects.store import open_store
from tokenmill.api.options import output_of_function
from tokenmill.base.system import is_main_thread
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.api.sampling_defaults import read_sampling_defaults
from tokenmill.inference.api.scores import check_scores, score_between_steps
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.detokenise import TextStream
from tokenmill.inference.generation.pages import MAX_ROWS
from tokenmill.inference.generation.sequences import SequenceState
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.pinned_models import PinnedModel, pin_model
from tokenmill.inference.ranks.lockstep import LeadingBatcher
from tokenmill.inference.requests import Ids, ScoreRequest
from tokenmill.inference.trained_prompt import PromptChoice
from tokenmill.tokens.chat.messages import Chat, ChatError, Message
from tokenmill.tokens.chat.parsing import reply_parser
from tokenmill.tokens.prompts import Conversation

_CHANGES_SCORES = ("tokenizer", "dtype", "weights")
"""Loading options that change scores, and that an evaluation of the stored model would not apply."""

_Turns: TypeAlias = Sequence[Mapping[str, Any] | Message]


class LoadKeywords(TypedDict, total=False):
    """Types of the keyword arguments that correspond to the fields of ``ModelLoadOptions``."""

    tokenizer: Any
    device: str
    dtype: str
    weights: str
    tp: int
    compile: bool
    no_cuda_graphs: bool
    no_triton: bool
    plain: bool
    no_check_first_step: bool
    context: int
    cache_tokens: int
    cache_dtype: str
    threads: int
    draft: PathLike
    draft_tokens: int
    draft_quantization: str
    typical_acceptance: bool
    always_draft: bool
    allow_modules: str | Sequence[str]


class TextKeywords(TypedDict, total=False):
    """Types of the keyword arguments that correspond to the fields of ``TextOptions``."""

    max_new_tokens: int
    temperature: float
    top_k: int
    top_p: float
    min_p: float
    repetition_penalty: float
    seed: int
    stop: str | Sequence[str]


class Model:
    """A loaded model that generates, chats and scores text. Create it with ``load_model``.

    Calls from several threads are batched together.

    Attributes:
        name: the last component of the model's path.
        tokenizer: the model's tokenizer.
        engine: the inference engine, whose ``model`` is the torch module.
        trained_prompt: whether conversations get the prompt that the model was fine-tuned with.
    """

    def __init__(
        self,
        loaded: LoadedModel,
        batcher: Batcher,
        resources: contextlib.ExitStack | None = None,
        source: tuple[PinnedModel, ModelLoadOptions] | None = None,
        *,
        trained_prompt: bool = True,
    ) -> None:
        self.name = loaded.name
        self.tokenizer = loaded.tokenizer
        self.engine = loaded.engine
        self.trained_prompt = trained_prompt
        self._loaded = loaded
        self._batcher = batcher
        self._pinned = source[0] if source else None
        self._options = source[1] if source else ModelLoadOptions()
        self._num_threads = torch.get_num_threads()
        self._lock = threading.RLock()
        self._close = weakref.finalize(self, (resources or contextlib.ExitStack()).close)

    def __repr__(self) -> str:
        return f"Model({self.name!r}, {self.engine.model.config.num_parameters:,} parameters)"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def draft_acceptance_rate(self) -> float | None:
        """The share of all draft tokens so far that the model has accepted, or None if there were none."""
        return self._batcher.acceptance_rate

    def close(self) -> None:
        """Free the KV cache and stop the other ranks.

        The weights are freed when the last reference to the model is dropped.
        """
        with self._lock:
            self._close()

    @overload
    def generate(self, prompt: str, **options: Unpack[TextKeywords]) -> str: ...

    @overload
    def generate(self, prompt: list[str] | tuple[str, ...], **options: Unpack[TextKeywords]) -> list[str]: ...

    def generate(self, prompt: str | Sequence[str], **options: Unpack[TextKeywords]) -> str | list[str]:
        """Return the continuation of a text, or of each text in a list.

        Decoding is greedy unless a temperature is given.

        Raises:
            ConfigError: an option is unknown or out of range.
            ContextLengthError: a prompt leaves no room for a new token.
        """
        answers = self.complete(_texts(prompt, "prompt"), _text_options(options, "Model.generate"))
        return answers[0][0] if isinstance(prompt, str) else [text for text, _ in answers]

    def stream(self, prompt: str, **options: Unpack[TextKeywords]) -> Iterator[str]:
        """Yield the continuation of a text in pieces as it is generated.

        The options are as in ``generate``.
        """
        text_options = _text_options(options, "Model.stream")
        [text] = _texts([prompt], "prompt")
        yield from filter(None, self.follow(self.submit(text, text_options), text_options))

    @overload
    def chat(
        self,
        messages: str | _Turns,
        *,
        tools: Sequence[Mapping[str, Any]] = (),
        chat_template_kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[TextKeywords],
    ) -> Message: ...

    @overload
    def chat(
        self,
        messages: list[str] | tuple[str, ...] | Sequence[_Turns],
        *,
        tools: Sequence[Mapping[str, Any]] = (),
        chat_template_kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[TextKeywords],
    ) -> list[Message]: ...

    def chat(
        self,
        messages: str | _Turns | Sequence[str] | Sequence[_Turns],
        *,
        tools: Sequence[Mapping[str, Any]] = (),
        chat_template_kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[TextKeywords],
    ) -> Message | list[Message]:
        """Return the assistant's next message, with ``content``, ``reasoning`` and ``tool_calls``.

        Args:
            messages: a user's text, or a conversation. A conversation is a list of mappings as in OpenAI's
                API, and of messages that this method returned. A list of texts or conversations is answered
                in one batch, with a message for each.
            tools: the functions that the model may call, as in OpenAI's API.
            chat_template_kwargs: options of the chat template, such as ``{"enable_thinking": False}``.
            options: as in ``generate``. The defaults come from the model's ``generation_config.json``.

        Raises:
            ConfigError: the model has no chat template, or an option is invalid.
            InputError: a message is malformed, or a conversation is too long.
        """
        defaults = read_sampling_defaults(self._loaded.generation_config)
        text_options = _text_options(options, "Model.chat").with_defaults(defaults)
        is_batch = _is_batch(messages)
        conversations: Sequence[Any] = messages if is_batch else [messages]
        chats = []
        for index, conversation in enumerate(conversations):
            turns = [Message("user", conversation)] if isinstance(conversation, str) else conversation
            try:
                chats.append(Chat.read(turns, list(tools), chat_template_kwargs, any_role=True))
            except ChatError as error:
                if not is_batch:
                    raise
                where = ", ".join(filter(None, [f"conversation {index}", error.where]))
                details = {"where": where, "expected": error.expected, "got": error.got, "fix": error.fix}
                raise ChatError(error.what, reason=error.reason, **details) from error
        with self._submit_all(chats, text_options) as sequences:
            pairs = zip(sequences, chats, strict=True)
            replies = [self._read_reply(sequence, chat, text_options) for sequence, chat in pairs]
        return replies if is_batch else replies[0]

    def _read_reply(self, sequence: SequenceState, chat: Chat, options: TextOptions) -> Message:
        parser = reply_parser(self.tokenizer, sequence.request.ids, chat.tools)
        for piece in self.follow(sequence, options):
            parser.add(piece)
        parser.finish()
        return parser.reply.message

    @overload
    def score(self, text: str, *, context: str = "") -> float: ...

    @overload
    def score(self, text: list[str] | tuple[str, ...], *, context: str = "") -> list[float]: ...

    def score(self, text: str | Sequence[str], *, context: str = "") -> float | list[float]:
        """Return the log-probability in nats of a text, or of each text in a list, given ``context``.

        Texts are tokenized like the choices of a benchmark. Without a context, a text is scored as the start
        of a document. A text that exceeds the model's context length is scored in sliding windows.

        Raises:
            InputError: a text is empty.
        """
        texts = _texts(text, "text")
        if "" in texts:
            raise InputError("an empty text cannot be scored", where=f"text {texts.index('')}")
        from tokenmill.evaluation.scoring import encode_choices, windows

        pairs = encode_choices(self.tokenizer, _texts([context], "context")[0], texts)
        # The model also reads the last token, which predicts nothing, so a window is one token shorter than
        # the context length.
        scores = [
            math.fsum(self._score_window(*window) for window in windows(*pair, self.engine.seq_len - 1))
            for pair in pairs
        ]
        return scores[0] if isinstance(text, str) else scores

    def _score_window(self, context: Ids, continuation: Ids) -> float:
        request = ScoreRequest(context=context, continuations=(continuation,)).fit(self.engine.seq_len - 1)
        ids = (*request.context, *continuation)
        with self._using_batcher():
            if isinstance(self._batcher, LeadingBatcher):
                scores = self._batcher.call(score_between_steps, ids, 0)
            else:
                scores = score_between_steps(self._batcher, ids, 0)
        return math.fsum(score.logprob for score in check_scores(scores)[-len(continuation) :])

    def submit(
        self, prompt: str | Conversation | Chat, options: TextOptions, name: str = "0"
    ) -> SequenceState:
        """Queue a prompt for generation, and return its sequence, which ``follow`` then generates.

        ``name`` identifies the prompt in error messages.
        """
        request = options.request(self._loaded, name, prompt)
        with self._using_batcher():
            return self._batcher.add(request)

    def follow(self, sequence: SequenceState, options: TextOptions) -> Generator[str, None, None]:
        """Generate a queued sequence, and yield its text in pieces.

        The sequence is cancelled if the caller stops early.
        """
        pieces = stream_text(self._batcher, sequence, self._loaded, options.stop or ())
        try:
            while True:
                with self._using_batcher():
                    piece = next(pieces, None)
                if piece is None:
                    return
                yield piece
        finally:
            self._cancel([sequence])

    def complete(self, prompts: Sequence[str | Conversation], options: TextOptions) -> list[tuple[str, str]]:
        """Generate all prompts in one batch, and return the text and the finish reason for each."""
        with self._submit_all(prompts, options) as sequences:
            return [
                ("".join(self.follow(sequence, options)), sequence.finish_reason) for sequence in sequences
            ]

    @contextlib.contextmanager
    def _submit_all(
        self, prompts: Sequence[str | Conversation | Chat], options: TextOptions
    ) -> Iterator[list[SequenceState]]:
        """Queue prompts as one batch, and cancel any unfinished sequences when the ``with`` block ends."""
        sequences: list[SequenceState] = []
        try:
            sequences.extend(self.submit(prompt, options, str(index)) for index, prompt in enumerate(prompts))
            yield sequences
        finally:
            self._cancel(sequences)

    def stored_place(self) -> str:
        """Return a name from which another process can load exactly the weights of this model.

        Raises:
            ConfigError: a loading option made the model differ from the stored one.
            IdentityError: the stored weights have been replaced or removed since they were loaded.
        """
        for name in _CHANGES_SCORES:
            if value := getattr(self._options, name):
                option = (
                    "tokenizer=…" if name == "tokenizer" else f'overrides={{"benchmarks.engine.{name}": …}}'
                )
                raise ConfigError(
                    "the model in memory differs from the stored one, which jobs would load",
                    where=self.name,
                    got=f"{name}={value!r}",
                    fix=f"pass the model's path instead, and {option}",
                )
        return self._pinned.find_name() if self._pinned else ""

    def _cancel(self, sequences: Sequence[SequenceState]) -> None:
        with self._lock:
            for sequence in sequences:
                if not sequence.finish_reason:
                    self._batcher.cancel(sequence)

    @contextlib.contextmanager
    def _using_batcher(self) -> Iterator[None]:
        """Give the ``with`` block exclusive use of the batcher, with the model's number of torch threads.

        Ctrl-C is deferred until the block ends.
        """
        with self._lock, deferred_interrupt() as interrupted, _restoring_threads():
            if not self._close.alive:
                raise ConfigError("the model is closed", where=self.name, fix="load it again")
            _set_threads(self._num_threads)
            yield
        if interrupted.is_set():
            signal.raise_signal(signal.SIGINT)


def load_model(
    model: PathLike | torch.nn.Module,
    *,
    quiet: bool = False,
    trained_prompt: bool = True,
    **options: Unpack[LoadKeywords],
) -> Model:
    """Load a model as ``tokenmill generate`` does.

    Args:
        model: a run, ``RUN@STEP``, ``RUN@best``, ``RUN:job.port``, a checkpoint, a Hugging Face folder, a
            GGUF file, ``OWNER/NAME`` on the Hub, or a transformers or PEFT model, which is copied.
        quiet: do not print the device and the origin of the weights.
        trained_prompt: let ``chat`` add the system prompt and the template options that the model was
            fine-tuned with to a conversation that lacks them.
        options: the flags of the command, such as ``device="cpu", weights="int8", tp=2``. ``allow_modules``
            names the modules that a checkpoint may import for its custom layers.

    Raises:
        ConfigError: an option is invalid, the model does not fit into memory, or its code is not allowed.
        InputError: the model or its tokenizer does not exist.
        FormatError: a file is damaged, or the model's family is unknown.
    """
    where = "tokenmill.load_model"
    check_keywords(options, LoadKeywords, where)
    prompt = PromptChoice(trained_prompt=trained_prompt, opt_out="trained_prompt=False")
    with _restoring_threads(), contextlib.ExitStack() as stack:
        # The temporary copy of a model object must last as long as the returned model.
        store = stack.enter_context(open_store())
        tokenizer = "" if is_model(model) else store_tokenizer(options.get("tokenizer"), store)
        load_options = build_options(ModelLoadOptions, {**options, "tokenizer": tokenizer}, where)
        model_location = store_model(model, "model", store, options.get("tokenizer"))
        output = output_of_function(quiet=quiet)
        # A program may read the parameters of engine.model, so all weights must be stored as parameters.
        loaded, batcher = stack.enter_context(
            load_options.open(model_location, output, max_rows=MAX_ROWS, keeps_bfloat16=False, prompt=prompt)
        )
        pinned = pin_model(model_location, loaded.url)
        return Model(loaded, batcher, stack.pop_all(), (pinned, load_options), trained_prompt=trained_prompt)


def stream_text(
    batcher: Batcher, text: SequenceState, model: LoadedModel, stops: Sequence[str]
) -> Iterator[str]:
    """Step the batcher and yield a sequence's text in pieces as it is generated. A piece may be empty."""
    stream = TextStream(model.tokenizer, stops)
    num_streamed = 0
    while not text.finish_reason or num_streamed < len(text.ids):
        if num_streamed == len(text.ids):  # steps for other sequences may have extended this one
            batcher.step()
        tokens = text.ids[num_streamed:]
        num_streamed += len(tokens)
        yield "".join(map(stream.add, tokens))
    yield stream.finish()


@contextlib.contextmanager
def deferred_interrupt() -> Iterator[threading.Event]:
    """Turn the first Ctrl-C into setting the yielded event. A second Ctrl-C interrupts as usual.

    An interrupt in the middle of a step would leave the other ranks waiting in a collective.
    """
    interrupted = threading.Event()
    if not is_main_thread() or not callable(signal.getsignal(signal.SIGINT)):
        yield interrupted
        return

    def defer(*_: object) -> None:
        interrupted.set()
        signal.signal(signal.SIGINT, previous_handler)

    previous_handler = signal.signal(signal.SIGINT, defer)
    try:
        yield interrupted
    finally:
        signal.signal(signal.SIGINT, previous_handler)


@contextlib.contextmanager
def _restoring_threads() -> Iterator[None]:
    """Restore torch's number of threads after a block, since the caller may use torch too."""
    before = torch.get_num_threads()
    try:
        yield
    finally:
        _set_threads(before)


def _set_threads(count: int) -> None:
    if torch.get_num_threads() != count:
        torch.set_num_threads(count)


def _text_options(options: Mapping[str, Any], where: str) -> TextOptions:
    check_keywords(options, TextKeywords, where)
    return build_options(TextOptions, options, where)


def _is_batch(messages: object) -> bool:
    """Return whether the argument of ``chat`` is a list of conversations, and not one conversation."""
    if not isinstance(messages, list | tuple) or not messages:
        return False
    return all(isinstance(item, str | list | tuple) for item in messages)


def _texts(value: Any, where: str) -> list[str]:
    """Return a string or a list of strings as a list. Raises InputError for anything else."""
    items = list(value) if isinstance(value, list | tuple) else [value]
    for item in items:
        if not isinstance(item, str):
            fix = "pass a conversation to chat(messages)" if isinstance(item, Mapping | Message) else ""
            raise InputError(
                "the argument is not a string", where=where, expected="str", got=f"{item!r:.100}", fix=fix
            )
    return items
