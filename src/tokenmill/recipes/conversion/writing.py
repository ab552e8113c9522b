"""Choose the converter for a config, and format the resulting recipe and its report.

``cli.convert`` calls this module. The report says which keys were carried over or lost. It is printed, and
also becomes the comment at the top of the recipe file.
"""

import re
import textwrap
from typing import Any

import yaml

from tokenmill.config import values as config_values
from tokenmill.config import yaml_values
from tokenmill.config.values import Place
from tokenmill.errors import ConfigError
from tokenmill.recipes.conversion.keys import Conversion, Section
from tokenmill.recipes.conversion.nanotron import convert_nanotron
from tokenmill.recipes.conversion.trl import convert_trl
from tokenmill.recipes.loading import recipe_of_values
from tokenmill.recipes.references import escape_references

_WIDTH = 110
_MAX_INLINE_CHARACTERS = 90
_RANDOMNESS = (
    "Random numbers differ even with the same seed, and so do the initial weights and the order of data."
)


def convert_config(url: str, *, num_gpus: int | None = None, trainer: str | None = None) -> Conversion:
    """Convert the YAML config of nanotron or TRL at ``url``.

    ``num_gpus`` and ``trainer`` apply only to TRL.

    Raises:
        ConfigError: the file is no such config, one of its values is wrong, or an option is missing.
    """
    repeated: list[config_values.Path] = []
    values = yaml_values.load_yaml(url, repeated=repeated)
    root = Section({str(key): value for key, value in values.mapping.items()}, values.place)
    result = _convert_root(root, num_gpus, trainer)
    for path in dict.fromkeys(repeated):
        result.notes.append(
            f"{'.'.join(path)} appears more than once. The last value is used, as in {result.peer}."
        )
    return result


def _convert_root(root: Section, num_gpus: int | None, trainer: str | None) -> Conversion:
    url = root.place.source
    if "parallelism" in root.values:
        if num_gpus or trainer:
            what = "--gpus and --trainer do not apply to a nanotron config, which specifies both itself"
            raise ConfigError(what, where=url, fix="remove --gpus and --trainer")
        return convert_nanotron(root)
    if root.values.keys() & {"model_name_or_path", "dataset_name", "per_device_train_batch_size"}:
        return convert_trl(root, num_gpus, trainer)
    raise ConfigError(
        "the file is not a config of nanotron or TRL",
        where=url,
        expected="the key parallelism or model_name_or_path",
        got=textwrap.shorten(", ".join(root.values), _WIDTH),
        fix="pass the YAML file of the training run; a tokenmill recipe needs no conversion",
    )


def summarize(result: Conversion) -> dict[str, Any]:
    """Return which of the config's keys were lost, ignored or carried over, with to-do items and notes."""
    return {
        "peer": result.peer,
        "lost": result.config.list_keys("lost"),
        "without_effect": sorted(result.config.list_keys("without_effect")),
        "carried": sorted(result.config.list_keys("carried")),
        "to_do": list(dict.fromkeys(result.to_do)),
        "notes": [*result.notes, _RANDOMNESS],
    }


def format_report(result: Conversion) -> list[str]:
    """Return the lines of the summary, for the terminal and for the recipe's header."""
    summary = summarize(result)
    lost = [f"{key}: {reason}" for key, reason in summary["lost"].items()]
    parts = {
        "Lost, so training may differ": lost,
        "Before you run it": summary["to_do"],
        "Notes": summary["notes"],
        "Omitted, with no effect on training": _group_keys(summary["without_effect"]),
        "Carried over": _group_keys(summary["carried"]),
    }
    lines = [f"Converted from {result.config.place.source}, with the defaults of {result.peer}."]
    if not lost:
        lines += ["", "No key that affects training is lost."]
    wrapper = textwrap.TextWrapper(_WIDTH, "- ", "  ", break_long_words=False, break_on_hyphens=False)
    for title, items in parts.items():
        if items:
            lines += ["", f"{title}:"]
        for item in items:
            # To-do items are not wrapped, so that their commands can be copied.
            lines += [f"- {item}"] if items is summary["to_do"] else wrapper.wrap(item)
    # Escape unprintable characters, since a line break in a key would end the YAML comment.
    return ["".join(char if char.isprintable() else ascii(char)[1:-1] for char in line) for line in lines]


def _group_keys(keys: list[str]) -> list[str]:
    """Group dotted keys into one line for each parent mapping. The items of a list share one line.

    >>> _group_keys(["seed", "stages.0.name", "stages.0.step", "stages.1.name"])
    ['seed', 'stages.*: name, step']
    """
    groups: dict[str, list[str]] = {}
    for key in dict.fromkeys(re.sub(r"\.\d+\.", ".*.", key) for key in keys):
        parent, _, name = key.rpartition(".")
        groups.setdefault(f"{parent}: " if parent else "", []).append(name)
    return [prefix + ", ".join(names) for prefix, names in groups.items()]


def format_recipe(result: Conversion, name: str) -> str:
    """Return the YAML text of the converted recipe, after checking that it loads.

    Raises:
        ConfigError: tokenmill rejects a value that was carried over.
    """
    name = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-") or "converted"
    recipe = {
        "name": name,
        "inputs": result.inputs,
        **result.sections,
        "jobs": escape_references(result.jobs),
    }
    text = "".join(f"# {line}".rstrip() + "\n" for line in format_report(result))
    for key, value in recipe.items():
        node = _build_node({key: value}, depth=0)
        text += "\n" + yaml.serialize(node, width=2 * _WIDTH, allow_unicode=True)
    source = result.config.place.source
    values = yaml_values.Values(
        yaml_values.parse_yaml(text, source).mapping, Place(f"the recipe for {source}")
    )
    # Loading would open local inputs, so their paths are removed. Only the values are checked here.
    values.mapping["inputs"] |= {key: None for key, paths in result.inputs.items() if paths}
    try:
        recipe_of_values(values, need_inputs=False)
    except ConfigError as error:
        fix = f"change the corresponding value in {source}, and convert it again"
        raise ConfigError(
            error.what, where=error.where, expected=error.expected, got=error.got, fix=fix
        ) from error
    return text


def _build_node(value: Any, depth: int) -> yaml.Node:
    """Build a YAML node in the shipped recipes' style: short values inline, multi-line text as blocks."""
    is_short = depth > 1 and len(repr(value)) <= _MAX_INLINE_CHARACTERS
    if isinstance(value, dict):
        pairs = [(_build_node(key, depth), _build_node(item, depth + 1)) for key, item in value.items()]
        return yaml.MappingNode("tag:yaml.org,2002:map", pairs, flow_style=is_short)
    if isinstance(value, list):
        items = [_build_node(item, depth + 1) for item in value]
        return yaml.SequenceNode("tag:yaml.org,2002:seq", items, flow_style=is_short)
    if not isinstance(value, str):
        return yaml.representer.SafeRepresenter().represent_data(value)
    style = "|" if "\n" in value else None
    # Quote text that looks like a number, since PyYAML writes YAML 1.1, in which 1e3 needs no quotes. Also
    # quote unusual line breaks, which PyYAML would fold.
    if re.match(r"[-+.\d]", value) or not value.replace("\n", "").isprintable():
        style = '"'
    return yaml.ScalarNode("tag:yaml.org,2002:str", value, style=style)
