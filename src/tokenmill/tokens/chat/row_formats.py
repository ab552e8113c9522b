r"""Read the rows of published fine-tuning datasets as prompts, answers and messages in OpenAI's form.

    TRL, OpenAI   messages │ prompt, completion │ chosen, rejected │ text; tools, chat_template_kwargs
    ShareGPT      conversations: [{from, value}], with the roles function_call and observation
    Alpaca        instruction, input, output; system, history
    hh-rlhf       texts of turns that begin with "Human:" and "Assistant:"
    verl          prompt, reward_model.ground_truth
    xLAM          query, tools, answers: [{name, arguments}]

Callers ask for a column by its *usual* (standard) name, such as ``prompt``, and ``NAMES`` lists the names
that datasets use for it. Lists and objects may be stored as text, in JSON or as Python prints them. A
``PublishedRow`` records which columns were read, so that the unused ones can be reported.

>>> row = PublishedRow({"instruction": "Add.", "input": "1, 2", "output": "3", "id": 7})
>>> row.prompt(), row.content("completion"), row.unused()
('Add.\n\n1, 2', '3', ['column id'])
"""

import ast
import contextlib
import json
import math
import re
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import FormatError, InputError
from tokenmill.tokens.chat.messages import ChatError, Message, is_plain_message

Row = Mapping[str, Any]
Content = str | list[dict[str, Any]]
"""Plain text, or a list of messages. An assistant message with ``weight`` 0 is not trained on."""
MAX_MESSAGES = 1000
COLUMNS = ("messages", "prompt", "completion", "chosen", "rejected", "label", "margin", "text")
NAMES: Mapping[str, tuple[str, ...]] = {
    "messages": ("messages", "conversations", "conversation", "dialog", "dialogue", "chat"),
    "prompt": ("prompt", "instruction", "question", "problem", "query", "input", "inputs"),
    "input": ("input", "context"),
    "completion": ("completion", "output", "response", "solution", "answer", "targets", "target"),
    "chosen": ("chosen", "chosen_response", "response_j"),
    "rejected": ("rejected", "rejected_response", "response_k"),
    "system": ("system", "system_prompt", "system_message"),
    "reasoning": ("reasoning", "reasoning_content", "thinking"),
    "tools": ("tools", "functions"),
    "label": ("label", "kto_tag"),
    **{name: (name,) for name in ("history", "answers", "chat_template_kwargs", "margin", "text")},
}
"""Maps a column's standard name to its names in published datasets. The first with a value is read."""
_ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool", "function_call")},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bard", "bing", "bot", "model"), "assistant"),
    **dict.fromkeys(("observation", "function", "function_response", "ipython"), "tool"),
}
_KEYS = {"from": "role", "value": "content", **dict.fromkeys(("loss", "train", "training"), "weight")}
"""Maps the message keys of ShareGPT, ms-swift and axolotl to OpenAI's."""
_BOOLEANS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}
_HAS_ROLE = lazy_pattern(rf"""["'](role|from)["']\s*:\s*["']({"|".join(_ROLES)})["']""", re.IGNORECASE)
_OPENS_OBJECT = lazy_pattern(r"\s*(\[\s*)?\{")
_SPEAKER = lazy_pattern(r"(?:\A\s*|\n\n)(Human|Assistant):")
_EMPTY: tuple[Any, ...] = (None, "", [], {})


class RowError(Exception):
    """A row cannot be used as an example. The arguments are a short reason and an explanation."""


class NoColumnError(RowError):
    """A row that lacks the column ``wanted``."""

    wanted = ""


def refuse_columns(row: Row, wanted: str) -> RowError:
    """Return the error for a row that lacks the column ``wanted``."""
    present = ", ".join(name for name, value in row.items() if value is not None) or "none"
    error = NoColumnError("no_column", f"no {wanted}; its columns: {present}")
    error.wanted = wanted
    return error


