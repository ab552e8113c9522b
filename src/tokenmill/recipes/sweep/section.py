"""Read the section ``sweep`` of a recipe: the swept keys with their values, and the sweep's options.

``--sweep KEY=A,B`` and the loader's argument ``sweep`` both become the override ``sweep.KEY=[A, B]``. So any
code that passes overrides on, or saves them, handles sweeps too.
"""

import hashlib
import math
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal

from tokenmill.base.deferred import lazy_pattern
from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.values import Place, build, check_range, nearest
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError

_SECTION = "sweep"
_SWEPT_SECTIONS = ("jobs", "inputs", "benchmarks", "budget", "new_tokens")
_LABEL = lazy_pattern(r"[A-Za-z0-9_-]{1,24}")
_ITEM_PARTS = lazy_pattern(r"""(?<![^\s,:\[{])(?:"(?:[^"\\]|\\.)*"|'(?:[^']|'')*')|.""", re.DOTALL)
"""A quoted text at the beginning of a value, or else one character."""
_MODES = {
    "min": lazy_pattern(r"loss|perplexity|bits_per_byte"),
    "max": lazy_pattern(r"accuracy|reward|margin|exact_match|pass_at|\bacc\b|\bacc_norm\b|\bf1\b"),
}
"""For each mode, the pattern of the metric names that are known to have that mode."""


@dataclass(frozen=True, kw_only=True)
class SweepOptions:
    """The keys of the section that are not swept."""

    metric: str = ""
    """The metric that ranks the members, as NAME or JOB:NAME.

    Empty: ``heldout_loss``, or else ``loss``. If the losses are not comparable, bits per byte or accuracy.
    """
    mode: Literal["auto", "min", "max"] = "auto"
    """Whether the lowest or the highest value is the best. auto: decide by the metric's name."""
    max_members: int = 64
    """The largest number of members that is accepted, since each swept key multiplies their number."""

    def __post_init__(self) -> None:
        check_range(self, "max_members", at_least=2)


_OPTIONS = tuple(field.name for field in fields(SweepOptions))


@dataclass(frozen=True, kw_only=True)
class Choice:
    """One value of a swept key."""

    override: Override
    """The override that sets this value."""
    label: str
    """The value's part of a job's name.

    It does not depend on the other values, so names stay the same when more values are added.
    """
    shown: str
    """The value as it is shown in tables."""

    def __post_init__(self) -> None:
        # A user's program may give it as text.
        object.__setattr__(self, "override", Override.parse(self.override))


@dataclass(frozen=True, kw_only=True)
class Axis:
    """A swept key and its values."""

    key: str
    choices: tuple[Choice, ...]
    origin: str
    """The line of the file, or the command-line option, that defined this axis."""

    @property
    def path(self) -> config_values.Path:
        """The parts of the key."""
        return self.choices[0].override.path


@dataclass(frozen=True, kw_only=True)
class SweepSection:
    """A sweep as the user has asked for it."""

    axes: tuple[Axis, ...]
    """The axes, sorted by key.

    So the order in which they were written changes no job name, and a swept mapping precedes its swept keys.
    """
    metric: str
    mode: str
    place: Place


class _SweepOption(Override):
    """The override of a ``--sweep``, which remembers its values as they were typed."""

    typed: Sequence[str] = ()

    def with_path(self, path: config_values.Path) -> Override:
        """Return the override with another key, as ``Override.with_path`` does.

        If the key turns out to be an input, values such as 007 and 1.10 are folder names, and keep their
        spelling.
        """
        values = list(self.value)
        for index, text in enumerate(self.typed):
            is_respelled = isinstance(values[index], int | float) and _show(values[index]) != text
            if is_respelled and path[1:2] == ("inputs",):
                values[index] = text
        return Override(path, values, yaml_values.format_value(values, self.origin), self.is_merge)


