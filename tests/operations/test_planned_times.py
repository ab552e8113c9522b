"""The time that a run has left includes the plan's estimates of the jobs that wait."""

import ledgers

from tokenmill.operations.planning.planned_times import save_planned_seconds
from tokenmill.operations.runs.remaining import RunEta, estimate_run
from tokenmill.operations.watch import Watcher


def test_waiting_jobs_count_with_their_estimates_until_they_change(tmp_path, caplog):
    def left():
        return estimate_run(Watcher(str(tmp_path)).poll())

    after = {"long": ("first",), "short": ("first",)}
    ledgers.make_run(tmp_path, {"first": 1, "long": 1, "short": 1}, after)
    save_planned_seconds(str(tmp_path), {"first": 10, "long": 500, "short": 20})
    assert left() == RunEta(510)
    ledgers.make_run(tmp_path, {"first": 1, "long": 2, "short": 1}, after)
    assert left() == RunEta(30, ("long",))
    (tmp_path / "estimates.json").write_text("[")
    assert left().left_seconds is None
    assert "estimates.json cannot be read" in caplog.text
