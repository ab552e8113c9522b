"""Turn fine-tuning data into evaluation problems, in which the model writes each row's last answer.

    messages │ prompt, completion │ prompt, chosen │ prompt alone, for a reward function ──▶ Problem

``manager`` uses this module for a user's own files. The reader and the rules for columns are the same as in
fine-tuning. Each file becomes a task, named after the file. Its tool calls form a second task, so that a few
calls do not change the meaning of the score for text answers.

A *piece* is a file or a byte range of it. A *judge* is the named rule that grades a generated answer.
"""

import dataclasses
import fnmatch
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config.values import added
from tokenmill.data.chat_rows import read_chat_rows
from tokenmill.data.formats.account import Account
from tokenmill.data.formats.reading import ReaderConfig
from tokenmill.data.formats.sheets import SHEET_FIX
from tokenmill.data.rows import build_encoding_error
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.evaluation.grading.answers import PYTHON, read_accepted
from tokenmill.evaluation.grading.tool_calls import dump_calls
from tokenmill.evaluation.tasks.file_names import task_name
from tokenmill.evaluation.tasks.hidden_columns import refuse_hidden_columns
from tokenmill.evaluation.tasks.items import REPLY, REWARD, TOOL_CALLS, OnRow, Problem, check_item, ignore_row
from tokenmill.run_folder.jobs.job import Piece, Tolerance
from tokenmill.tokens.chat.messages import Chat, ToolCall
from tokenmill.tokens.chat.named_columns import NamedColumns
from tokenmill.tokens.chat.parsing import final_answer
from tokenmill.tokens.chat.row_formats import (
    Content,
    PublishedRow,
    Row,
    RowError,
    row_errors,
)

_Messages = list[dict[str, Any]]
_UNSCORED = ("empty_answer", "undesirable", "tool_call")
"""Reasons for which a well-formed row has no answer to compare with."""
_METRICS = {REPLY: "exact_match", REWARD: REWARD}
CALLS_SUFFIX = "_calls"
_VALUE_JUDGES = ("number", "boxed", "letter", "json")
"""The judges that compare a value in the answer, and not its whole text."""
_KNOWN_UNUSED = ("column answer", "column rejected", "column label", "column id")
"""Unused columns that are expected in such data, and so cause no warning."""
_NAME_COLUMNS = "name the columns: --prompt-column NAME --completion-column NAME"
_MAX_UNUSED_NAMES = 10
_NUM_PROBED = 20
"""Number of rows that are read to detect a file's format. The very first rows may be malformed."""


@dataclass(frozen=True, kw_only=True)
class ConversationsConfig:
    """Options for evaluating on files of conversations, in the formats that ``sft`` reads."""

    judge: str = REPLY
    """The judge that grades the answers. ``reward`` calls the function in ``writing.reward``."""
    as_chat: bool = True
    """Apply the chat template. If false, the model continues a plain prompt."""
    columns: Mapping[str, str] = field(default_factory=dict)
    """Maps a standard column name to the name in your rows, as in ``{prompt: task.text}``."""
    fallback_columns: tuple[str, ...] = added(())
    """The keys of ``columns`` that apply only to rows without the standard column."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Format and encoding of the files."""
    tool_calls: bool = added(False)
    """Score tool calls as the task ``NAME_calls``. ``tokenmill evaluate`` sets this if a row ends in a call.

    A row that offers tools and ends in plain text expects no call. For ``call_match``, calls may
    have any order, default values may be left out, and strings ignore case, spaces and the punctuation of
    words. Unlike in BFCL, signs, decimal points and operators count.
    ``call_exact_match`` needs identical arguments, and ``call_name_match`` only the same names.
    """
    answer_columns: tuple[str, ...] = added(())
    """Columns that hold stored answers. They are never read as a prompt or as the right answer.

    A name may contain the wildcard ``*``.
    """
    choose_labels: bool = added(False)
    """Answer with the most likely of its file's labels, which are the distinct answers of the file."""

    def __post_init__(self) -> None:
        # This judge would run each row's own solution as the tests, and those would always pass.
        if self.judge == PYTHON:
            raise ConfigError(
                "the judge python needs tests, and conversations have no tests",
                where="judge",
                got=PYTHON,
                fix="define a task in YAML with judge: python, whose answers are the tests",
            )
        if self.choose_labels and (self.judge != REPLY or self.tool_calls or self.answer_columns):
            raise ConfigError(
                "choosing among labels cannot be combined with a judge, tool calls or stored answers",
                where="choose_labels",
                fix="omit --choose-labels, or omit --judge and --answers",
            )
        if self.tool_calls and (self.judge == REWARD or not self.as_chat):
            raise ConfigError(
                "tool calls are scored only with the chat template, and without a reward function",
                where="tool_calls",
                fix="set conversations.tool_calls=false",
            )

    @property
    def metric(self) -> str:
        """The primary metric of the judge."""
        return _METRICS.get(self.judge, "pass_at_1")

    def has_choices(self, row: Row) -> bool:
        """Return whether a row has a column with the choices of a multiple-choice question."""
        if "choices" in row or self.columns.get("choices") in row:
            return True
        # Spreadsheet headers may be in upper or lower case. Such a column counts only if it holds a list.
        return any(name.lower() == "choices" and str(cell).startswith("[") for name, cell in row.items())

    def hide_answers(self, row: Row) -> Row:
        """Return a row without its stored answers."""
        hidden = {name for pattern in self.answer_columns for name in match_columns(pattern, row)}
        return {name: value for name, value in row.items() if name not in hidden} if hidden else row


