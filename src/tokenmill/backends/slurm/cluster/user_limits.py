"""Resolve the QOS, association and partition limits that apply to a user's job.

``ClusterFacts.user_limits`` passes SLURM's raw records to this module, which combines them in SLURM's order
of precedence (see SLURM's page "Resource Limits"):

- The first of these that sets a limit decides, even if a later one is stricter: the partition's QOS,
  the job's QOS, the user's association. With the flag OverPartQOS, the job's QOS comes first.
- The Grp limits of an association and of all its parents apply together.
- The partition's own limits apply as well, unless a flag of the job's QOS lifts them.

Trackable resources (TRES) have SLURM's names: cpu, mem (in MiB), node, billing, gres/gpu, gres/gpu:TYPE.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tokenmill.base.quantities import parse_duration
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.site import Site

JOBS = "jobs"
"""A pseudo-TRES of which every job takes one. Its count is jobs, and its minutes are wall time."""
STATED_QUEUE = "max_queued_jobs"
"""Name of the site setting that limits the total number of the user's queued jobs."""
_SETTINGS = {
    # Name in sacctmgr(1): its kind, its column in sacctmgr, its key in ``scontrol show assoc_mgr``.
    "MaxSubmitJobs": ("submitted", "maxsubmitpu", "MaxSubmitJobs"),
    "MaxWall": ("job_minutes", "maxwall", "MaxWallPJ"),
    "MaxSubmitJobsPerAccount": ("submitted", "maxsubmitpa", ""),
    "GrpSubmitJobs": ("submitted", "grpsubmit", "GrpSubmitJobs"),
    "MaxJobs": ("running", "maxjobspu", "MaxJobs"),
    "MaxJobsPerAccount": ("running", "maxjobspa", ""),
    "GrpJobs": ("running", "grpjobs", "GrpJobs"),
    "MaxTRESPerUser": ("running", "maxtrespu", ""),
    "MaxTRESPerAccount": ("running", "maxtrespa", ""),
    "GrpTRES": ("running", "grptres", "GrpTRES"),
    "MaxTRESPerJob": ("job", "maxtres", "MaxTRESPJ"),
    "MaxTRESPerNode": ("node", "maxtrespernode", "MaxTRESPN"),
    "MinTRESPerJob": ("minimum", "mintres", "MinTRESPJ"),
    "MaxTRESMinsPerJob": ("job_minutes", "maxtresmins", "MaxTRESMinsPJ"),
    "GrpTRESRunMins": ("job_minutes", "grptresrunmins", "GrpTRESRunMins"),
    "GrpTRESMins": ("budget", "grptresmins", "GrpTRESMins"),
    "GrpWall": ("budget", "grpwall", "GrpWall"),
}
"""The limits that a QOS or an association can set. ``PolicyLimit.kind`` explains the kinds."""
QOS_COLUMNS = (
    "name",
    *(column for _, column, _ in _SETTINGS.values()),
    "flags",
    "usagefactor",
    "limitfactor",
)
_PARTITION_SETTINGS = (
    # Name in slurm.conf(5), its kind, what it counts, and the flag of a QOS that lifts it.
    ("MaxTime", "job_minutes", JOBS, "PartitionTimeLimit"),
    ("MaxNodes", "job", "node", "PartitionMaxNodes"),
    ("MinNodes", "minimum", "node", "PartitionMinNodes"),
)
# One amount with an optional TRES, unit and usage, such as "mem=1.5G", "node=5(2)" or "02:00:00".
_AMOUNT = re.compile(r"(?:(?P<tres>.+)=)?(?P<number>\d[\d.:-]*)(?P<unit>[KMGTP]?)(?:\((?P<used>[\d.]+)\))?")
_UNITS = ("", "K", "M", "G", "T", "P")
Record = Mapping[str, str]


@dataclass(frozen=True, kw_only=True)
class PolicyLimit:
    """One limit on one resource."""

    kind: str
    """The scope of the limit.

    - ``job``: the maximum for one job.
    - ``node``: the maximum for one node of a job.
    - ``minimum``: the minimum for one job.
    - ``job_minutes``: a job's resources multiplied by its minutes.
    - ``running``, ``submitted``: the total over all running, or all submitted, jobs.
    - ``budget``: the total minutes that may be used.
    """
    setting: str
    """SLURM's name, such as MaxTRESPerUser."""
    source: str
    """The QOS, association or partition that sets it, such as "QOS normal"."""
    tres: str
    """The limited resource: a TRES such as ``cpu``, or ``jobs`` for a limit on job count or wall time."""
    value: float
    used: float = 0.0

    @property
    def left(self) -> float:
        """The amount that is not used yet."""
        return max(0.0, self.value - self.used)


