"""Read a nanotron or TRL config while recording what happens to each of its keys.

The converters read the config through ``Section``, which gives every key a *verdict*. A key is ``carried``
over into the recipe, is ``without_effect`` on training, or is ``lost``, so that training may differ. A key
that no converter reads is reported as lost. ``Conversion`` collects the recipe that is being built. The
*peer* is the tool that the config was written for.
"""

import contextlib
import difflib
import math
import re
import reprlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from tokenmill.config.values import Path, Place
from tokenmill.errors import ConfigError
from tokenmill.recipes.conversion.datasets import Dataset

Fate = Literal["carried", "without_effect", "lost"]
_REQUIRED = object()
_TRUTHS = {"yes": True, "on": True, "true": True, "no": False, "off": False, "false": False}
"""The boolean words of YAML 1.1, which nanotron and TRL read."""
_EXPECTED = {
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    str: "a string",
    list: "a list",
    dict: "a mapping of `key: value` lines",
}


@dataclass(frozen=True)
class Section:
    """One mapping of a nanotron or TRL config, whose methods read keys and record their verdicts.

    A key's verdict says whether it is carried over into the recipe, has no effect, or is lost. All sections
    of a config share ``verdicts`` and ``known``.
    """

    values: Mapping[str, Any]
    place: Place
    path: Path = ()
    verdicts: dict[Path, tuple[Fate, str]] = field(default_factory=dict)
    known: set[Path] = field(default_factory=set)
    """The keys that the converter has looked for. They are the candidates for a "did you mean" hint."""
    defaulted: frozenset[str] = frozenset()
    """The keys of ``values`` that were filled in with defaults, and are not in the file."""

    def peek(self, key: str, kind: type, default: Any = _REQUIRED) -> Any:
        """Return a key's value as the type ``kind``, without recording the key as converted.

        A missing key or a null value gives the default.

        Raises:
            ConfigError: the key is missing and has no default, or its value has another type.
        """
        self.known.add((*self.path, key))
        value = self.values.get(key)
        if value is None and default is not _REQUIRED:
            return default
        if kind is bool and isinstance(value, str):
            value = _TRUTHS.get(value.lower(), value)
        if kind in (int, float) and type(value) in (str, int, float):
            with contextlib.suppress(ValueError, OverflowError):  # TRL accepts numbers in quotes
                number = float(str(value))
                if math.isfinite(number) and kind(number) == number:
                    return kind(number)
        elif type(value) is kind:
            return value
        raise self.refuse(key, _EXPECTED[kind])

    def take(self, key: str, kind: type, default: Any = _REQUIRED) -> Any:
        """Return a key's value as ``peek`` does, and record the key as carried over."""
        if key in self.values:
            self._judge(key, "carried")
        return self.peek(key, kind, default)

    def take_positive(self, key: str, default: Any = _REQUIRED, kind: type = int) -> Any:
        """Return a key's value, which must be above zero, and record the key as carried over."""
        value = self.take(key, kind, default)
        if value is not None and value <= 0:
            raise self.refuse(key, "a number above 0")
        return value

    def take_list(self, key: str, kind: type = str) -> list[Any]:
        """Return a key's value as a list, and record the key as carried over.

        A single value becomes a list of one item.
        """
        if not isinstance(self.values.get(key), list):
            value = self.take(key, kind, None)
            return [] if value is None else [value]
        items = Section({str(at): item for at, item in enumerate(self.take(key, list))}, self.place.at(key))
        return [items.peek(at, kind) for at in items.values]

    def choose(self, key: str, choices: Mapping[str, Any], default: str) -> Any:
        """Translate a key's value by ``choices``, which maps nanotron's or TRL's values to tokenmill's.

        A value that is not among the choices is recorded as lost, and ``default`` is used instead.
        """
        chosen = " + ".join(self.take_list(key)) or default
        if chosen not in choices:
            self.lose(key, f"{chosen} is not supported; the recipe uses {default}{_suggest(chosen, choices)}")
        return choices.get(chosen, choices[default])

    def ignore(self, keys: str) -> None:
        """Record that the space-separated ``keys``, and all keys below them, do not affect training."""
        self.known.update((*self.path, key) for key in keys.split())
        for key in self.values.keys() & keys.split():
            self._judge(key, "without_effect")

    def require(self, **supported: Any) -> None:
        """Record keys as carried over if they have the one value that tokenmill supports, else as lost.

        A supported value of None matches any value that is false or empty.
        """
        self.known.update((*self.path, key) for key in supported)
        for key in filter(self.values.__contains__, supported):
            required = supported[key]
            value = (
                (self.values[key] or None) if required is None else self.peek(key, type(required), required)
            )
            if value == required:
                self._judge(key, "carried")
            else:
                self.lose(key, f"{reprlib.repr(value)} is not converted")

    def lose(self, key: str, reason: str) -> None:
        """Record that a key, or nanotron's or TRL's default for that key, is not carried into the recipe."""
        self._judge(key, "lost", reason)

    def enter(self, key: str) -> "Section":
        """Return the section under ``key``, which is empty if the key is missing."""
        values = {str(name): value for name, value in self.peek(key, dict, {}).items()}
        if not values:
            self.ignore(key)
        return Section(values, self.place.at(key), (*self.path, key), self.verdicts, self.known)

    def enter_list(self, key: str) -> list["Section"]:
        """Return a section for each item of the list under ``key``. An empty list is an error."""
        items = {str(at): item for at, item in enumerate(self.peek(key, list))}
        if not items:
            raise self.refuse(key, "at least one item")
        parent = Section(items, self.place.at(key), (*self.path, key), self.verdicts, self.known)
        return [parent.enter(at) for at in items]

    def refuse(self, key: str, expected: str) -> ConfigError:
        """Return the error for a config value that nanotron or TRL would not accept either."""
        value = self.values.get(key)
        return ConfigError(
            f"the config lacks {key}" if value is None else f"the config has a wrong value for {key}",
            where=str(self.place.at(key)),
            expected=expected,
            got="" if value is None else reprlib.repr(value),
            fix="correct the config, and convert it again",
        )

    def list_keys(self, fate: Fate) -> dict[str, str]:
        """Return the dotted keys that have this verdict, each with its reason if the key is lost."""
        verdicts = dict(self.verdicts)
        for path in self._find_unread(self.values, ()):
            unused_known_keys = (
                known_path[-1]
                for known_path in self.known - self.verdicts.keys()
                if known_path[:-1] == path[:-1]
            )
            verdicts[path] = ("lost", f"unknown to the converter{_suggest(path[-1], unused_known_keys)}")
        if fate != "lost":  # a key that is not in the file matters to the user only if its default is lost
            for key in self.defaulted:
                verdicts.pop((key,), None)
        return {".".join(path): reason for path, (key_fate, reason) in verdicts.items() if key_fate == fate}

    def _find_unread(self, value: Any, path: Path) -> Iterator[Path]:
        """Yield the topmost paths in ``value`` that have no verdict, neither themselves nor below them."""
        if path in self.verdicts:
            return
        if not any(judged[: len(path)] == path for judged in self.verdicts):
            yield path
        elif isinstance(value, list | dict):
            items = enumerate(value) if isinstance(value, list) else value.items()
            for key, item in items:
                yield from self._find_unread(item, (*path, str(key)))

    def _judge(self, key: str, fate: Fate, reason: str = "") -> None:
        """Record a verdict unless the key has a more serious one, so the order of reads does not matter."""
        order = ("without_effect", "carried", "lost")
        earlier = self.verdicts.setdefault((*self.path, key), (fate, reason))
        if order.index(fate) > order.index(earlier[0]):
            self.verdicts[(*self.path, key)] = (fate, reason)


