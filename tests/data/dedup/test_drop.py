from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tokenmill.data.dedup.drop import DropDuplicates, domain_of
from tokenmill.data.dedup.survivors import EARLIER, SURVIVES
from tokenmill.data.document import Document
from tokenmill.run_folder.reporting import page
from tokenmill.run_folder.reporting.telemetry import Report


def documents(count: int) -> list[Document]:
    return [
        Document(id=f"{i}", text=f"text {i}", url=f"http://{'ab'[i % 2]}.org/", position=i)
        for i in range(count)
    ]


def test_drop_duplicates_keeps_cluster_survivors_and_reports_duplicates_by_domain() -> None:
    rows = [[0, 7, 2], [1, 7, 2 | SURVIVES], [3, 8, 1 | EARLIER], [4, 9, 2 | SURVIVES], [5, 9, 2]]
    block = DropDuplicates(np.array(rows, np.uint64))
    given = documents(7)
    reasons = [block.judge(document) for document in given]
    assert reasons == ["duplicate", None, None, "duplicate_of_earlier", None, "duplicate", None]
    assert given[1].metadata == {"cluster_id": "0000000000000007", "cluster_size": 2}
    assert given[2].metadata == {}
    report = Report()
    block.show(report)
    figures = {figure["title"]: figure["rows"] for figure in report.figures}
    assert figures["Duplicates by domain"] == [["b.org", 2], ["a.org", 1]]
    assert figures["Documents of these domains"] == [["b.org", 3], ["a.org", 4]]
    assert figures["Survivors by documents of their cluster"] == [["2", 2]]
    pairs = [[kept.split()[-1], gone.split()[-1]] for kept, gone in figures["Duplicates side by side"]]
    assert pairs == [["1", "0"], ["4", "5"]]


def test_drop_duplicates_adds_no_report_figures_when_there_are_no_duplicates() -> None:
    report = Report()
    block = DropDuplicates(np.empty((0, 3), np.uint64))
    assert [block.judge(document) for document in documents(2)] == [None, None]
    block.show(report)
    assert report.figures == []


@pytest.mark.parametrize(("url", "domain"), [("http://[bad", "(no domain)"), ("//www.a.org/x", "a.org")])
def test_domain_of_extracts_the_domain_from_a_url(url: str, domain: str) -> None:
    assert domain_of(url) == domain


def test_report_page_shows_kept_and_dropped_duplicates_side_by_side(
    chain: Any, files: list[Path], whole: Callable[..., Any]
) -> None:
    """Figures of two shards are joined and drawn."""
    pieces = whole(*files)
    clusters = chain.clusters(chain.signatures([pieces]))
    _, _, last = chain.filter([pieces], clusters)
    figures = [figure for figure in last.report.figures if figure["title"].startswith("Duplicates")]
    html = page.figure_grid(figures)
    assert "kept" in html
    assert "a.org" in html