@dataclass(frozen=True, kw_only=True)
class UserLimits:
    """The current user's limits for one combination of partition, account and QOS.

    Anything for which SLURM shows no limit is treated as unlimited.
    """

    limits: tuple[PolicyLimit, ...] = ()
    sources: frozenset[str] = frozenset()
    """Names of all QOS and associations whose usage includes such a job."""
    usage_factor: float = 1.0
    """The QOS's UsageFactor: minutes charged per minute of use."""

    def select(self, *kinds: str) -> list[PolicyLimit]:
        """Return the limits of these kinds, the lowest first."""
        return sorted((limit for limit in self.limits if limit.kind in kinds), key=lambda limit: limit.value)

    def _lowest(self, *kinds: str) -> dict[str, float]:
        """Return the value of the lowest limit of these kinds for each TRES."""
        return {limit.tres: limit.value for limit in reversed(self.select(*kinds))}

    @property
    def max_jobs(self) -> float:
        """Maximum number of jobs that may run at once. Every task of an array counts as a job."""
        return self._lowest("running").get(JOBS, math.inf)

    @property
    def max_submit(self) -> float:
        """Maximum number of jobs that may be running or queued."""
        return self._lowest("submitted").get(JOBS, math.inf)

    @property
    def max_seconds(self) -> float:
        """The longest time limit of a job."""
        return 60 * self._lowest("job_minutes").get(JOBS, math.inf)

    @property
    def tres_per_job(self) -> dict[str, float]:
        """Maximum amount of each TRES that one job can get, under per-job and total limits."""
        return {tres: value for tres, value in self._lowest("job", "running").items() if tres != JOBS}

    @property
    def tres_per_user(self) -> dict[str, float]:
        """Maximum amount of each TRES that all running jobs can hold together."""
        return {tres: value for tres, value in self._lowest("running").items() if tres != JOBS}

    def tres_for(self, seconds: float) -> dict[str, float]:
        """Return the maximum of each TRES for a job of this duration, including TRES-minute limits."""
        allowed = self.tres_per_job
        minutes = math.ceil(seconds / 60) * self.usage_factor
        for tres, value in self._lowest("job_minutes").items():
            if tres != JOBS and minutes:
                allowed[tres] = min(allowed.get(tres, math.inf), value / minutes)
        return allowed


def seconds_of(text: str) -> float:
    """Parse a time limit in any of SLURM's formats into seconds.

    >>> [seconds_of(text) for text in ("30", "1:30", "02:00:00", "1-12", "UNLIMITED")]
    [1800, 90, 7200, 129600, inf]
    """
    try:
        return int(parse_duration(text, "a time limit", unit_seconds=60)) or math.inf
    except ConfigError:  # SLURM has several words for no limit
        return math.inf


def parse_amounts(text: str) -> Iterator[tuple[str, float, float]]:
    """Parse a limit string, and yield the TRES, limit and usage of each entry that has a number.

    Times are converted to minutes, and memory to MiB.

    >>> list(parse_amounts("cpu=N(4),node=5(2),mem=1.50G")), list(parse_amounts("02:00:00"))
    ([('node', 5, 2.0), ('mem', 1536, 0.0)], [('jobs', 120, 0.0)])
    """
    for match in filter(None, map(_AMOUNT.fullmatch, text.split(","))):
        if ":" in match["number"]:
            value = seconds_of(match["number"]) / 60
        else:
            value = float(match["number"]) * 1024 ** _UNITS.index(match["unit"])
        if match["tres"] == "mem" and match["unit"]:
            value /= 1 << 20
        if value < math.inf:
            yield match["tres"] or JOBS, math.ceil(value), float(match["used"] or 0)


def _read_limits(source: str, record: Record) -> Iterator[PolicyLimit]:
    """Yield the limits that the record of one QOS or association sets."""
    is_relative = "Relative" in record.get("flags", "")  # its TRES are percentages of the partition
    for setting, (kind, column, key) in _SETTINGS.items():
        for tres, value, used in parse_amounts(record.get(key) or record.get(column, "")):
            if tres == JOBS or not is_relative:
                yield PolicyLimit(
                    kind=kind, setting=setting, source=source, tres=tres, value=value, used=used
                )


def _read_association_limits(associations: Mapping[str, Record], factor: float) -> Iterator[PolicyLimit]:
    """Yield the limits of an association and its parents, with TRES limits scaled by ``factor``."""
    for depth, (source, record) in enumerate(associations.items()):
        for limit in _read_limits(source, record):
            # From the parents, take only Grp limits. SLURM has already copied the others to the user.
            if depth == 0 or limit.setting.startswith("Grp"):
                yield limit if limit.tres == JOBS else replace(limit, value=limit.value * factor)


def _read_partition_limits(partition: Record, qos_flags: str) -> Iterator[PolicyLimit]:
    """Yield a partition's own limits, except those that a flag of the job's QOS lifts."""
    source = f"partition {partition.get('PartitionName', '')}"
    for setting, kind, tres, flag in _PARTITION_SETTINGS:
        for _, value, _ in parse_amounts(partition.get(setting, "")):
            if value and flag not in qos_flags:
                yield PolicyLimit(kind=kind, setting=setting, source=source, tres=tres, value=value)


