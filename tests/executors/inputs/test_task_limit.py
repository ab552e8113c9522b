"""Few tasks read from Common Crawl's own server."""

import pytest

from tokenmill.executors.inputs import task_limit
from tokenmill.executors.job import Job, Recipe, Resources
from tokenmill.storage import FileInfo


@pytest.mark.parametrize(
    ("mirror", "named", "expected"),
    [
        ("https://data.commoncrawl.org", 0, 10),
        ("https://data.commoncrawl.org", 40, 40),
        ("https://mirror.example/data.commoncrawl.org", 0, 0),
        ("s3://commoncrawl", 0, 0),
    ],
)
def test_the_limit_holds_for_that_server_unless_the_user_names_a_number(
    monkeypatch: pytest.MonkeyPatch, mirror: str, named: int, expected: int
) -> None:
    monkeypatch.setattr(
        task_limit, "list_input", lambda _: [FileInfo(url=f"{mirror}/a.warc.gz", num_bytes=1)]
    )
    jobs = (
        Job(name="extract", entry="a.run", inputs={"source": "crawl"}, resources=Resources(tasks=named)),
        Job(name="filter", entry="a.run", inputs={"source": "extract.documents"}),
    )
    recipe = Recipe(name="r", inputs={"crawl": ("commoncrawl://CC-MAIN-2024-10",)}, jobs=jobs)
    limited = task_limit.with_task_limits(recipe)
    assert [job.resources.tasks for job in limited.jobs] == [expected, 0]
    lines = task_limit.describe_task_limits(limited)
    assert ["--set jobs.extract.resources.tasks=N" in line for line in lines] == [True] * (expected == 10)
