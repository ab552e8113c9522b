"""Observer in every Python process of tools.compare.datatrove_scripts, under both executors.

It makes datatrove's timers count CPU seconds, times the loading of spaCy, notes the CPU seconds of SLURM's
tasks, and holds one rank in the middle of its work, so that the kill does not depend on luck. It changes no
document.
"""

import atexit
import importlib.machinery
import itertools
import json
import os
import sys
import time
import types
from pathlib import Path
from typing import Any

NOTES = Path(os.environ["SCRIPTS_NOTES"])
HELD_BLOCK = os.environ.get("SCRIPTS_HELD_BLOCK")
HELD_UPDATE = 8
"""The update of that block's statistics at which the first rank to get there waits."""


def note_seconds() -> None:
    """Write down the CPU seconds of this process and its children."""
    note = {"parent": os.getppid(), "seconds": sum(os.times()[:4])}
    (NOTES / f"{os.getpid()}.seconds").write_text(json.dumps(note))


def load_splitter(step: Any) -> None:
    """Have a filter's splitter load all that it needs, and put the seconds into the rank's statistics."""
    start = time.process_time()
    sys.modules["datatrove.utils.text"].split_into_sentences("Let's load.", step.language)
    step.stats.stats["loading_seconds"].update(time.process_time() - start)


def hold_once() -> None:
    """Wait for the kill, unless another rank has done so."""
    try:
        (NOTES / "claimed").touch(exist_ok=False)
    except FileExistsError:
        return
    (NOTES / "claimed").write_text(json.dumps({"pid": os.getpid()}))
    (NOTES / "held").touch()
    # A rank that outlives its worker goes on, as it would without this observer.
    while (NOTES / "held").exists():
        time.sleep(0.1)


def observe(module: types.ModuleType) -> None:
    """Patch datatrove's statistics, and no block, since tokenmill does not replace a patched block."""
    module.time = types.SimpleNamespace(perf_counter=time.process_time)
    original = module.Stats.__getitem__
    start_timer = module.TimingStats.__enter__
    updates = itertools.count(1)

    def get_metric(self: Any, label: str) -> Any:
        if HELD_BLOCK and HELD_BLOCK in self.name and next(updates) == HELD_UPDATE:
            hold_once()
        return original(self, label)

    def start_timer_and_load(self: Any) -> None:
        start_timer(self)
        if self.n == 0:
            step = sys._getframe(1).f_locals.get("self")
            if type(step).__name__.endswith(("QualityFilter", "RepetitionFilter")):
                load_splitter(step)

    module.Stats.__getitem__ = get_metric
    module.TimingStats.__enter__ = start_timer_and_load


class Loader(importlib.machinery.SourceFileLoader):
    """Calls ``observe`` after the import."""

    def exec_module(self, module: types.ModuleType) -> None:
        """Run the module, and patch it."""
        super().exec_module(module)
        observe(module)


class Finder:
    """Waits for datatrove's import, for which other processes should not pay."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> Any:
        """Give one module the loader above, and leave the others to Python."""
        if name != "datatrove.utils.stats":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
if "SLURM_JOB_ID" in os.environ:
    atexit.register(note_seconds)
