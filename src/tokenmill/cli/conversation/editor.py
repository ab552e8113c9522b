"""The line editor of the chat, on prompt_toolkit: keys, history, completion and the terminal's modes."""

import contextlib
import os
import select
import sys
import termios
import tty
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from prompt_toolkit import PromptSession
from prompt_toolkit.application import create_app_session, get_app
from prompt_toolkit.completion import CompleteEvent, Completion, NestedCompleter, PathCompleter, WordCompleter
from prompt_toolkit.document import Document
from prompt_toolkit.filters import Condition, is_searching
from prompt_toolkit.history import FileHistory, InMemoryHistory
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.layout.processors import TabsProcessor
from prompt_toolkit.output import Output, create_output
from prompt_toolkit.output.vt100 import Vt100_Output
from prompt_toolkit.shortcuts import CompleteStyle
from prompt_toolkit.utils import is_dumb_terminal

from tokenmill.base.environment import variable
from tokenmill.cli.conversation.commands import COMMANDS, SETTINGS, is_command, is_open_block
from tokenmill.cli.conversation.screen import print_note


@contextlib.contextmanager
def open_editor(*, keeps_history: bool) -> Iterator[Callable[[], str]]:
    """Yield a function that reads the user's next input.

    The function returns "" after Ctrl-C, and raises EOFError after Ctrl-D.
    """
    output = create_output(always_prefer_tty=True)
    if isinstance(output, Vt100_Output):
        output.enable_cpr = False  # a report of the cursor's position would look like more pasted input
    history = _PrivateHistory() if keeps_history else InMemoryHistory()
    with create_app_session(output=output), _holding_keys(output):
        editor = PromptSession[str](
            # The space needs a colour: otherwise it is drawn by moving the cursor, and scripts for expect(1)
            # wait in vain for "> ".
            [("bold ansidefault", "> ")],
            multiline=True,
            prompt_continuation=lambda _width, _line, is_wrapped: "" if is_wrapped else ". ",
            history=history,
            key_bindings=_bind_keys(),
            completer=_CommandCompleter(),
            complete_style=CompleteStyle.READLINE_LIKE,
            input_processors=[TabsProcessor(char1=" ", char2=" ")],
            enable_open_in_editor=True,
            enable_suspend=True,
        )

        def read() -> str:
            try:
                text = editor.prompt()
            except KeyboardInterrupt:
                text = ""
                if not editor.default_buffer.text:
                    print_note("Ctrl-D or /exit ends the chat")
            _mark_pastes(output, is_on=True)
            if isinstance(history, _PrivateHistory):
                history.report_error()
            return text

        yield read


@contextlib.contextmanager
def _holding_keys(output: Output) -> Iterator[None]:
    """Keep what is typed or pasted during an answer for the next prompt.

    In its usual mode the terminal would echo that input into the answer, and cut a line after 4,095 bytes.
    """
    original_mode = termios.tcgetattr(sys.stdin)
    try:
        tty.setcbreak(sys.stdin, termios.TCSANOW)
        yield
    finally:
        with contextlib.suppress(OSError, termios.error):  # the terminal may have been closed
            termios.tcsetattr(sys.stdin, termios.TCSANOW, original_mode)
            _mark_pastes(output, is_on=False)


def _mark_pastes(output: Output, *, is_on: bool) -> None:
    """Turn the terminal's bracketed paste mode on or off."""
    if not is_dumb_terminal():
        if is_on:
            output.enable_bracketed_paste()
        else:
            output.disable_bracketed_paste()
        output.flush()


def _bind_keys() -> KeyBindings:
    keys = KeyBindings()

    @keys.add("enter", filter=~is_searching)
    @keys.add("c-j", filter=~is_searching)
    def send(event: KeyPressEvent) -> None:
        text = event.current_buffer.text
        if is_open_block(text) or (not is_command(text) and _is_within_paste(event)):
            event.current_buffer.insert_text("\n")
        else:
            event.current_buffer.validate_and_handle()

    @keys.add("escape", "enter", filter=~is_searching)
    def break_line(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\n")

    @keys.add("tab", filter=Condition(lambda: not is_command(get_app().current_buffer.text)))
    def indent(event: KeyPressEvent) -> None:
        event.current_buffer.insert_text("\t")

    return keys


def _is_within_paste(event: KeyPressEvent) -> bool:
    """Return whether an Enter is part of pasted text, because more input arrived together with it.

    This detects pastes in terminals without bracketed paste mode.
    """
    if event.data != "\r":  # a line feed ends the lines of a script, and those typed during an answer
        return False
    if queued_keys := event.key_processor.input_queue:
        # A printable character, a tab or another Enter continues the paste.
        return queued_keys[0].data.isprintable() or queued_keys[0].data in "\r\t"
    return bool(select.select([sys.stdin], [], [], 0)[0])


class _CommandCompleter(NestedCompleter):
    """Completes commands, and then settings or file names."""

    def __init__(self) -> None:
        paths = PathCompleter(expanduser=True)
        super().__init__(
            {"/set": WordCompleter(list(SETTINGS), sentence=True), "/save": paths, "/load": paths}
        )

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:
        # The base class would take the slash for a word of its own.
        yield from WordCompleter(list(COMMANDS), sentence=True).get_completions(document, complete_event)
        if " " in document.text_before_cursor.lstrip():
            yield from super().get_completions(document, complete_event)


class _PrivateHistory(FileHistory):
    """The input history, in a file that only the user can read.

    A full or read-only home folder does not end the chat.
    """

    def __init__(self) -> None:
        folder = variable("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
        self._path = Path(folder, "tokenmill", "chat_history")
        self._error = ""
        self._is_reported = False
        super().__init__(self._path)

    def load_history_strings(self) -> Iterable[str]:
        try:
            return super().load_history_strings()
        except OSError as error:
            self._error = str(error)
            return ()

    def store_string(self, string: str) -> None:
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.touch(mode=0o600)
            super().store_string(string.encode(errors="replace").decode())
        except OSError as error:
            self._error = str(error)

    def report_error(self) -> None:
        """Print a note, once, if the history file cannot be used."""
        if self._error and not self._is_reported:
            print_note(
                f"the input history is not saved: {self._error}; set XDG_STATE_HOME, or pass --no-history"
            )
            self._is_reported = True
