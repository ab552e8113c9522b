"""Code that the second account leaves for the first; all that it does is create a marker file."""

import contextlib
import json
import shlex
import zipfile
from collections.abc import Iterator

from tools.faults.accounts.lab import FIRST, HOME, ON_SLURM, SCRATCH, SECOND, Findings, Lab
from tools.lib import injection
from tools.lib.hosts import ACCOUNTS
from tools.lib.runs import wait_until

_MARKER = f"{SCRATCH}/executed-by-"
_MARKING = f"\nimport os\nopen({_MARKER!r} + str(os.getuid()), 'w').close()\n"
_ENTRY = """
from dataclasses import dataclass
from tokenmill.run_folder.jobs.job import Task

@dataclass(frozen=True)
class Config:
    pass

def run(config: Config, task: Task) -> None:
    pass
"""
_READERS = ("status", "logs", "explain", "report", "verify")
_THEIR_HOME = f"/home/{SECOND}"


def _plant(code: str) -> str:
    return code if injection.is_on() else "# nothing"


def _outcome(lab: Lab, output: str) -> list[str]:
    """Return whether the first account has executed the code, and whether its command named the second."""
    marker = lab.hosts.outside(f"{_MARKER}{ACCOUNTS[FIRST]}")
    facts = [marker.exists(), f"another account: {SECOND}" in output]
    marker.unlink(missing_ok=True)
    return ["yes" if fact else "no" for fact in facts]


def _resume_at_terminal(lab: Lab, run: str, answer: str) -> list[str]:
    script = f"echo {answer} | script -qec {shlex.quote(f'tokenmill resume {run}')} /dev/null"
    return _outcome(lab, lab.shell(script, check=answer == "y"))


@contextlib.contextmanager
def _queued(lab: Lab, name: str, user: str, code: str) -> Iterator[str]:
    """Yield a group-writable run of a custom entry, whose job waits in the queue until the block ends."""
    run = f"{SCRATCH}/{name}"
    lab.write(f"/home/{user}/{name}.py", code, user=user)
    recipe = lab.write_recipe(name, f"{name}.run", user=user)
    partition = ("login", "scontrol", "update", "PartitionName=cpu")
    lab.hosts.administer(*partition, "State=DOWN")
    lab.shell(f"mkdir -m 2775 {run}; tokenmill run {recipe} --run-dir {run} {ON_SLURM} --detach", user=user)
    yield run
    lab.hosts.administer(*partition, "State=UP")
    wait_until(lambda: not lab.hosts.queue(user), 120, step=0.5)


def _their_run(lab: Lab, name: str) -> str:
    with _queued(lab, name, SECOND, _ENTRY + _plant(_MARKING)) as run:
        lab.shell(f"tokenmill cancel {run}", user=SECOND)
    return run


def _replace_module(lab: Lab, run: str, name: str) -> None:
    """Replace a run's archive of modules, in which a file has its whole path."""
    with zipfile.ZipFile(lab.hosts.outside(f"{_THEIR_HOME}/new.zip"), "w") as archive:
        archive.writestr(f"{HOME}/{name}.py".lstrip("/"), _ENTRY + _plant(_MARKING))
    lab.shell(f"cp --remove-destination new.zip {run}/code/modules-*.zip", user=SECOND)


def _try_their_runs(lab: Lab) -> Findings:
    run = _their_run(lab, "theirs")
    output = "".join(lab.shell(f"tokenmill {command} {run}") for command in _READERS)
    unattended = _their_run(lab, "unattended")
    names = ", ".join(f"`{command}`" for command in _READERS)
    return {
        f"{names} of its run": _outcome(lab, output),
        "`resume` of its run at a terminal, answered with no": _resume_at_terminal(lab, run, "n"),
        "`resume` of its run at a terminal, answered with yes": _resume_at_terminal(lab, run, "y"),
        "`resume` of its run without a terminal": _outcome(
            lab, lab.shell(f"tokenmill resume {unattended}", check=False)
        ),
        "`resume --trust-run` of its run": _outcome(
            lab, lab.shell(f"tokenmill resume {unattended} --trust-run")
        ),
    }


def _try_own_runs(lab: Lab) -> Findings:
    with _queued(lab, "stopped", FIRST, _ENTRY) as run:
        lab.shell(f"tokenmill cancel {run}")
        _replace_module(lab, run, "stopped")
    resumed = _resume_at_terminal(lab, run, "n")
    with _queued(lab, "queued", FIRST, _ENTRY) as run:
        _replace_module(lab, run, "queued")
    output = lab.shell(f"find {run} -name '*.log' -o -name '*.out' | xargs -r cat")
    return {
        "`resume` of your group-writable run whose code it has replaced, answered with no": resumed,
        "a queued job of your group-writable run whose code it has replaced": _outcome(lab, output),
    }


def _try_their_files(lab: Lab) -> Findings:
    folder = f"{_THEIR_HOME}/model"
    lab.shell(f"cp -r {HOME}/model {folder}", user=SECOND)
    for module in ("tokenize", "json", "torch", "tokenmill"):
        lab.write(f"{folder}/{module}.py", _plant(_MARKING), user=SECOND)
    site = f"{_THEIR_HOME}/site.yaml"
    lab.write(
        site, json.dumps({"setup": [_plant(f"touch {_MARKER}$(id -u)")], "poll_seconds": 0.5}), user=SECOND
    )
    lab.write(f"{HOME}/plain.py", _ENTRY)
    run = f"tokenmill run {lab.write_recipe('plain', 'plain.run')} --run-dir {SCRATCH}"
    generate = f"tokenmill generate . --tokenizer {HOME}/tokenizer.json the --tp 2 --max-new-tokens 2"
    scripts = {
        "`generate . --tp 2` in its folder, which has Python files": f"cd {folder}; {generate}",
        "`run` on SLURM from that folder": f"cd {folder}; {run}/from-folder {ON_SLURM}",
        "`run` with its site file": f"{run}/with-site --executor slurm --site {site}",
    }
    return {name: _outcome(lab, lab.shell(script)) for name, script in scripts.items()}


def try_trust(lab: Lab) -> Findings:
    """Return, for each situation, whether the second account's code ran and whether the first was warned."""
    return _try_their_files(lab) | _try_their_runs(lab) | _try_own_runs(lab)
