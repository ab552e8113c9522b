"""Check that `tokenmill remove` leaves no trace in a `web` run, also when it is killed and repeated.

The run is of real pages, and has superseded jobs, a report, a page of `inspect` and a small training. One
site is removed by its domain, and one page by a sentence. The command is killed before its n-th change of a
file, for many n, and typed again. The search for traces (`search.py`) shares no code with tokenmill.

    python -m tools.faults.removal                  # 12 kills
    python -m tools.faults.removal --kills 0        # before every change
"""

import contextlib
import hashlib
import json
import os
import re
import shutil
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

import yaml
from tools.faults.removal.search import find_traces, list_files, read_items
from tools.lib import injection
from tools.lib.program import ROOT, Row, new_row, report, shared_data, work_folder
from tools.lib.runs import driver_environment, print_versions, run_cli, write_yaml

from tokenmill.cli import app

NUM_STEPS = 40
_CHANGES = ("os.rename", "os.remove", "os.link", "os.mkdir", "os.rmdir")


@dataclass(frozen=True)
class Targets:
    """The pages to remove."""

    options: list[str]
    urls: set[str]
    needles: list[str]
    """Their URLs and ids, and sentences that no other page has."""


def make_run(run: Path, crawl: Sequence[Path]) -> None:
    """Run `web`, and again with another filter and a training."""
    recipe = yaml.safe_load((ROOT / "configs/recipes/web.yaml").read_text())
    recipe["inputs"] |= {"crawl": list(map(str, crawl)), "url_lists": str(ROOT / "configs/data/url_lists")}
    if (model := shared_data() / "lid/lid.176.ftz").exists():
        recipe["inputs"]["language_model"] = str(model)
    recipe["jobs"]["tokenizer"]["config"]["vocab_size"] = 1024
    recipe["jobs"]["tokens"]["config"]["heldout_share"] = 0.1
    file = run.parent / "web.yaml"
    run_cli("run", write_yaml(file, recipe), "--run-dir", run, env=driver_environment())
    recipe["jobs"]["clean"]["config"]["blocks"].append({"kind": "split", "max_characters": 3000})
    trainer = {"preset": "test", "seq_len": 64, "batch_size": 4, "microbatch_size": 4, "device": "cpu"}
    recipe["jobs"]["train"] = {
        "entry": "tokenmill.training.trainer.run",
        "inputs": {"tokens": "tokens.train"},
        "layout": "gang",
        "config": trainer | {"num_steps": NUM_STEPS, "checkpoint_every_steps": 10},
        "resources": {"tasks": 1},
    }
    run_cli("run", write_yaml(file, recipe), "--run-dir", run, env=driver_environment())
    run_cli("inspect", run)


def choose_targets(run: Path) -> Targets:
    """Choose the first kept page, which the report quotes, by a sentence; and the largest other site."""
    pages = [page for path in sorted(run.glob("latest/dedup/documents/*")) for page in read_items(path) or ()]
    pages = [page for page in pages if "cluster_id" not in page["metadata"]]  # these have copies elsewhere
    hosts = Counter(urlsplit(page["url"]).hostname for page in pages[1:])
    del hosts[urlsplit(pages[0]["url"]).hostname]
    [(host, _)] = hosts.most_common(1)
    stored = [page for path in run.glob("jobs/extract-*/data/*/*") for page in read_items(path) or ()]
    on_site = [page for page in stored if f".{urlsplit(page['url']).hostname}".endswith(f".{host}")]
    urls = {page["url"] for page in (pages[0], *on_site)}
    others = " ".join(page["text"] for page in stored if page["url"] not in urls)

    def list_sentences(page: dict[str, Any]) -> list[str]:
        found = re.findall(r"(?:[A-Za-z]+ ){9}[A-Za-z]+", page["text"])
        return [sentence for sentence in found if sentence not in others]

    chosen = [page for page in pages if page["url"] in urls]
    needles = [text for page in chosen for text in (page["url"], page["id"], *list_sentences(page)[::3])]
    return Targets(["--domain", str(host), "--text", list_sentences(pages[0])[-1]], urls, needles)


