"""The help screens. ``tools/check_manual --pages help`` runs their examples."""

import re

import pytest
from tools.lib.help_examples import LAPTOP_RECIPES, format_help_page, read_examples
from tools.lib.manual_commands import read_commands
from typer.main import get_command
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.cli.parsing.vocabulary import EXAMPLES


def read_help(command: str) -> str:
    result = CliRunner().invoke(app, [*command.split(), "--help"])
    assert result.exit_code == 0, result.output
    return result.stdout


def list_described_flags(text: str) -> set[str]:
    return set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", text, re.MULTILINE))


@pytest.mark.parametrize("name", ["evaluate", "serve"])
def test_help_names_every_option_and_leaves_the_description_of_cluster_options_to_run(name):
    text = read_help(name)
    command = get_command(app).get_command(None, name)
    options = [each for each in getattr(command, "default", command).params if each.opts[0].startswith("-")]
    named = set(re.findall(r"--[\w-]+", text))
    assert [each.name for each in options if not each.hidden and not named & set(each.opts)] == []
    folded = set(re.findall(r"--[\w-]+", text.partition("  also: ")[2].partition("`")[0]))
    assert {"--account", "--mail-type"} <= folded <= list_described_flags(read_help("run"))
    assert not folded & list_described_flags(text)
    assert {"--partition", "--site", "--gpus"} <= list_described_flags(text)


def test_sft_help_has_the_flags_of_the_readme_and_explains_each_automatic_default():
    text = read_help("run sft")
    assert {"--save-steps", "--stop-at-step", "--smoke-test", "--fsdp"} <= list_described_flags(text)
    text = " ".join(text.split())
    assert "Column that has the prompts. --completion-column" in text  # it has no default
    assert text.count("(default: auto)") == text.count(" auto means ") == 4


def test_recipe_without_training_has_no_stop_at_step_and_keeps_the_default_of_its_column():
    assert "--stop-at-step" not in read_help("run dedup")
    assert "(default: text)" in " ".join(read_help("run dedup").split())


@pytest.mark.not_quick
def test_help_page_has_the_example_of_every_command_and_no_placeholder_in_those_of_recipes():
    commands = read_commands(format_help_page())
    assert {f"tokenmill {example}" for example in EXAMPLES.values()} <= set(commands)
    assert len(read_examples("")) == 4
    for recipe in LAPTOP_RECIPES:
        [example] = read_examples(f"run {recipe}")
        assert example in commands
        assert not re.search(r"[ \"][A-Z_]{3,}\b", example), example
