"""tools/report_picture: the part of a report that it shows, and its errors. No browser is started."""

import pytest

from tokenmill.run_folder.reporting.markup import Html
from tokenmill.run_folder.reporting.page import card, full_page

PAGE = full_page(
    "report",
    [
        Html('<header><h1>mine</h1><dl class="facts"><dt>run folder</dt><dd>/home/me/run</dd></dl></header>'),
        card("Results", "scores"),
        card("Jobs", "the graph"),
        Html('<section id="job-train"><h2>train <span>complete</span></h2>the curves</section>'),
    ],
)


@pytest.fixture(scope="module")
def program(load_program):
    return load_program("report_picture")


def test_report_excerpt_has_requested_sections_in_order_and_hides_local_path(program):
    text = program.excerpt(PAGE, ["train", "Jobs"])
    assert text.index("<h1>mine") < text.index("the curves") < text.index("the graph")
    assert "scores" not in text
    assert "/home/me" not in text


def test_report_excerpt_refuses_unknown_section_and_lists_choices(program):
    with pytest.raises(SystemExit, match="no section 'Loss'; choose from: Results, Jobs, train"):
        program.excerpt(PAGE, ["Loss"])


def test_report_picture_names_missing_report_or_browser(program, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    arguments = [str(tmp_path), "--output", str(tmp_path / "a.png"), "--sections", "Jobs"]
    with pytest.raises(SystemExit, match="fix: tokenmill report"):
        program.main(arguments)
    (tmp_path / "report.html").write_text(PAGE)
    with pytest.raises(SystemExit, match="chromium is not on PATH"):
        program.main(arguments)
