"""The check of a command's program and script, with the command's real exit code as the oracle."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.container import Container
from tokenmill.executors.sites.site import Site
from tokenmill.mapping.command_check import start_check

FILES = {
    "train.py": "print('trained')",
    "broken.py": "print('a')\ndef train(:\n",
    "newer.py": "def first[T](items: list[T]) -> T: ...\nclass Box[T]:: ...",
    "app/__init__.py": "",
    "app/__main__.py": "",
    "app/broken.py": "if True\n",
    "good.sh": 'set -eu\nexport SEED=1\npython \\\n  train.py "$@"  # it\'s fine\n',
    "broken.sh": "if true; then\n",
    "typo.sh": "#!/bin/bash\nset -e\necho start\ntorchrun --nnodes 1 trian.py\n",
    "activates.sh": "export PATH=$PATH:/opt/bin\npython broken.py\n",
    "windows.sh": "#!/bin/bash\r\npython train.py\r\n",
    "again.sh": '[ -n "$INNER" ] && exit\nINNER=1 bash again.sh',
    "tool": "#!/usr/bin/env python\nprint('tool')",
    "broken-tool": "#!/usr/bin/env python\nprint(",
    "orphan": "#!/no/such/python\n",
    "plain.py": "import os",
}
FAILING = {
    "pyhton train.py": "not on the PATH",
    "python -u -X dev trian.py": "did you mean train.py",
    "python broken.py": "broken.py, line 2",
    "python -c 'print(1'": "does not compile",
    "python -m app.broken": "app/broken.py, line 1",
    "python -m app.missing": "no such module",
    "python -m not_installed": "no such module",
    "python -m train.py": "write -m train,",
    "env SEED=1 python broken.py": "does not compile",
    "env SEED=1 pyhton train.py": "not on the PATH",
    "bash missing.sh": "no such script",
    "bash -eo pipefail broken.sh": "cannot parse",
    "bash typo.sh": "no such script",
    "bash activates.sh": "does not compile",
    "bash windows.sh": "line ends of Windows",
    "bash -c 'mkdir -p out && python trian.py >out/log'": "no such script",
    "./windows.sh": "line ends of Windows",
    "./missing.sh": "no such program",
    "./broken-tool": "does not compile",
    "./orphan": "no such program",
    "./plain.py": "no #! line",
}
FAILING_LAUNCHERS = {
    "torchrun --nproc-per-node 2 missing.py": "no such script",
    "torchrun --standalone broken.py": "does not compile",
    "torchrun -m app.broken": "does not compile",
    "python -m torch.distributed.run --nnodes=1 missing.py": "no such script",
    "env A=1 torchrun missing.py": "no such script",
}
WORKING = [
    "python train.py missing.py",
    "python -W ignore -um app --config missing.py",
    "python -m json.tool --help",
    "python -m this",
    "python -Xtracemalloc ./train.py",
    "bash -c 'flags+=-u && python train.py'",
    "bash -c 'export PATH+=:. && tool'",
    "python app",
    "python train.py torchrun missing.py",
    "env -C app python __main__.py",
    "bash good.sh",
    "bash again.sh",
    "./tool",
    "bash -c 'cd app && python __main__.py'",
    "bash -c 'echo pass >made.py; python made.py'",
    "bash -c 'cp train.py copy.py && python copy.py'",
    "bash -c 'no-such-program; python train.py'",
    "bash -c 'python broken.py || true'",
    "bash -c 'if false; then python broken.py; fi'",
    "bash -c 'go() { true; }; go'",
    "bash -c 'name=train; python $name.py; python tra*.py'",
    "bash -c 'python - <<END\npass\nEND'",
    "bash -c 'read -r line <good.sh && [ -e app ]'",
]
WITH_MODULES = Site(name="modules", setup=("module load pytorch",))
WITH_CONTAINER = Site(name="image", container=Container(runtime="apptainer", image="/a.sif"))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    Path("app").mkdir()
    for name, text in FILES.items():
        Path(name).write_bytes(text.encode())
        Path(name).chmod(0o755)


def check(command, site=None, *, waits_for_jobs=False):
    checker = start_check(site or Site(name=""), waits_for_jobs=waits_for_jobs)
    checker.check_words(shlex.split(command))
    return "\n".join(checker.unchecked)


@pytest.mark.parametrize(("command", "message"), (FAILING | FAILING_LAUNCHERS).items())
def test_check_refuses_a_command_that_would_fail(command, message):
    with pytest.raises(ConfigError, match=message):
        check(command)
    if command in FAILING and command not in ("bash typo.sh", "./plain.py"):  # slow, or may start any program
        assert subprocess.run(["bash", "-c", command], capture_output=True, check=False).returncode


@pytest.mark.parametrize("command", WORKING)
def test_check_accepts_a_command_that_works(command):
    check(command)
    subprocess.run(["bash", "-c", command], capture_output=True, check=True)


def test_check_finds_the_script_of_accelerate_after_its_options():
    assert "missing.py" not in check(
        "accelerate launch --config_file a.yaml --cpu train.py missing.py", WITH_MODULES
    )
    with pytest.raises(ConfigError, match="no such script"):
        check("accelerate launch --multi_gpu missing.py", WITH_MODULES)


@pytest.mark.parametrize(
    ("command", "site", "unchecked"),
    [
        ("deepspeed-of-a-module train.py", WITH_MODULES, "the program deepspeed-of-a-module"),
        ("python -m not_installed", WITH_MODULES, "the module not_installed"),
        ("python /opt/framework/train.py", WITH_MODULES, "may come from the site's setup"),
        ("python newer.py", WITH_MODULES, "may need a newer Python"),
        ("torchrun examples/train.py", WITH_CONTAINER, "may come from the site's container"),
        ("env PYTHONPATH=src python -m not_installed", None, "the command's own PYTHONPATH"),
        ("torchrun --no-python tool missing.py", None, "the program that torchrun starts"),
        ("nice python missing.py", None, "does not know what nice does"),
    ],
)
def test_check_names_what_only_the_cluster_may_have(command, site, unchecked):
    assert unchecked in check(command, site)


def test_check_accepts_a_script_that_an_earlier_job_may_write():
    assert "--dependency" in check("python generated.py", waits_for_jobs=True)


@pytest.mark.parametrize("site", [WITH_MODULES, WITH_CONTAINER])
def test_check_refuses_a_syntax_error_whatever_the_site_provides(site):
    with pytest.raises(ConfigError, match="does not compile"):
        check("python broken.py", site)


@pytest.mark.parametrize("is_real_run", [False, True])
@pytest.mark.parametrize("code", ["only-on-nodes && python train.py", "/node/tool", "python /node/train.py"])
def test_check_only_warns_of_software_that_the_nodes_of_a_queue_may_have(code, is_real_run):
    checker = start_check(Site(name=""), waits_for_jobs=False, queues=True, is_real_run=is_real_run)
    checker.check_submitted(["bash", "-c", code])
    assert "MISSING here" in checker.warnings[0]


@pytest.mark.parametrize("command", ["pyhton train.py", "python /node/train.py", "bash missing.sh"])
def test_queue_does_not_excuse_the_first_program_or_script_of_submit(command):
    checker = start_check(Site(name=""), waits_for_jobs=False, queues=True, is_real_run=True)
    with pytest.raises(ConfigError):
        checker.check_submitted(command.split())


@pytest.mark.parametrize(
    ("code", "site", "waits_for_jobs"),
    [
        ("cp train.py made.py && python made.py", None, False),
        ("cp train.py broken.py && python broken.py", None, False),
        ("cp good.sh broken.sh && bash broken.sh", None, False),
        ("dos2unix windows.sh; ./windows.sh", None, False),
        ("cd app && python broken.py && ./made", None, False),
        ("python made.py", None, True),
        ("python broken.py", None, True),
        ("python broken.py", WITH_MODULES, False),
        ("env PATH=/newer/bin python broken.py", None, False),
    ],
)
def test_real_run_accepts_a_script_that_may_work_when_its_turn_comes(code, site, waits_for_jobs):
    checker = start_check(site or Site(name=""), waits_for_jobs=waits_for_jobs, is_real_run=True)
    checker.check_shell_code(code)
    assert checker.warnings or checker.unchecked


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "words", [["submit", "--", "bash", "-c", "only-on-nodes && true"], ["map", "only-on-nodes && echo", "a"]]
)
def test_run_and_dry_run_on_slurm_warn_of_a_program_that_is_missing_here(words, monkeypatch):
    monkeypatch.setattr("tokenmill.api.submitting.start_run", lambda *_: None)
    monkeypatch.setattr("tokenmill.cli.map._run", lambda *_: None)
    for mode in (["--dry-run"], []):
        result = CliRunner().invoke(app, [words[0], "--partition=gpu", *mode, *words[1:]])
        assert result.exit_code == 0, result.output
        assert "warning: the program only-on-nodes is MISSING here" in result.stderr


@pytest.mark.parametrize("mode", [["--dry-run"], []])
@pytest.mark.parametrize("words", [["submit", "--", "python", "broken.py"], ["map", "python broken.py", "a"]])
def test_run_and_dry_run_refuse_a_broken_script_before_they_write(words, mode):
    result = CliRunner().invoke(app, [words[0], *mode, *words[1:]])
    assert result.exit_code
    assert "broken.py, line 2" in result.stderr
    assert not Path("runs").exists()


@pytest.mark.not_quick
def test_dry_run_of_a_launcher_names_what_it_has_not_checked_and_no_idle_gpus():
    words = "submit --site example --nodes 2 --gpus-per-node 8 --dry-run -- torchrun -m not_installed"
    result = CliRunner().invoke(app, words.split())
    assert result.exit_code == 0, result.stderr
    assert "not checked: the module not_installed" in result.stderr
    assert "idle" not in result.output


@pytest.mark.parametrize(("line", "ends"), [("exit 0", True), ("exec true", True), ("exec >log", False)])
def test_syntax_error_after_the_end_of_a_shell_script_gets_only_a_warning(line, ends):
    Path("notes.sh").write_text(f"{line}\nnotes (for later)\nexit\n")
    checker = start_check(Site(name=""), waits_for_jobs=False, is_real_run=True)
    if ends:
        checker.check_words(["bash", "notes.sh"])
        assert "line 2" in checker.warnings[0]
    else:
        with pytest.raises(ConfigError, match="cannot parse"):
            checker.check_words(["bash", "notes.sh"])
