"""Programs get the written pages of the manual, and the values of their variables."""

from tools.lib.manual_pages import expand_variables, list_written_pages
from tools.lib.program import ROOT


def test_only_the_generated_pages_are_left_out():
    docs = ROOT / "docs"
    left_out = set(docs.rglob("*.md")) - set(list_written_pages(docs))
    assert {page.stem for page in left_out} == {"blocks", "commands", "entries", "flags", "recipes", "sites"}


def test_a_variable_holds_from_its_line_on():
    lines = ["echo $DATA", "DATA='a#b'  # a comment", "PYTHONPATH=. run $DATA $DATABASE"]
    assert expand_variables(lines) == ["echo $DATA", "PYTHONPATH=. run 'a#b' $DATABASE"]
