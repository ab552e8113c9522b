"""After ``--remove-pii``, nothing that a run writes or shows for people has the original personal data."""

import json

import httpx
import pytest
from tools.lib.served_app import served_app
from typer.testing import CliRunner

import tokenmill
from tokenmill.cli import app
from tokenmill.cli.dashboard.app import make_app

pd = pytest.importorskip("pandas")
pytestmark = pytest.mark.not_quick

ORIGINALS = ("kettlefirm", "736-2996", "4157362997")
LATE = "My parcel is late again, so please call 415-736-2996 or write to ann@kettlefirm.de about it today."
ROWS = [
    {"id": "ann@kettlefirm.de", "text": LATE, "phone": 4157362997},
    {"id": "bob@kettlefirm.de", "text": LATE, "phone": 4157362997},  # a duplicate
    {"id": "cara@kettlefirm.de", "text": "The parcel came with the note `Author: cara@kettlefirm.de` on it."},
    {"id": "dan@kettlefirm.de", "text": "Thank you for the parcel.", "cc": {"to": ["eve@kettlefirm.de"]}},
]


def run_command(*words, exit_code=0):
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == exit_code, result.output
    return result.output


def list_originals(text):
    return [original for original in ORIGINALS if original in text]


def test_no_output_or_page_has_an_original_although_the_first_jobs_ran_without_the_flag(tmp_path):
    rows = [row | {"url": f"https://a.org/?from={row['id'].replace('@', '%40')}"} for row in ROWS]
    data = tmp_path / "ann@kettlefirm.de.jsonl"
    data.write_text("".join(json.dumps(row) + "\n" for row in rows))
    run = tmp_path / "run"
    table = tmp_path / "out.jsonl"
    command = ("run", "documents", "--data", data, "-o", run, "--executor", "local")
    run_command(*command)
    assert list_originals((run / "report.html").read_text().replace(data.name, ""))
    options = ("--remove-pii", "--pii.phone_regions", "[US]", "--output", table, "--keep-columns")
    shown = [run_command(*command, *options), run_command("inspect", run)]
    shown += [run_command("inspect", run, job, "--search", "parcel") for job in ("clean", "dedup", "pii")]
    shown += [(run / name).read_text() for name in ("report.html", "report.json", "inspect.html")]
    with served_app(make_app([str(run)], "key")) as url:
        query = {"token": "key", "run": "run", "part": "report"}
        views = [{"view": "results"}, {"view": "jobs", "job": "clean"}, {"view": "jobs", "job": "dedup"}]
        views.append({"view": "dropped", "job": "dedup", "reason": "dedup: duplicate"})
        shown += [httpx.get(f"{url}/api/view", params=query | view, trust_env=False).text for view in views]
    for text in shown:
        assert not list_originals(text.replace(data.name, ""))  # the path that the user has typed stays
    for text in shown[-7:]:
        assert "My parcel is late again" in text
    assert shown[-1].count("My parcel is late again") == 2  # the duplicate and its original

    # The table and the published data set do not even have the file's name.
    run_command("run", "publish", "--data", run, "--to", tmp_path / "set", "-o", tmp_path / "publishing")
    published = pd.read_parquet(tmp_path / "set" / "data")
    assert published["id"].nunique() == published["url"].nunique() == 2
    assert not list_originals(published.to_json() + (tmp_path / "set/README.md").read_text())
    assert not list_originals(table.read_text())

    # A removal follows a document to its new id and URL.
    run_command("remove", run, "--url", rows[3]["url"], "--yes", exit_code=1)  # it cannot reach these copies
    assert [document.text[:9] for document in tokenmill.read_documents(run)] == ["My parcel"]