def _suggest(word: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint if ``word`` is a typo of a known name, else an empty string.

    The match is strict, since nanotron and TRL have many valid names that are alike.
    """
    names = sorted(set(known) - {word})
    anagrams = [name for name in names if sorted(name) == sorted(word)]
    near = anagrams or difflib.get_close_matches(word, names, cutoff=0.9)
    return f"; did you mean {near[0]!r}?" if near else ""


@dataclass(kw_only=True)
class Conversion:
    """A recipe that is being built from a config."""

    config: Section
    peer: str
    """The name of the trainer that the config is for, whose defaults apply to missing keys."""
    inputs: dict[str, Any] = field(default_factory=dict)
    jobs: dict[str, Any] = field(default_factory=dict)
    sections: dict[str, Any] = field(default_factory=dict)
    """The recipe's other top-level sections, such as ``new_tokens``."""
    to_do: list[str] = field(default_factory=list)
    """The steps that the user must take before the recipe runs."""
    notes: list[str] = field(default_factory=list)
    """Assumptions of the conversion, and differences from nanotron or TRL that no config key controls."""

    def add_input(self, label: str, *paths: str) -> str:
        """Add an input, and return its name, which is the label made valid and unique."""
        stem = re.sub(r"[^a-z0-9]+", "_", label.lower()).strip("_")[-60:]
        if not stem[:1].isalpha():
            stem = f"data_{stem}"
        name = stem
        count = 1
        while name in self.inputs:
            count += 1
            name = f"{stem}_{count}"
        if len(paths) == 1:
            self.inputs[name] = paths[0]
        else:
            self.inputs[name] = list(paths) or None  # None marks an input that the user must fill in
        if any("$" in path for path in paths):  # an untrusted config must not read environment variables
            self.inputs[name] = None
            self.to_do.append(f"Fill in inputs.{name}: a recipe would expand the $ in {', '.join(paths)}")
        return name

    def add_datasets(self, label: str, *datasets: Dataset) -> str:
        """Add one input that holds these datasets, and return its name.

        A dataset whose files are not known gets a placeholder, and a to-do item for the user.
        """
        paths = []
        placeholders = {}
        for number, dataset in enumerate(datasets, 1):
            path = dataset.locate()
            if not path or "$" in path:
                # A path that does not exist stops the run, and keeps the other sources aligned with their
                # weights.
                path = f"./FILL-IN-{number}"
                placeholders[path] = dataset
            paths.append(path)
        is_null = len(paths) == len(placeholders) == 1
        name = self.add_input(label, *([] if is_null else paths))
        for path, dataset in placeholders.items():
            reason = "split, whose files could not be found from this machine"
            if not dataset.is_whole_split:
                reason = "selection of rows, since a slice or a sum of splits is not converted"
            self.to_do.append(
                f"In inputs.{name}, replace {'null' if is_null else path} by a file or glob with only this "
                f"{reason}: {' '.join(filter(None, dataset))}"
            )
        return name
