"""Tests of the limit on the number of tasks that read from Common Crawl's own server."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from remote_inputs import DUMP, dump, read

from tokenmill.executors.demands import JobSize
from tokenmill.executors.references import task_limit
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources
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
def test_task_limit_applies_to_the_common_crawl_server_unless_tasks_is_set(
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


def test_concurrent_jobs_share_the_common_crawl_task_limit_and_plan_shows_read_time(
    web, tmp_path, monkeypatch
):
    monkeypatch.setattr("tokenmill.run_folder.listing.crawl._MIRROR", web.url)
    dump(web.root)
    first = Job(name="first", entry="a.run", inputs={"source": "crawl"})
    jobs = (first, *(replace(first, name=name, after=("first",)) for name in "ab"))
    recipe = Recipe(name="r", inputs={"crawl": (f"commoncrawl://{DUMP}",)}, jobs=jobs)
    assert [job.resources.tasks for job in task_limit.with_task_limits(recipe).jobs] == [10, 5, 5]
    whole = SimpleNamespace(
        name="first", state="to do", tasks=10, size=JobSize(input_bytes=9e13, seconds=18e6)
    )
    [line] = task_limit.describe_reading_times(recipe, [whole])
    assert "90.0 TB over 10 connections takes about 21 days" in line
    assert "50.0 MB/s" in line
    assert "over 1 connection takes about" in read(f"commoncrawl://{DUMP}", tmp_path / "run", "plan").output
