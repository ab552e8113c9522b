"""Check that a job's account and QOS may use its partition, before anything is queued.

``RunPolicy`` calls ``find_access_problems`` when a run starts. A *charge* is a pair of account and QOS. A
*flat* site is the user's cluster settings, resolved for one kind of job. See AllowAccounts, AllowQos and
EnforcePartLimits in slurm.conf(5).

A cluster's plugins may rewrite a request, so a problem that the settings suggest is first put to
``sbatch --test-only``. It stops the run if sbatch confirms it, or if the cluster's settings show that the job
would be accepted but never start.
"""

import re
import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from tokenmill.backends.slurm.cluster.limits import ClusterFacts, Fields
from tokenmill.backends.slurm.cluster.user_limits import find_default_qos
from tokenmill.backends.slurm.commands.client import COMMAND_SECONDS, find_refusal, trial_command
from tokenmill.backends.slurm.commands.clusters import current_cluster
from tokenmill.backends.slurm.commands.headers import read_place
from tokenmill.backends.slurm.policy.checks import LimitProblem
from tokenmill.backends.slurm.policy.stated import SiteOrigin, find_overstated_sizes
from tokenmill.backends.slurm.scripts.request import Need, request_flags
from tokenmill.backends.slurm.scripts.script import part_sites, parts_of
from tokenmill.config.values import Place
from tokenmill.executors.sites.command_line import read_options
from tokenmill.executors.sites.flags import Flags
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.jobs.job import GangPart, Job


class Charge(NamedTuple):
    """The account and QOS that a job is billed to. An empty string means the default."""

    account: str
    qos: str


def find_default_account(cluster: ClusterFacts) -> str:
    """Return the user's default account, or an empty string if SLURM does not show it."""
    accounts = {row["account"] for row in cluster.associations}
    if len(accounts) > 1:
        accounts = {record["Account"] for record in cluster.usage if record.get("DefAssoc") == "Yes"}
    return accounts.pop() if len(accounts) == 1 else ""


def list_charges(cluster: ClusterFacts, partition: str) -> list[Charge]:
    """Return the user's account and QOS pairs that a partition accepts, with the defaults first."""
    default = find_default_account(cluster)
    rows = sorted(cluster.associations, key=lambda row: (row["account"] != default, row["account"]))
    charges = [Charge(row["account"], qos) for row in rows for qos in ["", *row["qos"].split(",")]]
    return [charge for charge in dict.fromkeys(charges) if not _find_fault(cluster, partition, charge)]


def _find_fault(cluster: ClusterFacts, partition: str, charge: Charge) -> str:
    """Return the reason why a partition rejects an account and QOS.

    Returns an empty string if the partition accepts them, or if SLURM shows too little to tell.
    """
    settings = cluster.partitions[partition]
    account = charge.account.lower() or find_default_account(cluster)
    qos = charge.qos.lower()
    if account:
        rule = _find_ban(settings, "Accounts", _list_account_and_parents(cluster, account))
        if rule:
            return f"account {account} may not use partition {partition}, which has {rule}"
    if account and cluster.associations:
        rows = {row["partition"]: row for row in cluster.associations if row["account"] == account}
        row = rows.get(partition) or rows.get("")
        if row is None:
            return f"you have no association with account {account} in partition {partition}"
        qos = qos or find_default_qos(row)
        is_enforced = re.search("qos|all", cluster.config.get("AccountingStorageEnforce", ""))
        if is_enforced and qos not in row["qos"].split(","):
            return f"account {account} may not use QOS {qos}"
    if qos:
        rule = _find_ban(settings, "Qos", [qos])
        if rule:
            return f"QOS {qos} may not use partition {partition}, which has {rule}"
    return ""


def _find_ban(settings: Fields, kind: str, names: Sequence[str]) -> str:
    """Return the partition's Allow or Deny setting that rejects these names, or an empty string.

    As in SLURM, an allow list overrides a deny list.
    """
    allowed = settings.get(f"Allow{kind}", "ALL")
    if allowed != "ALL":
        return "" if set(names) & set(allowed.lower().split(",")) else f"Allow{kind}={allowed}"
    denied = settings.get(f"Deny{kind}", "")
    return f"Deny{kind}={denied}" if set(names) & set(denied.lower().split(",")) else ""


def _list_account_and_parents(cluster: ClusterFacts, account: str) -> list[str]:
    """Return an account followed by its visible parent accounts.

    An account inherits its parents' partition access only in SLURM versions after 22.05.
    """
    if cluster.config.get("SLURM_VERSION", "") < "23":
        return [account]
    parents = {
        record["Account"]: record["ParentAccount"] for record in cluster.usage if record.get("ParentAccount")
    }
    accounts = [account]
    while accounts[-1] in parents:
        accounts.append(parents.pop(accounts[-1]))
    return accounts


