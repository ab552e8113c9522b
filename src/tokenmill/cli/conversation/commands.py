"""The slash commands of the chat, and the rules that distinguish them from messages.

A saved chat is one line of JSON, which is also a valid row of fine-tuning data.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

from tokenmill import storage
from tokenmill.api.arguments import build_options
from tokenmill.api.model_options import TextOptions
from tokenmill.cli.conversation.screen import print_note
from tokenmill.cli.conversation.session import ChatSession
from tokenmill.config.values import nearest, unknown
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.references.shell_paths import expand_local_path
from tokenmill.run_folder.reporting.units import counted
from tokenmill.tokens.chat.messages import Chat, template_options

SETTINGS = ("system", *(item.name for item in fields(TextOptions)), "chat_template_kwargs")
_QUOTES = '"""'
_COMMAND = re.compile(r"(/[\w?-]*)(?:\s+|$)")
"""Matches a slash command. A path such as /etc/hosts and a comment such as // do not match."""
_SET_SYSTEM = re.compile(r"^/set\s+system\s+")
_OLLAMA_COMMANDS = {"/?": "/help", "/bye": "/exit", "/clear": "/reset", "/show": "/set"}
_OLLAMA_SETTINGS = {"num_predict": "max_new_tokens", "repeat_penalty": "repetition_penalty"}
_KEYS = {
    "Alt-Enter": f"start a new line; or put several lines between {_QUOTES}",
    "Up, Down, Ctrl-R": "recall and search earlier input",
    "Tab": "complete a command, a setting or a file name",
    "Ctrl-X Ctrl-E": "write the message in $EDITOR",
    "Ctrl-C": "stop the answer, or clear the current input",
}
_FORM = 'one JSON object {"messages": […], "options": {…}}, or a list of messages'


def is_command(text: str) -> bool:
    """Return whether an input is a slash command, rather than a message for the model."""
    return _COMMAND.match(text.lstrip(" ")) is not None


def is_open_block(text: str) -> bool:
    """Return whether an input begins with triple quotes that are not yet closed."""
    block = _SET_SYSTEM.sub("", text)
    return block.startswith(_QUOTES) and block.count(_QUOTES) % 2 == 1


def handle_input(session: ChatSession, text: str) -> None:
    """Run a slash command, or answer a message.

    Raises:
        EOFError: the command ends the chat.
        TokenmillError: the input is refused. The session is then unchanged.
    """
    if not is_command(text):
        if message := _unquote(text):
            session.answer(*session.submit(message))
        return
    word, *rest = text.strip().split(maxsplit=1)
    command = COMMANDS.get(_OLLAMA_COMMANDS.get(word, word))
    if command is None:
        fix = (
            f"{nearest(word, COMMANDS)} /help lists the commands; to send this text to the model, put it "
            f"between {_QUOTES}"
        )
        raise ConfigError(f"unknown command {word}", fix=fix.strip())
    if rest and not command.arguments:
        raise ConfigError(f"{word} takes no argument", got=f"{rest[0]:.80}", fix=word)
    command.run(session, "".join(rest))


def _unquote(text: str) -> str:
    """Strip triple quotes and blank lines from around a text, keeping its indentation."""
    text = text.rstrip()
    if text.startswith(_QUOTES) and text.endswith(_QUOTES):
        inner = text.removeprefix(_QUOTES).removesuffix(_QUOTES)
        # Pasted Python may begin with one docstring and end with another.
        if _QUOTES not in inner or inner.endswith("\n"):
            text = inner
    return re.sub(r"^\s*\n", "", text).rstrip()


def _set(session: ChatSession, arguments: str) -> None:
    """Run ``/set``: change a setting if a value is given, and print one setting or all."""
    # Ollama writes `/set parameter NAME VALUE`. The name and the value are separated by "=" or by spaces.
    assignment = re.sub(r"^parameters?\b\s*", "", arguments)
    typed_name, *typed_values = re.split(r"\s*=\s*|\s+", assignment, maxsplit=1)
    name = _OLLAMA_SETTINGS.get(typed_name, typed_name.lstrip("-").replace("-", "_"))
    if (typed_name or typed_values) and name not in SETTINGS:
        raise unknown("setting", typed_name, SETTINGS, "/set")
    if typed_values:
        _change_setting(session, name, typed_values[0])
    settings = _current_settings(session)
    shown_names = [name] if name else SETTINGS
    for setting in shown_names:
        print_note(f"{setting} = {json.dumps(settings[setting], ensure_ascii=False)}")


def _change_setting(session: ChatSession, name: str, text: str) -> None:
    value = _parse_value(text)
    if name == "system":
        session.set_system(value if isinstance(value, str) else text)
    elif name == "chat_template_kwargs":
        session.chat = replace(session.chat, options=template_options(text))
    else:
        if name == "stop" and not isinstance(value, list):
            # `stop` is a list of strings. A value such as 5 was parsed as JSON, so take its text instead.
            stop_string = value if isinstance(value, str) else text
            value = [stop_string] if stop_string else []
        session.options = _change_options(session.options, {name: value}, "/set")


def _parse_value(text: str) -> Any:
    """Parse a setting's value as JSON or as a number such as .5, or else return it as text."""
    for parse in (json.loads, float):
        try:
            return parse(text)
        except ValueError:
            continue
    return _unquote(text)


def _change_options(options: TextOptions, changes: Mapping[str, Any], where: str) -> TextOptions:
    """Return the generation options with the changes applied, after checking the names and values."""
    current_values = asdict(options)
    for name in changes:
        if name not in current_values:
            raise unknown("option", name, current_values, where)
    changed = build_options(TextOptions, {**current_values, **changes}, where)
    changed.sampling().check()
    return changed


