"""Attempt every shard of a job at the same moment as another process. Arguments: JOB BARRIER NUMBER."""

import os
import sys
import time
from pathlib import Path

from tools.lib import injection

from tokenmill.executors.attempt import TaskPosition, run_attempt
from tokenmill.executors.launch import Launch, new_token, record_intent
from tokenmill.run_folder.ledger import JobFolder

MEET_SECONDS = 60.0


def barrier(folder: Path, number: int, name: str) -> None:
    """Wait until the other process is here, too."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{name}.{number}").touch()
    deadline = time.monotonic() + MEET_SECONDS
    while not (folder / f"{name}.{1 - number}").exists():
        assert time.monotonic() < deadline, f"the other process did not come to {name}"
        time.sleep(0.0005)


def main(url: str, meeting: str, number: int) -> None:
    """Attempt every shard that is not done, ignoring leases."""
    folder = JobFolder(url)
    launch = Launch(token=new_token(), folder=folder, num_tasks=1)
    record_intent(launch, "twice")
    place = TaskPosition(launch=launch.token, index=number)
    shards = folder.plan()
    done = folder.done()
    barrier(Path(meeting), number, "start")
    for shard in shards:
        if shard.index not in done:
            barrier(Path(meeting), number, str(shard.index))
            if number == 0 or injection.is_on():
                run_attempt(folder, shard, place, lambda: False)
    os.sync()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
