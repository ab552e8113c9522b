"""Commands as tools/check_manual takes them from a page."""

from lib.manual_commands import read_commands, shrink
from lib.program import ROOT


def test_lines_are_joined_and_comments_left_out():
    page = (
        "```sh\n# it's first\na \\\n  b  # it's b\nc 'd # e'\n```\n```text\nno\n```\n- x\n  ```sh\n  f\n  ```"
    )
    assert read_commands(page) == ["a b", "c 'd # e'", "f"]


def test_the_readme_installs_the_package_under_test_and_every_change_has_a_reason():
    commands = read_commands((ROOT / "README.md").read_text())
    assert shrink(commands[0], "git+file:///a")[0].endswith('] @ git+file:///a"')
    for written in commands:
        command, reasons = shrink(written, "")
        assert bool(reasons) == (command != written)
