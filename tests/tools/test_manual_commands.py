"""Commands as tools/check_manual takes them from a page."""

import re
import tomllib
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest
from tools.lib.manual_commands import (
    changes_shell,
    list_guide,
    read_commands,
    read_files,
    shrink,
)
from tools.lib.program import ROOT

from tokenmill.cli.parsing.vocabulary import EXAMPLES
from tokenmill.recipes.sample_data.archives import load_sources


def test_read_commands_joins_continued_lines_and_strips_comments():
    page = (
        "```sh\n# it's first\na \\\n  b  # it's b\nc 'd # e'\n```\n```text\nno\n```\n- x\n  ```sh\n  f\n  ```"
    )
    assert read_commands(page) == ["a b", "c 'd # e'", "f"]


def test_manual_check_installs_local_package_and_gives_reason_for_each_changed_command():
    commands = read_commands((ROOT / "README.md").read_text())
    first = next(command for command in commands if not command.startswith("tools/"))
    assert shrink(first, "git+file:///a")[0].endswith('] @ git+file:///a"')
    commands += [command for page in list_guide(ROOT) for command in read_commands(page.read_text())]
    for written in commands:
        command, reasons = shrink(written, "")
        assert bool(reasons) == (command != written)


def test_manual_check_covers_every_guide_page_and_shell_blocks_are_all_marked_sh():
    pages = list_guide(ROOT)
    assert pages[0].name == "install.md"
    assert sorted(pages) == sorted(ROOT.glob("docs/guide/*.md"))
    assert not [page.name for page in pages if re.search("```(bash|shell|console)", page.read_text())]


def test_examples_search_and_remove_only_domains_that_the_sample_has():
    """A domain without documents is no error, so the manual's check would pass such an example."""
    commands = [command for page in list_guide(ROOT) for command in read_commands(page.read_text())]
    text = "\n".join([*commands, *EXAMPLES.values()])
    domains = set(re.findall(r"runs/web .*domain[: ]([\w.-]+)", text))
    assert domains
    assert domains <= {urlsplit(archive.url).hostname for archive in load_sources().sample}


def test_core_extra_includes_the_languages_extra():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert "languages" in re.findall(r"\w+", " ".join(extras["core"]))


def test_guide_pages_contain_no_output_placeholder():
    assert not [page.name for page in list_guide(ROOT) if "OUTPUT:" in page.read_text()]


def test_code_block_introduced_by_file_name_and_colon_is_read_as_a_file():
    page = "Save `a/b.py`:\n\n```python\nc\n```\n\nRead `d.csv`:\n\n```sh\ne\n```\n"
    assert read_files(page) == {"a/b.py": "c\n"}


def test_changes_shell_is_true_for_assignments_and_source_but_not_command_prefix():
    assert all(map(changes_shell, ["A=b", "A='b c'", "export A=$PWD", ". .venv/bin/activate"]))
    assert not changes_shell("PYTHONPATH=. tokenmill recipes")


@pytest.mark.parametrize(
    ("written", "ran"),
    [
        ("run own-model --minutes 10 -o a", "run own-model -o a --minutes 0.02 --max-heldout-documents 2"),
        ("run sft --gpus 8", "run sft --gpus 8 --dry-run"),
        ("run llama-8b --gpus 8 --smoke-test", "run llama-8b --gpus 8 --smoke-test"),
        ("serve a --gpus 1", "serve a --gpus 1 --dry-run"),
        ("run sft --help", "run sft --help"),
        ("plan sft --gpus 8", "plan sft --gpus 8"),
    ],
)
def test_manual_check_shrinks_only_commands_that_do_expensive_work(written, ran):
    assert shrink(f"tokenmill {written}", "")[0] == f"tokenmill {ran}"


@pytest.mark.not_quick
def test_manual_check_reruns_only_failed_or_changed_commands_in_reused_folder(
    load_program, monkeypatch, tmp_path
):
    program = load_program("check_manual")
    ran = []
    monkeypatch.setattr(
        program, "check_command", lambda _, script, *__: ran.append(script) or script != "bad"
    )
    user = SimpleNamespace(work=tmp_path, take_files=lambda: None)
    (tmp_path / "logs").mkdir()
    page = tmp_path / "page.md"
    for commit in "12":
        ran.clear()
        page.write_text(f"```sh\ngood\nbad\nA={commit}\necho $A\n```\n")
        rows = list(program.check_page(user, page, "", commit, again=False))
    assert ran == ["bad", "A=2", "A=2\necho $A"]
    assert [row["commit"] for row in rows] == ["1", "2", "2", "2"]
