"""Report whether compute nodes can submit SLURM jobs, which the controller of a detached run needs.

The doctor's batch script makes a trial submission, and leaves sbatch's output in a file if it is refused.
``tokenmill doctor`` passes that file to this module. The script makes the trial, and not a rank, because
controllers run on the host and a container has no sbatch.
"""

from tokenmill import storage
from tokenmill.doctor.findings import Finding
from tokenmill.run_folder.secrets.streams import clean_text

_MAX_SHOWN = 400
"""Number of characters shown from the end of sbatch's output. Some clusters print a long banner first."""


def judge_trial(path: str) -> list[Finding]:
    """Return a warning if the trial submission was refused, that is, if the file ``path`` exists."""
    if not storage.exists(path):
        return []
    output = clean_text(storage.read_bytes(path).decode(errors="replace"))
    answer = " ".join(output.split())[-_MAX_SHOWN:]
    text = (
        "sbatch refused a controller job from a compute node, so a detached run would stop at its "
        f"time limit: {answer}"
    )
    fix = (
        "if the cluster forbids sbatch on compute nodes, set nodes_can_submit: false in the site file; "
        "otherwise correct the site's controllers section"
    )
    return [Finding(kind="warning", text=text, fix=fix)]
