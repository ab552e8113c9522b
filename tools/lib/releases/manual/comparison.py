"""Run a release's manual on both sides, and compare the exit codes and the keys of ``--json``."""

import json
import re
import shutil
import sys
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tools.lib.manual_commands import list_guide
from tools.lib.program import ROOT
from tools.lib.releases.history import Release, unpack
from tools.lib.releases.manual.commands import OTHER_PROGRAM, Page, plan_tiny_runs, read_page
from tools.lib.releases.side import CheckError, build_environment, call_side
from tools.lib.web_mock import HubMock

Results = dict[str, dict[str, Any]]
"""The ``code``, ``stdout`` and ``stderr`` of each command, by ``PAGE:NUMBER``."""

MIN_SUCCEEDED_SHARE = 0.8
"""Of a whole manual's commands of tokenmill, skipped ones included. Failing twice proves nothing."""
_SUCCEEDED = "succeeded on both sides"
_PROGRAMS = (
    "sh",
    "bash",
    "env",
    "cat",
    "flock",
    "gzip",
    "head",
    "ln",
    "ls",
    "md5sum",
    "mkdir",
    "seq",
    "tail",
    "wc",
)
"""With the fake SLURM these are all programs on PATH, so that none of a real scheduler is found.

They include the programs of the manuals' maps, since even a dry run refuses a missing program.
"""
_KEPT_VARIABLES = ("PYTHONPATH", "OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES", "LD_LIBRARY_PATH", "NUMBA_")
_JOB_HASH = re.compile(r"(?<=-)[0-9a-f]{10}\b")


@dataclass(frozen=True, kw_only=True)
class Correction:
    """An allowed difference: a break that the changelog lists, or a schema that accepts more files."""

    command: str
    """A pattern that is searched in the line as the manual has it."""
    difference: str
    reason: str


_SCHEMA_CHANGES = {
    "BenchmarksConfig.properties.max_refused_share.$ref": "The option also accepts null.",
    "GenerativeConfig.properties.max_refused_share.$ref": "The option also accepts null.",
    "ExtractConfig.properties.version.x-default-else": "The extractor has only one version.",
    "ExtractConfig.properties.version.x-default-with": "The extractor has only one version.",
    "FollowConfig": "The entry is replaced by evaluate --follow.",
    "NgramIndexConfig.properties.document_languages": "Every script is matched without the option.",
    "NgramIndexConfig.properties.split_by_script": "Every script is matched without the option.",
    "PiiConfig.properties.phones.$ref": "The option also accepts null.",
    "PrepareConfig.properties.max_tokens.$ref": "The option also accepts auto.",
    "Job.properties.former_config": "Editions are gone.",
    "ParallelConfig.properties.shard_optimizer": "The option is gone.",
}
CORRECTIONS = (
    *(
        Correction(command="tokenmill schema recipe", difference=f"definitions.{key} is lost", reason=reason)
        for key, reason in _SCHEMA_CHANGES.items()
    ),
    Correction(
        command="tokenmill report",
        difference="jobs.[].config.parallel.shard_optimizer is lost",
        reason="The option is gone.",
    ),
    Correction(
        command="run documents .* --remove-pii",
        difference="the exit code was 0 and is 1",
        reason="PII removal needs the language model, which this check cannot download.",
    ),
)
"""The breaks of the manual that the changelog lists under "Action needed"."""


def check_manual(release: Release, code: Path, folder: Path, names: list[str]) -> dict[str, list[str]]:
    """Return the faults of each command on the named pages, or on all, and print the outcomes' counts."""
    pages = _read_pages(release, folder / "manual", names)
    (folder / "pages.json").write_text(json.dumps([asdict(page) for page in pages]))
    call_side(ROOT, folder, "manual.inputs", "write")
    shutil.copy(code / "slurm/lumi.yaml", folder / "inputs/my-lumi.yaml")
    _link_programs(folder / "bin")
    with HubMock(folder / "hub") as hub:
        released = _replay(code, folder, hub.url, "release")
        current = _replay(ROOT, folder, hub.url, "checkout")
    faults, outcomes = compare_pages(pages, released, current)
    (folder / "commands.txt").write_text("".join(f"{line}\n    {outcomes[line]}\n" for line in outcomes))
    with_keys = [result for result in released.values() if not result["code"] and read_keys(result["stdout"])]
    print(f"The manual of {release.name} has {len(outcomes)} lines; {len(with_keys)} give JSON with keys.")
    for outcome, count in Counter(outcomes.values()).most_common():
        print(f"{count:7} {outcome}")
    if not names:
        faults[_SUCCEEDED] = check_floor(outcomes)
    for correction in CORRECTIONS:
        if count := remove_corrected(faults, correction):
            print(f"{count:7} corrected: {correction.difference}. {correction.reason}")
        elif not names:
            faults[correction.difference] = ["no command differs in this way; remove it from CORRECTIONS"]
    return faults


