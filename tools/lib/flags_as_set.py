"""A command of the manual or of a recipe's header, with ``--set`` in place of the recipe's flags."""

from collections.abc import Sequence
from typing import Any

from typer.main import get_command

from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.cli.recipe_flags import SplitLine
from tokenmill.config import yaml_values
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags

NODES = NodeFacts(cores_per_node=64, gpus_per_node=4)
"""Stands for the site that an example names, which is the reader's own."""


def split_line(words: Sequence[str]) -> SplitLine:
    """Divide the words of ``run``, ``plan`` or ``resume`` between the command and its recipe."""
    name, *arguments = words
    group: Any = get_command(app)
    line: SplitLine = group.get_command(None, name).make_context(name, arguments).meta["line"]
    return line


def replace_flags(words: Sequence[str], recipe: str = "") -> list[str]:
    """Return the words after ``tokenmill`` without flags of the recipe, which ``resume`` must be given."""
    name = words[0]
    if name not in ("run", "plan", "resume"):
        return list(words)
    line = split_line(words)
    values = yaml_values.load_yaml(recipes.find_recipe(recipe or line.arguments[0]))
    overrides = translate_flags(values, line.flags, NODES, line.own_options)
    return [name, *line.own_words, *(word for each in overrides for word in ("--set", str(each)))]