def match_columns(pattern: str, names: Iterable[str]) -> list[str]:
    """Return the column names that match ``pattern``, which may contain ``*``.

    Case is ignored, unless a column has exactly this name.

    >>> match_columns("GPT", ["gpt", "gpt_2"]), match_columns("gpt_*", ["gpt", "gpt_1", "gpt_2"])
    (['gpt'], ['gpt_1', 'gpt_2'])
    """
    names = list(names)
    if pattern in names:
        return [pattern]
    # Escape `[` and `?`, so that `*` is the only wildcard.
    only_stars = re.sub(r"[\[?]", r"[\g<0>]", pattern.lower())
    return [name for name in names if fnmatch.fnmatchcase(name.lower(), only_stars)]


def list_metrics(task: str, config: ConversationsConfig) -> dict[str, str]:
    """Return the primary metric of each task that a file of conversations may give."""
    return {task: config.metric} | ({task + CALLS_SUFFIX: "call_match"} if config.tool_calls else {})


def holds_conversations(piece: Piece, config: ConversationsConfig) -> bool:
    """Return whether a file's first rows have prompts, and are not prepared or multiple-choice items.

    Raises:
        InputError: it is not clear which sheet of a workbook is meant.
    """
    first_rows = _probe_rows(piece, config)
    if first_rows is None:
        return False
    sources = [PublishedRow(row) for row in first_rows]
    has_prompts = any(source.name(name) for source in sources for name in ("messages", "prompt", "chosen"))
    return has_prompts or bool(config.columns)


def refuse_unknown_columns(piece: Piece, config: ConversationsConfig) -> None:
    """Raise ``InputError`` if a file has rows that are neither conversations nor items.

    Call this only for a file in which ``holds_conversations`` found no conversations.
    """
    names = dict.fromkeys(name for row in _probe_rows(piece, config) or () for name in row)
    if names:
        raise InputError(
            "a file has none of the columns from which prompts and answers are read",
            where=piece.name,
            expected="messages, or prompt and completion",
            got=", ".join(names),
            fix=f"{_NAME_COLUMNS}; for the perplexity of documents: --text-column NAME; if the file has a "
            "benchmark's published rows, name it after that benchmark; or define a task in YAML",
        )


def _probe_rows(piece: Piece, config: ConversationsConfig) -> list[Row] | None:
    """Return the first rows of a file, or None if it is damaged or has prepared or multiple-choice items."""
    whole = dataclasses.replace(piece, start=0, end=piece.num_bytes)
    try:
        rows = read_chat_rows([whole], config.reader, config.columns, Account())
        first_rows = [config.hide_answers(row) for _, row in itertools.islice(rows, _NUM_PROBED)]
    except (InputError, FormatError) as error:
        if error.fix == SHEET_FIX:
            error.fill(SHEET_FIX, "--sheet NAME; in a job: conversations.reader.sheet")
            raise
        return None  # reading the items will report the damaged file
    if any(config.has_choices(row) or {"task", "query"} <= row.keys() for row in first_rows):
        return None
    return first_rows