def overrides_of_options(options: Sequence[str]) -> list[Override]:
    """Convert the options ``--sweep KEY=A,B,C`` to overrides.

    Commas within brackets, braces or quotes do not separate values.

    >>> overrides_of_options(["jobs.a.config.betas=[0.9,0.95],[0.9,0.99]", "jobs.a.config.stop='a,b',c"])
    ['sweep.jobs.a.config.betas=[[0.9, 0.95], [0.9, 0.99]]', 'sweep.jobs.a.config.stop=["a,b", "c"]']

    Raises:
        ConfigError: an option is malformed, or two have the same key.
    """
    swept: dict[str, Override] = {}
    for option in options:
        key, equals, text = option.partition("=")
        key = key.strip()
        where = f"--sweep {option}"
        if not equals or not all(key.split(".")):
            raise ConfigError(
                "the value of --sweep is malformed", where=where, expected="KEY.KEY=VALUE,VALUE", got=option
            )
        if key in _OPTIONS:
            fix = f"--set {shlex.quote(f'{_SECTION}.{option}')}"
            raise ConfigError(f"{key} is an option of the sweep, not a key to sweep", where=where, fix=fix)
        if key in swept:
            fix = "pass all its values in one --sweep"
            raise ConfigError("a key is swept twice", where=where, got=key, fix=fix)
        try:
            swept[key] = _parse_option(key, _split(text, where))
        except ConfigError as error:
            raise ConfigError(
                error.what, where=where, expected=error.expected, got=error.got, fix=error.fix
            ) from None
    return list(swept.values())


def _parse_option(key: str, typed: Sequence[str]) -> Override:
    """Return the override for ``--sweep key=…``, given its values as they were typed."""
    (parsed,) = overrides_of_mapping({key: [Override.parse(f"{key}={text}").value for text in typed]})
    option = _SweepOption(parsed.path, parsed.value, parsed.value_text, parsed.is_merge)
    option.typed = typed
    return option


def overrides_of_mapping(sweep: Mapping[str, Any]) -> list[Override]:
    """Return the overrides that put the keys of a mapping into the section ``sweep``.

    >>> overrides_of_mapping({"jobs.train.config.seed": range(2), "metric": "loss"})
    ['sweep.jobs.train.config.seed=[0, 1]', 'sweep.metric="loss"']

    Raises:
        ConfigError: a value is of a type that a recipe cannot hold.
    """
    return [
        Override.from_value(f"{_SECTION}.{key}", value, f"{_SECTION}: {key}") for key, value in sweep.items()
    ]


def read_section(
    values: yaml_values.Values, overrides: Sequence[str]
) -> tuple[SweepSection | None, yaml_values.Values, list[Override]]:
    """Separate a recipe's sweep from its file and its overrides.

    Returns:
        The sweep or None, the file without the section ``sweep``, and the overrides of other sections.

    Raises:
        ConfigError: a key, a value or an option is wrong, or there are too many members.
    """
    parsed = parse_overrides(overrides)
    sweep_overrides = [override for override in parsed if override.path[0] == _SECTION]
    other_overrides = [override for override in parsed if override.path[0] != _SECTION]
    values_without_sweep = replace(
        values, mapping={key: item for key, item in values.mapping.items() if key != _SECTION}
    )
    section, place = _with_overrides(values, sweep_overrides)
    option_values = {key: value for key, value in section.items() if key in _OPTIONS}
    options = build(SweepOptions, option_values, place)
    axes = tuple(_read_axis(key, section[key], place) for key in sorted(section) if key not in _OPTIONS)
    if not axes:
        if unused := [override for override in sweep_overrides if override.path[-1] in option_values]:
            fix = "add --sweep KEY=A,B,C"
            raise ConfigError(
                "an option of a sweep is set, but no key is swept", where=unused[0].origin, fix=fix
            )
        return None, values_without_sweep, other_overrides
    _check_size(axes, options, place)
    _refuse_lost_overrides(axes, other_overrides)
    sweep = SweepSection(axes=axes, metric=options.metric, mode=_find_mode(options, place), place=place)
    return sweep, values_without_sweep, other_overrides


