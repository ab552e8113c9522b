"""Site sections, multiple clusters, partition access and site probing, with canned SLURM output.

A gate is a small SLURM job that submits a run's next jobs.
"""

import re
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from limit_checks import check_limits
from sharing_jobs import make_job

from tokenmill.api.admission import AdmissionOptions, admit_run
from tokenmill.api.placement import PlacementOptions, make_executor
from tokenmill.backends.controllers import check_kind, leave_gate
from tokenmill.backends.queues import recipe_status
from tokenmill.backends.slurm.cluster import shape
from tokenmill.backends.slurm.cluster.limits import ClusterFacts
from tokenmill.backends.slurm.cluster.user_limits import QOS_COLUMNS
from tokenmill.backends.slurm.commands import client
from tokenmill.backends.slurm.commands.unattended import check_queue
from tokenmill.backends.slurm.executor import SlurmExecutor
from tokenmill.backends.slurm.policy.access import with_trial
from tokenmill.config.values import build, plain
from tokenmill.doctor.submission import judge_trial
from tokenmill.errors import ConfigError, SubmissionError
from tokenmill.executors.control import polling
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.control.preview import preview_recipe
from tokenmill.executors.launch import launches_of
from tokenmill.executors.run_state import missing_log_hint
from tokenmill.executors.sites.site import Site
from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.executors.waiting.job_names import read_job
from tokenmill.operations.cancel import cancel
from tokenmill.operations.planning.summary import summarize_plan
from tokenmill.operations.site_probe import site_text
from tokenmill.operations.training_labels import collect_events
from tokenmill.run_folder.files.events import count_events
from tokenmill.run_folder.graph import lay_out
from tokenmill.run_folder.jobs.job import GangPart, Job, Recipe, Resources, Sharding
from tokenmill.run_folder.jobs.sizes import leave_open
from tokenmill.run_folder.reading import folders_of

SECTIONS = """
qos: normal
flags: {mail-type: END, account: old}
cpu_jobs: {partition: cpu, account: lab-cpu, setup: [echo cpu]}
gpu_jobs: {partition: gpu, account: lab-gpu, qos: fast, constraint: h100, flags: {segment: "2"}}
controllers: {partition: shared, constraint: login}
sections: {big: {partition: shared, flags: {mail-type: ""}}}
"""
INVALID_ACCOUNT = "allocation failure: Invalid account or account/partition combination specified"


def site_from(text):
    return build(Site, {"name": "s", "share_allocations": "never", **yaml.safe_load(text)}, "s.yaml")


def job(name="clean", after=(), **resources):
    layout = "gang" if resources.get("tasks") else "array"
    sharding = Sharding(mode="count", count=1)
    own = Resources(**resources)
    return Job(
        name=name,
        entry="entries.survey",
        config={},
        after=after,
        layout=layout,
        sharding=sharding,
        resources=own,
    )


def recipe(*jobs):
    return Recipe(name="r", inputs={}, jobs=jobs)


def flags_in(script):
    return dict(re.findall(r"^#SBATCH --([\w-]+)=?(.*)$", script, re.MULTILINE))


