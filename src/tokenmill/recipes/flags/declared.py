"""Read the section ``options`` of a recipe, which declares the flags that its users usually need.

An item is the name of a standard option, such as ``lr``, or defines a flag of the recipe's own. No entry is
imported here, so that the help and completion are quick and need no optional package.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config import yaml_values
from tokenmill.config.values import build, nearest
from tokenmill.errors import ConfigError
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.short_keys import expand_overrides
from tokenmill.recipes.flags.standard import RESOURCE_OPTIONS, STANDARD_OPTIONS, find_standard_name


@dataclass(frozen=True, kw_only=True)
class RecipeOption:
    """A flag that a recipe defines for itself."""

    name: str
    """The flag without its dashes, such as min-words."""
    key: str | tuple[str, ...] = ()
    """The key of ``--set`` that gets the flag's value, or a list of such keys."""
    set: Mapping[str, Any] = field(default_factory=dict)
    """For a switch, instead of ``key``: the ``--set`` keys and values that the switch applies.

    ``KEY+`` merges a mapping. Other flags take precedence over these values.
    """
    help: str = ""
    """The flag's line in ``tokenmill run RECIPE --help``; empty: the description of the key."""

    def __post_init__(self) -> None:
        if not re.fullmatch(r"[a-z][a-z0-9_-]+", self.name):
            expected = "two or more lower-case letters, digits and dashes, such as min-words"
            raise ConfigError("not a valid name for a flag", where="name", expected=expected, got=self.name)
        if self.key and self.set:
            raise ConfigError("an option has both `key` and `set`", where="set", fix="remove one of them")
        if not self.keys or not all(self.keys):
            raise ConfigError("an option has no key", where="key", expected="jobs.JOB.config.OPTION")

    @property
    def keys(self) -> tuple[str, ...]:
        """All keys that get a value."""
        if self.set:
            return tuple(key.removesuffix("+") for key in self.set)
        return (self.key,) if isinstance(self.key, str) else self.key

    def list_overrides(self) -> list[yaml_values.Override]:
        """Return the overrides of ``set``, whose keys may be short."""
        return [yaml_values.Override.from_value(key, value) for key, value in self.set.items()]


@dataclass(frozen=True, kw_only=True)
class _OptionsSection:
    options: tuple[str | RecipeOption, ...] | None


def list_presets(values: yaml_values.Values) -> list[yaml_values.Override]:
    """Return the overrides that the recipe's switches (flags without a value) apply, with full keys."""
    options = filter(None, read_options(values).values())
    return expand_overrides(values, [override for option in options for override in option.list_overrides()])


def read_options(values: yaml_values.Values) -> dict[str, RecipeOption | None]:
    """Return a recipe's declared options by their names with dashes. A standard option maps to None.

    Raises:
        ConfigError: the section is malformed, has a name twice, or names an unknown standard option.
    """
    section = build(_OptionsSection, {"options": values.mapping.get("options")}, values.place)
    options: dict[str, RecipeOption | None] = {}
    for index, item in enumerate(section.options or ()):
        where = str(values.place.at("options", index))
        name = find_standard_name(item) if isinstance(item, str) else item.name.replace("_", "-")
        if isinstance(item, str) and name not in STANDARD_OPTIONS:
            near = nearest(item, STANDARD_OPTIONS)
            raise ConfigError(
                f"{item!r} is not a standard option",
                where=where,
                fix=f"{near} Declare a custom option as {{name: {item}, key: jobs.JOB.config.OPTION}}; "
                "inputs and resources have flags without being listed".lstrip(),
            )
        if name in options:
            raise ConfigError(f"the option {name} is declared twice", where=where, fix="remove one of them")
        options[name] = None if isinstance(item, str) else item
    return options


def name_input_flags(outline: RecipeOutline) -> dict[str, str]:
    """Return the recipe input that each flag sets, with the flags ``model`` and ``data`` first."""
    flags = {"model": outline.model_input, "data": outline.data_input}
    flags |= {str(name).replace("_", "-"): str(name) for name in outline.inputs}
    return {flag: name for flag, name in flags.items() if name}


def list_flags(outline: RecipeOutline) -> list[str]:
    """Return the usual flags of a recipe, with their dashes."""
    names = [*name_input_flags(outline), *read_options(outline.values), *RESOURCE_OPTIONS]
    return [f"--{name}" for name in dict.fromkeys(names)]
