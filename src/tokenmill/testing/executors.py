"""The test suite that every executor must pass, for authors of custom executors.

The same recipe must give the same output files, fail in the same way and resume in the same way on every
executor.
"""

from pathlib import Path

import pytest

from tokenmill.backends.local import LocalExecutor
from tokenmill.backends.queues import recipe_status
from tokenmill.errors import JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.launch import Executor
from tokenmill.run_folder.evidence.records import AttemptRecord
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import folders_of
from tokenmill.testing.jobs import LEFT_WAITING, make_recipe


def _checksums(run: Path) -> dict[str, str]:
    """Return the checksum of every output of a run, by job and name."""
    manifests = {name: folder.manifest() or {} for name, folder in folders_of(str(run)).items()}
    return {
        f"{name}/{output['name']}": output["sha256"]
        for name, manifest in manifests.items()
        for output in manifest["outputs"]
    }


def _attempts(run: Path, job: str) -> list[AttemptRecord]:
    return folders_of(str(run))[job].read_attempts()


class ExecutorContract:
    """Pytest tests that every executor must pass.

    To run them, subclass this class under a name that starts with ``Test``, and define a fixture
    ``executor``. The run folders are below ``tmp_path``. On a cluster, give pytest a ``--basetemp`` that all
    nodes share.
    """

    def test_outputs_equal_those_of_the_local_executor(self, executor: Executor, tmp_path: Path) -> None:
        """Arrays, dependencies and gangs work, in folders whose names need quoting."""
        recipe = make_recipe(tmp_path / "in put é", num_shards=20, num_tasks=16)
        run_recipe(recipe, str(tmp_path / "reference"), LocalExecutor())
        statuses = run_recipe(recipe, str(tmp_path / "run é"), executor)
        assert [status.state for status in statuses] == ["complete"] * 3
        found = _checksums(tmp_path / "run é")
        assert found == _checksums(tmp_path / "reference")
        assert len(found) == 20 + 1 + 2  # 20 array shards, the count, and 2 ranks
        assert statuses[0].counters == {"lines": 600}
        assert statuses[2].counters == {"ranks": 2}
        # Every finished shard must have been leased, so that the status showed it as running.
        for status in statuses:
            folder = JobFolder(status.folder)
            assert set(folder.leased(folder.launch_order()[-1])) == folder.done()

    def test_a_second_run_does_nothing(self, executor: Executor, tmp_path: Path) -> None:
        """Finished work is not repeated."""
        recipe = make_recipe(tmp_path / "input", num_shards=9)
        run_recipe(recipe, str(tmp_path / "run"), executor)
        before = len(_attempts(tmp_path / "run", "array"))
        run_recipe(recipe, str(tmp_path / "run"), executor)
        assert len(_attempts(tmp_path / "run", "array")) == before

    def test_one_failing_shard_stops_no_other_and_starts_no_child(
        self, executor: Executor, tmp_path: Path
    ) -> None:
        """A failure is reported with its cause, and a resume repeats only that shard."""
        flag = tmp_path / "flag"
        flag.touch()
        recipe = make_recipe(tmp_path / "input", num_shards=100, num_tasks=16, array={"fail_flag": str(flag)})
        run = tmp_path / "run"
        with pytest.raises(JobError, match="array: 1 of 100 shards failed: shard 0: ValueError: this shard"):
            run_recipe(recipe, str(run), executor)
        array = recipe_status(str(run))[0]
        assert (array.state, array.done, array.failed) == ("failed", 99, 1)
        assert not _attempts(run, "count")
        assert not _attempts(run, "gang")
        with pytest.raises(JobError, match="1 of 100 shards failed"):  # it is not tried again
            run_recipe(recipe, str(run), executor)
        before = _attempts(run, "array")
        assert {record.shard for record in before} == set(range(100))
        failed = [record for record in before if record.outcome == "error"]
        max_attempts = recipe.jobs[0].resources.max_attempts
        assert {record.shard for record in failed} == {0}
        assert max_attempts <= len(failed) <= max_attempts + 1  # an idle task may help with a slow shard
        flag.unlink()
        run_recipe(recipe, str(run), executor, retry_failed=True)
        after = _attempts(run, "array")
        assert len(before) + 1 <= len(after) <= len(before) + 2
        assert [record.shard for record in after if record.outcome == "error"] == []
        assert len(_checksums(run)) == 100 + 1 + 2

    def test_a_rank_that_fails_fails_the_gang(self, executor: Executor, tmp_path: Path) -> None:
        """The executor kills the other ranks, which would otherwise wait forever."""
        (tmp_path / "flag").touch()
        recipe = make_recipe(tmp_path / "input", num_shards=1, gang={"fail_flag": str(tmp_path / "flag")})
        with pytest.raises(JobError, match="this rank cannot go on"):
            run_recipe(recipe, str(tmp_path / "run"), executor)
        logs = (tmp_path / "run").glob("jobs/gang-*/logs/*")
        assert not any(LEFT_WAITING in log.read_text() for log in logs), LEFT_WAITING
