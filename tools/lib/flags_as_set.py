"""A command of the manual or of a recipe's header, with ``--set`` in place of the recipe's flags."""

from collections.abc import Sequence
from typing import Any

from typer.main import get_command

from tokenmill import config, recipes
from tokenmill.cli import app
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags

NODES = NodeFacts(cores_per_node=64, gpus_per_node=4)
"""Stands for the site that an example names, which is the reader's own."""


def replace_flags(words: Sequence[str], recipe: str = "") -> list[str]:
    """Return the words after ``tokenmill`` without flags of the recipe, which ``resume`` must be given."""
    name, *arguments = words
    group: Any = get_command(app)
    if name not in ("run", "plan", "resume"):
        return list(words)
    line = group.get_command(None, name).make_context(name, arguments).meta["line"]
    values = config.load_yaml(recipes.find_recipe(recipe or line.arguments[0]))
    overrides = translate_flags(values, line.flags, NODES, line.own_options)
    return [name, *line.own_words, *(word for each in overrides for word in ("--set", str(each)))]
