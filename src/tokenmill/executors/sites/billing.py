"""Compute what SLURM bills for an allocation, from its trackable resources (TRES) and their weights.

    billing-hours = hours x weighted TRES of the allocation x UsageFactor of its QOS

The SLURM back end and the cost reports use this module, which does not query the cluster itself. See
``TRESBillingWeights`` and ``PriorityFlags`` in slurm.conf(5), and ``UsageFactor`` in sacctmgr(1).
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import ConfigError

GPU = "gres/gpu"
QUOTE_JSON = "quote.json"
"""The file beside a batch script that holds a ``Quote`` for each of its components."""
STARTED_JSON = "started.json"
"""The file that a controller job writes to its folder when it starts."""
_NAME = lazy_pattern(r"cpu|mem|node|(gres|license|bb)/[\w:.@-]+")
_AMOUNT = lazy_pattern(r"(-?(?:\d+\.?\d*|\.\d+)(?:E[-+]?\d+)?)(?:([KMGTP])B?)?")


def _split_amount(name: str, value: float | str) -> tuple[float, float] | None:
    """Split an amount like ``1.5G`` into its number and its suffix's size in base units.

    The base unit is MiB for memory. Returns None if the amount is invalid.
    """
    match = _AMOUNT.fullmatch(str(value).upper())
    if match is None:
        return None
    number = float(match[1])
    suffix = match[2]
    if not suffix:
        return number, 1.0
    exponent = "KMGTP".index(suffix) + 1
    base_exponent = 2 if name == "mem" or name.startswith("bb/") else 0  # memory and burst buffers are in MiB
    return number, 1024.0 ** (exponent - base_exponent)


def split_pairs(text: str) -> dict[str, str]:
    """Return the values of a list such as ``CPU=1,Mem=0.25G`` by their names in lower case."""
    return {name.lower(): value for name, value in re.findall(r"([^,=]+)=([^,]*)", text)}


def parse_tres(text: str) -> dict[str, float]:
    """Return the amounts in a list of TRES, with memory in MiB.

    >>> parse_tres("billing=3,cpu=8,mem=1.50G")
    {'billing': 3.0, 'cpu': 8.0, 'mem': 1536.0}
    """
    amounts = {name: _split_amount(name, value) for name, value in split_pairs(text).items()}
    return {name: amount[0] * amount[1] for name, amount in amounts.items() if amount}


def parse_weights(weights: Mapping[str, float | str]) -> dict[str, float]:
    """Return the weight of one base unit of each TRES; ``mem: 0.25G`` means 0.25 for each GiB."""
    amounts = {name.lower(): _split_amount(name.lower(), value) for name, value in weights.items()}
    return {name: amount[0] / amount[1] for name, amount in amounts.items() if amount}


def check_weights(weights: Mapping[str, float | str]) -> None:
    """Raise ``ConfigError`` if a name is not a TRES, or a weight is not a number."""
    for name, value in weights.items():
        if not _NAME.fullmatch(name.lower()) or _split_amount(name.lower(), value) is None:
            raise ConfigError(
                "a billing weight has an invalid name or value",
                where="billing_weights",
                expected="cpu, mem, node, gres/NAME, license/NAME or bb/NAME, and a number like 2 or 0.25G",
                got=f"{name}: {value}",
                fix="write billing_weights: {cpu: 1, mem: 0.25G, gres/gpu: 32}, or {node: 1} for node-hours",
            )


def weigh(tres: Mapping[str, float], weights: Mapping[str, float], priority_flags: str = "") -> float:
    """Return the billing units of an allocation. Without weights, they are its number of CPUs.

    >>> tres, weights = {"cpu": 1, "mem": 8192, GPU: 1}, {"cpu": 1, "mem": 0.25 / 1024, GPU: 4}
    >>> [weigh(tres, weights, flags) for flags in ("", "MAX_TRES", "MAX_TRES_GRES")]
    [7.0, 4.0, 6.0]
    """
    # The units of all TRES are summed, except that with these flags some count only with their maximum.
    flags = priority_flags.split(",")
    maxed_prefixes: tuple[str, ...] = ()
    if "MAX_TRES_GRES" in flags:
        maxed_prefixes = ("cpu", "mem", "node")
    elif "MAX_TRES" in flags:
        maxed_prefixes = ("cpu", "mem", "node", "gres/")
    units = {name: float(weight * tres.get(name, 0)) for name, weight in (weights or {"cpu": 1}).items()}
    largest = max((value for name, value in units.items() if name.startswith(maxed_prefixes)), default=0.0)
    return largest + sum(value for name, value in units.items() if not name.startswith(maxed_prefixes))


@dataclass(frozen=True, kw_only=True)
class BilledHours:
    """Hours for which resources are allocated, whether or not tasks use them."""

    core_hours: float = 0.0
    gpu_hours: float = 0.0
    billing_hours: float = 0.0
    """Hours in the unit of the site's weights."""

    def __add__(self, other: "BilledHours") -> "BilledHours":
        return BilledHours(
            core_hours=self.core_hours + other.core_hours,
            gpu_hours=self.gpu_hours + other.gpu_hours,
            billing_hours=self.billing_hours + other.billing_hours,
        )


@dataclass(frozen=True, kw_only=True)
class Quote:
    """The resources and billing rules of one SLURM job, or of one component of a heterogeneous job."""

    tres: Mapping[str, float] = field(default_factory=dict)
    """The allocated resources, as in sacct's ``AllocTRES``. ``billing`` uses the partition's weights."""
    num_jobs: int = 1
    """Number of jobs of this size that the script submits."""
    account: str = ""
    """The account that is charged. Empty for the user's default account, whose name is unknown."""
    site_weights: Mapping[str, float] = field(default_factory=dict)
    """Weights of the site's file, which replace those of the partition."""
    priority_flags: str = ""
    usage_factor: float = 1.0
    has_gpu_accounting: bool = False
    """Whether sacct lists GPUs, which by default it does not."""

    def charge(self, seconds: float) -> BilledHours:
        """Return the charge for holding the resources of one job for ``seconds``."""
        units = self.tres.get("billing", 0.0)  # sacct leaves it out where it is zero
        if self.site_weights:
            units = weigh(self.tres, self.site_weights, self.priority_flags)
        hours = seconds / 3600
        return BilledHours(
            core_hours=hours * self.tres.get("cpu", 0.0),
            gpu_hours=hours * self.tres.get(GPU, 0.0),
            billing_hours=hours * units * self.usage_factor,
        )


@dataclass(frozen=True, kw_only=True)
class AccountedTime:
    """The total time of a submission's jobs that have the same account, QOS and resources in sacct."""

    account: str
    qos: str
    tres: str
    """The jobs' ``AllocTRES``."""
    component: int
    """Index in a heterogeneous job."""
    seconds: float
    num_starts: int
    """Number of job starts. A job that was requeued counts once for each start."""


@dataclass(frozen=True, kw_only=True)
class AccountedJobs:
    """The answer of SLURM's accounting about one submission."""

    times: tuple[AccountedTime, ...]
    has_ended: bool
    """Whether sacct lists all jobs of the submission, and none of them is queued or running."""
    may_requeue: bool
    """Whether a job was preempted or lost its node. sacct lists its next start only once it is eligible."""
