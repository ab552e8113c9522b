"""The options of the job ``alignment.prepare``, which tokenizes rows into examples."""

import datetime
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal, Self

from tokenmill.alignment.examples import Kind
from tokenmill.alignment.preparing.lengths import USUAL_TOKENS, RowLengths
from tokenmill.config.values import added, check_range
from tokenmill.data.readers import ReaderConfig
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import lower_limit
from tokenmill.tokens.chat.named_columns import NamedColumns


@dataclass(frozen=True, kw_only=True)
class PrepareConfig:
    """Options for turning the rows of a data set into examples for alignment."""

    kind: Kind = "conversations"
    """The kind of examples to make, which depends on the training method.

    conversations: SFT. preferences: DPO and reward models. labelled: KTO. prompts: on-policy learning.
    """
    max_tokens: int | Literal["auto"] = 2048
    """Maximum tokens of a prompt plus one answer.

    Longer rows are dropped and counted, unless ``truncation`` is set. The model's context is read from the
    input ``context_from``. ``auto``: as many as the rows need, up to the model's context. The run is then
    refused if more than a twentieth of the rows are dropped.
    """
    reserved_tokens: int = added(0)
    """Tokens of the context that ``max_tokens: auto`` leaves free for a sampled answer.

    For prompts, the default is the ``max_new_tokens`` of the job that samples the answers.
    """
    truncation: Literal["none", "keep_start", "keep_end"] = added("none")
    """The part of a too long row that is kept, like TRL's ``truncation_mode``.

    Each answer of a pair is truncated together with its own copy of the prompt. A row is dropped if no token
    to train on is left.
    """
    max_prompt_tokens: int = added(0)
    """Maximum tokens of a prompt, like ``max_prompt_length`` in TRL 0.x. 0: no limit.

    A longer prompt loses its beginning before ``max_tokens`` applies. A row that is trained on as a whole has
    no prompt to cut. This option cannot be used with an environment.
    """
    loss_on: Literal["assistant", "completion", "all", "generation"] = added("assistant")
    """The tokens that are trained on.

    ``assistant``: the assistant's turns, each up to the token that ends it. ``completion``, TRL's default:
    everything that the template writes after the prompt. A row of ``messages`` has no prompt, so all of it is
    trained on. ``all``: the prompt too. ``generation``, TRL's ``assistant_only_loss``: what the template's
    ``generation`` blocks write. A template without such blocks falls back to ``assistant``, with a warning.
    The verdict treats a row that is trained on as a whole as plain text.
    """
    keep_flawed_rows: bool = added(False)
    """Also train on flawed rows, as TRL does.

    These are conversations with an empty message, unfinished reasoning or roles out of turn, texts in another
    model's chat template, and pairs of equal answers. With ``loss_on: assistant`` an empty answer is still
    dropped.
    """
    system_prompt: str = added("")
    """The system message for conversations that have none of their own."""
    inherit_prompt: bool = added(True)
    """Inherit the system prompt, template options and column names from the input ``earlier_stage``.

    They apply only where the rows and this config have none. By default, ``earlier_stage`` is the model to
    be fine-tuned, unless ``system_prompt`` is set to an empty text.
    """
    source_weights: Mapping[str, float] | tuple[float, ...] | None = added(None)
    """The fraction of each source's rows that is used, like ``weight`` in the alignment handbook.

    A source that is not named has weight 1, and a weight above 1 repeats training rows. Each entry of the
    input's list is a source. If the input is a single path, each folder or file at its top is a source, with
    files named without their extension. A list of weights has one for each path.
    """
    template_date: str = added("")
    """The date for a chat template that inserts today's date, such as ``2025-07-08``.

    Empty: the date in UTC on which the run started.
    """
    heldout_share: float = 0.05
    """Share of prompts that are held out, chosen by a hash of their text."""
    as_chat: bool = True
    """Treat plain prompts and answers as turns of a conversation. false: the answer continues the prompt."""
    chat_template: str = ""
    """A chat template that replaces the model's: Jinja source, ``plain`` or ``chatml``.

    ``plain`` suits any model, and ``chatml`` a model whose turns end with ``<|im_end|>``. Both support tools
    and reasoning.
    """
    columns: Mapping[str, str] = field(default_factory=dict)
    """The column to read in place of a standard column, as in ``{prompt: task.text}``."""
    fallback_columns: tuple[str, ...] | None = added(None)
    """The keys of ``columns`` that apply only to rows without the standard column.

    null: ``prompt`` if prompts are read from ``question``, as in the recipe ``grpo``, and otherwise none.
    """
    only_columns: tuple[str, ...] = added(())
    """The columns to read, by their names in the files. Empty: all columns."""
    chat_template_kwargs: Mapping[str, Any] | None = added(None)
    """Options for the chat template, such as ``{enable_thinking: false}``. A row's own options win."""
    all_splits: bool = added(False)
    """Also train on the files of a test or validation split that come with a training split."""
    max_total_tokens: int = added(0)
    """Limit on the total tokens of the training examples. 0: no limit.

    Each shard stops reading when it has its share of the limit.
    """
    heldout_column: str = added("")
    """The column by whose value rows are held out, for tasks that differ in more than their question."""
    heldout_by: Literal["first_question", "near_copies"] = added("first_question")
    """The rule for which rows are kept together on one side of the held-out split.

    ``near_copies``: questions that are nearly equal apart from a shared template, or that have the same
    answer and differ by a greeting, a typo or a few words. Neither side is then left empty.
    ``first_question``: rows whose first question is exactly the same.
    """
    min_heldout_questions: int = added(0)
    """Minimum number of groups of near-copies to hold out, even if ``heldout_share`` chooses fewer.

    It is capped at a sixth of all groups, but the cap is at least 6 if there are 24 or more. If you set the
    share, the default is 0.
    """
    num_heldout_rows: int = added(0)
    """Hold out this many random rows instead of ``heldout_share``, like ``train_test_split`` in datasets.

    At most half of all rows are held out. Their copies stay in the training data, so the validation may look
    better than it is.
    """
    use_validation_split: bool = added(False)
    """Hold out the data set's own validation split, if it has one, instead of ``heldout_share``.

    If you set the share, the default is false.
    """
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Format and encoding of the files."""

    def __post_init__(self) -> None:
        check_range(self, "max_tokens", above=0, finite=True)
        check_range(self, "max_total_tokens", "min_heldout_questions", at_least=0, finite=True)
        check_range(self, "heldout_share", at_least=0, at_most=1)
        self._check_heldout_rows()
        self._check_learned()
        self._check_weights()
        self.parse_date()
        if self.min_heldout_questions and self.heldout_by != "near_copies":
            raise ConfigError(
                "min_heldout_questions works only if rows are held out in groups of near-copies",
                where="min_heldout_questions",
                expected="heldout_by: near_copies",
                got=self.heldout_by,
                fix="--set jobs.JOB.config.heldout_by=near_copies",
            )
        if self.chat_template not in ("", "plain", "chatml") and "messages" not in self.chat_template:
            raise ConfigError(
                "the value is not a chat template",
                where="chat_template",
                expected="plain, chatml, or a Jinja template that uses `messages`",
                got=self.chat_template[:80],
            )

    @property
    def limit_tokens(self) -> int:
        """``max_tokens`` as a number. The job replaces ``auto`` with the model's context."""
        return sys.maxsize if self.max_tokens == "auto" else self.max_tokens

    @property
    def cuts_rows(self) -> bool:
        """Whether rows may be truncated."""
        return self.truncation != "none" or self.max_prompt_tokens > 0

    def start_lengths(self, context_tokens: int) -> RowLengths:
        """Return the lengths before any row is measured, for a model with this context (0 if unknown)."""
        return RowLengths(kind=self.kind, context_tokens=context_tokens, reserved_tokens=self.reserved_tokens)

    def list_fallbacks(self) -> tuple[str, ...]:
        """Return the keys of ``columns`` that yield to a row's standard column."""
        if self.fallback_columns is not None:
            return self.fallback_columns
        return ("prompt",) if self.kind == "prompts" and self.columns.get("prompt") == "question" else ()

    def build_named_columns(self) -> NamedColumns:
        """Return the object that applies ``columns`` to the rows of an input."""
        return NamedColumns(self.columns, self.list_fallbacks())

    def parse_date(self) -> datetime.datetime | None:
        """Return ``template_date`` as a datetime, or None if it is not set."""
        try:
            return datetime.datetime.fromisoformat(self.template_date) if self.template_date else None
        except ValueError:
            raise ConfigError(
                "the value is not a date",
                where="template_date",
                expected="YYYY-MM-DD",
                got=self.template_date,
            ) from None

    def _check_heldout_rows(self) -> None:
        check_range(self, "num_heldout_rows", at_least=0)
        if self.num_heldout_rows and (self.heldout_share or self.heldout_column):
            raise ConfigError(
                "num_heldout_rows conflicts with another option that chooses the held-out rows",
                where="num_heldout_rows",
                expected="heldout_share 0 and no heldout_column, if num_heldout_rows is set",
                got=self.heldout_column or f"heldout_share {self.heldout_share:g}",
                fix="--set jobs.JOB.config.num_heldout_rows=0, or --set jobs.JOB.config.heldout_share=0",
            )

    def _check_learned(self) -> None:
        """Check that ``truncation``, ``loss_on`` and ``max_prompt_tokens`` suit the kind of examples."""
        check_range(self, "max_prompt_tokens", "reserved_tokens", at_least=0)
        if self.kind == "prompts" and self.truncation != "none":
            raise ConfigError(
                "truncation does not apply to prompts, since they have no answers to truncate",
                where="truncation",
                fix="remove truncation, and --set jobs.JOB.config.max_prompt_tokens="
                f"{USUAL_TOKENS[self.kind] if self.max_tokens == 'auto' else self.max_tokens}",
            )
        allowed = ["assistant"] if self.kind == "prompts" else ["assistant", "completion"]
        if self.kind == "conversations":
            allowed.insert(1, "generation")
        # Conversations support every ``loss_on``, unless ``max_prompt_tokens`` needs them to have a prompt.
        if self.loss_on not in allowed and (self.kind != "conversations" or self.max_prompt_tokens):
            raise ConfigError(
                "the loss covers the whole row, so there is no prompt for max_prompt_tokens to truncate"
                if self.kind == "conversations"
                else f"rows of the kind {self.kind} do not support this value of loss_on",
                where="loss_on",
                expected=" or ".join(allowed),
                got=self.loss_on,
                fix=f"--set jobs.JOB.config.loss_on={allowed[-1]}",
            )

    def _check_weights(self) -> None:
        weights = self.source_weights or ()
        if weights and self.max_total_tokens:
            raise ConfigError(
                "source_weights cannot be combined with max_total_tokens, which stops reading early",
                where="source_weights",
                fix="--set jobs.JOB.config.max_total_tokens=0, and set that limit in the training job",
            )
        check_range(self, "source_weights", at_least=0, finite=True)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for few examples, since later jobs may run a model on each of them."""
        return replace(self, max_total_tokens=lower_limit(self.max_total_tokens, 20_000))
