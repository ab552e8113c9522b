"""Print generated text for ``tokenmill chat`` and ``tokenmill generate``.

A pipe gets the text unchanged. On a terminal it is word-wrapped, and control characters are removed.
"""

import os
import sys
from typing import TextIO

import typer
from rich.cells import cell_len

from tokenmill.run_folder.reporting.units import printable
from tokenmill.run_folder.secrets.streams import unfiltered
from tokenmill.tokens.chat.messages import Message

_FENCE = "```"
_TAB_COLUMNS = 8
_DEFAULT_COLUMNS = 80


class WordWrapper:
    r"""Wraps streamed text between words. Fenced code is not wrapped, so that it can be copied.

    >>> wrapper = WordWrapper()
    >>> wrapper.add("one two th", 9), wrapper.add("ree", 9), wrapper.finish(9)
    ('one two', '', '\nthree')
    """

    def __init__(self) -> None:
        self._column = 0  # the cursor's column, after the text that was returned so far
        self._spaces = ""  # the held-back spaces before the word
        self._word = ""  # the held-back word
        self._line = ""  # the input since the last newline, to detect code fences
        self._is_code = False

    def add(self, text: str, width: int) -> str:
        """Return the text that can be printed now. A word is held back until its end is known."""
        return "".join(self._add_character(character, width) for character in text)

    def finish(self, width: int) -> str:
        """Return the held-back word, after its spaces or after a line break if it does not fit."""
        if not self._word:
            return ""
        start_column = self._column
        for space in self._spaces:
            start_column += (_TAB_COLUMNS - start_column % _TAB_COLUMNS) if space == "\t" else 1
        word_width = cell_len(self._word)
        # Break only at a space or before a wide character. The terminal itself wraps a word that fills a
        # line, so a long URL stays in one piece.
        may_break = self._column and (self._spaces or cell_len(self._word[0]) > 1)
        if may_break and start_column + word_width > width:
            self._spaces = "\n"
            start_column = 0
        shown = self._spaces + self._word
        end_column = start_column + word_width
        # If the terminal wraps the word, the cursor ends up on a later line.
        self._column = end_column if end_column <= width else (end_column - 1) % width + 1
        self._spaces = ""
        self._word = ""
        return shown

    def _add_character(self, character: str, width: int) -> str:
        if character == "\n":
            shown = self.finish(width)
            is_fence_line = self._line.lstrip().startswith(_FENCE) and self._line.count(_FENCE) == 1
            if is_fence_line:
                self._is_code = not self._is_code
            self._column = 0
            self._line = self._spaces = ""
            return shown + character
        self._line += character
        if self._is_code:
            return character
        if character in " \t":
            shown = self.finish(width)
            self._spaces += character
            return shown
        # Chinese and Japanese have no spaces, and may break before a wide letter.
        is_wide = character.isalpha() and cell_len(character) > 1
        shown = self.finish(width) if is_wide or len(self._word) >= width else ""
        self._word += character
        return shown


class _Writer:
    """Streams text to stdout or stderr."""

    def __init__(self, stream: TextIO, *, is_dim: bool = False) -> None:
        self._stream = stream
        self._is_dim = is_dim
        self._wrapper = WordWrapper()

    def write(self, text: str) -> None:
        if self._stream.isatty():
            width = os.get_terminal_size(self._stream.fileno()).columns or _DEFAULT_COLUMNS
            text = self._wrapper.add(printable(text), width)
            if text and self._is_dim:
                text = typer.style(text, dim=True)
        print(text, end="", file=unfiltered(self._stream), flush=True)


class AnswerPrinter:
    """Prints the content of one answer to stdout, and its reasoning dimmed to stderr."""

    def __init__(self) -> None:
        self._content = _Writer(sys.stdout)
        self._reasoning = _Writer(sys.stderr, is_dim=True)
        self._is_reasoning = False

    def add(self, delta: Message) -> None:
        """Print the next part of the answer."""
        if delta.reasoning:
            self._reasoning.write(delta.reasoning)
            self._is_reasoning = True
        if delta.content:
            if self._is_reasoning:
                self._reasoning.write("\n\n")
                self._is_reasoning = False
            self._content.write(delta.content)

    def finish(self) -> None:
        """End the last line."""
        if self._is_reasoning:
            self._reasoning.write("\n")
        self._content.write("\n")


def print_note(text: str, *, is_dim: bool = False) -> None:
    """Print a note to stderr, where it does not mix with the answer on stdout."""
    _Writer(sys.stderr, is_dim=is_dim).write(f"{text}\n")
