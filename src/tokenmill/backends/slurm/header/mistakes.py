"""Find the lines of a batch script that sbatch accepts, but that cannot be meant.

A dry run with ``--batch-script`` makes these checks, also if it is inside an allocation. What is merely
unusual gets a warning. The script's commands are read as text, so a check that is unsure of them says
nothing.
"""

import math
import re
from pathlib import Path

from tokenmill.backends.slurm.header.reading import BatchHeader
from tokenmill.backends.slurm.header.request import NodeRequest
from tokenmill.errors import ConfigError
from tokenmill.executors.refusals import RunCheck

_DRIVER = (
    r"(?<![\w=.-])(?<!-n )(?<!-name )tokenmill(?:\.cli)?\s+"
    r"(?:run|resume|repeat|map|submit|evaluate|datatrove|fetch|drive|\"\$\{\w+\[@\]\}\")(?!\S)"
)
"""A command that drives a run, or whose verb is in an array, as in the launchers: ``"${command[@]}"``.

The name alone, or before another variable, may also be that of a container, an environment or a folder.
"""
_DRIVER_UNDER_SRUN = re.compile(rf"^\s*(?:exec\s+)?srun\s(.*?){_DRIVER}(.*)$", re.MULTILINE)
_DRIVER_IN_BACKGROUND = re.compile(rf"^.*{_DRIVER}.*[^&>]&\s*$", re.MULTILINE)
_ONE_TASK = re.compile(r"(?:-n|--ntasks)[= ]*1\s")
_ONE_NODE = re.compile(r"(?<!\S)(?:-N|--nodes)[= ]*1(?:-1)?\s")
_NOTICE_SIGNALS = ("USR1", "USR2", "10", "12")
_MIN_BYTES_PER_GPU = 2**29
"""Less host memory than importing torch with CUDA takes."""
_MIN_BYTES_PER_NODE = 2**28
"""Less memory than the driver and one worker take."""


def check_meaning(
    header: BatchHeader, request: NodeRequest, check: RunCheck, *, requeues: bool, notice_seconds: float
) -> None:
    """Add the findings about a batch script to ``check``.

    Args:
        header: the script's options.
        request: the allocation that they ask for.
        check: receives the refusals and warnings.
        requeues: whether the command has ``--requeue``.
        notice_seconds: how long before the time limit the tasks are asked to save.
    """
    commands = _read_commands(header.path)
    mistakes = [
        _find_broken_continuation(header),
        _find_copies_of_srun(header, request, commands),
        _find_copies_of_array(header, commands),
        _find_abandoned_driver(header, commands),
        _find_deadly_signal(header, request, commands),
        _find_tiny_memory(header, request),
    ]
    for mistake in filter(None, mistakes):
        check.refuse(mistake)
    check.warnings += _describe_short_time(header, request, notice_seconds)
    if requeues:
        check.warnings += _describe_hindered_requeue(header)


def _read_commands(path: str) -> str:
    """Return a script without its comments, and with continued lines joined."""
    text = Path(path).read_bytes().decode(errors="replace")
    return re.sub(r"(?m)(^|\s)#.*$", "", text).replace("\\\n", " ")


def _find_broken_continuation(header: BatchHeader) -> ConfigError | None:
    """Find a backslash that escapes a space, where it was meant to continue the line."""
    lines = Path(header.path).read_bytes().decode(errors="replace").split("\n")
    for number, line in enumerate(lines, start=1):
        # A comment starts only at the start of a word, so not in `$#` or `${#names[@]}`.
        if re.fullmatch(r"(?:[^#]|(?<=\S)#)*(?<!\\)\\[ \t]+", line):
            return ConfigError(
                "a space follows the backslash, so the command does not continue on the next line",
                where=f"{header.path}, line {number}",
                got=line.strip(),
                fix="remove the space at the end of this line",
            )
    return None


def _find_copies_of_srun(header: BatchHeader, request: NodeRequest, commands: str) -> ConfigError | None:
    counts = [header.read("ntasks"), header.read("ntasks-per-node")]
    counts_several_tasks = any(int(count or 1) > 1 for count in counts)
    for match in _DRIVER_UNDER_SRUN.finditer(commands):
        srun_options, arguments = match.groups()
        has_several_nodes = request.num_nodes > 1 and not _ONE_NODE.search(srun_options)
        has_several_tasks = counts_several_tasks or has_several_nodes
        asks_for_tasks = re.search(r"(?:-n|--ntasks(?:-per-node)?)[= ]*(?:[2-9]|\d\d)", srun_options)
        is_single = _ONE_TASK.search(srun_options) or not (has_several_tasks or asks_for_tasks)
        # Under torchrun or MPI each copy is a rank, and a shell may give each copy other arguments.
        is_meant = re.search(r"torchrun|\bmpi\b|\b(?:ba)?sh\s+-", srun_options + arguments)
        if not (is_single or is_meant):
            return ConfigError(
                "srun would start tokenmill once for each task, but a run has only one driver",
                where=header.path,
                got=" ".join(match[0].split()),
                fix="remove srun from this line; with --executor allocation, tokenmill starts the tasks on "
                "all nodes itself",
            )
    return None