def read_conversations(
    piece: Piece,
    config: ConversationsConfig,
    warnings: list[str],
    on_row: OnRow = ignore_row,
    *,
    task: str = "",
    has_model: bool = True,
) -> Iterator[Problem]:
    """Yield the problems in a piece of a file of conversations. ``task`` defaults to the file's name.

    For each reason for which rows are left out, a warning is appended to ``warnings``. With ``has_model``,
    another warning names the parts of the rows that the model is not shown.

    Raises:
        InputError: no row gives a problem, more rows are malformed than fine-tuning tolerates, the file
            is in a different encoding, or the model would not be shown a row's passage or choices.
    """
    counts = Counter[str]()  # rows by the reason for leaving them out, or "kept"
    first_by_reason: dict[str, str] = {}  # for each reason, the place and the detail of its first row
    unused = Counter[str]()  # rows by the name of a part that the model is not shown

    def leave_out(place: str, reason: str, detail: str) -> None:
        counts[reason] += 1
        first_by_reason.setdefault(reason, f"{place}: {detail}")

    named_columns = NamedColumns(config.columns, config.fallback_columns)

    def build_problems(row: Row, place: str) -> tuple[list[Problem], list[str]]:
        with named_columns.reading(row, place) as renamed_row, row_errors():
            return _build_problems(renamed_row, config, task or task_name(piece), place)

    account = Account(on_broken=lambda where, what: leave_out(where, "broken", what))
    try:
        for place, whole_row in _read_rows(piece, config, account):
            number = counts.total()  # rows that are left out count too
            row = config.hide_answers(whole_row)
            try:
                problems, unused_names = build_problems(row, place)
            except RowError as error:
                leave_out(place, *error.args)
                continue
            counts["kept"] += 1
            if has_model and "prompt" not in config.columns:
                unused_cells = {name: cell for name, cell in row.items() if f"column {name}" in unused_names}
                refuse_hidden_columns(unused_cells, problems[0].query, piece.name)
            unused.update(unused_names)
            for problem in problems:
                check_item(problem, place)
                on_row(problem, number, whole_row)
                yield problem
        _check_counts(counts, first_by_reason, is_whole=piece.start == 0 and piece.end == piece.num_bytes)
    finally:  # also runs when `max_items` closes this generator before the last row
        for reason, first in first_by_reason.items():
            warnings.append(
                f"{counts[reason]:,} of {counts.total():,} rows are not scored ({reason}); "
                f"the first is {first}"
            )
        if has_model:
            warnings += _describe_unused(unused, piece, config)


def _describe_unused(unused: Counter[str], piece: Piece, config: ConversationsConfig) -> list[str]:
    """Return warnings about the columns and other parts of rows that appear in no prompt."""
    renamed = {f"column {own.partition('.')[0]}" for own in config.columns.values()}
    names = [name for name, _ in unused.most_common() if name not in renamed]
    if not names:
        return []
    return [f"the model is not shown these parts of {piece.name}: {', '.join(names[:_MAX_UNUSED_NAMES])}"]


def _read_rows(piece: Piece, config: ConversationsConfig, account: Account) -> Iterator[tuple[str, Row]]:
    """Yield the rows of a piece, and raise an error if any bytes could not be decoded.

    No row is yielded from the first replaced character on, since no answer could match such text.
    """
    for place, row in read_chat_rows([piece], config.reader, config.columns, account):
        if "replaced_bytes" in account.noted:
            break
        yield place, row
    if "replaced_bytes" in account.noted:
        raise build_encoding_error(piece, "--{0} {1} (in a job: conversations.reader.{0})")


