"""Declared inputs and outputs of an entry, so that a typo in a recipe is found before anything runs.

    @ports(lambda config: Ports(needs=(config.signatures,), gives=("pairs",)))
    def run_buckets(config: BucketsConfig, task: Task) -> None: ...

An entry without a declaration is not checked.
"""

import difflib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from tokenmill.errors import ConfigError
from tokenmill.values import Place, nearest, unknown

__all__ = ["ONLY", "Describe", "Function", "Ports", "check_port", "ports", "ports_of"]

ONLY = ""
"""Placeholder for the one input that has no other use, whatever its name."""
Describe = Callable[[Any], "Ports"]
Function = TypeVar("Function", bound=Callable[..., None])


@dataclass(frozen=True, kw_only=True)
class Ports:
    """Names of inputs and outputs."""

    needs: tuple[str, ...] = ()
    """Required inputs; one may be ``ONLY``."""
    takes: tuple[str, ...] = ()
    """Optional inputs."""
    gives: tuple[str, ...] = ()
    """Output ports."""
    reasons: Mapping[str, str] = field(default_factory=dict)
    """Input -> why it is needed, where only the config's values make it so."""
    packages: tuple[str, ...] = ()
    """Optional packages that the entry requires."""

    def check_inputs(self, given: Sequence[str], place: Place) -> None:
        """Check the input names of the job at ``place`` in a recipe against the declared ones.

        Raises:
            ConfigError: nothing reads an input, or one is missing.
        """
        known = list(dict.fromkeys(name for name in (*self.needs, *self.takes) if name != ONLY))
        undeclared = [name for name in given if name not in known]
        missing = [name for name in known if name in self.needs and name not in given]
        if len(undeclared) > (ONLY in self.needs):
            # a name that is nearly a known one is a typo; else the first of several is the one to read
            near = [name for name in undeclared if difflib.get_close_matches(name, missing or known, n=1)]
            raise self._unread((near or undeclared)[-1], known, missing, place)
        if missing or (ONLY in self.needs and not undeclared):
            raise ConfigError(
                f"the job lacks the input {missing[0]!r}" if missing else "the job has no input to read",
                where=str(place.at("inputs") if given else place),
                expected=", ".join(missing) or "inputs: {NAME: a job's port or an input of the recipe}",
                got=", ".join(given) or "none",
                fix=self.reasons.get(
                    (missing or [ONLY])[0],
                    "give it in the job's inputs; what is read is named by the job's entry and config",
                ),
            )

    def _unread(self, name: str, known: Sequence[str], missing: Sequence[str], place: Place) -> ConfigError:
        others = " and one more of any name" if ONLY in self.needs else ""
        hint = nearest(name, missing or known)
        if not hint and len(missing) == 1:
            hint = f"call it {missing[0]!r}"
        return ConfigError(
            f"nothing reads the input {name!r}",
            where=str(place.at("inputs", name)),
            expected=(", ".join(known) or "none") + others,
            fix=hint or "leave it out, or name it in the job's config; to wait for a job, use `after`",
        )


def check_port(port: str, known: Iterable[str], place: Place) -> None:
    """Raise ``ConfigError`` if a port is not among the known output ports of a job."""
    names = [name for name in known if name]
    if port and port not in names:
        raise unknown("port", port, names, place)


def ports(describe: Describe) -> Callable[[Function], Function]:
    """Decorator that declares an entry's ports as a function of its config."""

    def mark(function: Function) -> Function:
        function.__dict__["ports"] = describe
        return function

    return mark


def ports_of(function: Callable[..., None], config: Any) -> Ports | None:
    """Ports of an entry under a config; None if it declares none."""
    describe: Describe | None = getattr(function, "ports", None)
    return describe(config) if describe is not None else None