class Centre:
    """Clusters whose jobs stay queued; ``calls`` has the cluster and the words of every call."""

    def __init__(self):
        self.config = {"MaxArraySize": "1001", "AccountingStorageEnforce": "associations,qos"}
        self.config |= {"SLURM_VERSION": "22.05.8", "EnforcePartLimits": "ALL"}
        self.answers = {
            "partition": "PartitionName=cpu Default=YES State=UP AllowAccounts=lab-cpu\n"
            "PartitionName=gpu State=UP AllowAccounts=lab-gpu AllowQos=fast\n"
            "PartitionName=shared State=UP DenyAccounts=lab-gpu MaxTime=02:00:00\n",
            "assoc": "lab-cpu||normal|||\nlab-gpu||fast,normal|||\n",
            "--format=%R|%c|%m|%G": "cpu|128|256000|(null)\ngpu|64|512000|gpu:4\n",
            "--format=%R|%c|%m|%G|%D|%f": "cpu|128|256000|(null)|9|x\ngpu|64|512000|gpu:4|9|h100\n",
        }
        self.refusal = INVALID_ACCOUNT
        self.calls = []
        self.queue = []

    def sbatch(self, arguments, env):
        flags = flags_in(Path(arguments[-1]).read_text())
        self.queue.append(flags | {"clusters": env.get("SLURM_CLUSTERS", flags.get("clusters", ""))})
        return f"Submitted batch job {len(self.queue)}"

    def run(self, words, **_):
        options = dict(word[2:].split("=", 1) for word in words if re.match("--.*=", word))
        cluster = options.get("clusters", "")
        self.calls.append((cluster, words))
        here = [each for each in self.queue if each["clusters"] == cluster]
        here = [each for each in here if each["job-name"] in options.get("name", each["job-name"])]
        answer = next((self.answers[word] for word in words if word in self.answers), "")
        if words[0] == "sbatch":
            return subprocess.CompletedProcess(words, bool(self.refusal), "", self.refusal)
        if words[0] == "scancel":
            self.queue = [each for each in self.queue if each not in here]
        elif words[0] == "squeue":
            form = options.get("format", "").replace("%T", "PENDING").replace("%r", "Priority")
            answer = "".join(
                re.sub(r"%\w", "0", form.replace("%j", each["job-name"])) + "\n" for each in here
            )
        elif "config" in words:
            settings = self.config | {"ClusterName": cluster or "home"}
            answer = "".join(f"{key} = {value}\n" for key, value in settings.items())
        return subprocess.CompletedProcess(
            words, 0, f"CLUSTER: {cluster}\n{answer}" if cluster else answer, ""
        )


@pytest.fixture
def centre(monkeypatch):
    centre = Centre()
    monkeypatch.setattr(client, "subprocess", SimpleNamespace(run=centre.run, TimeoutExpired=TimeoutError))
    monkeypatch.setattr(client, "_run_sbatch", centre.sbatch)
    monkeypatch.setattr("tokenmill.executors.control.driver.prepare_code", lambda *_, **__: None)
    return centre


@pytest.fixture
def script(centre, tmp_path):
    def preview(site, **resources):
        executor = SlurmExecutor(site_from(site), only_look=True)
        return preview_recipe(recipe(job(**resources)), str(tmp_path / "run"), executor)[0].scripts[0]

    return preview


@pytest.fixture
def detach(centre, tmp_path):
    def start(site, *jobs):
        executor = SlurmExecutor(site_from(site))
        run = str(tmp_path / "run")
        run_recipe(recipe(*jobs), run, executor, detach=True)
        return SimpleNamespace(url=run, executor=executor, outlook=leave_gate(run, executor))

    return start


def test_cpu_gpu_and_controller_jobs_use_the_partition_and_account_of_their_site_section(centre, detach):
    detach(SECTIONS, job(), job("train", ("clean",), tasks=2, gpus=1), job("sort", ("train",), section="big"))
    keys = ("partition", "account", "qos", "constraint", "segment", "mail-type")
    assert [[each.get(key) for key in keys] for each in centre.queue] == [
        ["cpu", "lab-cpu", "normal", None, None, "END"],
        ["gpu", "lab-gpu", "fast", "h100", "2", "END"],
        ["shared", "lab-cpu", "normal", None, None, None],
        ["shared", "lab-cpu", "normal", "login", None, "END"],
    ]


def test_job_time_limit_comes_from_its_site_section(centre):
    executor = SlurmExecutor(site_from(SECTIONS))
    assert executor.bounded(Resources()).max_time_seconds == 4 * 3600
    assert executor.bounded(Resources(section="big")).max_time_seconds == executor.controller_seconds == 7200


def test_cpu_and_gpu_parts_of_a_heterogeneous_job_use_their_own_accounts(script):
    text = script(SECTIONS, tasks=2, parts=(GangPart(ranks=1), GangPart(ranks=1, gpus=1)))
    assert [flags_in(part)["account"] for part in text.split("hetjob")] == ["lab-cpu", "lab-gpu"]
    assert "echo cpu" not in text
    assert "echo cpu" in script(SECTIONS)


def test_resolving_site_sections_for_a_job_is_idempotent():
    site = site_from(SECTIONS)
    for resources in (Resources(), Resources(gpus=1), Resources(gpus=1, section="big")):
        assert site.for_job(resources).for_job(resources) == site.for_job(resources)
    assert site.for_controller().for_controller() == site.for_controller()
    assert build(Site, plain(site), "copy") == site
    assert site_from("constraint: h100").for_controller().constraint == ""