def _current_settings(session: ChatSession) -> dict[str, Any]:
    options = session.options
    return {
        **asdict(options),
        **asdict(options.sampling()),
        "system": session.system,
        "repetition_penalty": options.repetition_penalty or 1.0,
        "stop": options.stop or [],
        "chat_template_kwargs": session.chat.options,
    }


def _parse_path(text: str, command: str) -> str:
    is_quoted = text.startswith(("'", '"')) and text.endswith(text[0])
    path = text[1:-1] if is_quoted else text
    if not path or "\n" in path:
        raise InputError(f"{command} needs the name of one file", fix=f"{command} chat.jsonl")
    return storage.absolute(expand_local_path(path, "FILE"))


def _save(session: ChatSession, arguments: str) -> None:
    file_name = re.sub(r"^--force(\s+|$)|\s+--force$", "", arguments)
    path = _parse_path(file_name or session.file, "/save")
    if not session.chat.messages:
        raise InputError("the conversation has no message yet", fix="send a message first")
    is_forced = file_name != arguments
    if path != session.file and not is_forced and storage.exists(path):
        raise InputError(
            "the file already exists", where=path, fix=f"choose another name, or /save --force {file_name}"
        )
    storage.write_atomic(path, dump_conversation(session.chat, session.options))
    session.file = path
    print_note(f"saved {counted(len(session.chat.messages), 'message')}; to continue later: /load {path}")


def _load(session: ChatSession, arguments: str) -> None:
    path = _parse_path(arguments, "/load")
    chat, options, unused_keys = read_conversation(path)
    settings_before = _current_settings(session)
    session.options = _change_options(session.options, options, path)
    session.chat = replace(chat, options={**session.chat.options, **chat.options})
    session.file = "" if unused_keys else path  # a plain /save to this file would lose its unused keys
    for message in chat.messages[-2:]:
        print_note(f"{message.role}: {message.content}", is_dim=True)
    ignored = f"; ignored keys: {', '.join(unused_keys)}" if unused_keys else ""
    print_note(f"loaded {counted(len(chat.messages), 'message')}{ignored}")
    for name, value in _current_settings(session).items():
        if value != settings_before[name]:
            _set(session, name)  # without a value, this only prints the setting


def _retry(session: ChatSession, _: str) -> None:
    before = session.chat
    session.retry()
    if session.chat == before and not session.options.temperature:
        print_note("greedy decoding repeats its answer; for a different one: /set temperature 0.7")


def _undo(session: ChatSession, _: str) -> None:
    session.undo()
    print_note("removed the last message and its answer")


def _reset(session: ChatSession, _: str) -> None:
    session.reset()
    print_note("started a new conversation with the same settings")


def _help(*_: object) -> None:
    commands = {f"{name} {command.arguments}": command.summary for name, command in COMMANDS.items()}
    width = max(map(len, commands | _KEYS))
    tables = ("\n".join(f"  {key:<{width}}  {rows[key]}" for key in rows) for rows in (commands, _KEYS))
    print_note("\n\n".join(tables))


def _exit(*_: object) -> None:
    raise EOFError


@dataclass(frozen=True)
class _Command:
    """A slash command. ``arguments`` is its usage for the help, and is empty if it takes no arguments."""

    run: Callable[[ChatSession, str], None]
    arguments: str
    summary: str


COMMANDS = {
    "/set": _Command(_set, "[NAME VALUE]", "list the settings, or change one: /set temperature 0.7"),
    "/retry": _Command(_retry, "", "generate the last answer again"),
    "/undo": _Command(_undo, "", "remove the last message and its answer"),
    "/reset": _Command(_reset, "", "start a new conversation"),
    "/save": _Command(_save, "FILE", "write the conversation and its settings as JSON"),
    "/load": _Command(_load, "FILE", "continue a saved conversation"),
    "/help": _Command(_help, "", "show this list"),
    "/exit": _Command(_exit, "", "end the chat, as Ctrl-D does"),
}


def dump_conversation(chat: Chat, options: TextOptions) -> bytes:
    """Serialize a conversation and its sampling options as one line of JSON."""
    row = {
        "messages": [message.as_dict() for message in chat.messages],
        "tools": chat.tools,
        "chat_template_kwargs": chat.options,
        "options": asdict(options),
    }
    text = json.dumps({key: value for key, value in row.items() if value}, ensure_ascii=False)
    return f"{text}\n".encode(errors="backslashreplace")  # a lone surrogate becomes its escape in JSON


def read_conversation(path: str) -> tuple[Chat, Mapping[str, Any], list[str]]:
    """Read a saved chat, and return the conversation, its sampling options, and the unused keys.

    Raises:
        InputError: the file cannot be read, or a message is malformed.
        FormatError: the file does not hold a conversation.
    """
    try:
        value = json.loads(storage.read_text(path))
    except (ValueError, RecursionError) as error:
        raise FormatError(
            "the file is not a conversation", where=path, expected=_FORM, got=str(error)
        ) from error
    row = dict(value) if isinstance(value, dict) else {"messages": value}
    options = row.pop("options", None) or {}
    if not isinstance(row.get("messages"), list) or not isinstance(options, dict):
        raise FormatError("the file is not a conversation", where=path, expected=_FORM, got=f"{value!r:.100}")
    chat_fields = [row.pop(key, None) for key in ("messages", "tools", "chat_template_kwargs")]
    unused = set(row)
    chat = Chat.read(*chat_fields, unused=unused)
    return chat, options, sorted(unused)