def _check_counts(counts: Counter[str], first_by_reason: Mapping[str, str], *, is_whole: bool) -> None:
    """Raise ``InputError`` if too many rows are malformed, or if a whole file has no row to score."""
    malformed = [reason for reason in first_by_reason if reason not in _UNSCORED]
    is_broken = sum(counts[reason] for reason in malformed) > Tolerance().broken_share * counts.total()
    if is_broken or (is_whole and first_by_reason and not counts["kept"]):
        reason = max(malformed or first_by_reason, key=counts.__getitem__)
        fix = "fix these rows"
        if reason == "no_value":
            fix = "put the plain answer values into a column named answer, or choose another --judge"
        if reason == "tool_call":
            fix = "to score the calls, omit --judge and --no-chat; in a job: conversations.tool_calls=true"
        if reason == "unclear_label":
            fix = (
                "to leave out the rows whose label is false: --columns '{label: label}'; to score all rows, "
                "name the column of the right answers: --completion-column NAME"
            )
        if reason == "no_column":
            fix = (
                f"{_NAME_COLUMNS}; or score rows that have no answers with a reward function: "
                "--judge MODULE.FUNCTION; or define a task in YAML"
            )
        raise InputError(
            "too many rows cannot be scored",
            where=first_by_reason[reason],
            expected="conversations that end with a text answer, or prompts with their answers",
            got=f"{counts[reason]:,} of {counts.total():,} rows with {reason}",
            fix=fix,
        )


def build_problem(row: Row, config: ConversationsConfig) -> Problem:
    """Return the problem of a single row, by which a judge grades answers to it.

    Raises:
        RowError: the row has no answer that the judge can use.
    """
    problems, _ = _build_problems(row, config, task="", place="")
    return problems[0]


def _build_problems(
    row: Row, config: ConversationsConfig, task: str, place: str
) -> tuple[list[Problem], list[str]]:
    """Return the problems of a row, and the names of the row's parts that they do not use."""
    columns = PublishedRow(row).reward_columns()
    source = PublishedRow(columns, as_chat=config.as_chat)
    uses_reward = config.judge == REWARD
    if not uses_reward:
        _check_label(source, config)
    # Find the expected answer: a text, a value inside that text, or tool calls.
    prompt, answer = _split_answer(source, needs_answer=not uses_reward)
    expected = final_answer(answer.get("content", "")).strip()
    calls = [] if uses_reward else [ToolCall.read(call) for call in answer.get("tool_calls", ())]
    if calls and not config.tool_calls:
        raise RowError("tool_call", "its last answer is a tool call")
    if not (uses_reward or expected or calls):
        raise RowError("empty_answer", "its answer has no text")
    has_value = config.judge in _VALUE_JUDGES and not calls
    accepted = _find_value(columns, expected, config) if has_value else expected
    # Build the prompt, as a chat or as plain text.
    reward_prompt = prompt  # a plain prompt stays a text for a reward, even with a system prompt
    chat = None
    if config.as_chat:
        chat = _read_chat(source, _as_messages(prompt, "user"))
        if len(chat.messages) > 1 or not isinstance(prompt, str):
            prompt = [message.as_dict() for message in chat.messages]
        if not isinstance(reward_prompt, str):
            reward_prompt = prompt
    elif not isinstance(prompt, str):
        raise RowError("wrong_type", "messages need a chat template, which is turned off")
    problem = Problem(
        id=place,
        task=task,
        prompt_version=f"conversations, judge {config.judge}",
        query=prompt if isinstance(prompt, str) else _transcribe(prompt),
        answers=(accepted,) if accepted else (),
        judge=config.judge,
        max_new_tokens=_choose_token_limit(expected),
        chat=chat,
        row={**columns, "prompt": reward_prompt} if uses_reward else None,
    )
    if uses_reward:  # the function gets all columns
        return [problem], []
    problems = _separate_calls(problem, expected, calls) if config.tool_calls else [problem]
    return problems, [name for name in source.unused() if name.lower() not in _KNOWN_UNUSED]


def _check_label(source: PublishedRow, config: ConversationsConfig) -> None:
    """Raise ``RowError`` if a false label marks the row's answer as bad, as in KTO's data, or may do so.

    Next to a reference answer, a label is only another fact about the row, as in a file of yes/no questions.
    """
    if str(source.peek("label")).strip().lower() != "false":
        return
    answer_column = config.columns.get("completion", source.name("completion")).lower()
    if answer_column == "label":
        return
    is_declared = "label" in config.columns or source.name("label").lower() == "kto_tag"
    if is_declared or answer_column in ("completion", ""):
        raise RowError("undesirable", "its label is false")
    if "completion" not in config.columns and answer_column in ("output", "response"):
        raise RowError("unclear_label", f"its label is false, which may mean that its {answer_column} is bad")


