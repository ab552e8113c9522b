"""Describe, run and judge a workload."""

import json
import math
import operator
import statistics
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

from tools.lib import meter
from tools.lib.meter import ONE_THREAD, Usage
from tools.lib.program import TOKENMILL, Row, new_row

SCRIPTS = Path(__file__).resolve().parent / "scripts"
_CALL = "import json, sys, tokenmill; verb, args, options = json.loads(sys.argv[1]); "
_CALL += "getattr(tokenmill, verb)(*args, **options)"


@dataclass(frozen=True, kw_only=True)
class Bench:
    """The folders and options of one workload. Every command runs in ``folder``, and writes to ``out``."""

    folder: Path
    inputs: Path
    """The inputs that all workloads share."""
    peers: Path
    through: str = "command"
    tokenizer: Path | None = None

    @property
    def out(self) -> Path:
        """The folder that is deleted before each command."""
        return self.folder / "out"

    def measure(self, *command: object) -> Usage:
        """Run a command on one thread. It may begin with variables, as the arguments of ``env`` do."""
        return meter.measure(["env", *ONE_THREAD, "CUDA_VISIBLE_DEVICES=", *command], self.out)

    def spell_call(self, verb: str, *arguments: object, **options: Any) -> list[object]:
        """Return a call of ``tokenmill.VERB`` as a Python process, or as the command with the same flags."""
        if self.through == "python":
            return [sys.executable, "-c", _CALL, json.dumps([verb, arguments, options], default=str)]
        words = [TOKENMILL, verb, *arguments]
        for key, value in options.pop("overrides", {}).items():
            words.append(f"--set={key}={json.dumps(value, default=str)}")
        for name, value in options.items():
            flag = name.replace("_", "-")
            if isinstance(value, bool):
                words.append(f"--{flag}" if value else f"--no-{flag}")
            else:
                items = value if isinstance(value, list) else [value]
                words += [f"--{flag}={item}" for item in items]
        return words

    def run(self, recipe: object, **options: Any) -> Usage:
        """Run a recipe, by default in one process, since the start of a second worker would count as work."""
        options.setdefault("executor", "local")
        return self.measure(*self.spell_call("run", recipe, run_dir=self.out, **options))

    def spell_script(self, name: str, *arguments: object, peer: str = "") -> list[object]:
        """Return the command of a function of scripts/peer.py, with this Python or with that of a peer."""
        python = self.peers / peer / "bin/python" if peer else sys.executable
        return [python, SCRIPTS / "peer.py", name, self.out, *arguments]

    def run_script(self, name: str, *arguments: object, peer: str = "") -> Usage:
        """Run a function of scripts/peer.py."""
        return self.measure(*self.spell_script(name, *arguments, peer=peer))


Outcome = tuple[Usage, Any]
"""The cost of a command, and a result by which its work is compared with that of the other side."""
Side = Callable[[Bench, int], Outcome]
"""A function that writes an input of some size, and runs a command on it."""


class Sizes(NamedTuple):
    """The tiny input, whose cost is the fixed cost, the large input, and their unit."""

    tiny: int
    large: int
    unit: str


@dataclass(frozen=True)
class Workload:
    """A row of the table. Its ratio is our figure over the reference's, and the limits apply to it."""

    own: Side
    reference: Side | None
    over: str
    """The reference in words."""
    sizes: Sizes
    at_most: float = math.inf
    aim: float | None = None
    at_least: float = 0.0
    agree: Callable[[Any, Any], bool] = operator.eq
    """Whether our result and the reference's show the same work."""
    peer: str = ""
    """The folder within --peers that the reference needs."""
    figure: Literal["cpu_seconds", "wall_seconds", "first_output_seconds", "peak_mb"] = "cpu_seconds"
    is_marginal: bool = True
    """Whether the figure for the tiny input is subtracted."""
    max_mb: float = math.inf
    """The limit of our largest process."""
    through: Literal["", "command", "script"] = ""
    """The way in which our side is called, if it does not follow --through."""


def within(share: float) -> Callable[[Any, Any], bool]:
    """Return a test that two numbers, or all pairs from two lists, differ by at most a share."""

    def agree(ours: Any, theirs: Any) -> bool:
        if isinstance(ours, list):
            return len(ours) == len(theirs) > 0 and all(map(agree, ours, theirs))
        return math.isclose(ours, theirs, rel_tol=share)

    return agree


def _take_medians(outcomes: list[Outcome]) -> dict[str, float]:
    names = ("cpu_seconds", "wall_seconds", "first_output_seconds", "peak_mb")
    return {name: statistics.median(getattr(usage, name) for usage, _ in outcomes) for name in names}


def _round_all(figures: Mapping[str, float]) -> dict[str, float]:
    return {name: round(value, 2) for name, value in figures.items()}


def measure_workload(name: str, workload: Workload, bench: Bench, *, scale: float, num_rounds: int) -> Row:
    """Return the row of a workload.

    The sides take turns, so that a slow minute of the machine hits both. A first run of each side is not
    counted, since it compiles bytecode and kernels. At scale 0 only that run is made, and no limit applies.
    """
    sides = [side for side in (workload.own, workload.reference) if side]
    tiny, large, unit = workload.sizes
    large = max(tiny + 1, round(large * scale)) if large > tiny else tiny
    last = [side(bench, tiny) for side in sides]
    outcomes: dict[tuple[int, int], list[Outcome]] = {}
    timed_sizes = sorted({tiny, large}) if workload.is_marginal else [large]
    for _ in range(num_rounds if scale else 0):
        for size in timed_sizes:
            last = [side(bench, size) for side in sides]
            for index, outcome in enumerate(last):
                outcomes.setdefault((index, size), []).append(outcome)

    results = [result for _, result in last]
    is_same_work = all(results) and (len(sides) == 1 or bool(workload.agree(*results)))
    fields: dict[str, Any] = {"over": workload.over, "is_same_work": is_same_work}
    fields["through"] = workload.through or bench.through
    fields["results"] = [len(result) if isinstance(result, set) else result for result in results]
    if not scale:
        return new_row(name, last[0][0].cpu_seconds, "CPU seconds in a trial", 2, ok=is_same_work, **fields)

    whole = [_take_medians(outcomes[index, large]) for index in range(len(sides))]
    values = [figures[workload.figure] for figures in whole]
    fields |= {"size": f"{large:,} {unit}", "whole": list(map(_round_all, whole))}
    if workload.is_marginal:
        fixed = [_take_medians(outcomes[index, tiny]) for index in range(len(sides))]
        values = [value - figures[workload.figure] for value, figures in zip(values, fixed, strict=True)]
        fields["fixed"] = list(map(_round_all, fixed))
    is_within_limits = whole[0]["peak_mb"] <= workload.max_mb
    if workload.reference:
        # In too small an input, noise can make a marginal time negative. Such a ratio passes no limit.
        ratio = values[0] / values[1] if values[1] > 0 else -1.0
        is_within_limits &= workload.at_least <= ratio <= workload.at_most
        fields |= {"peer": round(values[1], 2), "ratio": round(ratio, 3), "aim": workload.aim}
    limits = {"at_most": workload.at_most, "max_mb": workload.max_mb}
    fields |= {key: limit for key, limit in limits.items() if limit < math.inf}
    figure = f"{'marginal ' if workload.is_marginal else ''}{workload.figure}"
    is_ok = is_same_work and is_within_limits
    return new_row(name, values[0], figure, 2, ok=is_ok, depends_on_load=is_same_work, **fields)
