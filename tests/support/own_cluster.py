"""A real SLURM cluster for one pytest process, or for one program."""

import contextlib
import functools
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lib.program import CLUSTER

MAX_ARRAY_SIZE = 11  # so small that a dozen shards need two arrays


@functools.cache
def has_slurm():
    """Return whether all that local clusters need is installed; .ci/run ends early unless it is."""
    command = [sys.executable, CLUSTER / "start", "--only-install", "--no-install"]
    return not subprocess.run(command, capture_output=True, check=False).returncode


@contextlib.contextmanager
def start_cluster(environment):
    """Run a cluster of four nodes, and yield the variables that its users must add to ``environment``."""
    __tracebackhide__ = True  # pytest would print the user's variables
    folder = Path(tempfile.mkdtemp(prefix="tokenmill-slurm-", dir="/tmp"))  # sockets want short paths
    options = [f"--folder={folder}", "--nodes=4", f"--max-array-size={MAX_ARRAY_SIZE}"]
    try:
        start = [sys.executable, CLUSTER / "start", *options]
        done = subprocess.run(start, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"no cluster could be started: {done.stderr}"
        before = _read_variables("/dev/null", environment)
        after = _read_variables(folder / "env.sh", environment)
        yield dict(after.items() - before.items())
    finally:
        if (folder / "cluster.json").exists():
            stop = [sys.executable, CLUSTER / "stop", f"--folder={folder}", "--purge"]
            # subprocess.run would kill it at an interrupt, and leave the daemons.
            subprocess.Popen(stop, env=environment, start_new_session=True).wait()
        shutil.rmtree(folder, ignore_errors=True)


def _read_variables(script, environment):
    """Return the environment of a shell that has sourced a script."""
    printer = [sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"]
    command = ["sh", "-c", '. "$0" && exec "$@"', script, *printer]
    return json.loads(subprocess.check_output(command, env=environment))
