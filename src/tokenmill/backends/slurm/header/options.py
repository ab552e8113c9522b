"""The options of sbatch, with their short forms and environment variables.

The lists cover SLURM 22.05 to 26.05. See the sections OPTIONS and INPUT ENVIRONMENT VARIABLES of sbatch(1).
"""

import difflib

SWITCHES = frozenset(
    """
    consolidate-segments contiguous external help hold ignore-pbs no-requeue overcommit oversubscribe parsable
    quiet reboot spread-job spread-segments stepmgr test-only usage use-min-nodes verbose version wait
    """.split()  # noqa: SIM905
)
"""Options without a value."""
WITH_OPTIONAL_VALUE = frozenset(
    {"exclusive", "get-user-env", "nice", "no-kill", "oom-kill-step", "propagate", "requeue", "resv-ports"}
)
"""Options that take a value only after an equals sign."""
WITH_VALUE = frozenset(
    """
    account acctg-freq array batch bb bbf begin chdir cluster cluster-constraint clusters comment constraint
    container container-id context core-spec cores-per-socket cpu-freq cpus-per-gpu cpus-per-task deadline
    delay-boot dependency distribution error exclude export export-file extra extra-node-info gid gpu-bind
    gpu-freq gpus gpus-per-node gpus-per-socket gpus-per-task gres gres-flags hint input job-name
    kill-on-invalid-dep licenses mail-type mail-user mcs-label mem mem-bind mem-per-cpu mem-per-gpu mem-update
    mincpus network nodefile nodelist nodes ntasks ntasks-per-core ntasks-per-gpu ntasks-per-node
    ntasks-per-socket ntasks-per-tres open-mode output partition power prefer priority profile qos reservation
    resources runtime segment signal sockets-per-node switches tasks-per-node thread-spec threads-per-core
    time time-min tmp tres-bind tres-per-task uid wait-all-nodes wckey wrap
    """.split()  # noqa: SIM905
)
OPTIONS = SWITCHES | WITH_OPTIONAL_VALUE | WITH_VALUE
SYNONYMS = {"tasks-per-node": "ntasks-per-node", "cluster": "clusters"}
SHORT_OPTIONS = {
    "A": "account",
    "a": "array",
    "B": "extra-node-info",
    "b": "begin",
    "C": "constraint",
    "c": "cpus-per-task",
    "D": "chdir",
    "d": "dependency",
    "e": "error",
    "F": "nodefile",
    "G": "gpus",
    "H": "hold",
    "h": "help",
    "i": "input",
    "J": "job-name",
    "k": "no-kill",
    "L": "licenses",
    "M": "clusters",
    "m": "distribution",
    "N": "nodes",
    "n": "ntasks",
    "O": "overcommit",
    "o": "output",
    "p": "partition",
    "Q": "quiet",
    "q": "qos",
    "S": "core-spec",
    "s": "oversubscribe",
    "t": "time",
    "V": "version",
    "v": "verbose",
    "W": "wait",
    "w": "nodelist",
    "x": "exclude",
}
VARIABLES = {
    "SBATCH_ACCOUNT": "account",
    "SBATCH_CLUSTERS": "clusters",
    "SBATCH_CONSTRAINT": "constraint",
    "SBATCH_CPUS_PER_GPU": "cpus-per-gpu",
    "SBATCH_ERROR": "error",
    "SBATCH_GPUS": "gpus",
    "SBATCH_GPUS_PER_NODE": "gpus-per-node",
    "SBATCH_GPUS_PER_TASK": "gpus-per-task",
    "SBATCH_GRES": "gres",
    "SBATCH_MEM_PER_CPU": "mem-per-cpu",
    "SBATCH_MEM_PER_GPU": "mem-per-gpu",
    "SBATCH_MEM_PER_NODE": "mem",
    "SBATCH_OUTPUT": "output",
    "SBATCH_PARTITION": "partition",
    "SBATCH_QOS": "qos",
    "SBATCH_RESERVATION": "reservation",
    "SBATCH_TIMELIMIT": "time",
}
"""The variables that override an ``#SBATCH`` line which a plan uses."""
_PLUGIN_PREFIXES = ("container-", "no-container-", "environment", "image", "module", "uenv", "view", "volume")
"""Options that common plugins add to sbatch: pyxis, Shifter and uenv."""


def complete_option(name: str) -> list[str]:
    """Return the options that a long name can mean. sbatch accepts an abbreviation of exactly one option.

    >>> complete_option("mem"), complete_option("part"), complete_option("node")
    (['mem'], ['partition'], ['nodefile', 'nodelist', 'nodes'])
    """
    if name in OPTIONS:
        return [name]
    return sorted(option for option in OPTIONS if option.startswith(name))


def find_meant_option(name: str) -> str:
    """Return the option of which an unknown name is probably a misspelling, or "" if there is none.

    >>> find_meant_option("gpus_per_node"), find_meant_option("container-image")
    ('gpus-per-node', '')
    """
    if name.startswith(_PLUGIN_PREFIXES):
        return ""
    matches = difflib.get_close_matches(name.lower(), sorted(OPTIONS), n=1)
    return matches[0] if matches else ""
