"""Whatever is planted in a run, no command removes or overwrites a file that is not the run's own."""

import contextlib
import json
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest
from repair_jobs import make_chain
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.backends.local import LocalExecutor
from tokenmill.cli import app
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations import gc
from tokenmill.run_folder.files.events import count_events
from tokenmill.run_folder.files.removal import Remover, withdraw_progress
from tokenmill.training.checkpointing.saving import prune

FOREIGN_NAMES = ["notes.txt", "thesis/one.tex", "backup.20240101-120000.tar", "my.request", ".draft.partial"]
OWN_NAMES = [
    "00000.0badcafe-abcdef.jsonl",
    "00000.json",
    "index.json",
    "manifest.json",
    "lines.json",
    "rank_0",
]
"""Outside the run, files of these names must stay too: they may be another run's."""
NEW_FOLDERS = ["data/x", "leases/x", "heartbeats/x", "exchange/x", "flight_recorder/x", "submissions/x"]
NEW_FOLDERS += ["progress/step-000000", "folded", "released", "withdrawn", "logs/x", "../../latest/x"]


def write(path, text="mine"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def mill(*words):
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert "this is unexpected" not in result.stderr  # a command that crashes early proves nothing
    return result


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(gc, "_MIN_FOLDED", 1)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    write(tmp_path / "input/a.jsonl", "".join(f'{{"text": "line {number}"}}\n' for number in range(30)))
    run_recipe(make_chain(tmp_path / "input", tmp_path / "none"), str(tmp_path / "run"), LocalExecutor())
    write(tmp_path / "run/placement.json", '{"executor": "local"}')
    record = json.loads((tmp_path / "run/run.json").read_text())
    for each in record["recipe"]["jobs"][:2]:
        each["release"] = ["lines"]  # for gc --release
    write(tmp_path / "run/run.json", json.dumps(record))
    for step in (5, 6):
        write(job(tmp_path / "run", "grow") / f"progress/step-{step:06d}/index.json", "{}")
    return tmp_path / "run"


def job(run, name):
    return next(run.glob(f"jobs/{name}-*"))


def move_and_link(folder, target):
    target.parent.mkdir(exist_ok=True)
    folder.rename(target)
    folder.symlink_to(target)


def read_files(folder):
    paths = [Path(above, name) for above, _, names in os.walk(folder) for name in names]
    return {path: path.read_bytes() for path in paths if not path.is_symlink()}


def plant(rng, run, outside):
    """Plant a link, or a path in a record, that leads to a new folder outside the run."""
    own = job(run, rng.choice(["mark", "again", "grow"]))
    kind = rng.choice(["moved", "moved", "link", "link", "file link", "record", "record"])
    if kind == "moved":
        folders = sorted(Path(above) for above, _, _ in os.walk(run))[1:]
        move_and_link(rng.choice(folders), outside)
    for name in FOREIGN_NAMES if kind == "moved" else FOREIGN_NAMES + OWN_NAMES:
        write(outside / name)
    if kind == "link":
        link = own / rng.choice(NEW_FOLDERS)
        with contextlib.suppress(FileExistsError):
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(outside)
    elif kind == "file link":
        link = rng.choice([run / "report.html", own / "logs/00000.a-1.log", own / "cancelled.json"])
        link.unlink(missing_ok=True)
        link.symlink_to(outside / "notes.txt")
    elif kind == "record":
        victim = outside / rng.choice(["notes.txt", OWN_NAMES[0]])
        up = os.path.relpath(victim, own)
        path = rng.choice([up, f"data/../{up}", f"./{up}", str(victim), "notes.txt"])
        for record in (own / "manifest.json", own / "done/00000/00000.json"):
            value = json.loads(record.read_text())
            value["outputs"][0]["path"] = path
            record.write_text(json.dumps(value))


@pytest.mark.slow_except(*map(str, range(8)))
@pytest.mark.parametrize("seed", range(100))
def test_maintenance_commands_never_remove_or_overwrite_foreign_files(run, tmp_path, seed):
    rng = random.Random(seed)
    outside = tmp_path / "outside"
    rng.choice(sorted(run.glob("jobs/*/data/*/*"))).write_text("damaged")
    write(run / "telling.json", json.dumps({"prometheus": str(write(outside / "metrics.prom"))}))
    for number in range(4):
        plant(rng, run, outside / str(number))
    folders = sorted(Path(above) for above, _, _ in os.walk(run))
    inside = [write(folder / rng.choice(FOREIGN_NAMES)) for folder in folders if rng.random() < 0.3]
    before = read_files(outside)
    commands = [["gc"], ["gc", "--release"], ["verify", "--repair"], ["report"], ["prune"]]
    for name, *options in rng.sample(commands, len(commands)):
        if name == "prune":
            prune(str(job(run, "grow") / "progress"), keep=1, keep_every_steps=0)
        else:
            mill(name, run, *options)
        assert read_files(outside) == before, name
        assert [path for path in inside if not path.exists()] == [], name
    # Jobs write through links, as a user who has moved a folder wants; their own records change there.
    mill("resume", run)
    foreign = {path for path, data in before.items() if data == b"mine" and path.name not in OWN_NAMES}
    assert {path.read_text() for path in foreign} == {"mine"}
    assert list(read_files(run).values()).count(b"mine") >= len(set(inside))  # progress may be withdrawn


@pytest.mark.slow_except("notes.txt", "00007.json.bak")
@pytest.mark.parametrize("name", [*FOREIGN_NAMES, "00007.json.bak", "notes.jsonl"])
def test_run_commands_still_work_with_a_foreign_file_in_every_folder(run, name):
    foreign = [write(Path(above) / name) for above, _, _ in list(os.walk(run))]
    damaged = write(next(job(run, "again").glob("data/lines/00000.*")), "damaged")
    dead = write(job(run, "mark") / "data/lines" / OWN_NAMES[0])
    mill("verify", run, "--repair")
    for line in ("resume", "gc --release", "verify", "report"):
        result = mill(*line.split(), run)
        assert result.exit_code == 0, (line, result.stderr)
    assert not dead.exists()
    assert not damaged.exists()
    assert list(read_files(run).values()).count(b"mine") == len(foreign)


def test_gc_keeps_user_copies_of_an_output_and_repair_moves_the_damaged_one_aside(run):
    output = next(job(run, "again").glob("data/lines/00000.*"))
    copies = [write(Path(f"{output}{ending}")) for ending in (".bak", ".notes.txt", ".sha256")]
    copies.append(write(output.with_suffix("")))
    mill("gc", run)
    write(output, "damaged")
    mill("verify", run, "--repair")
    mill("gc", run)
    assert (job(run, "again") / "withdrawn/data/lines" / output.name).read_text() == "damaged"
    mill("resume", run)
    mill("gc", run)
    assert not output.exists()
    assert all(path.exists() for path in copies)


def test_gc_and_repair_refuse_a_job_folder_outside_the_run(run, tmp_path):
    own = job(run, "mark")
    other = shutil.copytree(own, tmp_path / "outside/jobs" / own.name)
    text = (run / "run.json").read_text()
    write(run / "run.json", text.replace(f'"jobs/{own.name}"', f'"{os.path.relpath(other, run)}"'))
    before = read_files(other)
    for line in ("gc", "gc --release", "verify --repair"):
        assert "not inside the run" in mill(*line.split(), run).stderr
    for name in ("report", "resume"):
        mill(name, run)
    assert read_files(other) == before


def test_gc_lists_files_left_behind_a_symlink_and_its_suggested_fix_allows_removal(run, tmp_path):
    disk = tmp_path / "larger disk"
    move_and_link(job(run, "mark") / "data/lines", disk)
    outputs = sorted(disk.iterdir())
    foreign = {write(disk / "notes.txt"), write(Path(f"{outputs[0]}.bak"))}
    dead = write(disk / OWN_NAMES[0])
    result = mill("gc", run, "--release", "--json")
    left = {Path(file["url"]).resolve() for file in json.loads(result.stdout)["left"]}
    assert left == set(disk.iterdir()) == {*outputs, *foreign, dead}
    subprocess.run(
        ["/bin/sh", "-c", result.stderr.partition("allow removal with: ")[2].splitlines()[0]], check=True
    )
    assert mill("gc", run, "--release").exit_code == 0
    assert set(disk.iterdir()) == {*foreign, disk / ".linked-from"}


def test_gc_fails_if_an_unreadable_neighbour_keeps_it_from_releasing(run, tmp_path):
    write(tmp_path / "neighbour/run.json", "{")
    assert mill("gc", run).exit_code == 0
    result = mill("gc", run, "--release")
    assert (result.exit_code, "an unreadable run may use them" in result.stderr) == (1, True)


@pytest.mark.not_quick
def test_gc_refuses_to_remove_superseded_results_on_an_object_store(run, s3_base):
    shutil.copytree(job(run, "count"), run / "jobs/count-0123456789")
    for path, data in read_files(run).items():
        storage.write_atomic(storage.join(s3_base, str(path.relative_to(run))), data)
    result = mill("gc", s3_base, "--superseded")
    assert (result.exit_code, "cannot be removed from an object store" in result.stderr) == (1, True)


def test_gc_does_not_treat_outputs_as_orphans_when_a_second_symlink_reaches_them(run, tmp_path):
    port = job(run, "mark") / "data/lines"
    move_and_link(port, tmp_path / "disk")
    write(port / ".linked-from", f"\ufeff{port}/\r\n")
    (job(run, "count") / "data/lines").symlink_to(tmp_path / "disk")
    (job(run, "again") / "data/alias").symlink_to("lines")
    dead = write(port / OWN_NAMES[0])
    assert mill("gc", tmp_path / "input/../run").exit_code == 0
    assert not dead.exists()
    assert mill("verify", run).exit_code == 0


def test_symlinked_checkpoints_are_pruned_only_with_a_linked_from_marker(run, tmp_path, caplog):
    progress = job(run, "grow") / "progress"
    move_and_link(progress, tmp_path / "disk")
    prune(str(progress), keep=1, keep_every_steps=0)
    assert (progress / "step-000005/index.json").exists()
    assert count_events(str(run)) == {"low_disk": 1}
    assert caplog.text.count(".linked-from") == 1
    write(progress / ".linked-from", str(progress))
    prune(str(progress), keep=1, keep_every_steps=0)
    assert not (progress / "step-000005").exists()


def test_withdrawing_symlinked_progress_removes_the_link_but_no_files(run, tmp_path):
    progress = job(run, "grow") / "progress"
    move_and_link(progress, tmp_path / "disk")
    before = read_files(tmp_path / "disk")
    for path in read_files(progress):
        withdraw_progress(str(progress.parent), str(path), "withdrawn/old")
    assert read_files(tmp_path / "disk") == before
    assert not progress.exists()
    assert count_events(str(run)) == {"low_disk": 1}


def test_file_removal_does_not_follow_a_symlink_swapped_in_after_the_check(run, tmp_path, monkeypatch):
    own = write(job(run, "mark") / "data/x" / OWN_NAMES[0])
    victim = write(tmp_path / "outside" / own.name)
    unlink = os.unlink

    def swap_and_unlink(*arguments, **options):
        own.parent.rename(run / "moved")
        own.parent.symlink_to(victim.parent)
        unlink(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", swap_and_unlink)
        assert Remover(str(job(run, "mark"))).remove(f"data/x/{own.name}")
    assert victim.exists()


def test_resume_keeps_user_files_in_the_latest_folder(run, tmp_path):
    notes = [write(run / "latest/grow/notes.txt"), write(run / "latest/mine/notes.txt")]
    (run / "latest/grow/.folder").write_text("of another config")
    assert mill("resume", run).exit_code == 0
    assert (run / "latest/grow/metrics").is_dir()
    move_and_link(run / "latest", tmp_path / "home")
    assert mill("resume", run).exit_code == 0
    assert all(path.exists() for path in notes)


@pytest.mark.parametrize("text", ["", "my notes", "tokenmill_up 1\nnode_load1 0.5\n"])
def test_prometheus_output_refuses_to_overwrite_an_unrelated_file(run, tmp_path, text):
    file = write(tmp_path / "a.prom", text)
    for _ in range(2):
        assert mill("status", run, "--prometheus", file).exit_code == bool(text)
    assert file.read_text().startswith(text or "# HELP tokenmill_")
