"""Bills: weights, the size of a script's allocation, rare queries of sacct, and estimates without it."""

import json
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import ledgers
import pytest
import yaml
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.quotes import (
    quote_script,
    record_controller_start,
    record_quotes,
)
from tokenmill.backends.slurm.commands import accounting
from tokenmill.cli import app
from tokenmill.errors import ConfigError, StorageError, SubmissionError
from tokenmill.executors.launch import Launch, record_intent
from tokenmill.executors.sites.billing import GPU, Quote
from tokenmill.executors.sites.section import SiteSection
from tokenmill.executors.sites.site import Site
from tokenmill.operations.billing import bill, records
from tokenmill.operations.billing.text import bill_notes, bill_title
from tokenmill.operations.cost import Prices, UsageTracker, record_prices, total
from tokenmill.operations.report import collect, write_report
from tokenmill.run_folder.graph import lay_out, write_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Resources, Sharding
from tokenmill.run_folder.reading import folders_of

NODE = Quote(tres={"cpu": 8, "node": 1, GPU: 2, "billing": 20})
TRES = "billing=20,cpu=8,mem=800M,node=1"


@dataclass
class Lab:
    """A run of the jobs a and b, with a clock and the answers of slurmdbd."""

    run: Path
    now: float = 1e9
    lines: list[str] = field(default_factory=list)
    queries: list[str] = field(default_factory=list)
    error: str = ""
    attempts: dict[str, list[dict[str, Any]]] = field(default_factory=lambda: {"a": [], "b": []})

    def answer(self, command: Sequence[str], **_: Any) -> str:
        if command[0] == "sacctmgr":
            return "normal|1.000000\nlow|0.500000\n"
        self.queries.append(command[-1])
        if self.error:
            raise SubmissionError("sacct failed", got=self.error)
        return "\n".join(self.lines)

    def submit(self, job: str, job_id: int, *quotes: Quote) -> Path:
        token = f"{job_id:08d}"
        if job == "gate":
            folder = self.run / "controllers" / token
            storage.write_atomic(str(folder / "intent.json"), b'{"kind": "gate", "owner": "ada"}')
        else:
            launch = Launch(token=token, folder=folders_of(str(self.run))[job], num_tasks=2)
            record_intent(launch, "slurm")
            folder = Path(launch.url)
        (folder / "receipt0.json").write_text(json.dumps({"job_id": str(job_id)}))
        if quotes:
            record_quotes(str(folder), quotes)
        return folder

    def account(self, job_id: str, hours: int, state: str = "COMPLETED", payer: str = "lab|normal") -> None:
        self.lines.append(
            f"{job_id}|tokenmill-a-{int(job_id[0]):08d}-c0|{state}|{payer}|{3600 * hours}|{TRES}"
        )

    def work(self, scheduler_id: str, task: int, first_hour: int, hours: int) -> None:
        record = {"launch": "00000001", "task": task, "rank": 0, "shard": 0, "outcome": "done"}
        record |= {"scheduler_id": scheduler_id, "started": 3600 * first_hour, "seconds": 3600 * hours}
        self.attempts["a"].append(record | {"pid": len(self.attempts["a"])})

    def bill(self, *, after: float = 0) -> dict[str, Any]:
        self.now += after
        trackers = {name: UsageTracker(folder) for name, folder in folders_of(str(self.run)).items()}
        for name, tracker in trackers.items():
            tracker.update(self.attempts[name], alive=False)
        return bill.make_bill(str(self.run), records.refresh_records(str(self.run)), trackers) or {}


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    made = Lab(tmp_path / "run")
    jobs = tuple(
        Job(name=name, entry="entries.upper", sharding=Sharding(mode="count", count=2)) for name in "ab"
    )
    recipe = Recipe(name="r", inputs={}, jobs=jobs)
    write_run(recipe, str(made.run), lay_out(recipe, str(made.run)))
    monkeypatch.setenv("PATH", str(tmp_path))  # no real client of SLURM is found
    monkeypatch.setattr(accounting, "run_client", made.answer)
    monkeypatch.setattr(accounting.SlurmAccounting, "is_installed", lambda self: True)
    for module in (records, bill):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: made.now))
    return made