def has_column(row: Row, name: str) -> bool:
    """Return whether a row has a value under a name, as ``renamed`` reads it."""
    return read_column(row, name) is not None


@contextlib.contextmanager
def row_errors() -> Iterator[None]:
    """Raise the errors of a conversation or its template as RowError."""
    try:
        yield
    except (FormatError, InputError) as error:
        reason = error.reason if isinstance(error, ChatError) else "template"
        raise RowError(reason, f"{error.what}: {error.got}" if error.got else error.what) from error


class PublishedRow:
    """A dataset row whose columns are read by their standard names, ignoring case.

    The methods raise ``RowError`` for a row that cannot be used.

    Args:
        row: the row's values by column name.
        as_chat: read hh-rlhf transcripts in plain text as messages.
    """

    def __init__(self, row: Row, *, as_chat: bool = True) -> None:
        self._row = row
        self._as_chat = as_chat
        # Maps lower-case names to the row's own names. A column that is already in lower case wins.
        self._columns = {name.strip().lower(): name for name, value in row.items() if value is not None}
        self._columns |= {name: name for name in self._columns if row.get(name) is not None}
        self._names: dict[str, str] = {}  # caches ``name``
        self._used: set[str] = set()  # the columns that have been read
        self._unused_keys: set[str] = set()
        self._texts: list[str] = []  # the content of each message that has been read
        self._contents: dict[str, Content] = {}  # caches ``content``

    @property
    def is_conversation(self) -> bool:
        """Whether the row's messages are a whole conversation, not the prompt for an answer column."""
        if not self.name("messages"):
            return False
        has_answer = self.name("completion") or self.name("chosen")
        return not has_answer or _ends_with_answer(self.content("messages"))

    def name(self, usual: str) -> str:
        """Return the row's column for a standard name, or "" if it has none."""
        if usual not in self._names:
            self._names[usual] = self._find(usual)
        return self._names[usual]

    def _find(self, standard: str) -> str:
        """Choose among the row's columns that ``NAMES`` lists for a standard name."""
        if self._columns.keys().isdisjoint(NAMES[standard]):
            return ""
        candidates = [self._columns[name] for name in NAMES[standard] if name in self._columns]
        if standard == "messages":  # a column such as "conversation" may hold only a title or an id
            candidates = [name for name in candidates if name == standard or _is_messages(self._row[name])]
        if standard == "prompt" and self._is_alpaca():
            # In an Alpaca row the prompt column may contain the output too, so prefer the instruction.
            candidates.sort(key=lambda name: name.lower() != "instruction")
        if not candidates:
            return ""
        if standard == "completion" and "completion" in self._columns:  # it is read even if it is empty
            return candidates[0]
        return next((name for name in candidates if self._row[name] not in _EMPTY), candidates[0])

    def _is_alpaca(self) -> bool:
        return "instruction" in self._columns and self.name("completion").lower() == "output"

    def peek(self, usual: str) -> Any:
        """Return a column's value, or None, without marking the column as used."""
        name = self.name(usual)
        return self._row[name] if name else None

    def take(self, usual: str) -> Any:
        """Return a column's value, or None, and mark the column as used."""
        self._used.add(self.name(usual))
        return self.peek(usual)

    def unused(self) -> list[str]:
        """List the columns and message keys that were not read. Duplicates of a read value do not count."""
        used_values = [self._row[name] for name in self._used if name]
        seen_values = [*self._texts, *(value for value in used_values if not isinstance(value, bool))]
        unread = [name for name, value in self._row.items() if name not in self._used and value not in _EMPTY]
        return [
            f"column {name}" for name in unread if self._row[name] not in seen_values
        ] + self.unused_keys()

    def unused_keys(self) -> list[str]:
        """List the message keys that have a value and were not read."""
        return [f"key {key} of messages" for key in sorted(self._unused_keys)]

    def content(self, *usual: str) -> Content:
        """Return the text or messages in the first of the given columns that the row has."""
        standard = next((column for column in usual if self.name(column)), None)
        if standard is None:
            raise refuse_columns(self._row, " or ".join(usual))
        if standard not in self._contents:
            self._contents[standard] = self._content(standard)
        return self._contents[standard]

    def _content(self, standard: str) -> Content:
        """Read a column as plain text, or as messages in OpenAI's form."""
        name = self.name(standard)
        value = self.take(standard)
        if isinstance(value, str) and _is_messages(value):
            value = _parsed(value, name)
        elif isinstance(value, str) and self._as_chat and standard != "text":
            value = _transcript(value) or value
        if type(value) in (str, int, float) and standard != "messages":
            return str(value)
        value = [value] if isinstance(value, dict) else value
        if not isinstance(value, list) or not value:
            expected = "not a list" if standard == "messages" else "neither a string nor a list"
            raise RowError("wrong_type", f"{name} is {expected} of messages: {value!r:.80}")
        if len(value) > MAX_MESSAGES:
            raise RowError("too_long", f"more than {MAX_MESSAGES} messages")
        return _merge_tool_messages([self._message(message) for message in value])

    def prompt(self) -> Content:
        """Return the row's prompt, or else its messages. An instruction's ``input`` is appended to it."""
        name = self.name("prompt")
        if name != "prompt" and self.name("messages"):
            return self.content("messages")
        prompt = self.content("prompt", "messages")
        # Only a prompt that states a task is followed by the row's input, as in Alpaca.
        task_columns = ("instruction", "question", "problem", "query")
        is_task = any(self._row.get(self._columns.get(column, "")) == prompt for column in task_columns)
        task_input = self.peek("input")
        if is_task and self.name("input") != name and type(task_input) in (str, int, float):
            return "\n\n".join(text for text in (str(prompt), str(self.take("input"))) if text.strip())
        return prompt

    def question(self) -> Content:
        """Return the prompt for an answer that is in another column.

        A final assistant message is dropped if it is empty, or if the prompt is the row's whole conversation.
        """
        prompt = self.prompt()
        if isinstance(prompt, str) or not _ends_with_answer(prompt):
            return prompt
        is_empty_answer = prompt[-1].keys() == {"role", "content"} and not prompt[-1]["content"]
        is_whole_conversation = prompt is self._contents.get("messages")
        return prompt[:-1] if is_empty_answer or is_whole_conversation else prompt

    def label(self) -> bool:
        """Return the KTO label: whether the row's answer is desirable."""
        return _boolean(self.take("label"), "label")

    def margin(self) -> float | None:
        """Return the margin of a preference pair, or None if the row has none."""
        value = self.take("margin")
        if value in (None, ""):
            return None
        with contextlib.suppress(TypeError, ValueError):
            margin = float(value)
            if math.isfinite(margin):
                return margin
        raise RowError("wrong_type", f"margin is {value!r:.40}, not a number")

    def reward_columns(self) -> dict[str, Any]:
        """Return all columns for reward functions, with verl's ground truth as a default ``answer``."""
        has_answer = self._row.get("answer") is not None
        return renamed(self._row, {} if has_answer else {"answer": "reward_model.ground_truth"})

    def calls(self) -> Content | None:
        """Return the assistant's turn of an xLAM row, whose ``answers`` are tool calls, or else None."""
        if not (self.name("tools") and self.name("answers")):
            return None
        return [self._message({"from": "function_call", "value": self.take("answers")})]

    def opening(self, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return the messages that the columns ``system`` and ``history`` put before a conversation."""
        if messages and messages[0]["role"] in ("system", "developer"):
            if self.peek("system") == messages[0]["content"]:
                self.take("system")  # only marks the column as used
            return []
        opening_messages = []
        if isinstance(self.peek("system"), str) and self.take("system").strip():
            opening_messages.append({"role": "system", "content": self.take("system")})
        history = self.peek("history")
        if isinstance(history, str) and history.startswith("[["):
            history = _parsed(history, "history")
        if history == "[]" or (isinstance(history, list) and all(map(_is_pair, history))):
            self.take("history")
            pairs = history if isinstance(history, list) else []
            for pair in pairs:
                opening_messages += [
                    {"role": "user", "content": pair[0]},
                    {"role": "assistant", "content": pair[1]},
                ]
        return opening_messages

    def tools(self, messages: list[dict[str, Any]]) -> Any:
        """Return the tools' schemas, or [] if the system message already lists them, as in Hermes data."""
        if messages[0]["role"] == "system" and "</tools>" in messages[0]["content"]:
            return []
        return _parsed(self.take("tools") or None, "tools", "bad_tools")

    def options(self) -> dict[str, Any]:
        """Return the row's chat template options (``chat_template_kwargs``)."""
        options = _parsed(self.take("chat_template_kwargs") or {}, "chat_template_kwargs") or {}
        if not isinstance(options, dict):
            raise RowError("wrong_type", f"chat_template_kwargs is not an object: {options!r:.80}")
        return options

    def _message(self, value: Any) -> dict[str, Any]:
        """Convert a message of any supported dataset format to OpenAI's form."""
        if is_plain_message(value):
            self._texts.append(value["content"])
            return {"role": value["role"], "content": value["content"]}
        if not isinstance(value, dict):
            raise RowError("wrong_type", f"a message needs a role and a content: {value!r:.80}")
        fields = {key: item for key, item in value.items() if item is not None}
        for key, openai_key in _KEYS.items():
            if key in fields and openai_key not in fields:
                fields[openai_key] = fields.pop(key)
        if isinstance(role := fields.get("role"), str):
            fields["role"] = _ROLES.get(role.strip().lower(), role)
        if fields.get("role") == "function_call":
            calls = _parsed(fields.pop("content", ""), "a tool call", "bad_arguments")
            fields |= {"role": "assistant", "tool_calls": calls if isinstance(calls, list) else [calls]}
        weight = fields.pop("weight", "")
        with row_errors():
            message = Message.read(fields, self._unused_keys).as_dict()
        self._texts.append(message["content"])
        if message["role"] == "tool" and _is_tool_response_text(message):
            # Hermes's rows spell out calls and results, as Qwen's template does
            return {"role": "user", "content": message["content"]}
        if message["role"] == "assistant" and weight != "" and not _boolean(weight, "the weight of a turn"):
            return message | {"weight": 0}
        if message["role"] != "assistant" and weight:
            self._unused_keys.add("weight")
        return message


def renamed(row: Row, columns: Mapping[str, str]) -> dict[str, Any]:
    """Return a row in which the given columns also appear under their standard names.

    ``columns`` maps a standard name to the row's own name, where ``a.b`` is the key ``b`` of the column
    ``a``. A given column replaces the row's column with the standard name, unless it is null. A column that
    is mapped to ``label`` may hold 0 and 1.

    >>> renamed({"info": {"q": "Why?"}, "good": 0}, {"prompt": "info.q", "label": "good"})["label"]
    False
    """
    values = {standard: read_column(row, name) for standard, name in columns.items()}
    result = {**row, **{standard: value for standard, value in values.items() if value is not None}}
    if "label" in columns and "label" in result:
        result["label"] = _boolean(result["label"], "label")
        if columns["label"] != "label":
            result.pop(columns["label"], None)
    return result


def without_nulls(row: Row) -> dict[str, Any]:
    """Remove the null keys from a row's messages and tools.

    Parquet and Arrow add such keys when other rows have them.
    """
    cleaned_columns = {name for names in NAMES.values() for name in names} - {"answer", "solution", "target"}
    return {name: _drop_nulls(value) if name in cleaned_columns else value for name, value in row.items()}


def _boolean(value: Any, name: str) -> bool:
    """Parse true or false, also as text or as 1 or 0. Raise ``RowError`` for any other value."""
    found = _BOOLEANS.get(str(value).strip().lower())
    if found is None:
        raise RowError("wrong_type", f"{name} is {value!r:.40}, not true or false, 1 or 0")
    return found


def read_column(row: Any, path: str) -> Any:
    """Return the value at a column name or dotted path, or None if there is none."""
    if isinstance(row, str) and row.startswith("{"):
        row = _parsed(row, path)
    if not isinstance(row, Mapping):
        return None
    key = path if path in row else next((name for name in row if str(name).lower() == path.lower()), None)
    if key is not None:
        return row[key]
    head, _, rest = path.partition(".")
    return read_column(row.get(head), rest) if rest else None


def _drop_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    return [_drop_nulls(item) for item in value] if isinstance(value, list) else value


def _ends_with_answer(content: Content) -> bool:
    return not isinstance(content, str) and content[-1]["role"] == "assistant"


def _is_pair(value: Any) -> bool:
    return isinstance(value, list) and [type(item) for item in value] == [str, str]


def _is_messages(value: Any) -> bool:
    if isinstance(value, str):
        return bool(_OPENS_OBJECT.match(value) and _HAS_ROLE.search(value)) and _holds_messages(value)
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict)