def resolve_limits(
    partition: Record, partition_qos: Record, job_qos: Record, associations: Mapping[str, Record]
) -> UserLimits:
    """Combine partition, QOS and association records into the limits that are in effect.

    ``associations`` maps names to records: first the user's own association, then its parents.
    """
    flags = job_qos.get("flags", "")
    qos_by_precedence = (job_qos, partition_qos) if "OverPartQOS" in flags else (partition_qos, job_qos)
    qos_records = {f"QOS {qos['name']}": qos for qos in qos_by_precedence if qos}
    # For each setting and TRES, the first QOS that has a limit decides.
    qos_limits: dict[tuple[str, str], PolicyLimit] = {}
    for source, record in qos_records.items():
        for limit in _read_limits(source, record):
            qos_limits.setdefault((limit.setting, limit.tres), limit)
    # A QOS's limit replaces the association's limit of the same name, also in its PerAccount form.
    overridden = {(setting.removesuffix("PerAccount"), tres) for setting, tres in qos_limits}
    # The first positive LimitFactor of a QOS scales the associations' TRES limits.
    factors = [float(qos.get("limitfactor") or 0) for qos in qos_by_precedence]
    limit_factor = next((factor for factor in factors if factor > 0), 1)
    association_limits = _read_association_limits(associations, limit_factor)
    return UserLimits(
        limits=(
            *_read_partition_limits(partition, flags),
            *qos_limits.values(),
            *(limit for limit in association_limits if (limit.setting, limit.tres) not in overridden),
        ),
        sources=frozenset({*qos_records, *associations}),
        usage_factor=float(job_qos.get("usagefactor") or 1),
    )


def with_stated_limits(shown: UserLimits, site: Site, num_nodes: float = 1) -> UserLimits:
    """Add the limits stated in a site's settings to the limits that SLURM shows.

    ``site`` must already be resolved for one kind of job. Its time limit can depend on ``num_nodes``.
    """
    source = f"site {site.name}"
    stated = [
        ("job_minutes", "max_time_seconds", site.find_max_seconds(num_nodes) / 60),
        ("submitted", STATED_QUEUE, site.max_queued_jobs or math.inf),
    ]
    limits = [
        PolicyLimit(kind=kind, setting=setting, source=source, tres=JOBS, value=value)
        for kind, setting, value in stated
        if value < math.inf
    ]
    return replace(shown, limits=(*shown.limits, *limits), sources=shown.sources | {source})


def parse_records(lines: Sequence[str]) -> list[dict[str, str]]:
    """Parse ``scontrol --oneliner show assoc_mgr``, and strip the ids from names like ``alice(1000)``."""
    records = [dict(re.findall(r"(\w+)=(\S*)", line.partition(" Account Limits")[0])) for line in lines]
    for record in records:
        for key in record.keys() & {"UserName", "ParentAccount", "QOS"}:
            record[key] = record[key].partition("(")[0]
    return records


def find_default_qos(association: Record) -> str:
    """Return an association's default QOS.

    Without a default, the result is the only allowed QOS, "normal" if several are allowed, or an empty string
    if none is listed.
    """
    allowed = association.get("qos", "")
    return association.get("defaultqos") or ("normal" if "," in allowed else allowed)


def find_associations(
    rows: Sequence[Record], records: Sequence[Record], partition: str, account: str
) -> dict[str, Record]:
    """Return a job's association followed by its parents, keyed by descriptions for messages.

    Args:
        rows: the user's associations from sacctmgr, the only source of their default QOS.
        records: the result of ``parse_records``, the only source of usage and of the default account.
        partition: the job's partition.
        account: the job's account, or an empty string for the user's default.
    """
    # Merge both sources into the user's associations, keyed by account and partition.
    user_associations: dict[tuple[str, str], Record] = {
        (row["account"], row["partition"]): {**row, "maxsubmitpu": row["maxsubmit"]} for row in rows
    }
    account_associations: dict[str, Record] = {}
    association_records = (record for record in records if "DefAssoc" in record)
    for record in association_records:
        key = (record["Account"], record["Partition"])
        if record["UserName"]:
            user_associations[key] = {**user_associations.get(key, {}), **record}
        else:
            account_associations[record["Account"]] = record
    default_accounts = {
        name for (name, _), association in user_associations.items() if association.get("DefAssoc") != "No"
    }
    account = account.lower()
    if not account and len(default_accounts) == 1:
        account = default_accounts.pop()
    # Start at the user's association for this partition, or else the one for all partitions.
    chain: dict[str, Record] = {}
    if (account, partition) in user_associations:
        chain[f"your association with account {account} in partition {partition}"] = user_associations[
            account, partition
        ]
    elif (account, "") in user_associations:
        chain[f"your association with account {account}"] = user_associations[account, ""]
    # Then walk up the tree of accounts.
    while chain and account in account_associations:
        chain[f"account {account}"] = account_associations[account]
        account = account_associations.pop(account)["ParentAccount"]
    return chain