def _read_pages(release: Release, manual: Path, names: list[str]) -> list[Page]:
    """Return the chosen pages that have commands, after a first one that makes their tiny runs."""
    unpack(ROOT, release, manual, ("README.md", "docs", "zensical.toml"))
    pages = [page for page in map(read_page, [manual / "README.md", *list_guide(manual)]) if page.commands]
    known = [page.name for page in pages]
    for name in names:
        if name not in known:
            raise CheckError(f"--pages: expected some of {' '.join(known)}, got {name}")
    chosen = [page for page in pages if page.name in (names or known)]
    return [plan_tiny_runs(chosen), *chosen]


def _link_programs(folder: Path) -> None:
    folder.mkdir()
    for name in _PROGRAMS:
        if path := shutil.which(name):
            (folder / name).symlink_to(path)


def _replay(checkout: Path, folder: Path, hub_url: str, side: str) -> Results:
    """Run the pages with a checkout, without the user's settings; the folder ``side`` gets what is left."""
    usual = build_environment(checkout, folder)
    variables = {name: value for name, value in usual.items() if name.startswith(_KEPT_VARIABLES)}
    variables |= {
        "PATH": f"{ROOT / 'tests/fake_slurm/bin'}:{folder / 'bin'}",
        "HOME": str(folder / "home"),
        "PYTHONUTF8": "1",
        "FAKE_SLURM_STATE": str(folder / "cluster"),
        "FAKE_SLURM_PYTHON": sys.executable,
        "HF_ENDPOINT": hub_url,
        "HF_HUB_DISABLE_XET": "1",
        "PIP_NO_INDEX": "1",
        # The mock forwards nothing, so child processes cannot download either.
        "http_proxy": hub_url,
        "https_proxy": hub_url,
        "no_proxy": "127.0.0.1",
    }
    for name in ("home", "cluster", side):
        (folder / name).mkdir()
    results: Results = call_side(checkout, folder, "manual.replay", "replay", variables)
    for name in ("home", "cluster", "prepared", "replay.json", "replay.log"):
        (folder / name).rename(folder / side / name)
    return results


def compare_pages(
    pages: list[Page], released: Results, current: Results
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the faults of each command that has run, and the outcome of every line."""
    faults = {}
    outcomes = {}
    for page in pages:
        for number, command in enumerate(page.commands, start=1):
            key = f"{page.name}:{number}"
            line = f"{key} {command.written}"
            if command.skip_reason:
                outcomes[line] = f"skipped: {command.skip_reason}"
                continue
            faults[line] = compare_results(released[key], current[key])
            num_failed = sum(side[key]["code"] != 0 for side in (released, current))
            outcomes[line] = (_SUCCEEDED, "failed on one side", "failed on both sides")[num_failed]
    return faults, outcomes


def check_floor(outcomes: dict[str, str]) -> list[str]:
    """Return a fault if too few of tokenmill's commands have succeeded."""
    counts = Counter(outcomes.values())
    share = counts[_SUCCEEDED] / (len(outcomes) - counts[f"skipped: {OTHER_PROGRAM}"])
    if share < MIN_SUCCEEDED_SHARE:
        return [f"expected at least {MIN_SUCCEEDED_SHARE:.0%} of tokenmill's commands, got {share:.0%}"]
    return []


def compare_results(released: dict[str, Any], current: dict[str, Any]) -> list[str]:
    """Return how a command's result breaks the release's; the keys within a lost key are not listed."""
    if released["code"] != current["code"]:
        return [f"the exit code was {released['code']} and is {current['code']}"]
    lost = read_keys(released["stdout"]) - read_keys(current["stdout"])
    return [f"{'.'.join(path)} is lost" for path in sorted(lost) if path[:-1] not in lost]


def remove_corrected(faults: dict[str, list[str]], correction: Correction) -> int:
    """Remove the faults that a correction explains, and return their number."""
    lines = [line for line in faults if re.search(correction.command, line)]
    corrected = [line for line in lines if correction.difference in faults[line]]
    for line in corrected:
        faults[line].remove(correction.difference)
    return len(corrected)


def read_keys(output: str) -> set[tuple[str, ...]]:
    """Return the path of every key in a JSON document or in JSON lines; none if the output is neither."""
    for documents in ([output], output.splitlines()):
        try:
            return {path for text in documents for path in _list_keys(json.loads(text))}
        except json.JSONDecodeError:
            continue
    return set()


def _list_keys(value: Any) -> set[tuple[str, ...]]:
    """The items of a list share the key ``[]``, since their number and order may change."""
    if isinstance(value, dict):
        children = [(_JOB_HASH.sub("HASH", key), child) for key, child in value.items()]
        if isinstance(value.get("metric"), str):  # like a key, it says what the numbers beside it are
            children.append((f"metric={value['metric']}", None))
    elif isinstance(value, list):
        children = [("[]", child) for child in value if isinstance(child, dict | list)]
    else:
        return set()
    return {(key, *path) for key, child in children for path in [(), *_list_keys(child)]}
