"""The generated reference gives shared options once, and loses none."""

import pytest
from tools.lib.reference.shared_options import OptionGroup, OptionTables

HEAD = ("option", "default")
SITE = ("`--site NAME`", "")
WORKERS = ("`--workers, -j N`", "0")
DETACH = ("`--detach`", "")
TABLES = {
    "run": [SITE, WORKERS, DETACH, ("`--sweep`", "")],
    "resume": [SITE, WORKERS, DETACH],
    "verify": [SITE, WORKERS],
    "serve": [("`--workers, -j N`", "1")],
}
LINK = "Shared options: [Executor options](#executor-options)"
TOP = "| option | default |\n|---|---|\n"


@pytest.fixture
def tables():
    return OptionTables(HEAD, TABLES, [OptionGroup("Executor options", "run", ("--site", "--detach"))])


def test_a_group_has_the_options_that_occur_with_its_examples(tables):
    rows = "| `--site NAME` |  |\n| `--workers, -j N` | 0 |\n| `--detach` |  |"
    assert list(tables.format_shared()) == [f"## Executor options\n\n{TOP}{rows}"]


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("run", f"{LINK}.\n\n{TOP}| `--sweep` |  |"),
        ("resume", f"{LINK}."),
        ("verify", f"{LINK} (only `--site`, `--workers`)."),
        ("serve", f"{TOP}| `--workers, -j N` | 1 |"),
    ],
)
def test_a_command_links_only_to_rows_that_equal_its_own(tables, command, text):
    assert tables.format_own(command) == text


def test_a_renamed_example_is_an_error():
    with pytest.raises(ValueError, match="run has no option --cluster"):
        OptionTables(HEAD, TABLES, [OptionGroup("Executor options", "run", ("--cluster",))])