def split_by_job(override: str) -> list[Override]:
    """Split ``jobs+={…}`` into one override for each job, since some of the jobs may be copies.

    Any other override is returned as it is.

    >>> split_by_job("jobs+={a: {layout: gang}, b: {keep: [x]}}")
    ['jobs.a+={"layout": "gang"}', 'jobs.b+={"keep": ["x"]}']
    """
    parsed = Override.parse(override)
    if parsed.path != ("jobs",) or not parsed.is_merge or not isinstance(parsed.value, Mapping):
        return [parsed]
    return [Override.from_value(f"jobs.{name}+", job, parsed.origin) for name, job in parsed.value.items()]


def short_hash(text: str) -> str:
    """Return a hash of six hexadecimal digits, which represents a text in a job's name."""
    return hashlib.sha256(text.encode()).hexdigest()[:6]


def _split(text: str, where: str) -> list[str]:
    """Split a text at the commas that are not within brackets, braces or quotes."""
    items = [""]
    depth = 0
    for part in _ITEM_PARTS.findall(text):
        if part in ("[", "{"):
            depth += 1
        elif part in ("]", "}"):
            depth -= 1
        if part == "," and not depth:
            items.append("")
        else:
            items[-1] += part
    if depth:
        raise ConfigError(
            "the brackets are unbalanced", where=where, got=text, fix="quote a value that contains brackets"
        )
    if not all(item.strip() for item in items):
        fix = "remove the extra comma, or a space after a comma; write '' for an empty string, null for none"
        raise ConfigError("a value is missing", where=where, expected="KEY=A,B,C", got=text, fix=fix)
    return [item.strip() for item in items]


def _with_overrides(
    values: yaml_values.Values, overrides: Sequence[Override]
) -> tuple[dict[str, Any], Place]:
    """Return the section ``sweep`` with its overrides applied, and its place.

    The section's keys contain dots, so an override's whole path below the section is one key. Null removes a
    key.
    """
    place = values.place.at(_SECTION)
    section = _as_mapping(values.mapping.get(_SECTION), str(place))
    origins = dict(place.origins)
    for override in overrides:
        origin = override.origin
        if len(override.path) == 1:
            new_keys = _as_mapping(override.value, origin)
            if not override.is_merge:
                section = {}
        else:
            key = ".".join(override.path[1:])
            if override.is_merge:  # each member merges its value, so the + stays on the swept key
                key += "+"
            new_keys = {key: override.value}
            if isinstance(override.value, list):
                origin = f"--sweep {key}={','.join(map(_show, override.value))}"
        section |= new_keys
        origins |= {(_SECTION, name): origin for name in new_keys}
    return {key: item for key, item in section.items() if item is not None}, replace(place, origins=origins)