def call(*words: str | Path, kill_at: int = 0) -> tuple[int, str, int]:
    """Run a command in a child that is killed before a change of a file; return code, output and changes."""
    reader, writer = os.pipe()
    if not (child := os.fork()):
        os.dup2(writer, sys.stdout.fileno())
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
        _run_child(list(map(str, words)), kill_at)
    os.close(writer)
    with open(reader, encoding="utf-8") as file:
        output, _, count = file.read().rpartition("\0")
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), output, int(count) if output else 0


def _is_change(event: str, arguments: tuple[Any, ...], run: str) -> bool:
    """Return whether an audit event is a change that the command makes every time.

    Caches of kernels and bytecode are written only once, and a thread writes heartbeats by the clock.
    """
    is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
    if not (is_write or event in _CHANGES) or threading.current_thread() is not threading.main_thread():
        return False
    path = str(arguments[0])
    # A bare name is one that rmtree removes from an open folder.
    return path.startswith(run) or (not is_write and not os.path.isabs(path))


def _run_child(words: list[str], kill_at: int) -> NoReturn:
    num_changes = 0

    def count(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal num_changes
        if _is_change(event, arguments, run=words[1]):
            num_changes += 1
            if num_changes == kill_at:
                injection.act(os.kill, os.getpid(), signal.SIGKILL)

    sys.addaudithook(count)
    code = 1
    try:
        app(words, prog_name="tokenmill")
    except SystemExit as ended:
        code = int(ended.code or 0)
    finally:
        print(f"\0{num_changes}", end="", flush=True)
        os._exit(code)


def read_steps(run: Path) -> list[Any]:
    """Return the documents of every sample of the training, as `tokenmill samples` shows them."""
    steps = json.loads(call("samples", run, f"1-{NUM_STEPS}", "--json")[1])["steps"]
    return [[each for sample in step["samples"] for each in sample["documents"]] for step in steps]


def digest_files(run: Path) -> dict[Path, str]:
    """Return the checksum of each file in the jobs' folders."""
    return {path: hashlib.sha256(path.read_bytes()).hexdigest() for path in list_files(run / "jobs")}


def count_changed_others(run: Path, before: Path, targets: Targets) -> tuple[int, int]:
    """Return the files that differ in more than the targets, and the documents that were compared."""
    from tokenizers import Tokenizer

    files = {path.relative_to(before): read_items(path) for path in list_files(before / "jobs")}
    rows = [row for items in files.values() for row in items or () if isinstance(row, dict)]
    texts = {row["text"] for row in rows if row["url"] in targets.urls and "text" in row}
    tokenizers = [Tokenizer.from_file(str(path)) for path in before.glob("jobs/*/data/tokenizer/tokenizer*")]
    encoded = {tuple(each.encode(text).ids) for each in tokenizers for text in texts}
    num_changed = num_compared = 0
    for path, items in files.items():
        kept = [
            item
            for item in items or ()
            if (
                item["url"] not in targets.urls if isinstance(item, dict) else tuple(item[:-1]) not in encoded
            )
        ]
        num_compared += len(kept)
        num_changed += items is not None and repr(read_items(run / path)) != repr(kept)
    return num_changed, num_compared


def check_whole(run: Path, before: Path, targets: Targets) -> tuple[list[Row], int]:
    """Remove without a kill; return the rows, and the number of changes of files."""
    read = read_steps(run)
    steps = {number for number, step in enumerate(read, 1) if any(d["url"] in targets.urls for d in step)}
    rows = [
        new_row("files with a trace before", len(find_traces(run, targets.needles)), "files", at_least=10)
    ]
    digests = digest_files(run)
    is_listed = call("remove", run, *targets.options)[0] == 0
    rows.append(new_row("listing changes nothing", 1, "runs", ok=is_listed and digest_files(run) == digests))
    started = time.monotonic()
    code, output, num_changes = call("remove", run, *targets.options, "--yes", "--json")
    rows.append(new_row("removal", time.monotonic() - started, "s", 1, ok=code == 0))
    [training] = json.loads(output)["trainings"]
    ranges = [list(map(int, word.split("-"))) for word in filter(None, training["steps"].split(","))]
    named = {step for each in ranges for step in range(each[0], each[-1] + 1)}
    rows.append(
        new_row("named steps, those of `samples`", len(named), "steps", ok=bool(steps) and named == steps)
    )
    texts = [["(removed)" if d["url"] in targets.urls else d["text"] for d in step] for step in read]
    is_same = [[each["text"] for each in step] for step in read_steps(run)] == texts
    rows.append(new_row("steps that `samples` still shows as read", NUM_STEPS, "steps", ok=is_same))
    num_changed, num_compared = count_changed_others(run, before, targets)
    rows.append(new_row("other documents and rows, unchanged", num_compared, "copies", ok=not num_changed))
    rows.append(
        new_row("files with a trace after", len(find_traces(run, targets.needles)), "files", at_most=0)
    )
    rows.append(new_row("`verify`", 1, "runs", ok=call("verify", run)[0] == 0))
    return rows, num_changes


def check_kills(run: Path, before: Path, targets: Targets, points: Sequence[int]) -> list[Row]:
    """Kill and repeat at each point; the jobs' files must then be those of the removal without a kill."""
    expected = digest_files(run)
    others = {path.relative_to(run) for path in list_files(run)} - {
        path.relative_to(run) for path in expected
    }
    results = Counter[str]()
    for point in points:
        shutil.rmtree(run)
        shutil.copytree(before, run, symlinks=True)
        digests = digest_files(run)
        command = ["remove", str(run), *targets.options, "--yes"]
        results["killed"] += call(*command, kill_at=point)[0] == -signal.SIGKILL
        is_between = digest_files(run) not in (digests, expected)
        results["between"] += is_between
        results["refused"] += is_between and call("resume", run)[0] == 1
        call(*command, kill_at=point // 2 + 8)  # and the repetition is killed too
        is_done = call(*command)[0] == 0 and call("verify", run)[0] == 0
        rest = {path.relative_to(run) for path in list_files(run) if path not in expected}
        is_tidy = all(path.parts[0] == "drivers" for path in rest - others) and others <= rest
        with contextlib.ExitStack() as stack:  # the jobs' files are known by their checksums
            os.rename(run / "jobs", run.parent / "jobs")
            stack.callback(os.rename, run.parent / "jobs", run / "jobs")
            is_clean = not find_traces(run, targets.needles)
        is_good = is_done and is_tidy and is_clean and digest_files(run) == expected
        results["good"] += is_good
        if not is_good:
            print(f"kill at change {point}: {is_done=} {is_clean=} other files: {rest ^ others}", flush=True)
    is_refused = 0 < results["refused"] == results["between"]
    return [
        new_row("kills by SIGKILL", results["killed"], "kills", ok=results["killed"] == len(points)),
        new_row("`resume` refused between two states", results["refused"], "kills", ok=is_refused),
        new_row("repeated: same bytes, no trace, `verify`", results["good"], "kills", at_least=len(points)),
    ]


def main() -> int:
    """Make the run, remove with and without kills, print a table and one JSON object."""
    parser = injection.new_parser(__doc__)
    parser.add_argument("--input", type=Path, default=shared_data() / "crawl-data", help="has *.warc.gz")
    parser.add_argument("--files", type=int, default=1, help="WARC files to take")
    parser.add_argument("--kills", type=int, default=12, help="0: one before every change of a file")
    parser.add_argument("--work", type=Path, help="keep the run in this folder, and use it again")
    options = parser.parse_args()
    crawl = sorted(options.input.rglob("*.warc.gz"))[: options.files]
    if not crawl:
        parser.error(f"{options.input} has no *.warc.gz files: name a folder with real pages by --input")
    print_versions()
    with work_folder(options.work) as folder:
        run, before = folder / "runs/web", folder / "before"
        run.parent.mkdir(parents=True, exist_ok=True)
        if not before.exists():
            make_run(run, crawl)
            shutil.copytree(run, before, symlinks=True)
        shutil.rmtree(run)
        shutil.copytree(before, run, symlinks=True)
        for name in ("remove", "verify", "resume", "samples"):  # once, and not in every child
            __import__(f"tokenmill.cli.{name}")
        targets = choose_targets(run)
        rows, num_changes = check_whole(run, before, targets)
        count = min(options.kills or num_changes, num_changes)
        points = sorted({round((number + 1) * num_changes / count) for number in range(count)})
        print(f"kills at changes {points} of {num_changes}", flush=True)
        rows += check_kills(run, before, targets, points)
    return report("removal", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
