"""Inputs for a parser, as a function of a seed: valid examples with damage, and one part repeated."""

import json
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tools.lib import injection

Shape = Callable[[int], bytes]
"""Makes an input of about this many bytes."""
PROSE = "The growers of the valley weighed 1,024 sacks on Monday, and they didn't sell any of them.\n"


def split_fragments(text: str) -> tuple[bytes, ...]:
    """Return the parts of a text between its broken bars; U+DC80 to U+DCFF are single bytes."""
    return tuple(part.encode("utf-8", "surrogateescape") for part in text.split("¦"))


CHARACTERS = split_fragments(
    " ¦\n¦\r\n¦\r¦\t¦\0¦a¦A¦0¦7¦.¦,¦-¦_¦'¦\"¦\\¦/¦:¦;¦="
    "¦é¦ß¦\u0130¦\u017f¦²¦\u0663¦語¦ไ¦한¦\u0301¦\u00a0¦\u2028¦\u200b"
    "¦\ufeff¦\ufdfa¦🙂¦\U0001fae8¦\U0010ffff¦\udcff¦\udcc3¦\udced\udca0\udc80"
)
_BINARY_NUMBERS = (0, 1, 8, 9, 255, 2**15, 2**31 - 1, 2**31, 2**32 - 1, 2**63 - 1, 2**63, 2**64 - 1)
ODD_VALUES: tuple[Any, ...] = (
    *(None, True, False, 0, -1, 1, 3, 0.5, 2**64, float("inf"), float("nan"), "", "a", "8", "\ud800"),
    *([], [1], ["a"], [None], [[]], [{}], {}, {"a": 1}, {"type": []}, {"kind": []}, {"content": 1}),
)


@dataclass(frozen=True, kw_only=True)
class Target:
    """A parser, and the material for its inputs."""

    parse: Callable[[bytes], object]
    """Parses an input and asserts the properties of the result."""
    examples: Sequence[bytes]
    """Valid inputs, which it must not refuse."""
    fragments: Sequence[bytes] = ()
    """Parts of its syntax."""
    may_refuse: bool = False
    """Whether a ``TokenmillError`` is a valid answer to a damaged input."""
    is_json: bool = False
    """Whether the examples are JSON, so that whole values can be replaced."""
    shapes: Mapping[str, Shape] = field(default_factory=dict)
    """Inputs whose growth every run checks."""
    memory: Mapping[str, tuple[Callable[[], object], int]] = field(default_factory=dict)
    """Work, and the megabytes by which it may grow the process."""


def repeat(before: bytes, unit: bytes, after: bytes = b"") -> Shape:
    """Return the shape that repeats a unit."""
    return lambda num_bytes: before + unit * max(1, num_bytes // len(unit)) + after


def draw_input(target: Target, seed: int) -> bytes:
    """Return an example with some damage, or a sequence of fragments."""
    draw = random.Random(seed)
    data = draw.choice(target.examples)
    if not injection.is_on():
        return data
    if target.is_json and draw.random() < 0.7:
        return json.dumps(replace_values(json.loads(data), draw)).encode()
    if target.fragments and draw.random() < 0.2:
        return b"".join(_draw_fragment(target, draw) for _ in range(draw.choice((0, 1, 2, 5, 30, 300))))
    for _ in range(draw.choice((1, 1, 2, 4, 16))):
        data = _damage(data, target, draw)
    return data


def draw_shape(target: Target, seed: int) -> Shape:
    """Return an example within which a few fragments, or a part of it, are repeated."""
    draw = random.Random(seed)
    data = draw.choice(target.examples)
    start = draw.randrange(len(data))
    unit = b"".join(_draw_fragment(target, draw) for _ in range(draw.choice((1, 1, 2, 3))))
    if draw.random() < 0.25:
        unit = data[start : start + draw.randint(1, 60)]
    opening = draw.choice((b"", _draw_fragment(target, draw)))
    return repeat(data[:start] + opening, unit, draw.choice((b"", data[start:], data[start:])))


def replace_values(value: Any, draw: random.Random) -> Any:
    """Replace or remove a few of the values within a list or a mapping, in place; return it."""
    places = list(_find_places(value))
    for parent, key in draw.sample(places, min(len(places), draw.choice((1, 1, 2, 3)))):
        if isinstance(parent, dict) and draw.random() < 0.1:
            del parent[key]
        else:
            parent[key] = draw.choice(ODD_VALUES)
    return value


def _find_places(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _find_places(value[key])


def _draw_fragment(target: Target, draw: random.Random) -> bytes:
    return draw.choice(target.fragments if target.fragments and draw.random() < 0.65 else CHARACTERS)


def _damage(data: bytes, target: Target, draw: random.Random) -> bytes:
    start = draw.randint(0, len(data))
    head = data[:start]
    tail = data[start:]
    fragment = _draw_fragment(target, draw)
    number = draw.choice(_BINARY_NUMBERS).to_bytes(8, "little")[: draw.choice((1, 4, 8))]
    length = draw.choice((1, 2, 8, 64))
    # Buffers and counters of kernels end at powers of two.
    count = 2 ** draw.randint(1, 12) + draw.randint(-1, 1)
    tails = (
        draw.choice((b"", fragment)),
        tail[length:],
        tail[:length] + tail,
        fragment + tail,
        fragment + tail[len(fragment) :],
        fragment * min(count, 20_000 // len(fragment)) + tail,
        number + tail[len(number) :],
        draw.randbytes(1) + tail[1:],
    )
    return head + draw.choice(tails)
