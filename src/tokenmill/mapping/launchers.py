"""Support for commands that start their own processes on each node: torchrun and ``accelerate launch``.

``tokenmill submit`` uses this module to detect such a *launcher* in a command, to reject options that would
keep the nodes from training together, and to tell the launcher its rank and the address of the first node.
"""

import itertools
import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tokenmill.errors import ConfigError
from tokenmill.executors.frozen.scripts import list_words
from tokenmill.mapping.launcher_hook import ACCELERATE_NAMES, TORCHRUN_NAMES

TORCHRUN = "torchrun"
ACCELERATE = "accelerate launch"
_MODULE_OPTIONS = {"-m", "--module"}
_PLACEMENT_OPTIONS = (
    *("--standalone", "--node-rank", "--master-addr", "--rdzv-endpoint"),
    *("--machine-rank", "--main-process-ip"),
)
"""Options of torchrun and accelerate that would override the rank or the address of the first node."""


class LaunchedScript(NamedTuple):
    """The Python script or module that a launcher starts."""

    name: str
    is_module: bool
    position: int
    """Index of the name among the words of the command. The launcher's options come before it."""


def find_launcher(command: Sequence[str], folder: str) -> str:
    """Return the launcher that a command or its shell script calls, or "" if there is none."""
    return _split_launcher(list_words(command, folder))[0]


def _split_launcher(words: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Find a launcher among the words, and return its name and the words that follow it."""
    for index, word in enumerate(words):
        previous = words[index - 1] if index else ""
        if previous.startswith("--") and "=" not in previous:
            continue  # the value of an option, as in --out runs/torchrun
        name = os.path.basename(word)
        if name in TORCHRUN_NAMES and "=" not in word:
            return TORCHRUN, words[index + 1 :]
        if name in ACCELERATE_NAMES:
            return ACCELERATE, words[index + 1 :]
        if name == "accelerate" and "launch" in words[index + 1 : index + 2]:
            return ACCELERATE, words[index + 2 :]
    return "", ()


def is_launcher(words: Sequence[str]) -> bool:
    """Return whether a command's own program is a launcher, as in ``python -m torch.distributed.run``."""
    launcher, arguments = _split_launcher(words)
    head = words[: len(words) - len(arguments)]
    if not launcher:
        return False
    if os.path.basename(head[0]).startswith("python"):
        return "-m" in head and all(word.startswith("-") for word in head[1 : head.index("-m")])
    return not _split_launcher(head[1:])[0]


def find_launched_script(words: Sequence[str]) -> LaunchedScript | None:
    """Return the script that the launcher among ``words`` starts, or None if it starts no Python script.

    >>> find_launched_script("torchrun --nnodes 2 -m app.train --config small.py".split())
    LaunchedScript(name='app.train', is_module=True, position=4)
    """
    arguments = _split_launcher(words)[1]
    start = len(words) - len(arguments)
    for position in range(start, len(words)):
        word = words[position]
        previous = words[position - 1]
        if word.replace("_", "-") == "--no-python":
            return None
        # The launchers have too many options to list, so any other word after an option counts as its value.
        takes_value = previous.startswith("-") and "=" not in previous
        is_value = takes_value and previous not in (*_MODULE_OPTIONS, "--standalone")
        if not word.startswith("-") and (word.endswith(".py") or not is_value):
            is_module = any(option in words[start:position] for option in _MODULE_OPTIONS)
            return LaunchedScript(word, is_module, position)
    return None


def check_launcher(command: Sequence[str], folder: str, num_tasks: int, tasks_per_node: int) -> None:
    """Raise ConfigError if the command's tasks would train separately instead of together.

    They would then overwrite each other's checkpoints.
    """
    words = list_words(command, folder)  # the command's own words, followed by those of its shell scripts
    script_words = words[len(command) :]
    if "srun" in (command[0], *script_words):
        fix = "remove srun, and pass its options to `tokenmill submit`"
        raise ConfigError("the command calls srun, but it already runs once in each task", fix=fix)
    launcher, launcher_arguments = _split_launcher(words)
    if not launcher or num_tasks < 2:
        return
    if tasks_per_node > 1:
        raise ConfigError(
            f"{launcher} starts the processes of a node itself, so it must run only once on each node",
            expected="one task on each node",
            got=f"{tasks_per_node} tasks",
            fix=f"--ntasks-per-node 1; or write `python` in place of {launcher} and its options",
        )
    options = _read_options(launcher_arguments)
    for name, value in options.items():
        is_wrong_node_count = name in ("--nnodes", "--num-machines") and value != str(num_tasks)
        is_from_variable = "$" in value  # such a value cannot be checked here, and may be right
        if (is_wrong_node_count or name in _PLACEMENT_OPTIONS) and not is_from_variable:
            raise ConfigError(
                f"with {name}, {launcher} would not join the {num_tasks} nodes into one training run",
                fix=f"remove {name}; tokenmill gives each node its rank and the address of the first node",
            )
    is_in_shell_script = not _split_launcher(command)[0]
    if launcher == ACCELERATE and is_in_shell_script and "--machine-rank" not in options:
        raise ConfigError(
            f"{launcher} in a shell script would train separately on each node",
            fix="pass it --num_machines $GROUP_WORLD_SIZE --machine_rank $GROUP_RANK "
            "--main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT",
        )


def read_launcher_options(command: Sequence[str], folder: str) -> dict[str, str]:
    """Return the long options of the launcher that a command or its shell script calls, with their values."""
    return _read_options(_split_launcher(list_words(command, folder))[1])


def _read_options(words: Sequence[str]) -> dict[str, str]:
    """Return the launcher's long options and their values, which come before the script's name."""
    launcher_words = itertools.takewhile(lambda word: not word.endswith(".py") and word != "-m", words)
    options = {}
    for word, following in itertools.pairwise([*launcher_words, ""]):
        name, _, value = word.partition("=")
        if name.startswith("--"):
            options[name.replace("_", "-")] = value or ("" if following.startswith("-") else following)
    return options


def list_torchrun_defaults(ranks: Mapping[str, str], gpus: int) -> dict[str, str]:
    """Return the ``PET_*`` variables that supply torchrun's defaults for the nodes and the rendezvous."""
    defaults = {"PET_NPROC_PER_NODE": str(max(1, gpus)), "PET_MASTER_PORT": ranks["MASTER_PORT"]}
    if ranks["WORLD_SIZE"] == "1":
        return defaults
    address = ranks["MASTER_ADDR"]
    host = f"[{address}]" if ":" in address else address
    return defaults | {
        "PET_NNODES": ranks["WORLD_SIZE"],
        "PET_NODE_RANK": ranks["RANK"],
        "PET_MASTER_ADDR": address,
        "PET_RDZV_ENDPOINT": f"{host}:{ranks['MASTER_PORT']}",
    }


def add_accelerate_options(command: Sequence[str], ranks: Mapping[str, str], gpus: int) -> list[str]:
    """Insert the options that give ``accelerate launch`` its rank and the address of the first node.

    The user's own options come later, and so override them. Other commands are returned unchanged.
    """
    launcher, launcher_arguments = _split_launcher(command)
    if launcher != ACCELERATE:
        return list(command)
    options = [
        f"--num_machines={ranks['WORLD_SIZE']}",
        f"--num_processes={int(ranks['WORLD_SIZE']) * max(1, gpus)}",
        f"--machine_rank={ranks['RANK']}",
        f"--main_process_ip={ranks['MASTER_ADDR']}",
        f"--main_process_port={ranks['MASTER_PORT']}",
    ]
    return [*command[: len(command) - len(launcher_arguments)], *options, *launcher_arguments]
