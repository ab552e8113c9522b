"""The UI's view of dropped documents: the steps of its search, and what it must not show."""

import json
import re

import pytest
from tools.lib.runs import run_cli

from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.views.frame import render_view
from tokenmill.storage.confinement import confined_to

pytestmark = pytest.mark.slow


def make_text(number):
    return f"Write to person{number}@kettlefirm.de. " + " ".join(
        f"w{number}x{place}" for place in range(3000)
    )


def clean(run, names, *options):
    """Run ``documents`` on one document for each name. Those whose names end in one number are equal."""
    rows = ({"id": name, "text": make_text(name.rpartition("-")[2])} for name in names)
    data = run.parent / f"{run.name}.jsonl"
    if not data.exists():
        data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    run_cli("run", "documents", f"--data={data}", f"--run-dir={run}", "--executor=local", *options)


def show(catalog, run, reason="duplicate", **more):
    query = {"run": run, "view": "dropped", "job": "dedup", "reason": f"dedup: {reason}"} | more
    return "".join(render_view(catalog, Query(query.items()))["parts"])


def list_names(page):
    return re.findall(r"<article><h4>([^<]*)</h4>", page)


def test_search_continues_in_steps_and_its_pages_have_each_duplicate_once(tmp_path, monkeypatch):
    monkeypatch.setattr("tokenmill.data.inspect.dropped.STEP_BYTES", 1)  # one frame in each step
    names = [f"{copy}-{number}" for copy in "ab" for number in range(110)]  # three frames of each output
    clean(tmp_path / "run", names)
    catalog = RunCatalog([str(tmp_path)])
    shown = []
    start = {}
    num_unfinished = 0
    while True:
        page = show(catalog, "run", **start)
        if "Searching" in page:
            num_unfinished += 1
            continue
        shown += list_names(page)
        following = re.search(r"file=(?P<file>\d+)&amp;position=(?P<position>\d+).>next", page)
        if following is None:
            break
        start = following.groupdict()
    assert num_unfinished
    assert sorted(shown) == sorted(names)
    assert [name[2:] for name in shown[::2]] == [name[2:] for name in shown[1::2]]


def test_open_page_follows_a_later_removal_of_documents_and_of_personal_data(tmp_path, monkeypatch):
    monkeypatch.setattr("tokenmill.cli.dashboard.open_run.poll_seconds", lambda url: 0)
    monkeypatch.setattr("tokenmill.cli.dashboard.caching._PAUSE_FACTOR", 0)
    clean(tmp_path / "run", ["a-1", "b-1", "a-2", "b-2"])
    catalog = RunCatalog([str(tmp_path)])
    assert show(catalog, "run").count("kettlefirm") == 4
    clean(tmp_path / "run", [], "--remove-pii")
    page = show(catalog, "run")
    assert (page.count("kettlefirm"), page.count("[email]")) == (0, 4)
    run_cli("remove", tmp_path / "run", "--id=a-1", "--yes")
    page = show(catalog, "run")
    assert sorted(list_names(page)) == ["a-2", "b-2"]
    assert "w1x" not in page


def test_original_in_an_earlier_run_is_shown_only_while_that_run_is_served_and_has_it(tmp_path):
    clean(tmp_path / "old", ["old-1", "old-2"])
    clean(tmp_path / "new", ["new-1", "new-3"], f"--earlier={tmp_path}/old")
    with confined_to([str(tmp_path / "new")]):
        assert list_names(show(RunCatalog([str(tmp_path / "new")]), "new", "duplicate_of_earlier")) == [
            "new-1"
        ]
    catalog = RunCatalog([str(tmp_path)])
    assert list_names(show(catalog, "new", "duplicate_of_earlier")) == ["old-1", "new-1"]
    run_cli("remove", tmp_path / "old", "--id=old-1", "--yes")
    assert "old-1" not in list_names(show(catalog, "new", "duplicate_of_earlier"))


def test_rows_dropped_by_a_condition_show_it_with_their_masked_values(tmp_path):
    rows = [f"{make_text(number)},{share},ann@kettlefirm.de" for number, share in enumerate(["6%", "70%"])]
    (tmp_path / "rows.csv").write_text("\n".join(["text,share,by", *rows]))
    options = [f"--data={tmp_path}/rows.csv", f"--run-dir={tmp_path}/run", "--executor=local", "--remove-pii"]
    run_cli("run", "documents", *options, "--where=share >= 0.5 and by != 'bob@kettlefirm.de'")
    query = {"run": "run", "view": "dropped", "job": "clean", "reason": "where: not_met"}
    page = "".join(render_view(RunCatalog([str(tmp_path)]), Query(query.items()))["parts"])
    assert "Condition: share &gt;= 0.5 and by" in page
    assert "share: 6% · by: [email]" in page
    assert "kettlefirm" not in page