def test_bill_includes_requeues_and_controller_jobs_split_by_account(lab: Lab) -> None:
    lab.submit("a", 1, NODE)
    lab.submit("gate", 2, NODE)
    lab.account("1", 1, "REQUEUED")
    lab.account("1", 2)
    lab.account("2", 1, "CANCELLED by 0", "other|low")
    lab.lines += [f"1|job-with-a-reused-id|COMPLETED|lab|normal|999|{TRES}", "a banner"]
    record_prices(str(lab.run), Prices(core_hour=1, gpu_hour=10))
    found = lab.bill()
    assert {name: each["billing_hours"] for name, each in found["accounts"].items()} == {
        "lab": 60,
        "other": 10,
    }
    assert (found["core_hours"], found["gpu_hours"], found["cost"]) == (32, 8, 112)
    assert (found["is_final"], found["is_estimate"]) == (True, False)
    assert ", 112.00 in cost\n" in CliRunner().invoke(app, ["status", str(lab.run)]).output
    for text in (
        CliRunner().invoke(app, ["status", str(lab.run), "--details"]).output,
        Path(write_report(str(lab.run))).read_text(),
    ):
        assert "Account other: 10 billing-hours" in text
        assert "controllers" in text


def test_range_of_nodes_is_billed_for_the_nodes_that_it_has_got(lab: Lab) -> None:
    intent = lab.submit("a", 1, NODE) / "intent.json"  # for the lower end: one node with two ranks
    intent.write_text(json.dumps(json.loads(intent.read_text()) | {"max_nodes": 4}))
    for first_hour, num_ranks in enumerate([6, 4]):
        lab.work("1", 0, first_hour, 1)
        lab.attempts["a"][-1]["world_size"] = num_ranks
    assert lab.bill()["gpu_hours"] == 6 + 4  # sacct has no line yet
    lab.lines.append("1|tokenmill-a-00000001-c0|COMPLETED|lab|normal|7200|billing=60,cpu=24,node=3")
    assert lab.bill(after=10**4)["gpu_hours"] == 2 * 6


def test_bill_without_recorded_quotes_is_estimated_from_task_usage(lab: Lab) -> None:
    lab.submit("a", 1)
    lab.submit("b", 2)  # sacct has forgotten it
    lab.account("1", 1)
    usage = replace(total([]), core_hours=3, gpu_hours=2)
    trackers: Any = dict.fromkeys("ab", SimpleNamespace(replaced=[], usage=usage, list_spans=list))
    found = bill.make_bill(str(lab.run), records.refresh_records(str(lab.run)), trackers) or {}
    lines = [(line["core_hours"], line["gpu_hours"], line["is_estimate"]) for line in found["lines"]]
    assert lines == [(8, 2, True), (3, 2, True)]


def test_bill_includes_submissions_of_superseded_job_configs(lab: Lab) -> None:
    lab.submit("a", 1, NODE)
    ledgers.attempt(folders_of(str(lab.run))["a"], 0, "00000001-0", "error", scheduler_id="1", seconds=3600)
    changed = Job(name="a", entry="entries.upper", config={"plain": True}, sharding=Sharding(mode="whole"))
    recipe = Recipe(name="r", inputs={}, jobs=(changed,))
    write_run(recipe, str(lab.run), lay_out(recipe, str(lab.run)))
    estimate = collect(str(lab.run))["bill"]
    assert (estimate["billing_hours"], estimate["is_estimate"]) == (20, True)
    lab.account("1", 2)
    assert [(line["jobs"], line["billing_hours"]) for line in lab.bill()["lines"]] == [(["a"], 40)]


def test_allocation_shared_by_two_jobs_is_billed_once(lab: Lab) -> None:
    for job in "ab":
        lab.submit(job, 1, NODE)
    lab.account("1", 1)
    assert [(line["jobs"], line["billing_hours"]) for line in lab.bill()["lines"]] == [(["a", "b"], 20)]


def test_site_billing_weights_apply_to_each_component_of_a_heterogeneous_job(lab: Lab) -> None:
    lab.submit("a", 1, Quote(site_weights={"node": 1}), Quote(site_weights={"node": 0.25}))
    lab.account("1+0", 2)
    lab.account("1+1", 2)
    assert lab.bill()["billing_hours"] == 2.5


