"""The formats of model replies: regions of reasoning, content and tool calls, and their markers.

A *region* is a part of a reply between an opening and a closing *marker*, such as ``<think>`` and
``</think>``. This module defines the regions of the known model families, and ``parsing`` splits replies by
them.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Literal, Protocol

from tokenmill.tokens.chat import calls

Field = Literal["reasoning", "content", "calls", "nothing"]


@dataclass(frozen=True)
class Found:
    """The position of a marker in a text."""

    start: int
    end: int
    is_certain: bool = True
    """False if the text ends in a prefix of the marker, so that more text is needed to decide."""
    groups: Mapping[str, str] = field(default_factory=dict)


class Marker(Protocol):
    """Text that opens or closes a region."""

    def find(self, text: str, start: int, *, is_whole: bool) -> Found | None:
        """Return the first marker at or after ``start``, or None.

        If ``is_whole`` is false, more text may follow, so a partial marker at the end of the text is found
        too.
        """


class Literals:
    """A marker that is one of several literal strings. The longest match wins."""

    def __init__(self, *texts: str) -> None:
        self._whole = re.compile("|".join(map(re.escape, sorted(texts, key=len, reverse=True))))
        self._prefixes = {text[:length] for text in texts for length in range(1, len(text))}
        self._longest = max(map(len, texts))

    def find(self, text: str, start: int, *, is_whole: bool) -> Found | None:
        """Return the first of the strings at or after ``start``, as ``Marker.find`` describes."""
        match = self._whole.search(text, start)
        if not is_whole:
            # Look for an unfinished marker at the end of the text, unless a whole one starts before it.
            last_start = match.start() if match else len(text) - 1
            for prefix_start in range(max(start, len(text) - self._longest), last_start + 1):
                if text[prefix_start:] in self._prefixes:
                    return Found(prefix_start, len(text), is_certain=False)
        return Found(*match.span()) if match else None


@dataclass(frozen=True)
class Region:
    """A part of a reply between two markers, such as the reasoning or a tool call."""

    field: Field
    """The message field that gets the text. With ``nothing``, the opening marker is just skipped."""
    opening: Marker
    closing: Marker | None = None
    """The closing marker, or None if the region lasts to the end of the reply."""
    is_first: bool = False
    """Whether the region can open only before any content."""
    read: Callable[[str, str, Mapping[str, str], calls.Tools], calls.Parts] | None = None
    """Parses tool calls, given the opening marker, the text after it, the regex groups and the tools."""
    needs_tools: bool = False
    """Whether the markers count as plain text in a request without tools."""


@dataclass(frozen=True)
class ReplyFormat:
    """The structure of a model's replies: the regions that they can contain."""

    regions: tuple[Region, ...]
    prefill: Callable[[str], str]
    """Returns the part of a prompt's end that already belongs to the reply, such as ``<think>``."""
    outside: Field = "content"
    """The message field that gets the text outside all regions."""
    ends: tuple[str, ...] = ()
    """The stop tokens. They are not in the reply's text, but may be part of a closing marker."""

    @property
    def has_calls(self) -> bool:
        """Whether the format has a region for tool calls."""
        return any(region.field == "calls" for region in self.regions)


@dataclass(frozen=True)
class ReasoningMarks:
    """Text around reasoning, with the white space that the family's templates write."""

    opening: str
    closing: str

    def prefill(self, prompt: str) -> str:
        """Return the opening marker if the prompt ends with it, or else ""."""
        return self.opening if prompt.rstrip().endswith(self.opening.strip()) else ""


HARMONY = ReasoningMarks("<|channel|>analysis<|message|>", "<|end|><|start|>assistant")
REASONING_MARKS = {
    "<|channel|>": HARMONY,
    "[THINK]": ReasoningMarks("[THINK]", "[/THINK]"),
    "<seed:think>": ReasoningMarks("<seed:think>", "</seed:think>"),
    "<mm:think>": ReasoningMarks("<mm:think>", "</mm:think>"),
    "<|channel>": ReasoningMarks("<|channel>thought\n", "\n<channel|>"),
    "": ReasoningMarks("<think>\n", "\n</think>\n\n"),
}
"""The reasoning marks of gpt-oss, Mistral, Seed-OSS, MiniMax, Gemma 4, and all other models.

Each key is a text that identifies the family's chat template.
"""


def reasoning_marks(template: str) -> ReasoningMarks:
    """Return the reasoning marks of the model family that a chat template belongs to."""
    return next(marks for sign, marks in REASONING_MARKS.items() if sign in template)


def _calls(read: Callable[[str, calls.Tools], calls.Parts], *openings: str, is_first: bool = False) -> Region:
    """Return a region of tool calls that starts at one of ``openings`` and lasts to the reply's end."""
    return Region(
        "calls",
        Literals(*openings),
        is_first=is_first,
        read=lambda opening, text, _, tools: read(opening + text, tools),
        needs_tools=read is not calls.harmony,
    )


CALL_REGIONS: Mapping[str, tuple[Region, ...]] = {
    "hermes": (_calls(calls.hermes, "<tool_call>"),),
    "mistral": (_calls(calls.mistral, "[TOOL_CALLS]"),),
    "deepseek": (_calls(calls.deepseek, "<｜tool▁calls▁begin｜>"), _calls(calls.dsml, "<｜DSML｜")),
    "gemma": (_calls(calls.gemma, "<|tool_call>"),),
    "python": (_calls(calls.python, "<function_calls>", "<|tool_call_start|>"),),
    "llama": (_calls(calls.llama, "<|python_tag|>", "<function="), _calls(calls.llama, "{", is_first=True)),
}


def text_regions(marks: ReasoningMarks) -> tuple[Region, ...]:
    """Return the reply regions of a model with these reasoning marks, except those in ``CALL_REGIONS``."""
    if marks is not HARMONY:
        opening = Literals(marks.opening.strip())
        closing = Literals(marks.closing.strip())
        # GLM and DeepSeek begin with the closing mark if they do not reason
        return Region("reasoning", opening, closing, is_first=True), Region("nothing", closing, is_first=True)
    end = Literals("<|end|>")
    return (
        Region("reasoning", Literals(marks.opening), end),
        Region("content", Literals("<|channel|>final<|message|>", "<|channel|>commentary<|message|>"), end),
        Region("nothing", Literals("<|start|>assistant")),
        _calls(calls.harmony, "<|channel|>", " to=functions."),
    )