def test_site_sections_add_no_default_keys_to_records_and_do_not_change_job_identity(tmp_path):
    assert list(plain(Site(name="s")))[-1] == "tracking"
    assert "section" not in job().recorded()["resources"]
    nodes = [lay_out(recipe(each), str(tmp_path))["clean"] for each in (job(), job(section="big"))]
    assert nodes[0].folder.url == nodes[1].folder.url


@pytest.mark.parametrize("resources", [{}, {"tasks": 2}])
def test_srun_container_runtime_passes_its_arguments_to_srun(script, resources):
    site = "container: {runtime: srun, args: [--environment=/x.toml]}\ngpu_jobs: {container: null}"
    text = script(site, **resources)
    assert re.search(r"exec srun .* --environment=/x.toml python3 ", text)
    assert flags_in(text)["signal"] == "USR1@90"
    assert "--environment" not in script(site, gpus=1, **resources)


@pytest.mark.parametrize(
    ("resources", "num_nodes"),
    [({}, 1), ({"tasks": 1, "gpus": 1}, 1), ({"tasks": 4, "gpus": 1}, 4), ({"tasks": 73}, 2)],
)
def test_whole_node_site_without_gres_requests_only_nodes_for_gpu_jobs(centre, detach, resources, num_nodes):
    centre.answers = {}
    site = "whole_nodes: true\ncores_per_node: 72\ngpus_per_node: 1\n"
    site += "flags: {gpus-per-task: '', mem: '', export: ''}"
    detach(site, job(**resources))
    assert [each["nodes"] for each in centre.queue] == [str(num_nodes), "1"]
    assert not [name for each in centre.queue for name in each if re.match("gres|gpus|mem|export", name)]


def test_warning_is_given_when_gpus_per_node_must_be_assumed(centre, script, monkeypatch):
    centre.answers = {}
    warnings = []
    monkeypatch.setattr(shape, "warn_once", warnings.append)
    monkeypatch.setattr(shape, "shutil", SimpleNamespace(which=lambda name: name))
    assert flags_in(script("gpus_per_node: 2", tasks=8, gpus=1))["nodes"] == "4"
    assert not warnings
    script("{}", tasks=8, gpus=1)
    assert "write gpus_per_node" in warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("gpu_jobs: {acount: a}", "did you mean 'account'"),
        ("{cluster: a, flags: {clusters: other}}", "`cluster: other`"),
        ("flags: {clusters: 'a,b'}", "name one cluster"),
        ("sections: {a: {flags: {cluster: other}}}", "sections.a: flags"),
        ("cpu_jobs: {flags: {job: x}}", "find them again"),
        ("flags: {wait: true}", "and then return"),
        ("cluster: a,b", "name one cluster"),
        ("gpu_jobs: {cluster: b}", "at the top as well"),
        ("gpu_jobs: {gpus_per_node: -1}", "0 or more"),
        ("controllers: {srun_args: [-l]}", "controllers.srun_args"),
        ("container: {runtime: srun}", "--environment"),
        ("container: {runtime: srun, args: [-x], mounts: [/a]}", "uses only args"),
    ],
)
def test_invalid_site_files_are_rejected(text, message):
    with pytest.raises(ConfigError, match=message):
        site_from(text)


def check(site, **resources):
    return check_limits(SlurmExecutor(site_from(site)).limit_policy, [job(**resources)])


@pytest.mark.parametrize(
    ("site", "resources", "message"),
    [
        (
            "{account: lab-cpu, gpu_partition: gpu}",
            {"gpus": 1},
            'gpu_jobs .*account: "lab-gpu" and qos: "fast"',
        ),
        ("{account: lab-gpu, gpu_partition: gpu}", {"gpus": 1}, "QOS normal may not use partition gpu"),
        ("{account: lab-cpu, qos: fast}", {}, "may not use QOS fast"),
        ("{account: other, partition: shared}", {}, "no association"),
        ("controllers: {account: lab-gpu}", {}, "under controllers"),
        (SECTIONS, {"gpus": 1, "section": "big"}, "DenyAccounts=lab-gpu"),
        (SECTIONS, {"section": "bigg"}, "did you mean 'big'"),
    ],
)
def test_job_is_rejected_when_it_may_not_use_its_account_partition_or_section(
    centre, site, resources, message
):
    with pytest.raises((ConfigError, SubmissionError), match=message):
        check(site, **resources)


