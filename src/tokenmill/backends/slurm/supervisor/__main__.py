"""Run the supervisor of a gang job. The job's batch script starts this module."""

import sys

from tokenmill.backends.slurm.supervisor.restarts import main

if __name__ == "__main__":
    sys.exit(main())