def _as_mapping(value: Any, where: str) -> dict[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        expected = "{KEY.KEY: [VALUE, VALUE]}"
        raise ConfigError("the sweep is not a mapping", where=where, expected=expected, got=repr(value))
    return {str(key): item for key, item in (value or {}).items()}


def _read_axis(key: str, values: Any, place: Place) -> Axis:
    """Build the axis for a swept key, whose values are a list or a mapping from labels to values."""
    origin = place.origins.get((_SECTION, key), _SECTION)
    where = f"{place.source} {origin}"
    path = key.removesuffix("+").split(".")
    is_below_section = path[0] in _SWEPT_SECTIONS and (len(path) > 1 or key.endswith("+"))
    if not is_below_section and key != "language":
        typo_hint = len(path) == 1 and nearest(key, _OPTIONS)
        raise ConfigError(
            f"cannot sweep {key!r}",
            where=where,
            expected=f"a dotted key as --set takes it, below {', '.join(_SWEPT_SECTIONS)}",
            fix=typo_hint or f"write the whole key, such as jobs.JOB.config.{path[-1]}",
        )
    if not isinstance(values, list | Mapping) or len(values) < 2:
        raise ConfigError(
            "a sweep needs two values or more",
            where=where,
            expected=f"--sweep {key}=A,B or, in a file, {key}: [A, B]",
            got=yaml_values.format_value(values, where),
            fix=f"separate the values with commas, without brackets; for a single value: --set {key}=VALUE",
        )
    labelled = values.items() if isinstance(values, Mapping) else [(None, value) for value in values]
    choices = tuple(_build_choice(key, label, value, where) for label, value in labelled)
    labels: set[str] = set()
    for choice in choices:
        if choice.label in labels:
            raise ConfigError("a value appears twice", where=where, got=choice.shown, fix="remove one")
        labels.add(choice.label)
    return Axis(key=key, choices=choices, origin=origin)


def _build_choice(key: str, label: object, value: Any, where: str) -> Choice:
    override = Override.from_value(key, value, where)
    if label is None:
        return Choice(override=override, label=_label(key, value), shown=_show(value))
    if not _LABEL.fullmatch(str(label)):
        raise ConfigError(
            "invalid label for a swept value",
            where=where,
            expected="1 to 24 letters, digits, _ and -",
            got=repr(label),
        )
    shown = str(label) if isinstance(value, list | Mapping) else _show(value)
    return Choice(override=override, label=str(label), shown=shown)


def _label(key: str, value: Any) -> str:
    """Return the label that represents a swept value in a job's name.

    >>> _label("schedule.peak_learning_rate", 1e-3), _label("loss", "ipo"), _label("betas", [0.9, 0.95])
    ('rate0_001', 'ipo', 'betas_83a985')
    >>> _label("optimizer", {"kind": "torch.optim.SGD"})[:4]
    'SGD_'
    """
    word = re.sub(r"[^A-Za-z0-9]", " ", key).split()[-1]
    if isinstance(value, float):
        return word + repr(value).removesuffix(".0").replace(".", "_").replace("+", "")
    if value is None or isinstance(value, bool):
        return f"{word}_{_show(value)}"
    if isinstance(value, int):
        return f"{word}{value}"
    if isinstance(value, str) and _LABEL.fullmatch(value):
        return value
    kind = value.get("kind") if isinstance(value, Mapping) else value
    if isinstance(kind, str):
        name = kind.rpartition(".")[2]
        if _LABEL.fullmatch(name) and name[0].isupper():
            word = name  # a class name says more than the key, which all values share
    return f"{word}_{short_hash(yaml_values.format_value(value, key))}"


def _show(value: Any) -> str:
    """Return a value as it would be typed after ``--sweep``."""
    return (
        value
        if isinstance(value, str) and value and "," not in value
        else yaml_values.format_value(value, _SECTION)
    )


def _check_size(axes: Sequence[Axis], options: SweepOptions, place: Place) -> None:
    num_members = math.prod(len(axis.choices) for axis in axes)
    if num_members > options.max_members:
        lines = [axis.origin for axis in axes if not axis.origin.startswith("--")]
        raise ConfigError(
            f"a sweep of {num_members:,} members is too large",
            where=f"{place.source} {', '.join(lines) or '--sweep'}",
            expected=f"at most {options.max_members}",
            got=" x ".join(f"{len(axis.choices)} values of {axis.key}" for axis in axes),
            fix=f"each combination is a member; sweep fewer values, or --set sweep.max_members={num_members}",
        )


def _refuse_lost_overrides(axes: Sequence[Axis], overrides: Sequence[Override]) -> None:
    """Refuse an override of a value that the sweep replaces in every member."""
    for axis in axes:
        if axis.key.endswith("+"):  # the sweep merges its values, and does not replace the whole mapping
            continue
        for override in overrides:
            if override.path[: len(axis.path)] == axis.path:
                raise ConfigError(
                    "a key is both set and swept",
                    where=override.origin,
                    got=f"{axis.key}, swept by {axis.origin}",
                    fix=f"remove the override, or stop sweeping this key: --set sweep.{axis.key}=null",
                )


def _find_mode(options: SweepOptions, place: Place) -> str:
    if options.mode != "auto":
        return options.mode
    name = re.split(r"[.:]", options.metric or "loss")[-1]
    modes = [mode for mode, pattern in _MODES.items() if pattern.search(name)]
    if len(modes) != 1:
        raise ConfigError(
            "it is unknown whether the sweep's metric should be minimized or maximized",
            where=str(place.at("metric")),
            got=options.metric,
            fix="--set sweep.mode=min, or --set sweep.mode=max",
        )
    return modes[0]