def test_partition_access_check_defers_to_sbatch_unless_slurm_enforces_no_limits(centre):
    site = "{account: lab-gpu, partition: cpu}"
    centre.refusal = ""
    check(site)
    centre.config["EnforcePartLimits"] = "NO"
    with pytest.raises(SubmissionError, match="AllowAccounts=lab-cpu"):
        check(site)
    centre.config["SLURM_VERSION"] = "26.05.5"  # a hidden account above it may be allowed
    check(site)
    centre.config |= {"SLURM_VERSION": "22.05.8", "JobSubmitPlugins": "lua"}
    check(site)


def test_site_probe_writes_sections_that_pass_the_admission_checks(centre):
    centre.answers["partition"] = centre.answers["partition"].replace("YES", "YES OverSubscribe=EXCLUSIVE")
    text = site_text(ClusterFacts())
    site = site_from(text)
    assert (site.cpu_jobs.account, site.cpu_jobs.cores_per_node, site.cpu_jobs.whole_nodes) == (
        "lab-cpu",
        128,
        True,
    )
    assert (site.gpu_jobs.account, site.gpu_jobs.qos, site.gpu_jobs.gpus_per_node) == ("lab-gpu", "fast", 4)
    assert site.for_controller().partition == "shared"
    check(text)
    check(text, gpus=1)


NODE_TYPES = "--format=%R|%c|%m|%G|%D|%f"
WIDE = replace(job(), sharding=Sharding(mode="count", count=900))


def limit_qos(centre, **columns):
    centre.config["AccountingStorageEnforce"] = "associations,limits,qos"
    centre.answers["qos"] = "|".join({"name": "normal", **columns}.get(key, "") for key in QOS_COLUMNS)


@pytest.mark.parametrize(("setting", "num_tasks"), [("NO", 50), ("EXCLUSIVE", 900)])
def test_a_probed_site_limits_workers_only_on_shared_nodes(centre, setting, num_tasks):
    limit_qos(centre, maxsubmitpu="100")
    centre.answers["partition"] = centre.answers["partition"].replace("YES", f"YES OverSubscribe={setting}")
    assert SlurmExecutor(site_from(site_text(ClusterFacts()))).count_tasks(Resources(), 900) == num_tasks


@pytest.mark.parametrize("nodes", ["", "cpu|32|256000|(null)|100|x\ncpu|128|512000|(null)|10|y"])
def test_gang_job_is_rejected_for_max_nodes_only_if_it_certainly_needs_more_nodes(centre, nodes):
    centre.answers = {"partition": "PartitionName=cpu Default=YES MaxNodes=1", NODE_TYPES: nodes}
    assert check("partition: cpu", tasks=64) == []
    with pytest.raises(SubmissionError, match="2 nodes"):
        check("partition: cpu", tasks=64, tasks_per_node=32)


@pytest.mark.parametrize(
    "limit", [{"maxtresmins": "cpu=2000"}, {"grptresrunmins": "billing=2000"}, {"maxtres": "billing=33"}]
)
def test_packed_workers_stay_within_the_per_job_limits_of_the_qos(centre, detach, limit):
    limit_qos(centre, maxjobspu="10", **limit)
    detach("account: lab-cpu", WIDE)
    assert [centre.queue[0][key] for key in ("nodes", "cpus-per-task", "time")] == ["1", "33", "60"]


@pytest.mark.parametrize(("minutes", "is_shared"), [(60, False), (6000, True)])
def test_jobs_share_an_allocation_only_if_it_fits_the_per_job_cpu_minutes_limit(
    centre, detach, minutes, is_shared
):
    limit_qos(centre, maxtresmins=f"cpu={minutes}")
    detach("{account: lab-cpu, share_allocations: always}", job(), job("count", ("clean",)))
    assert ("shared" in centre.queue[0]["job-name"]) == is_shared