def _separate_calls(problem: Problem, text: str, calls: list[ToolCall]) -> list[Problem]:
    """Return a row's problem for the text task, for the tool call task, or for both.

    A row that offers tools and answers in text belongs to both, and expects no call.
    """
    assert problem.chat is not None
    # A call that is written out in tags is trained and scored as text. It does not mean "no call".
    if not calls and (not problem.chat.tools or "<tool_call>" in text):
        return [problem]
    answer = dump_calls(calls)
    call_problem = dataclasses.replace(
        problem,
        task=problem.task + CALLS_SUFFIX,
        prompt_version=f"conversations, judge {TOOL_CALLS}",
        answers=(answer,),
        judge=TOOL_CALLS,
        max_new_tokens=_choose_token_limit(text + answer),
    )
    return [call_problem] if calls else [call_problem, problem]


def _find_value(columns: Row, solution: str, config: ConversationsConfig) -> str:
    """Return the accepted answer for a judge that compares values.

    As in reinforcement learning, the column ``answer`` takes precedence over the written solution. The
    exception is a config that maps a column to ``completion`` and none to ``answer``.
    """
    answer_cell = next((value for name, value in columns.items() if name.lower() == "answer"), None)
    has_other_answer_column = "completion" in config.columns and "answer" not in config.columns
    if (
        not has_other_answer_column
        and isinstance(answer_cell, str | int | float)
        and str(answer_cell).strip()
    ):
        solution = final_answer(str(answer_cell)).strip()
    accepted = read_accepted(config.judge, solution)
    if accepted is None:
        detail = f"the judge {config.judge} finds no reference value in {solution!r:.80}"
        raise RowError("no_value", detail)
    return accepted


def _split_answer(source: PublishedRow, *, needs_answer: bool) -> tuple[Content, dict[str, Any]]:
    """Split a row into its prompt and the last answer that fine-tuning would train on.

    The answer is empty if the row has none and ``needs_answer`` is false.
    """
    has_answer = source.name("completion") or source.name("chosen") or source.calls()
    if source.is_conversation:
        messages = _as_messages(source.content("messages"), "user")
    elif not has_answer and not needs_answer:
        return source.question(), {}
    else:
        answer = source.calls() or source.content("completion", "chosen")
        messages = _as_messages(answer, "assistant")
        if messages[0]["role"] == "assistant":  # otherwise the column holds a whole conversation
            if len(messages) == 1 and messages[0].get("weight", 1):
                return source.question(), messages[0]
            messages = [*_as_messages(source.question(), "user"), *messages]
    # The answer is the last assistant message whose weight is not 0. The messages before it are the prompt.
    assistant_turns = [index for index, message in enumerate(messages) if message["role"] == "assistant"]
    trained_turns = [index for index in assistant_turns if messages[index].get("weight", 1)]
    if not needs_answer and messages[-1]["role"] != "assistant":
        return messages, {}
    if not assistant_turns:
        raise RowError("no_labels", "it has no assistant message")
    if not trained_turns:
        raise RowError("undesirable", "all assistant turns have weight 0")
    return messages[: trained_turns[-1]], messages[trained_turns[-1]]


def _read_chat(source: PublishedRow, turns: _Messages) -> Chat:
    """Build the chat of a prompt, with the row's opening messages, tools and template options."""
    messages = [*source.opening(turns), *turns]
    unweighted = [{key: value for key, value in message.items() if key != "weight"} for message in messages]
    if not any(message["content"].strip() for message in unweighted):
        raise RowError("empty_prompt", "its prompt has no text")
    return Chat.read(unweighted, source.tools(unweighted), source.options())


def _as_messages(content: Content, role: str) -> _Messages:
    """Return content as a list of messages. A plain text becomes one message of ``role``."""
    return [{"role": role, "content": content}] if isinstance(content, str) else content


def _transcribe(messages: _Messages) -> str:
    """Return a conversation as plain text, for display."""
    if len(messages) == 1:
        return str(messages[0]["content"])
    return "\n\n".join(f"{message['role']}: {message['content']}" for message in messages)


def _choose_token_limit(expected: str) -> int:
    """Return a token limit that fits the expected answer.

    The limit is a power of two, because problems with equal limits are batched together.
    """
    num_tokens = Problem.max_new_tokens
    while num_tokens < len(expected.encode()):
        num_tokens *= 2
    return num_tokens
