"""An upload whose tasks are killed while they write to the destination."""

import os
import signal
from unittest import mock

from tokenmill import storage
from tokenmill.data.publishing.jobs import DatasetPublishConfig, run_upload
from tokenmill.run_folder.jobs.job import Task


def run_killed(config: DatasetPublishConfig, task: Task) -> None:
    """The first attempt at every third shard dies, in turn before and after its file gets its name."""
    replace = os.replace

    def die(source, target):
        is_due = str(target).endswith(".parquet") and task.shard.index % 3 == 0
        if is_due and storage.publish_once(f"{task.run_url}.kills/{task.shard_name}", b""):
            if task.shard.index % 2:
                replace(source, target)
            os.kill(os.getpid(), signal.SIGKILL)
        replace(source, target)

    with mock.patch("os.replace", die):
        run_upload(config, task)