def test_site_section_with_another_partition_does_not_inherit_node_sizes(centre):
    centre.answers[NODE_TYPES] += "shared|128|4000000|(null)|2|x\n"
    site = site_text(ClusterFacts()) + "sections: {big: {partition: shared}, same: {partition: cpu}}"
    assert check(site, memory_bytes=10**12, section="big") == []
    with pytest.raises(SubmissionError, match="correct memory_bytes_per_node"):
        check(site, memory_bytes=10**12, section="same")
    assert not site_from("{whole_nodes: true, controllers: {partition: shared}}").for_controller().whole_nodes


@pytest.mark.not_quick
@pytest.mark.parametrize(("minutes", "num_warnings"), [(60, 1), (10**6, 0)])
def test_plan_warns_when_the_whole_run_needs_more_cpu_hours_than_remain(
    centre, tmp_path, capsys, minutes, num_warnings
):
    limit_qos(centre, grptresmins=f"cpu={minutes}")
    centre.refusal = ""
    executor = SlurmExecutor(site_from("account: lab-cpu"))
    wide = recipe(*(replace(WIDE, name=name) for name in "abcde"))
    admit_run(wide, str(tmp_path), executor, AdmissionOptions())
    warnings = [line.removeprefix("warning: ") for line in capsys.readouterr().err.splitlines()]
    assert ["the run needs about" in each for each in warnings] == [True] * num_warnings
    previews = preview_recipe(wide, str(tmp_path), executor)
    assert list(summarize_plan(wide, previews, {}, executor, str(tmp_path)).warnings) == warnings


@pytest.mark.not_quick
@pytest.mark.parametrize("query", ["partition", NODE_TYPES])
def test_slurm_query_timeout_does_not_disable_worker_packing(centre, detach, monkeypatch, query):
    centre.config["SelectType"] = "select/linear"
    errors = ["Socket timed out on send/recv operation"]

    def run(words, **_):
        if query in words and errors:
            return subprocess.CompletedProcess(words, 1, "", errors.pop())
        return centre.run(words)

    monkeypatch.setattr(client.subprocess, "run", run)
    detach("{account: lab-cpu, poll_seconds: 0.01}", WIDE)
    assert (errors, centre.queue[0]["cpus-per-task"]) == ([], "128")


def test_packing_and_cost_estimate_use_the_partition_in_sbatch_partition(centre, monkeypatch, tmp_path):
    monkeypatch.setenv("SBATCH_PARTITION", "gpu")
    [preview] = preview_recipe(recipe(job()), str(tmp_path), SlurmExecutor(site_from("whole_nodes: true")))
    assert (flags_in(preview.scripts[0])["cpus-per-task"], preview.quotes[0].tres["cpu"]) == ("64", 64)


def test_site_probe_reports_what_slurm_private_data_hides(centre):
    centre.answers = {}
    centre.config["PrivateData"] = "nodes,partitions,users"
    gaps = re.findall(r"NOT SEEN: (\w+) .*PrivateData", site_text(ClusterFacts()))
    assert gaps == ["scontrol", "sinfo", "sacctmgr"]


@pytest.mark.not_quick
@pytest.mark.parametrize("more", ["", "whole_nodes: true\nshare_allocations: always"])
def test_every_slurm_command_targets_the_cluster_of_the_site(centre, detach, monkeypatch, more):
    monkeypatch.setenv("SLURM_CLUSTERS", "third")
    jobs = (job(), job("count", ("clean",)), job("train", ("count",), tasks=2, gpus=1))
    run = detach(f"{SECTIONS}cluster: other\n{more}", *jobs)
    assert {each["clusters"] for each in centre.queue} == {"other"}
    [launch] = launches_of(folders_of(run.url)["clean"])
    executor = run.executor
    executor.check_requests(jobs)
    check_limits(executor.limit_policy, jobs)
    preview_recipe(recipe(*jobs), f"{run.url}-2", executor)
    for ask in (executor.ends, executor.tasks_left, executor.failed_hosts, executor.obstacle):
        ask(launch)
    executor.avoid([launch], ["n1"], [])
    assert executor.pending([launch])
    with executor.standby(run.url, "job", "7"):
        assert {each.activity for each in recipe_status(run.url)} == {"queued"}
    executor.cancel([launch])
    cancel(run.url, executor=SlurmExecutor(Site(name="edited")))
    assert not centre.queue
    assert not [words for cluster, words in centre.calls if cluster != "other" and words[0] != "sacctmgr"]


