"""The main module of a simulated SLURM task: an ordinary worker that ends with the smoke test.

A script may train for days, so it must not outlive a smoke test that is killed. The worker's own guard then
kills the script.
"""

import os
import sys

from tokenmill.base import system
from tokenmill.base.environment import set_variables
from tokenmill.executors import worker

if __name__ == "__main__":
    parent_pid, *worker_arguments = sys.argv[1:]
    system.end_with_parent(int(parent_pid))
    set_variables({"SLURM_TASK_PID": str(os.getpid())})
    sys.exit(worker.main(worker_arguments))
