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
    parameters = getattr(command, "default", command).params
    options = [parameter for parameter in parameters if parameter.opts[0].startswith("-")]
    named = set(re.findall(r"--[\w-]+", text))
    assert [option.name for option in options if not option.hidden and not named & set(option.opts)] == []
    folded = set(re.findall(r"--[\w-]+", text.partition("  also: ")[2].partition("`")[0]))
    assert {"--account", "--mail-type"} <= folded <= list_described_flags(read_help("run"))
    assert not folded & list_described_flags(text)
    assert {"--partition", "--site", "--gpus"} <= list_described_flags(text)


def test_sft_help_has_the_flags_of_the_readme_and_explains_each_automatic_default():
    text = read_help("run sft")
    assert {"--save-steps", "--stop-at-step", "--smoke-test", "--fsdp"} <= list_described_flags(text)
    text = " ".join(text.split())
    assert "Column that has the prompts. --completion-column" in text  # it has no default
    assert text.count("The default, auto, means ") == 4
    assert "(default: auto)" not in text


@pytest.mark.not_quick
@pytest.mark.parametrize("recipe", ["continue-pretraining", "on-the-fly", "train-and-evaluate"])
def test_help_offers_stop_at_step_for_every_kind_of_training_job(recipe):
    assert "--stop-at-step" in list_described_flags(read_help(f"run {recipe}"))


@pytest.mark.not_quick
def test_help_names_the_value_of_every_option_instead_of_its_python_type():
    for command in EXAMPLES:
        assert re.findall(r"--[\w-]+ <.*?>", read_help(command)) == [], command


def test_evaluate_help_has_the_whole_summary_of_each_subcommand():
    commands = " ".join(read_help("evaluate").partition("\nCommands:")[2].split())
    assert "how much better the second is, and with what confidence. leaderboard" in commands
    assert "..." not in commands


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