def _holds_messages(text: str) -> bool:
    """Return whether a text that mentions a role holds messages, rather than other JSON.

    A list that cannot be parsed counts too, since it may be a truncated list of messages.
    """
    try:
        value = _parsed(text, "")
    except RowError:
        return text.lstrip().startswith("[")
    body_keys = {"content", "value", "tool_calls", "function_call"}
    items = value if isinstance(value, list) else [value]
    return all(
        isinstance(item, dict) and item.keys() & {"role", "from"} and item.keys() & body_keys
        for item in items
    )


def _parsed(value: Any, name: str, reason: str = "wrong_type") -> Any:
    """Parse a string as JSON or as a Python literal. Return any other value unchanged."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value, strict=False)
    except (ValueError, RecursionError) as error:
        detail = f"{name} is not JSON ({error}): {value!r:.80}"
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns about unknown escapes
            # NumPy prints the items of an array on lines of their own, without commas
            found = ast.literal_eval(re.sub(r"\}\r?\n +\{", "}, {", value.strip()))
        return json.loads(json.dumps(found))
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        raise RowError(reason, detail) from None


def _transcript(text: str) -> list[dict[str, str]]:
    """Split an hh-rlhf transcript into messages, or return [] for any other text."""
    if not text.lstrip().startswith("Human:") or "\n\nAssistant:" not in text:
        return []
    parts = _SPEAKER.split(text)[1:]
    messages: list[dict[str, str]] = []
    for speaker, turn in zip(parts[::2], parts[1::2], strict=True):
        if messages and messages[-1]["role"] == speaker:
            messages[-1]["content"] += f"\n\n{turn.strip()}"
        else:
            messages.append({"role": speaker, "content": turn.strip()})
    return messages


def _is_tool_response_text(message: Mapping[str, Any]) -> bool:
    return bool(message["content"].lstrip().startswith("<tool_response>"))


def _merge_tool_messages(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Merge each message that holds only tool calls into the assistant message before it.

    Consecutive ``<tool_response>`` messages are merged too.
    """
    merged: list[dict[str, Any]] = []
    for message in messages:
        has_only_calls = not message["content"] and message.keys() == {"role", "content", "tool_calls"}
        if has_only_calls and merged and merged[-1]["role"] == "assistant" and "weight" not in merged[-1]:
            merged[-1]["tool_calls"] = [*merged[-1].get("tool_calls", ()), *message["tool_calls"]]
        elif merged and _is_tool_response_text(message) and _is_tool_response_text(merged[-1]):
            merged[-1]["content"] += "\n" + message["content"]
        else:
            merged.append(message)
    return merged