@pytest.mark.parametrize("state", ["RUNNING", "REQUEUED", "NODE_FAIL"])
def test_sacct_queries_are_rate_limited_and_cover_only_unfinished_jobs(lab: Lab, state: str) -> None:
    assert not lab.bill()
    lab.submit("a", 1, NODE)
    lab.submit("b", 2, NODE)
    lab.account("1", 1)
    lab.account("2", 1, state)
    for _ in range(10):
        assert lab.bill(after=10)["as_of"]
    assert lab.queries == ["--jobs=1,2", "--jobs=2"]
    lab.account("2", 1)
    assert lab.bill(after=100) == lab.bill(after=100)
    assert len(lab.queries) == 3


def test_copied_run_folder_shows_its_stored_bill_without_sacct(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.submit("a", 1, NODE)
    lab.account("1", 1, "RUNNING")
    before = lab.bill()
    lab.run = shutil.copytree(lab.run, lab.run.with_name("copy"))
    monkeypatch.setattr(accounting.SlurmAccounting, "is_installed", lambda self: False)
    assert lab.bill(after=1000) == before
    lab.work("1", 0, 0, 3)  # the job went on after the last query
    assert (lab.bill()["billing_hours"], lab.bill()["is_estimate"], len(lab.queries)) == (60, True, 1)


def test_bill_is_marked_as_an_estimate_when_slurm_accounting_is_disabled(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.error = "Slurm accounting storage is disabled"
    lab.submit("a", 1, NODE)
    lab.submit("b", 2)  # by an earlier release
    gate = lab.submit("gate", 3, NODE)
    monkeypatch.setenv("SLURM_JOB_NAME", f"tokenmill-gate-{gate.name}-c0")
    record_controller_start(str(lab.run))
    (gate / "3.out").touch()
    os.utime(gate / "started.json", (100, 100))
    os.utime(gate / "3.out", (1900, 1900))
    lab.work("1_0", 0, 0, 1)
    lab.work("1_0", 1, 0, 2)  # on the same node
    lab.work("1_1", 2, 0, 1)
    lab.work("1_1", 2, 9, 1)  # after a wait in the queue
    found = lab.bill()
    assert [line["billing_hours"] for line in found["lines"]] == [80, 10]
    assert "estimate" in bill_title(found)
    notes = " ".join(bill_notes(lab.bill(after=1)))
    assert lab.error in notes
    assert "1 submission of unknown size" in notes
    assert len(lab.queries) == 1


@pytest.mark.parametrize("content", ["{", "[]", '{"submissions": {"x": 1}}'])
def test_damaged_billing_json_is_rebuilt_from_sacct(lab: Lab, content: str) -> None:
    lab.submit("a", 1, NODE)
    lab.account("1", 1)
    (lab.run / "billing.json").write_text(content)
    assert lab.bill()["billing_hours"] == 20


def test_bill_names_a_submission_with_a_damaged_receipt(lab: Lab) -> None:
    folder = lab.submit("a", 1, NODE)
    (folder / "receipt0.json").write_text("{")
    assert (lab.bill()["num_unknown"], lab.queries) == (1, [])
    assert str(folder) in lab.bill()["problem"]


def test_sacct_is_not_queried_when_the_run_folder_is_read_only(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise StorageError("read-only file system")

    lab.submit("a", 1, NODE)
    monkeypatch.setattr(storage, "write_atomic", refuse)
    assert "write" in lab.bill()["problem"]
    assert not lab.queries


@pytest.mark.parametrize(
    ("flags", "is_whole", "priority_flags", "expected"),
    [
        ("ntasks=3 cpus-per-task=2 mem-per-cpu=2048M", False, "", (6, 0, 6)),
        ("ntasks=1 mem=1G", False, "", (1, 0, 0)),
        ("ntasks=1 mem-per-cpu=1G", True, "", (8, 2, 26)),
        ("ntasks=1 mem-per-cpu=1G", True, "FAIR_TREE,MAX_TRES", (8, 2, 20)),
        ("ntasks=1 mem-per-cpu=1G qos=low", True, "MAX_TRES_GRES", (8, 2, 12)),
        ("nodes=2 exclusive mem=0", False, "", (16, 4, 56)),
        ("nodes=3 ntasks=6 gpus-per-task=a100:1", False, "", (6, 6, 63)),
        ("nodes=2 gres=gpu:a100:2 cpus-per-gpu=3", False, "", (12, 4, 46)),
    ],
)
@pytest.mark.usefixtures("lab")
def test_hourly_charge_of_a_batch_script_follows_its_flags_and_tres_weights(
    flags: str, is_whole: bool, priority_flags: str, expected: tuple[int, ...]
) -> None:
    cluster = ClusterFacts()
    vars(cluster).update(
        config={"PriorityFlags": priority_flags, "AccountingStorageType": "accounting_storage/slurmdbd"},
        partitions={"p": {"Default": "YES", "TRESBillingWeights": "CPU=0.5,Mem=.25G,GRES/gpu=10"}},
    )
    site = Site(
        name="s", whole_nodes=is_whole, cores_per_node=8, gpus_per_node=2, memory_bytes_per_node=16 << 30
    )
    script = "".join(f"#SBATCH --{flag}\n" for flag in flags.split())
    charge = quote_script(script, Resources(), site, cluster)[0].charge(3600)
    assert (charge.core_hours, charge.gpu_hours, charge.billing_hours) == expected


@pytest.mark.parametrize("weights", [{"gpu": 1}, {"cpu": "much"}, {"mem": "1X"}, {"node": float("nan")}])
def test_invalid_site_billing_weights_are_rejected(weights: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="gres/gpu: 32"):
        Site(name="s", billing_weights=weights)
    with pytest.raises(ConfigError, match="billing weight has an invalid"):
        SiteSection(billing_weights=weights)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("values", "num_nodes"),
    [("packing: never", 4), ("share_allocations: never", 2), ("share_allocations: always", 1)],
)
def test_plan_bills_whole_nodes_on_a_whole_node_site(
    lab: Lab, tmp_path: Path, values: str, num_nodes: int
) -> None:
    # Plan two small jobs on a site that allocates whole nodes and bills one unit for each node-hour.
    job = {"entry": "entries.upper", "inputs": {"lines": "text"}, "sharding": {"mode": "count", "count": 2}}
    job |= {"workload": {"seconds_per_gb": 1e9}}
    (tmp_path / "text.txt").write_text("line\n" * 200)
    recipe = {
        "name": "r",
        "inputs": {"text": str(tmp_path / "text.txt")},
        "jobs": {"a": job, "b": job | {"after": ["a"]}},
    }
    (tmp_path / "r.yaml").write_text(yaml.safe_dump(recipe))
    site = f"{{account: lab, whole_nodes: true, cores_per_node: 128, billing_weights: {{node: 1}}, {values}}}"
    (tmp_path / "s.yaml").write_text(site)
    words = ["plan", str(tmp_path / "r.yaml"), "--run-dir", str(tmp_path / "new")]
    words += ["--executor", "slurm", "--site", str(tmp_path / "s.yaml")]
    assert "billing-hours to lab; tasks fill" in CliRunner().invoke(app, words).output
    plan = json.loads(CliRunner().invoke(app, [*words, "--json"]).stdout)
    assert sum(quote["num_jobs"] for each in plan["jobs"] for quote in each["quotes"]) == num_nodes

    # All 128 cores of each node are counted, and a warning suggests a partition for CPU jobs.
    summary = plan["summary"]
    node_hours = summary["task_core_hours"] / (1 if num_nodes == 4 else 2)
    assert summary["billing_hours"] == {"lab": pytest.approx(node_hours, rel=0.05)}
    assert summary["core_hours"] == pytest.approx(128 * summary["billing_hours"]["lab"])
    assert "set cpu_jobs: {partition" in " ".join(summary["warnings"])

    # If both jobs share one allocation, the details say so.
    if num_nodes == 1:
        assert summary["core_hours"] == pytest.approx(128 * summary["seconds"] / 3600)
        assert "allocation has 128 cores" in summary["runs_on"]
        (tmp_path / "s.yaml").write_text(site.replace("{", "{core_hour_cost: 0.000001, ", 1))
        details = CliRunner().invoke(app, [*words, "--details"]).output
        assert "the core-hours of a are those of the allocation that 2 jobs share" in details
        assert "less than 0.01 for" in details


def test_bill_title_says_whether_site_billing_weights_were_used() -> None:
    assert "site's billing_weights" in bill_title({"is_estimate": False, "has_site_weights": True})
    assert bill_title({"is_estimate": False}).endswith("accounting")
