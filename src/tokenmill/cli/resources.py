"""The sbatch-style options ``--gpus``, ``--time`` and ``--mem``.

They are for the commands that build their own recipe, such as ``evaluate`` and ``serve``.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated

import typer

from tokenmill.api.placement import PlacementOptions, load_placed_site, uses_sbatch
from tokenmill.base.quantities import parse_duration, parse_size
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.conflicts import refuse_overruled_option

_FLAG_BY_FIELD = {"tasks": "--gpus", "segments": "--time", "time_seconds": "--time", "memory_bytes": "--mem"}
"""The command-line flag that sets each field of ``Resources``."""


@dataclass(frozen=True, kw_only=True)
class ResourceOptions:
    """The resources of a job, in the units of ``sbatch``."""

    gpus: Annotated[
        int | None,
        typer.Option("--gpus", min=0, metavar="N", help="Use up to N GPUs for each model. 0 uses the CPU."),
    ] = None
    time: Annotated[
        str,
        typer.Option(
            "--time", metavar="TIME", help="Set a job's time limit, such as 2:00:00, or 90 for minutes."
        ),
    ] = ""
    mem: Annotated[
        str,
        typer.Option(
            "--mem", metavar="SIZE", help="Set a task's host memory, such as 64G, or 500 for megabytes."
        ),
    ] = ""

    def limits(self) -> dict[str, int]:
        """Return the time and memory limits as fields of ``Resources``, or raise ``ConfigError``."""
        limits = {}
        if self.time:
            limits["time_seconds"] = math.ceil(parse_duration(self.time, "--time", unit_seconds=60))
        if self.mem:
            limits["memory_bytes"] = parse_size(self.mem, "--mem", unit_bytes=2**20)
        for name, value in limits.items():
            if not value:  # sbatch would take 0 to mean no limit
                raise ConfigError(
                    "the limit must be above 0", where=_FLAG_BY_FIELD[name], fix="--time 2:00:00 --mem 64G"
                )
        return limits

    def check_site(self, placement: PlacementOptions, *, has_gpus: bool) -> None:
        """Raise ``ConfigError`` if a flag in the site's file would override ``--time`` or ``--mem``."""
        typed = {option: value for option, value in (("time", self.time), ("mem", self.mem)) if value}
        site = load_placed_site(placement) if typed and uses_sbatch(placement) else None
        if site:
            for option, value in typed.items():
                refuse_overruled_option(option, value, {"gpus": has_gpus}, site)

    def choose_device(self, device: str) -> str:
        """Return the device that ``--gpus`` implies, or raise ``ConfigError`` if ``--device`` conflicts."""
        if self.gpus is None:
            return device
        implied = "cuda" if self.gpus else "cpu"
        if device in ("", "auto"):
            return implied
        if not device.startswith(implied):
            got = f"--gpus {self.gpus} --device {device}"
            raise ConfigError("two options contradict each other", got=got, fix="omit --device")
        return device


NO_RESOURCES = ResourceOptions()


def with_resources(section: str, values: Mapping[str, int], overrides: Sequence[str] | None) -> list[str]:
    """Return overrides that set the resources of a recipe section, followed by the ``--set`` overrides."""
    set_overrides = parse_overrides(overrides)
    for override in set_overrides:
        name = str(override.path[-1])
        # A short key leaves out parts. `benchmarks.tasks` lists evaluation tasks, and is no resource.
        is_same_key = set(override.path) <= {*section.split("."), "resources", name}
        differs = name in values and override.value_text != str(values[name])
        if differs and is_same_key and override.key != "benchmarks.tasks":
            got = f"{_FLAG_BY_FIELD[name]} and --set {override.key}"
            raise ConfigError("two options set the same resource", got=got, fix="omit one of them")
    return [
        *(Override.from_value(f"{section}.resources.{name}", value) for name, value in values.items()),
        *set_overrides,
    ]
