"""Whether a compute node can submit jobs, as the controllers of detached runs must.

The batch script asks, and not a rank: controllers run on the host, and a container has no sbatch.
"""

from tokenmill import storage
from tokenmill.doctor.findings import Finding

__all__: list[str] = []

_MAX_SHOWN = 400
"""Characters from the end of sbatch's output; some centres print a long banner first."""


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