def test_controller_uses_a_start_delay_instead_of_depending_on_another_clusters_job(centre, detach):
    detach("{cluster: a, gpu_jobs: {cluster: b}}", job("train", tasks=2, gpus=1), job("score", ("train",)))
    train, gate = centre.queue
    assert (train["clusters"], gate["clusters"], gate["begin"]) == ("b", "a", "now+600")
    assert "dependency" not in gate


def test_legacy_clusters_flag_is_equivalent_to_the_site_cluster_key(centre, detach):
    assert site_from("flags: {clusters: home}") == site_from("cluster: home")
    run = detach("nodes_can_submit: false", job())
    leave_gate(run.url, SlurmExecutor(site_from("flags: {clusters: home}")))
    assert centre.queue[-1]["dependency"] == "afterany:1"


@pytest.mark.parametrize(("refusal", "dependency"), [("PartitionDown", None), ("MaxJobCount", "afterany:1")])
def test_retry_of_a_rejected_submission_waits_for_queued_jobs_only_if_the_queue_was_full(
    centre, detach, refusal, dependency
):
    run = detach("nodes_can_submit: false", job("a"), job("b", ("a",)))
    centre.queue.pop()
    WaitEpisode(run.url, "b").tolerates(SubmissionError("sbatch failed", got=refusal))
    run.executor.hand_over(run.url, "gate")
    assert centre.queue[-1].get("dependency") == dependency


def test_long_queue_wait_of_a_shared_allocation_raises_only_one_alert(centre, detach):
    run = detach("{share_allocations: always, nodes_can_submit: false}", job("a"), job("b", ("a",)))
    check_queue(run.url, long_wait_seconds=0)
    assert len(centre.queue) == count_events(run.url)["obstacle"] == 1


@pytest.mark.not_quick
@pytest.mark.parametrize(("limit", "num_segments"), [(2, 1), (3, 1), (4, 2), (5, 3)])
def test_rollout_job_gets_a_queue_slot_before_later_segments_and_dependent_jobs(
    centre, tmp_path, monkeypatch, limit, num_segments
):
    centre.config["AccountingStorageEnforce"] = "associations,limits,qos"
    qos = {"name": "normal", "maxsubmitpu": str(limit)}
    centre.answers["qos"] = "|".join(qos.get(key, "") for key in QOS_COLUMNS)
    counter = "tokenmill.backends.slurm.policy.controllers.count_free_slots"
    monkeypatch.setattr(counter, lambda *_: limit - len(centre.queue))
    executor = SlurmExecutor(site_from("{partition: cpu, account: lab-cpu}"))
    executor.limit_policy.keeps_slot = True
    trainer = make_job(tmp_path, "policy", ranks=2, resources={"segments": 3})
    jobs = trainer, make_job(tmp_path, "export", "policy"), make_job(tmp_path, "rollouts", trainer="policy")
    queued = ["policy"] * num_segments + ["rollouts"]
    run_recipe(recipe(*jobs), str(tmp_path / "run"), executor, detach=True)
    assert [read_job(each["job-name"]) for each in centre.queue][:limit] == queued


def test_rollout_array_is_shrunk_to_fit_the_submit_limit_and_depends_on_its_parent(
    centre, tmp_path, monkeypatch
):
    centre.config["AccountingStorageEnforce"] = "associations,limits,qos"
    centre.answers["qos"] = "|".join(
        {"name": "normal", "maxsubmitpu": "4"}.get(key, "") for key in QOS_COLUMNS
    )
    counter = "tokenmill.backends.slurm.policy.controllers.count_free_slots"
    monkeypatch.setattr(counter, lambda *_: 4 - len(centre.queue))
    executor = SlurmExecutor(site_from("{partition: cpu, account: lab-cpu}"))
    executor.limit_policy.keeps_slot = True
    sampler = make_job(tmp_path, "rollouts", "prompts", count=2, trainer="policy")
    jobs = make_job(tmp_path, "prompts"), make_job(tmp_path, "policy", ranks=2), sampler
    run_recipe(recipe(*jobs), str(tmp_path / "run"), executor, detach=True, relay=lambda: True)
    assert [read_job(each["job-name"]) for each in centre.queue] == ["prompts", "policy", "rollouts"]
    assert (centre.queue[-1]["dependency"], centre.queue[-1]["array"][:3]) == ("afterok:1", "0-0")