def find_access_problems(
    jobs: Sequence[Job], site: Site, cluster: ClusterFacts, file: Place
) -> list[LimitProblem]:
    """Return a problem for each site section that sends jobs to a partition they may not use.

    Node sizes that a section overstates are reported too. All ``jobs`` must be for the current cluster.
    """
    problems: list[LimitProblem | None] = []
    checked_sections = set()
    for job in jobs:
        parts = parts_of(job.resources)
        section = job.resources.section
        for part, part_site in zip(parts, part_sites(parts, site, section), strict=True):
            if part_site.cluster != current_cluster():
                text = f"{job.name}: its parts would run on different clusters"
                fix = f"add a section with one cluster, then --set jobs.{job.name}.resources.section=NAME"
                return [LimitProblem(text=text, fix=fix, is_final=True)]
            kind = "gpu_jobs" if part.gpus else "cpu_jobs"
            sections = (kind, f"sections.{section}") if section else (kind,)
            if sections not in checked_sections:
                checked_sections.add(sections)
                origin = SiteOrigin(site, file, sections)
                problems.append(_check_partition_access(part.gpus, part_site, cluster, job.name, origin))
                problems += find_overstated_sizes(part_site, cluster, origin, has_gpus=part.gpus > 0)
    # Check controllers only if the site has settings for them. Otherwise they go where CPU jobs go, which a
    # run of GPU jobs may never need.
    controller = site.for_controller()
    if site.controllers.given() and site.nodes_can_submit and controller.cluster == current_cluster():
        origin = SiteOrigin(site, file, ("cpu_jobs", "controllers"))
        problems.append(_check_partition_access(0, controller, cluster, "controllers", origin))
    return [problem for problem in dict.fromkeys(problems) if problem]


def trial_flags(site: Site, gpus: int = 0) -> Flags:
    """Return the flags of a small trial job, for ``sbatch --test-only``.

    ``site`` must already be resolved for one kind of job, such as GPU jobs.
    """
    need = Need(part=GangPart(ranks=1, gpus=gpus, memory_bytes=10**9), seconds=300)
    return request_flags(need, site, {"nodes": "1"})


def with_trial(gang_site: Site, site: Site, path: str) -> Site:
    """Add a setup line to ``gang_site`` that tests whether compute nodes can submit a controller.

    ``tokenmill doctor`` uses this. If sbatch refuses the trial, its output is written to ``path``.
    """
    if not site.nodes_can_submit:
        return gang_site
    command = shlex.join(
        ["timeout", f"{COMMAND_SECONDS:g}", *trial_command(trial_flags(site.for_controller()))]
    )
    line = f'answer=$({command} 2>&1) || echo "$answer (exit code $?)" >{shlex.quote(path)}'
    return replace(gang_site, setup=(*gang_site.setup, line))


def _check_partition_access(
    gpus: int, site: Site, cluster: ClusterFacts, subject: str, origin: SiteOrigin
) -> LimitProblem | None:
    """Return the problem if none of the site's partitions accepts its account and QOS, else None."""
    flags = trial_flags(site, gpus)
    named_partitions, account, qos = read_place(flags)
    partitions = [
        name
        for name in (named_partitions or cluster.default_partition).split(",")
        if name in cluster.partitions
    ]
    faults = [_find_fault(cluster, name, Charge(account, qos)) for name in partitions]
    if not faults or not all(faults):
        return None
    refusal = find_refusal(flags)
    is_confirmed = re.search("Invalid (account|qos)", refusal)
    if not is_confirmed:
        stays_pending = bool(named_partitions) and _queues_in_vain(cluster, account)
        if not stays_pending:
            return None
    fix = _describe_fix(cluster, partitions[0], Charge(account.lower(), qos.lower()), origin)
    return LimitProblem(text=f"{subject}: {faults[0]}", fix=fix, is_final=True)


def _describe_fix(cluster: ClusterFacts, partition: str, wrong: Charge, origin: SiteOrigin) -> str:
    """Describe where the wrong account or QOS is set, and list the valid alternatives.

    No account is recommended over another, since it is the user's choice which one to bill.
    """
    section = origin.sections[-1]
    account = wrong.account or find_default_account(cluster)
    charges = list_charges(cluster, partition)
    # Command-line options override the site, so editing the site would not help.
    if read_options(origin.site).keys() & {"account", "partition", "qos"}:
        return _suggest_options(charges)
    if not charges:
        return f"write another partition or account under {section}; `tokenmill site new --probe` lists yours"
    # Prefer another QOS with the same account. Otherwise offer each account, with the same QOS if possible.
    qos_choices = [f'qos: "{charge.qos}"' for charge in charges if charge.account == account]
    account_choices: dict[str, str] = {}
    for charge in sorted(charges, key=lambda charge: charge.qos != wrong.qos):
        with_qos = "" if charge.qos == wrong.qos else f' and qos: "{charge.qos}"'
        account_choices.setdefault(charge.account, f'account: "{charge.account}"{with_qos}')
    choices = ", or ".join(qos_choices or sorted(account_choices.values()))
    if not qos_choices and len(account_choices) > 1:
        choices = f"the account to be billed: {choices}"
    value_source = origin.locate("qos" if qos_choices else "account")
    if value_source and all(row["account"] != account for row in cluster.associations):
        return f"correct {value_source}; write {choices}"
    # The value may be right for the other sections that inherit it.
    source_note = f"; the current value is from {value_source}" if value_source else ""
    return f"under {section} in the site, write {choices}{source_note}"


def _suggest_options(charges: Sequence[Charge]) -> str:
    """Suggest the command-line options that select one of the valid account and QOS pairs."""
    if not charges:
        return "choose another --partition; `tokenmill site new --probe` lists yours"
    return ", or ".join(f"--account {account}" + (f" --qos {qos}" if qos else "") for account, qos in charges)


def _queues_in_vain(cluster: ClusterFacts, account: str) -> bool:
    """Return whether sbatch would accept a job that its partition bans, leaving it pending forever.

    Returns False if a submit plugin or a hidden parent account might let the job run after all.
    """
    config = cluster.config
    if cluster.has_submit_plugin:
        return False
    accounts = _list_account_and_parents(cluster, account.lower() or find_default_account(cluster))
    is_known = config.get("SLURM_VERSION", "") < "23" or accounts[-1] == "root"
    return is_known and config.get("EnforcePartLimits") == "NO"
