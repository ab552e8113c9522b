"""Config of the batch inference job."""

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.config import values
from tokenmill.config.values import check_range
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_ITEMS, NUM_SMOKE_NEW_TOKENS
from tokenmill.inference.batch.server import ServerConfig
from tokenmill.inference.configs import EndpointConfig, EngineConfig
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.tokens.chat.messages import template_options


@dataclass(frozen=True, kw_only=True)
class BatchConfig:
    """Options of the batch inference job."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options; ``input`` defaults to ``documents``."""
    format: Literal["documents", "openai"] = "documents"
    """The kind of input.

    ``documents``: rows in any readable format, each answered with ``prompt``. ``openai``: the requests of an
    OpenAI batch file (``custom_id``, ``method``, ``url``, ``body``), whose results are written as a batch
    file too.
    """
    prompt: str = "{text}"
    """The prompt template.

    ``{text}``, ``{id}`` and ``{url}`` are replaced by the row's fields, and ``{NAME}`` by a key of its
    metadata.
    """
    as_chat: bool = False
    """Send prompts as user messages through the model's chat template, instead of completing them.
    Always true if ``endpoint.api`` is chat."""
    system: str = ""
    """System message before the prompt, with ``as_chat``."""
    chat_template_kwargs: Mapping[str, Any] | None = values.added(None)
    """Options of the chat template, such as ``{enable_thinking: false}``.

    A request's own options override them. They are not added to the requests of a batch file that go to an
    endpoint.
    """
    trained_prompt: bool = values.added(False)
    """Add the system prompt and template options of the model's fine-tuning to chats that lack them.

    If ``system`` is set to an empty text, the default is false. An endpoint that is
    ``tokenmill serve`` adds them itself, and false tells it not to.
    """
    column: str = "answer"
    """Name of the metadata column that receives the answer.

    NAME_finish_reason, NAME_num_tokens and, if the model reasons, NAME_reasoning are added too. With
    ``text``, the answer replaces the row's text, which moves to ``input_text``. If a table already has a
    column ``answer``, the default becomes ``model_answer``.
    """
    json_schema: str = values.added("")
    """The text of a JSON schema that every answer must follow (structured outputs)."""
    max_new_tokens: int = 512
    """Maximum tokens per answer. Requests of a batch file may override this, ``stops`` and ``sampling``.

    Unless you set this option, a chat's answer that reaches the limit counts as a failed row. With
    ``column: text``, such an answer is dropped at any limit.
    """
    allow_cut_off: bool = values.added(False)
    """Keep the answers that reach ``max_new_tokens`` in every case."""
    stops: tuple[str, ...] = ()
    """Stop strings, which are not included in the answer. The model's end tokens always stop it too."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Sampling options."""
    num_samples: int | None = values.added(None)
    """Number of answers to sample for each row, each of which becomes an output row.

    With more than one, the temperature defaults to 0.6. If this option is set, the job also writes the output
    ``samples``, for a judge.
    """
    seed_by_position: bool = values.added(False)
    """Seed a row's samples by its position in the input as well as by its id, so that equal ids may differ.

    For the output of another job, the default is false unless ``num_samples`` is set.
    """
    max_rows: int = 64
    """Number of answers that are generated concurrently when the job loads the model from a checkpoint.

    For a served model, see ``endpoint.num_connections``.
    """
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Engine options, for a checkpoint."""
    endpoint: EndpointConfig | None = None
    """A served model in place of a checkpoint."""
    server: ServerConfig | None = None
    """A server that each task starts, and that ``endpoint`` points to."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Writer options. Rows without an answer go to the output for rejected rows, with the reason."""

    def __post_init__(self) -> None:
        """Fill in defaults, and raise ConfigError for invalid options before the model is loaded."""
        reader = replace(self.reader, input=self.reader.input or "documents")
        object.__setattr__(self, "reader", reader)
        if self.endpoint and self.endpoint.api == "chat":
            object.__setattr__(self, "as_chat", True)
        self.sampling.check()
        check_range(self, "max_new_tokens", "max_rows", at_least=1)
        if self.json_schema:
            self._check_schema()
        if self.num_samples is not None:
            self._check_samples(self.num_samples)
        if self.system and not self.as_chat:
            raise ConfigError(
                "a system message is set, but the prompts are not sent as conversations",
                where="system",
                fix="as_chat: true",
            )
        if template_options(self.chat_template_kwargs) and self.format == "documents" and not self.as_chat:
            raise ConfigError(
                "chat template options are set, but no chat template is used",
                where="chat_template_kwargs",
                fix="as_chat: true",
            )
        if self.server and not (self.endpoint and "{port}" in self.endpoint.base_url):
            raise ConfigError(
                "a job that starts a server needs an endpoint URL with {port} in it",
                where="endpoint.base_url",
                expected='"http://127.0.0.1:{port}/v1"',
                got=self.endpoint.base_url if self.endpoint else "no endpoint",
            )

    def _check_samples(self, num_samples: int) -> None:
        """Raise ConfigError unless the job can give that many independent samples."""
        check_range(self, "num_samples", at_least=1)
        if self.format == "openai":
            raise ConfigError(
                "the requests of a batch file cannot be sampled several times or judged",
                where="num_samples",
                fix="remove --samples and --judge, and set n in each request",
            )
        if num_samples == 1:
            return
        extra_body = (self.endpoint.extra_body if self.endpoint else None) or {}
        if extra_body.get("temperature", self.sampling.temperature) == 0:
            raise ConfigError(
                "all samples of a row would be equal at temperature 0",
                where="num_samples",
                fix="--temperature 0.6, or remove --samples",
            )
        if extra_body.get("seed") is not None:
            raise ConfigError(
                "all samples of a row would be equal with one seed for all requests",
                where="endpoint.extra_body.seed",
                fix="remove it, and set sampling.seed",
            )

    def _check_schema(self) -> None:
        """Raise ConfigError if ``json_schema`` is not a JSON object, or is set for an OpenAI batch file."""
        if self.format == "openai":
            fix = "remove it, and set response_format in each request"
            raise ConfigError(
                "json_schema does not apply to the requests of a batch file", where="json_schema", fix=fix
            )
        try:
            problem = "" if isinstance(json.loads(self.json_schema), dict) else "JSON that is not an object"
        except ValueError as error:
            problem = str(error)
        if problem:
            fix = """--json-schema '{"type": "object"}', or the name of a file that contains the schema"""
            raise ConfigError("this value is not a JSON schema", where="json_schema", got=problem, fix=fix)

    def pin_defaults(self, written: Mapping[str, Any], inputs: Collection[str]) -> Self:
        """Record that the user has chosen the token limit, if the ``written`` value equals the default."""
        if written.get("max_new_tokens") == BatchConfig.max_new_tokens and self.column != "text":
            return replace(self, allow_cut_off=written.get("allow_cut_off", True))
        return self

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for short answers to a few rows of each piece of the input."""
        return replace(
            self,
            reader=replace(self.reader, max_piece_records=NUM_SMOKE_ITEMS),
            max_new_tokens=min(self.max_new_tokens, NUM_SMOKE_NEW_TOKENS),
            allow_cut_off=True,
        )