def test_shared_allocation_record_keeps_the_worker_limits_of_the_site(detach):
    run = detach(
        "{share_allocations: always, max_tasks: 5, max_packed_workers: 9}", job("a"), job("b", ("a",))
    )
    [record] = Path(run.url).glob("allocations/*/allocation.json")
    site = build(Site, yaml.safe_load(record.read_text())["site"], record.name)
    assert (site.max_tasks, site.worker_limit) == (5, 9)


def test_no_controller_job_is_submitted_when_compute_nodes_cannot_submit(centre, detach):
    run = detach("nodes_can_submit: false", job())
    assert len(centre.queue) == 1
    assert "Only a running gang" in run.outlook
    assert "will NOT continue" in run.outlook
    assert f"tokenmill drive {run.url}" in run.outlook
    for kind in ("job", "gate"):
        with pytest.raises(ConfigError, match="nodes_can_submit"):
            check_kind(kind, run.executor)


def test_status_shows_the_sbatch_rejection_that_a_controller_job_received(centre, detach):
    run = detach("{}", job())
    WaitEpisode(run.url, "clean").tolerates(SubmissionError("refused", got="not on compute nodes"))
    for _ in ("with the gate in the queue", "without"):
        del centre.queue[0]
        assert "not on compute nodes" in recipe_status(run.url)[0].message


@pytest.mark.parametrize("code", [0, 3])
def test_doctor_tries_sbatch_test_only_and_reports_its_failure(tmp_path, monkeypatch, code):
    (tmp_path / "sbatch").write_text(f'#!/bin/sh\necho "$@"\nexit {code}\n')
    (tmp_path / "sbatch").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    path = str(tmp_path / "the trial")
    [line] = with_trial(Site(name="s"), site_from(SECTIONS), path).setup
    subprocess.run(["bash", "-ec", line], check=True)
    texts = [each.text for each in judge_trial(path)]
    assert len(texts) == bool(code)
    assert all(re.search("--test-only .*--partition=shared .*exit code 3", text) for text in texts)


def test_unknown_cluster_is_rejected_but_an_unreachable_one_is_accepted(centre):
    def run(words, **_):
        if "--clusters=mahti" in words:
            return subprocess.CompletedProcess(words, 1, "", message)
        return centre.run(words)

    client.subprocess.run = run
    centre.answers["clusters"] = "lumi\npuhti\n"
    message = "scontrol: error: 'mahti' can't be reached now, or it is an invalid entry for --cluster."
    assert check("cluster: mahti") == []
    message += " No cluster 'mahti' known by database."
    assert check("{cluster: lumi, sections: {unused: {cluster: mahti}}}") == []
    for site in ("cluster: mahti", "{cluster: lumi, controllers: {cluster: mahti}}"):
        with pytest.raises(SubmissionError, match="known clusters are: lumi, puhti"):
            check(site)


def test_unknown_account_error_gives_the_site_file_line_and_the_valid_accounts(centre, tmp_path):
    centre.answers["assoc"] += "other||normal|||\n"
    path = tmp_path / "s.yaml"
    path.write_text("partition: shared\naccount: typo\ncontrollers: {max_jobs: 5}\n")
    executor = make_executor(PlacementOptions(executor="slurm", site=str(path)), only_look=True)
    with pytest.raises(SubmissionError) as caught:
        check_limits(executor.limit_policy, [job()])
    choices = 'account: "lab-cpu", or account: "other"'
    assert caught.value.fix == f"correct {path} line 2: account; write the account to be billed: {choices}"


@pytest.mark.parametrize(
    ("key", "size"), [("cores_per_node", 64), ("gpus_per_node", 4), ("memory_bytes_per_node", 512000 << 20)]
)
def test_site_node_size_larger_than_any_real_node_is_rejected(centre, key, size):
    centre.refusal = ""
    centre.answers[NODE_TYPES] += "gpu|8|9000|gpu:1|90|old\n"
    check(f"gpu_jobs: {{partition: gpu, {key}: {size}}}", gpus=1)
    with pytest.raises(SubmissionError, match=f"gpu_jobs.{key}; write {size:_}"):
        check(f"gpu_jobs: {{partition: gpu, {key}: {size + 1}}}", gpus=1)
    with pytest.raises(SubmissionError, match=f"{key}: {size:_} under gpu_jobs"):
        check(f"{{gpu_partition: gpu, {key}: {size + 1}}}", gpus=1)


