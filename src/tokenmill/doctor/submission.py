"""Whether a compute node can submit jobs, as the controllers of detached runs must.

The batch script asks, and not a rank: controllers run on the host, and a container has no sbatch.
"""

import shlex
from dataclasses import replace

from tokenmill import storage
from tokenmill.doctor.findings import Finding
from tokenmill.executors.backends.slurm.client import COMMAND_SECONDS, trial_command
from tokenmill.executors.backends.slurm.placement.access import trial_flags
from tokenmill.executors.sites.site import Site

__all__: list[str] = []

_MAX_SHOWN = 400
"""Characters from the end of sbatch's output; some centres print a long banner first."""


def with_trial(gang_site: Site, site: Site, path: str) -> Site:
    """Return the gang's flat site, with a trial that leaves sbatch's output at ``path`` if it is refused."""
    if not site.nodes_can_submit:
        return gang_site
    command = shlex.join(
        ["timeout", f"{COMMAND_SECONDS:g}", *trial_command(trial_flags(site.for_controller()))]
    )
    line = f'answer=$({command} 2>&1) || echo "$answer (exit code $?)" >{shlex.quote(path)}'
    return replace(gang_site, setup=(*gang_site.setup, line))


def judge_trial(path: str) -> list[Finding]:
    """Return a warning if the trial was refused."""
    if not storage.exists(path):
        return []
    answer = " ".join(storage.read_bytes(path).decode(errors="replace").split())[-_MAX_SHOWN:]
    text = f"a node cannot submit a controller, so a detached run would stop at a time limit: {answer}"
    fix = (
        "if the centre forbids that, write nodes_can_submit: false in the site; else correct its controllers"
    )
    return [Finding(kind="warning", text=text, fix=fix)]
