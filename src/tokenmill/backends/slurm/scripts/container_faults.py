"""Diagnose containers that fail to start a worker, from the log of the failed launch.

Before the SLURM executor relaunches a job whose tasks never started, it calls ``check_last_start``. If the
log matches a known container error, the run stops with the cause and a fix instead of retrying.
"""

import itertools
import re
from pathlib import Path
from typing import NamedTuple

import tokenmill
from tokenmill import storage
from tokenmill.errors import SubmissionError
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.evidence.earlier import OTHER_IMAGE_MESSAGE
from tokenmill.run_folder.ledger import JobFolder

_MAX_LOGS = 8
_MAX_LOG_BYTES = 1 << 16


class _Fault(NamedTuple):
    """A known container failure: the pattern in the log, the error message, and the fix."""

    pattern: str
    what: str
    fix: str
    num_launches: int = 2
    """Number of consecutive launches that must fail to start before this fault is reported.

    The default allows one retry, since a single node may be at fault.
    """


_SAME_CODE = (
    "build the image with the same tokenmill that submits the jobs ({package}), or let workers import it: "
    "`variables: {{PYTHONPATH: {parent}}}` in the site, if that folder holds no other packages"
)
_FAULTS = (
    _Fault(r"No module named '?tokenmill\b", "the image has no tokenmill", _SAME_CODE, num_launches=1),
    _Fault(
        f"{OTHER_IMAGE_MESSAGE}|unrecognized arguments: --code",
        "the image has another version of tokenmill",
        _SAME_CODE,
        num_launches=1,
    ),
    _Fault(
        r"unrecognized option '--(no-)?container-",
        "srun does not know the flags of pyxis",
        "see `srun --help`; without pyxis choose another container.runtime",
        num_launches=1,
    ),
    _Fault(
        r"srun: unrecognized option",
        "srun does not recognize an argument",
        "compare container.args and srun_args with `srun --help`",
        num_launches=1,
    ),
    _Fault(
        r"no such image on this node|failed to import docker image|could not open image|Unable to handle \w+://",
        "the container image was not found",
        "put it where all nodes can read it, and set container.image to that path",
    ),
    _Fault(
        r"executable file not found|execve\(\): .*No such file|line \d+: exec: .*: not found",
        "the container runtime is missing on the node, or Python is missing in the image",
        "load the runtime's module under setup, or correct container.python",
    ),
    _Fault(
        r"^FATAL: |pyxis: +(\[ERROR\]|enroot-|couldn't start)",
        "the container does not start",
        "check container.image, container.mounts and container.args",
    ),
)


def image_error(container: Container, site: Site) -> SubmissionError:
    """Build the error for a container image whose path does not exist on this machine."""
    return SubmissionError(
        "the container image was not found",
        where=f"site {site.name}, container.image",
        got=container.image_path,
        fix="build it or correct the path; if only compute nodes have it, set "
        "container.image_on_nodes: true. Then run the command again, or tokenmill resume",
    )


def check_last_start(folder: JobFolder, site: Site) -> None:
    """Raise ``SubmissionError`` if a job's last launch failed with a container error that would recur."""
    num_idle = folder.num_idle_launches()
    if not num_idle:
        return
    package = Path(tokenmill.__file__).parent
    faults = [fault for fault in _FAULTS if num_idle >= fault.num_launches]
    logs = storage.local_path(folder.at("submissions", folder.launch_order()[-1])).glob("chunk*.out")
    for log in itertools.islice(logs, _MAX_LOGS):
        with log.open("rb") as file:
            text = file.read(_MAX_LOG_BYTES).decode(errors="replace")
        for fault in faults:
            line = re.search(f"(?m)^.*(?:{fault.pattern}).*", text)
            if line:
                raise SubmissionError(
                    fault.what,
                    where=f"site {site.name}, container; {log}",
                    got=line[0].strip(),
                    fix=f"{fault.fix.format(package=package, parent=package.parent)}; then tokenmill resume",
                )