def test_site_node_sizes_that_slurm_cannot_confirm_are_accepted(centre):
    centre.answers[NODE_TYPES] = "cpu|72|1|(null)|9|x\n"
    check("cores_per_node: 128")
    check("{partition: 'cpu,shared', cores_per_node: 128}")
    check("{partition: cpu, gpus_per_node: 1, memory_bytes_per_node: 99000000000}", gpus=1)


def test_run_rejected_by_sbatch_resumes_without_a_long_pause_or_stale_advice(centre, tmp_path, monkeypatch):
    def refuse(*_):
        raise SubmissionError("sbatch failed", got="More processors requested than permitted")

    def start():
        executor = SlurmExecutor(site_from("{poll_seconds: 600, settle_seconds: 0.000001}"))
        run_recipe(recipe(job()), run, executor, detach=True, retry_failed=True)

    run = str(tmp_path / "run")
    pauses = []
    monkeypatch.setattr(polling, "time", SimpleNamespace(monotonic=lambda: 0.0, sleep=pauses.append))
    monkeypatch.setattr(client, "_PAUSE_SECONDS", 0)
    monkeypatch.setattr(client, "_run_sbatch", refuse)
    with pytest.raises(SubmissionError):
        start()
    folder = lay_out(recipe(job()), run)["clean"].folder
    assert "refused or interrupted" in missing_log_hint(folder, folder.launch_order()[0])
    assert "tokenmill resume" in str(collect_events(run, 5))
    monkeypatch.setattr(client, "_run_sbatch", centre.sbatch)
    start()
    assert pauses == [0.000001]
    assert "tokenmill resume" not in str(collect_events(run, 5))


def limit_user(centre, tres):
    centre.config["AccountingStorageEnforce"] = "associations,limits,qos"
    centre.answers["qos"] = "|".join({"name": "fast", "maxtrespu": tres}.get(key, "") for key in QOS_COLUMNS)


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("cores", "tres", "resources", "expected"),
    [
        (64, "", {"tasks": 32, "gpus": 1}, 4),
        (64, "", {"gpus": 2}, 8),
        (64, "", {"tasks": 32, "gpus": 1, "cpus": 1}, 1),
        (64, "cpu=70", {"tasks": 32, "gpus": 1}, 2),
        (8, "", {"tasks": 32, "gpus": 1}, 2),
        (16, "", {"tasks": 36, "gpus": 1}, 3),
        (2, "", {"tasks": 2, "gpus": 1}, 1),
    ],
)
def test_gpu_task_gets_four_cores_by_default_if_node_and_limits_allow(
    centre, tmp_path, cores, tres, resources, expected
):
    centre.answers["--format=%R|%c|%m|%G|%D|%f"] = f"gpu|{cores}|512000|gpu:4|9|h100\n"
    limit_user(centre, tres)
    loaded = leave_open(job(**resources), None, resources.keys())
    executor = SlurmExecutor(site_from(SECTIONS))
    [preview] = preview_recipe(recipe(loaded), str(tmp_path / "run"), executor)
    run_recipe(recipe(loaded), str(tmp_path / "run"), executor, detach=True)
    assert flags_in(preview.scripts[0])["cpus-per-task"] == centre.queue[0]["cpus-per-task"] == str(expected)
    assert preview.identity == lay_out(recipe(job(**resources)), str(tmp_path / "other"))["clean"].identity


@pytest.mark.parametrize(("tres", "ranks"), [("", 36), ("gres/gpu=4", 4)])
def test_trainer_that_leaves_no_gpu_for_its_sampler_under_user_limits_is_rejected(
    centre, tmp_path, tres, ranks
):
    limit_user(centre, tres)
    sampler = make_job(tmp_path, "s", resources={"gpus": 1}, trainer="t")
    policy = SlurmExecutor(site_from(SECTIONS)).limit_policy
    with pytest.raises(
        SubmissionError, match=rf"(?s)must run at the same time.*t.resources.tasks={ranks - 1}"
    ):
        check_limits(policy, [job("t", tasks=ranks, gpus=1), sampler])
    assert not check_limits(policy, [job("t", tasks=ranks - 1, gpus=1), sampler])
