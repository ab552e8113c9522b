"""The choice of an isolation on mocked nodes, and what its callers do with a refusal."""

import errno
import os
import sys

import pytest

import tokenmill
from tokenmill.doctor.evidence import Evidence
from tokenmill.doctor.findings import find
from tokenmill.doctor.journal import RankRecord
from tokenmill.doctor.node_checks import try_sandbox
from tokenmill.errors import ConfigError, JobError
from tokenmill.evaluation.answer_records import score_problems
from tokenmill.evaluation.evaluate_config import GenerativeConfig
from tokenmill.evaluation.grading import confinement, sandbox
from tokenmill.evaluation.grading.replies import ModelResponse
from tokenmill.evaluation.grading.sandbox import ProgramResult, Sandbox, SandboxConfig
from tokenmill.evaluation.grading.sandbox_warnings import report_isolations
from tokenmill.evaluation.results import summarise
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.run_folder.jobs.job import Task

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")
ALLOWED = SandboxConfig(allow=True)


@pytest.fixture
def errors(monkeypatch):
    """The errors of the next tries to start a program with namespaces, on a kernel without Landlock."""
    pending = []

    def run_in(self, isolation, program, rules):
        if isolation == "namespaces" and pending:
            number = pending.pop()
            error = str(OSError(number, os.strerror(number)))
            return ProgramResult(outcome="refused", error=error, isolation=isolation)
        return ProgramResult(outcome="passed", isolation=isolation)

    monkeypatch.setattr(Sandbox, "_run_in", run_in)
    monkeypatch.setattr(sandbox, "_chosen", {})
    monkeypatch.setattr(sandbox, "_PAUSES_SECONDS", (0, 0, 0))
    monkeypatch.setattr(confinement, "find_landlock_abi", lambda: 0)
    monkeypatch.setattr(confinement, "find_machine", lambda: "x86_64")
    sandbox._warn_once.cache_clear()
    return pending


@pytest.fixture
def weak_node(errors):
    errors += [errno.ENOSPC] * 100


@pytest.mark.parametrize(
    ("machine", "abi", "strongest"),
    [
        ("aarch64", 1, "landlock"),
        ("ppc64le", 1, "landlock-only"),
        ("x86_64", 0, "seccomp"),
        ("ppc64le", 0, "limits"),
    ],
)
def test_sandbox_uses_an_isolation_that_does_not_confine_only_if_it_is_named(
    weak_node, monkeypatch, machine, abi, strongest
):
    monkeypatch.setattr(confinement, "find_landlock_abi", lambda: abi)
    monkeypatch.setattr(confinement, "find_machine", lambda: machine)
    for config in (ALLOWED, SandboxConfig(allow=True, isolation="confined")):
        assert Sandbox(config).run("").outcome == ("passed" if strongest == "landlock" else "refused")
    assert Sandbox(SandboxConfig(allow=True, isolation=strongest)).run("").outcome == "passed"


@pytest.mark.parametrize("number", [errno.EAGAIN, errno.ENOSPC, errno.EPERM])
def test_transient_sandbox_setup_failure_is_retried_without_weakening_isolation(errors, number):
    for count, outcome in ((1, "passed"), (3, "refused"), (0, "passed")):
        errors += [number] * count
        result = Sandbox(ALLOWED).run("")
        assert (result.outcome, result.isolation) == (outcome, "namespaces")


def test_eagain_while_probing_the_sandbox_is_not_mistaken_for_missing_namespaces(errors):
    errors += [errno.EAGAIN] * 3
    with pytest.raises(ConfigError, match="temporarily unavailable"):
        Sandbox(ALLOWED).find_isolation()
    assert Sandbox(ALLOWED).find_isolation() == "namespaces"


def test_evaluation_results_record_the_sandbox_isolation(weak_node):
    problem = Problem(id="1", task="code", prompt_version="", query="", answers=("pass",), judge="python")
    response = ModelResponse(texts=("pass",), num_tokens=1)
    named = SandboxConfig(allow=True, isolation="seccomp")
    records = score_problems([problem], lambda _: iter([(0, response)]), GenerativeConfig(sandbox=named))
    header = {key: {} for key in ("code_version", "config", "model", "tokenizer")}
    results = summarise(header, list(records))
    assert results["tasks"]["code"]["isolation"] == ["seccomp"]


def run_program(config: GenerativeConfig, task: Task) -> None:
    with report_isolations(task):
        Sandbox(config.sandbox).run("")


def test_sandbox_refusal_fails_the_job_even_if_the_caller_ignores_it(weak_node, tmp_path, capsys):
    job = f"entry: {__name__}.run_program, config: {{sandbox: {{allow: true}}}}, sharding: {{mode: whole}}"
    recipe = tmp_path / "recipe.yaml"
    recipe.write_text(f"name: a\njobs: {{tools: {{{job}}}}}")
    with pytest.raises(JobError, match="cannot be run in the sandbox"):
        tokenmill.run(recipe, tmp_path / "run", executor="local")
    assert "--set jobs.tools.config.sandbox.isolation" in capsys.readouterr().err


def test_ignored_sandbox_refusal_is_noticed_before_the_end_of_the_job(weak_node):
    with pytest.raises(ConfigError), sandbox.record_isolations():  # noqa: PT012 - the block raises at its end
        sandbox.check_no_refusals()
        Sandbox(ALLOWED).run("")
        with pytest.raises(ConfigError, match="No space left"):
            sandbox.check_no_refusals()
    sandbox.check_no_refusals()


def test_doctor_warns_about_the_node_with_weak_sandbox_isolation(weak_node):
    records = [
        RankRecord(rank=rank, node=f"node{rank}", checks={"node/sandbox": result})
        for rank, result in enumerate([{"isolation": "landlock"}, try_sandbox()])
    ]
    (finding,) = find(Evidence(world_size=2, records=records))
    assert finding.kind == "warning"
    assert finding.text.startswith("rank 1 on node1: a program cannot be run in the sandbox")