def _find_copies_of_array(header: BatchHeader, commands: str) -> ConfigError | None:
    """Find a job array whose tasks would all run the same command at the same time."""
    indices, _, max_running = header.read("array").partition("%")
    if (
        not re.search(r"[-,]", indices)
        or max_running == "1"
        or re.search(r"SLURM_(ARRAY_|JOB_?ID)", commands)
    ):
        return None
    # Another file may read the task's index.
    if re.search(r"(?m)^\s*(source|\.)\s+(?!\S*(activate|conda\.sh|bashrc))", commands):
        return None
    option = header.options["array"]
    return ConfigError(
        "all tasks of this job array would drive the same run",
        where=option.where,
        got=str(option),
        fix="remove the option, or give each task its own run: --run-dir runs/NAME-$SLURM_ARRAY_TASK_ID",
    )


def _find_abandoned_driver(header: BatchHeader, commands: str) -> ConfigError | None:
    match = _DRIVER_IN_BACKGROUND.search(commands)
    if not match or re.search(r"\bwait\b", commands) or commands[match.end() :].strip():
        return None
    return ConfigError(
        "the script ends while tokenmill runs in the background, and SLURM then ends the job",
        where=header.path,
        got=" ".join(match[0].split()),
        fix="remove the & at the end of this line, or add the line `wait`",
    )


def _find_deadly_signal(header: BatchHeader, request: NodeRequest, commands: str) -> ConfigError | None:
    """Find a ``--signal`` that would stop the job at its start, or kill its script."""
    match = re.fullmatch(r"(?:([BR]+):)?(?:SIG)?(\w+)(?:@(\d+))?", header.read("signal").upper())
    if not match:
        return None
    option = header.options["signal"]
    if match[3] and int(match[3]) >= request.seconds:
        return ConfigError(
            "the signal is due before the job has started",
            where=option.where,
            expected=f"fewer seconds than the time limit has, {request.seconds:.0f}",
            got=str(option),
            fix="remove the option, since tokenmill saves before the time limit by itself",
        )
    if "B" not in (match[1] or "") or re.search(r"\btrap\b", commands):
        return None
    if match[2] not in _NOTICE_SIGNALS:
        what = "this signal would end the run, and the job would not be requeued"
        fix = "write --signal=B:USR1@120, or remove the option"
    elif not re.search(r"\bexec\s+[^\s>\d&]", commands):
        what = "this signal would kill the script's shell, and with it the job"
        fix = "write `exec` before the last tokenmill command, or remove the option"
    else:
        return None
    return ConfigError(what, where=option.where, got=str(option), fix=fix)


def _find_tiny_memory(header: BatchHeader, request: NodeRequest) -> ConfigError | None:
    """Find a request for memory that lacks its unit, and so counts megabytes."""
    min_bytes = max(_MIN_BYTES_PER_NODE, request.gpus * _MIN_BYTES_PER_GPU)
    node_bytes = request.memory_bytes or 0
    for name in ("mem", "mem-per-gpu"):
        if header.read(name).isdigit() and 0 < node_bytes < min_bytes:
            option = header.options[name]
            return ConfigError(
                "a size without a unit is in megabytes, and no task can start with so little memory",
                where=option.where,
                got=str(option),
                fix=f"write {option}G",
            )
    return None


def _describe_short_time(header: BatchHeader, request: NodeRequest, notice_seconds: float) -> list[str]:
    if request.seconds == math.inf:
        return []
    option = header.options["time"]
    warnings = []
    if re.fullmatch(r"\d+:\d+", option.value):
        warnings.append(
            f"{option.where}: sbatch reads {option} as minutes and seconds; for hours and minutes, write "
            f"{option}:00"
        )
    if request.seconds <= notice_seconds:
        warnings.append(
            f"{option.where}: {option} is less than the {notice_seconds:.0f} seconds that tasks get to save "
            "before the time limit, so the job will make little progress"
        )
    return warnings


def _describe_hindered_requeue(header: BatchHeader) -> list[str]:
    warnings = []
    if option := header.options.get("no-requeue"):
        warnings.append(f"{option.where}: with {option}, the job cannot continue after its time limit")
    if header.read("open-mode") == "truncate":
        option = header.options["open-mode"]
        warnings.append(f"{option.where}: with {option}, each requeue erases the job's output; write append")
    return warnings
