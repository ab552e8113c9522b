"""``tokenmill map``, from the command line to the command's processes."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tokenmill.cli import app
from tokenmill.errors import ItemError
from tokenmill.mapping import item_files, live_output, surroundings
from tokenmill.mapping.command_context import build_command
from tokenmill.mapping.placeholders import parse_command
from tokenmill.mapping.shell_process import run_script

pytestmark = pytest.mark.not_quick


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_map(*words, code=0, stdin=None):
    result = CliRunner().invoke(app, ["map", "--executor", "local", "--run-dir", "run", *words], input=stdin)
    assert result.exit_code == code, result.stderr
    return result


def test_map_command_passes_items_with_special_characters_unchanged():
    items = ["a  b", "it's", '"', "$(touch x)", "a\r\nb\n", "-n", "--x=1", "--", "~", "", "\udcff", "~"]
    data = os.fsencode("".join(f"{item}\0" for item in items))
    assert run_map(r"printf '%s\0'", ":::", *items).stdout_bytes == data
    assert run_map("-0", r"printf '%s\0' '{}'", stdin=data).stdout_bytes == data
    assert not Path("x").exists()


def test_map_command_keeps_other_results_and_retries_only_the_failed_item():
    words = ["echo {} >>calls; [ {} != b -o -e ok ] || { echo why >&2; exit 3; }; echo {#}", "a", "b", "c"]
    result = run_map(*words, code=1)
    assert result.stdout == "1\n3\n"
    assert "item 1: exit code 3" in result.stderr
    [failure] = json.loads(run_map(*words, "--json", code=1).stdout)["failures"]
    assert failure["output"] == "why"
    Path("ok").touch()
    result = run_map(*words)
    assert result.stdout == "1\n2\n3\n"
    assert sorted(Path("calls").read_text().split()) == list("abbbc")


@pytest.mark.parametrize("padding", [180, 265])
def test_map_command_error_has_no_part_of_a_typed_secret(monkeypatch, padding):
    secret = "sesame  it's-made-up-0123456789"
    monkeypatch.setenv("LAB_API_KEY", secret)
    printed = run_map(f"false {'x' * padding} {{}} end", secret, code=1).stderr
    assert "x '***' end" in printed
    assert "sesame" not in printed + CliRunner().invoke(app, ["status", "run"]).output


def test_map_command_error_has_no_part_of_a_secret_at_which_its_stderr_is_cut():
    function = build_command(parse_command("echo open sesame now >&2; printf %1990s why >&2; false {}"), ())
    with pytest.raises(ItemError) as raised:
        function(["a"])
    assert raised.value.traceback.split() == ["...", "why"]


def test_map_command_error_has_no_part_of_a_secret_in_a_long_line_of_its_stderr(monkeypatch):
    monkeypatch.setenv("LAB_API_KEY", "open the sesame now")
    printed = run_map('printf "%s%1987s" "$LAB_API_KEY" why >&2; false {}', ":::", "a", code=1).stderr
    assert "why" in printed
    assert "sesame" not in printed


def test_map_command_stores_large_output_in_a_file_and_detects_damage():
    assert run_map("seq", "50000", "1").stdout.split() == [*map(str, range(1, 50001)), "1"]
    [path] = Path("run/stdout").glob("*/*")
    path.write_text("other")
    assert "damaged" in run_map("seq", "50000", "1", code=1).stderr


def test_map_command_reruns_after_a_script_edit():
    for word in ("old", "new"):
        Path("my script.sh").write_text(f"echo {word}")
        assert run_map("sh 'my script.sh'", "item").stdout == f"{word}\n"


def test_map_command_is_refused_after_an_edit_of_a_module_that_its_script_imports():
    words = (f"{sys.executable} -B a.py {{}}; echo {{}} >>calls", "item")
    Path("a.py").write_text("import lib")
    for _ in range(2):  # writing the same content again is no edit
        Path("lib.py").write_text("print('old')")
        assert run_map(*words).stdout == "old\n"
    Path("lib.py").write_text("print('new')")
    assert "lib.py' has changed" in run_map(*words, code=1).stderr
    assert run_map("--use-new-inputs", *words).stdout == run_map(*words).stdout == "new\n"
    assert Path("calls").read_text().split() == ["item", "item"]


def test_map_command_runs_only_the_items_whose_file_has_other_content():
    def map_files(*flags):
        return run_map(*flags, "echo {} | tee -a calls >/dev/null; cat {}", "a", "b").stdout

    Path("a").write_text("1")
    Path("b").write_text("2")
    assert map_files() == "12"
    Path("a").write_text("3")
    os.utime("b", (1, 1))
    assert map_files("--keep-old-inputs") == "12"
    assert map_files() == "32"
    Path("a").write_text("1")
    assert map_files() == map_files() == "12"
    assert Path("calls").read_text().split() == list("abaa")


def test_map_command_runs_only_the_items_whose_folder_has_other_content():
    def map_folders():
        command = "basename {1} | tee -a calls {2}/{1}.log >/dev/null; cat {1}/*"
        return run_map(command, ":::", "a", "b", ":::", "logs").stdout

    for folder in ("a", "b", "logs"):
        Path(folder).mkdir()
    Path("a/part").write_text("1")
    Path("b/part").write_text("2")
    assert map_folders() == "12"
    Path("a/rest").write_text("3")
    os.utime("b/part", (1, 1))
    assert map_folders() == map_folders() == "132"
    assert Path("calls").read_text().split() == list("aba")


def test_map_command_follows_the_hidden_files_and_linked_folders_of_an_item():
    for folder in ("a", "other"):
        Path(folder).mkdir()
    Path("a/link").symlink_to("../other")
    Path("a/up").symlink_to("..")
    Path("a/.meta").write_text("1")
    Path("other/part").write_text("2")
    words = ("cd {}; cat .meta link/part; touch .lock", "a")
    assert run_map(*words).stdout == "12"
    Path("a/.meta").write_text("3")
    assert run_map(*words).stdout == "32"
    Path("other/part").write_text("4")
    assert run_map(*words).stdout == "34"


def test_map_command_is_refused_if_a_folder_changes_that_all_items_read():
    words = ("grep -rh {} corpus; touch {}; mv {} out", "a", "b")
    Path("out").mkdir()
    Path("corpus").mkdir()
    Path("corpus/first").write_text("a1\nb1\n")
    run_map(*words)
    Path("out/notes").write_text("an output folder may change")
    assert run_map(*words).stdout == "a1\nb1\n"
    Path("corpus/first").write_text("a2\nb2\n")
    assert "the folder 'corpus' has changed" in run_map(*words, code=1).stderr
    assert run_map("--use-new-inputs", *words).stdout == "a2\nb2\n"


def test_map_command_is_refused_if_a_large_folder_changes_or_an_output_is_deleted():
    for folder in (Path("corpus"), Path("out")):
        folder.mkdir()
        for number in range(1001):
            (folder / str(number)).write_text("old")
    words = ("grep -rl new corpus >{}.found; cp {}.found out", "a")
    run_map(*words)
    Path("out/notes").write_text("an output folder may change")
    Path("corpus/7").chmod(0o600)
    Path("corpus").chmod(0o700)
    run_map(*words)
    Path("a.found").unlink()
    assert "the output 'a.found' was deleted" in run_map(*words, code=1).stderr
    Path("corpus/7").write_text("new")
    os.utime("corpus/7", (1, 1))  # as after `cp -p`
    assert "'corpus' has changed" in run_map(*words, code=1).stderr
    run_map("--use-new-inputs", *words)
    run_map(*words)
    assert Path("a.found").read_text() == "corpus/7\n"


@pytest.mark.slow
def test_map_command_is_refused_only_after_an_upgrade_of_a_package_that_it_uses(monkeypatch):
    versions = {"pyyaml": "1", "numpy": "1"}
    monkeypatch.setattr(surroundings, "installed_versions", lambda: dict(versions))
    Path("a.py").write_text("import os, yaml")
    words = (": a.py; echo {} >>calls", "item")
    run_map(*words)
    versions["numpy"] = "2"
    run_map(*words)
    versions["pyyaml"] = "2"
    assert "pyyaml was 1, is 2" in run_map(*words, code=1).stderr
    run_map("--use-new-inputs", *words)
    run_map(*words)
    assert Path("calls").read_text().split() == ["item", "item"]


@pytest.mark.slow
def test_map_command_is_refused_if_a_folder_that_it_writes_to_changes_afterwards():
    Path("a").mkdir()
    Path("a/part").write_text("1")
    words = ("cat {}/part >>{}/copy", "a")
    run_map(*words)
    run_map(*words)
    Path("a/part").write_text("22")
    assert "the folder 'a' has changed" in run_map(*words, code=1).stderr
    assert Path("a/copy").read_text() == "1"


def test_map_command_is_refused_if_a_file_changes_that_it_edits_in_place():
    Path("a").write_text("1")
    run_map("printf x >>{}; : {}", "a")
    run_map("printf x >>{}; : {}", "a")
    assert Path("a").read_text() == "1x"
    Path("a").write_text("22")
    assert "--use-new-inputs" in run_map("printf x >>{}; : {}", "a", code=1).stderr
    run_map("--use-new-inputs", "printf x >>{}; : {}", "a")
    assert Path("a").read_text() == "22x"


def test_large_file_with_another_time_is_neither_the_same_nor_changed(monkeypatch):
    monkeypatch.setattr(item_files, "MAX_HASHED_BYTES", 0)
    Path("a").write_text("1")
    watch = item_files.FileWatch(item_files.ItemPaths(["a"]), item_files.FolderVersions("run"))
    [version], _ = item_files.split_result(item_files.attach_versions(watch.list_versions(), b""))
    os.chmod("a", 0o600)
    assert version.compare() == "same"
    os.utime("a", (1, 1))
    assert version.compare() == "unknown"


@pytest.mark.parametrize(
    "command", ["python bin/a.py", "cd bin && python a.py", "python -m bin.a", "x $AT/a.py"]
)
def test_script_edited_while_a_map_is_running_fails_its_items(command, monkeypatch):
    monkeypatch.setenv("AT", "bin")
    Path("bin").mkdir()
    Path("bin/a.py").write_text("1")
    function = build_command(parse_command(command), ())
    Path("bin/a.py").write_text("2")
    with pytest.raises(ItemError, match="has changed"):
        function(["x"])


def test_map_command_stores_variables_it_uses_except_secrets_slurm_and_site_variables(monkeypatch):
    for name in ("OUT", "SLURM_JOB_ID", "MY_KEY", "OF_SITE"):
        monkeypatch.setenv(name, "of-the-caller")
    function = build_command(parse_command("echo ${OUT} $SLURM_JOB_ID $MY_KEY $OF_SITE"), ["OF_SITE"])
    assert function.variables == {"OUT": "of-the-caller"}
    monkeypatch.delenv("OUT")
    assert function(["x"])[0] == b"of-the-caller " * 4 + b"x\n"
    monkeypatch.delenv("MY_KEY")
    with pytest.raises(ItemError, match="MY_KEY"):
        function(["x"])


@pytest.mark.parametrize(
    "command", ["cat in/{}.txt", 'cat <"in/{.}.txt"', "cd in; cat '{}.txt'", "echo > in/{}.txt"]
)
def test_map_command_tracks_input_paths_built_from_a_placeholder(command):
    Path("in").mkdir()
    Path("in/a b.txt").touch()
    function = build_command(parse_command(f"{command}; echo >log; echo >>{{}}.log"), ())
    assert list(filter(os.path.isfile, function.list_item_paths(["a b"]).own)) == ["in/a b.txt"]


def test_map_command_warns_about_stored_variable_values_and_pasted_secrets(monkeypatch):
    monkeypatch.setenv("DB_PASS", "unrecognized")
    monkeypatch.setenv("MY_KEY", "pasted-by-the-shell")
    said = run_map("--dry-run", "echo $DB_PASS pasted-by-the-shell", "a").stderr
    assert "stores the value of $DB_PASS" in said
    assert "holds the secret of $MY_KEY" in said


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_is_forwarded_to_the_mapped_command_and_overrides_its_exit_code(number):
    # The script waits with a builtin. bash 5.2 can loop for ever if SIGINT comes just after a fork.
    os.mkfifo("silent")
    script = (
        "trap 'sleep 0.3; touch saved; exit 0' INT TERM; echo begun; "
        "for _ in {1..300}; do read -t 0.1 <>silent; done"
    )
    code = run_script(script, ".", os.environ, [lambda _: signal.raise_signal(number), len])
    assert code == -number
    assert Path("saved").exists()


def test_mapped_background_program_with_redirected_output_can_save_after_sigterm():
    Path("train.sh").write_text(
        "trap 'sleep 0.3; touch saved; exit' TERM; touch began; while :; do sleep 0.1; done"
    )
    script = "bash train.sh >log 2>&1 & until [ -e began ]; do sleep 0.02; done; echo begun; wait"
    run_script(script, ".", os.environ, [lambda _: signal.raise_signal(signal.SIGTERM), len])
    assert Path("saved").exists()


def test_map_log_shows_the_output_of_a_command_while_it_is_running():
    wait = "for _ in {1..600}; do grep -qs loss$((6*7)) run/jobs/*/logs/* && exit 0; sleep 0.1; done; exit 1"
    assert run_map(f"echo {{}}$((6*7)); {wait}", "loss").stdout == "loss42\n"


@pytest.mark.parametrize(
    ("blocks", "logged"),
    [
        ([b"one\ntw", b"o\rthree"], b"one\ntwo\rthree\n"),
        ([b"\x1f\x8b\0\n"], b""),
        ([b"x" * 10**6, b"\n"], b""),
        ([b"data\n" * 10**6 + b"la", b"st\n"], b"(5000000 bytes of stdout are not logged)\nlast\n"),
    ],
    ids=["text", "binary", "one line", "much"],
)
def test_live_map_log_gets_whole_text_lines_and_no_binary_data(blocks, logged, monkeypatch, capsysbinary):
    monkeypatch.setattr(live_output, "DELAY_SECONDS", 0)
    output = live_output.LiveOutput()
    for block in blocks:
        output.add(block)
    output.flush(is_last=True)
    assert capsysbinary.readouterr().err == logged


def test_map_dry_run_prints_the_expanded_commands_and_writes_nothing():
    result = run_map("--dry-run", "touch {1}.{2}", ":::", "a b", ":::", "x", "y")
    assert result.stdout == "touch 'a b'.x\ntouch 'a b'.y\n"
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    "line", ["echo {} ::: a", "echo {} a", "echo ::: a --site mine", "mkdir -p a b", "-N2 echo a"]
)
def test_ambiguous_map_command_line_is_rejected(line):
    run_map(*line.split(), code=2)


def test_mapped_command_children_end_when_the_worker_is_killed():
    os.mkfifo("alive")
    script = "(trap '' TERM; echo begun; sleep 30; echo survived) >alive & wait"
    code = "import os, sys; from tokenmill.mapping.shell_process import run_script; "
    code += "run_script(sys.argv[1], '.', os.environ, [len, len])"
    with subprocess.Popen([sys.executable, "-c", code, script]) as worker, open("alive") as alive:
        assert alive.readline() == "begun\n"
        worker.kill()
        assert not alive.read()


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("gzip -k a b", "'gzip -k ...'"),
        ("gzip a --keep", "'gzip --keep ...'"),
        ("wc -c ::: a b", "'wc -c ...'"),
        ("cp -a a b", "'cp -a ...'"),
        ("--colsep , echo :::: a", "cut -f2"),
        ("-q echo ::: a", "--quiet"),
        ("-t echo ::: a", "-t takes the next word"),
    ],
)
def test_map_usage_error_gives_advice_without_suggesting_a_rewritten_command(line, advice):
    said = run_map(*line.split(), code=2).stderr
    assert advice in said
    assert "Try `" not in said


def test_map_command_can_extract_a_column_with_cut_and_a_here_string():
    assert run_map('echo "$(cut -f2 <<< {})"', "a\tb  c").stdout == "b  c\n"


@pytest.mark.parametrize("batch_size", ["1", "2"])
def test_map_failures_get_one_status_line_each_and_their_stderr_is_logged(batch_size):
    run_map("--batch-size", batch_size, "echo why$((6*7)) >&2; false", "a", "b", code=1)
    lines = CliRunner().invoke(app, ["status", "run"]).stdout.splitlines()
    assert max(line.count("exit code 1") for line in lines) == 1
    assert "why42" in CliRunner().invoke(app, ["logs", "run", "map"]).stdout
