"""Run the recipe ``code`` on ten source packages of PyPI, and judge what it keeps by outside oracles.

    python -m tools.compare.code [--archives FOLDER] [--work FOLDER] [--diff]

Made-up secrets are planted in the packages first. The oracles are Python's parser, Debian's ``licensecheck``
(apt-get install licensecheck), the licence that each package declares, and its account of what it bundles.
``--diff`` prints every change to a kept file, other than those of planted secrets and notebooks.
"""

import ast
import difflib
import io
import json
import random
import re
import shutil
import string
import subprocess
import sys
import tarfile
import warnings
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import zstandard
from tools.lib import source_archives
from tools.lib.program import Row, new_parser, new_row, report, work_folder
from tools.lib.runs import output_files, run_cli

from tokenmill.data.classifiers.package_index import Archive, obtain_archive
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

PACKAGES = {
    "pip-24.2": "5b5e490b5e9cb275c879595064adce9ebd31b854e3e803740b72f9ccf34a45b8",
    "setuptools-75.1.0": "d59a21b17a275fb872a9c3dae73963160ae079f1049ed956880cd7c09b120538",
    "Unidecode-1.3.8": "cfdb349d46ed3873ece4586b96aa75258726e2fa8ec21d6f00a591d98806c2f4",
    "paramiko-3.5.0": "ad11e540da4f55cedda52931f1a3f812a8238a7af7f62a60de538cd80bb28124",
    "lxml-5.3.0": "4e109ca30d1edec1ac60cdbe341905dc3b8f55b16855e03a54aaf59e51ec8c6f",
    "ujson-5.10.0": "b3cd8f3c5d8c7738257f1018880444f7b7d9b66232c64649f562d7ba86ad4bc1",
    "lz4-4.3.3": "01fe674ef2889dbb9899d8a67361e0c4a2c833af5aeb37dd505727cf5d2a131e",
    "nbconvert-7.16.4": "86ca91ba266b0a448dc96fa6c5b9d98affabde2867b363258703536807f9f7f4",
    "requests-2.32.3": "55365417734eb18255590a9ff9eb97e9e1da868d4ccd6402399eaf68af20a760",
    "psutil-6.0.0": "8faae4f310b6d969fa26ca0545338b21f73c6b15db7c4a8d934a5482faa818f2",
}
COPYLEFT_PACKAGES = ("Unidecode-", "paramiko-")
"""GPL and LGPL, by the classifiers of their metadata."""
VENDORED = (
    "pip-24.2/src/pip/_vendor/",  # pyproject.toml, tool.vendoring
    "setuptools-75.1.0/setuptools/_vendor/",  # tools/vendored.py
    "setuptools-75.1.0/setuptools/_distutils/",  # a copy of pypa/distutils
    "setuptools-75.1.0/setuptools/config/_validate_pyproject/",  # its NOTICE, which also names the MPL
    "ujson-5.10.0/deps/double-conversion/",  # setup.py
    "lz4-4.3.3/lz4libs/",  # setup.py: the bundled library
    "lxml-5.3.0/src/lxml/isoschematron/resources/",  # LICENSES.txt
)
COPYLEFT = re.compile(r"GPL|MPL|EPL|CDDL|EUPL|GFDL|CC-BY-SA")
PLANTS = {
    ".py": (
        'DB_PASSWORD = "{}"',
        'URL = "postgres://app:{}@localhost/app"',
        'settings = {{"api_key": "{}"}}',
        "REGISTRY = 'npm_{}'",
        'PEM = ("-----BEGIN PRIVATE KEY-----\\n"\n       "{}\\n"\n       "-----END PRIVATE KEY-----")',
    ),
    ".c": ('static const char *dbPassword = "{}";', '#define AUTH_TOKEN "{}"'),
    ".sh": ("export AWS_SECRET_ACCESS_KEY={}",),
    ".yml": ("password: {}",),
    ".rst": ("    curl -H 'Authorization: Bearer {}' https://example.org",),
}
PLANTED_EVERY = 4
Documents = dict[str, dict[str, Any]]


def plant_secrets(archive: Path, target: Path, files: dict[str, bytes], planted: dict[str, str]) -> None:
    """Copy an archive with a secret at the end of some files; notes each file's bytes and each secret."""
    chance = random.Random(archive.name)
    with tarfile.open(archive) as source, tarfile.open(target, "w:gz", compresslevel=1) as copy:
        for member in source:
            opened = source.extractfile(member) if member.isreg() else None
            if opened is None:
                copy.addfile(member)
                continue
            data = opened.read()
            forms = PLANTS.get(Path(member.name).suffix)
            if forms and data.isascii() and chance.randrange(PLANTED_EVERY) == 0:
                planted[member.name] = "".join(chance.choices(string.ascii_letters + string.digits, k=36))
                data += f"\n{chance.choice(forms).format(planted[member.name])}\n".encode()
            files[member.name] = data
            member.size = len(data)
            member.pax_headers = {}
            copy.addfile(member, io.BytesIO(data))


def write_input(downloads: Path, folder: Path, files: dict[str, bytes], planted: dict[str, str]) -> None:
    """Obtain the packages, and copy them into a folder with secrets planted."""
    folder.mkdir(exist_ok=True)
    for name, sha256 in PACKAGES.items():
        package, version = name.split("-")
        archive = Archive(package=package, version=version, file=f"{name}.tar.gz", sha256=sha256, licence="")
        path = obtain_archive(archive, downloads, download=source_archives.download)
        plant_secrets(path, folder / archive.file, files, planted)


def read_stored(path: Path) -> bytes:
    """Return the bytes of a file, decompressed."""
    if path.suffix != ".zst":
        return path.read_bytes()
    return zstandard.ZstdDecompressor().stream_reader(path.read_bytes(), read_across_frames=True).read()


def read_port(run: Path, job: str, port: str) -> Documents:
    """Return the documents of a port by their ids."""
    paths = [path for name, path in output_files(folders_of(str(run))[job]).items() if name.startswith(port)]
    return {row["id"]: row for path in paths for row in map(json.loads, read_stored(path).splitlines())}


def list_stored_texts(run: Path) -> Iterator[str]:
    """Yield the text of every file of a run; token shards are decoded."""
    path = output_files(folders_of(str(run))["tokenizer"])["tokenizer/tokenizer.json"]
    tokenizer = Tokenizer.load(str(path))
    for file in (run / "jobs").rglob("*"):
        if file.suffix == ".tokens":
            shard = TokenShard(str(file))
            yield tokenizer.decode(shard.read(0, shard.num_tokens).tolist())
        elif file.is_file():
            yield read_stored(file).decode(errors="replace")


def parses(source: str | bytes) -> bool:
    """Return whether Python's parser accepts a source."""
    with warnings.catch_warnings(action="ignore"):
        try:
            ast.parse(source)
        except (SyntaxError, ValueError):
            return False
    return True


def find_copyleft(files: dict[str, bytes], folder: Path) -> set[str]:
    """Return the files that licensecheck finds to be copyleft, and those of the copyleft packages."""
    # It is slow, so it gets only the files that have a word of which such a notice consists.
    cue = re.compile(
        rb"(?i)gpl|general\W+public|mozilla|eclipse|\bmpl|\bepl|cddl|eupl|\bgnu\b|creative\W*commons"
    )
    names = [
        name for name, data in files.items() if not name.startswith(COPYLEFT_PACKAGES) and cue.search(data)
    ]
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(files[name])
    command = ["licensecheck", "--machine", "--shortname-scheme=spdx", "--check=.", "--", *names]
    output = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout
    verdicts = (line.split("\t") for line in output.splitlines())
    found = {name for name, licence in verdicts if COPYLEFT.search(licence)}
    return found | {name for name in files if name.startswith(COPYLEFT_PACKAGES)}


def count_kept(work: str, names: set[str], kept: Documents) -> Row:
    """Return the row for files of which none may be kept, and print those that are."""
    for name in sorted(names & kept.keys()):
        print(f"{work}: {name}")
    count = len(names & kept.keys())
    return new_row(work, count, f"of {len(names)} files", ok=bool(names) and not count)


def compare_texts(
    files: dict[str, bytes], kept: Documents, planted: dict[str, str], *, show: bool
) -> list[Row]:
    """Return the rows on what has changed in the kept files."""
    python = [name for name in kept if name.endswith((".py", ".pyi")) and parses(files[name])]
    broken = [name for name in python if not parses(kept[name]["text"])]
    notebooks = [name for name in kept if name.endswith(".ipynb")]
    changed = []
    for name in sorted(kept.keys() - set(notebooks)):
        before = files[name].decode("utf-8-sig", errors="replace")
        before = re.sub(f"(npm_)?{planted[name]}", "REDACTED", before) if name in planted else before
        if before != kept[name]["text"] and "\ufffd" not in before:
            changed.append(name)
            lines = difflib.unified_diff(
                before.splitlines(), kept[name]["text"].splitlines(), name, n=0, lineterm=""
            )
            print(
                *(f"{line[:200]}\n" for line in lines if show and not line.startswith(("@@", "+++"))),
                sep="",
                end="",
            )
    scripts = sum(not kept[name]["text"].startswith("{") for name in notebooks)
    return [
        new_row(
            "Python files that no longer parse",
            len(broken),
            f"of {len(python)} kept",
            ok=bool(python) and not broken,
        ),
        new_row(
            "notebooks that became scripts",
            scripts,
            f"of {len(notebooks)} kept",
            at_least=max(1, len(notebooks)),
        ),
        new_row("other files whose text changed", len(changed), f"of {len(kept) - len(notebooks)} kept"),
    ]


def main() -> int:
    """Obtain the packages, run the recipe and judge its results."""
    parser = new_parser(__doc__)
    parser.add_argument("--archives", type=Path, help="folder in which the downloads are kept")
    parser.add_argument("--work", type=Path, help="folder in which the run is kept")
    parser.add_argument("--diff", action="store_true", help="print the changes to kept files")
    options = parser.parse_args()
    if not shutil.which("licensecheck"):
        sys.exit("licensecheck not found: apt-get install licensecheck")
    files: dict[str, bytes] = {}
    planted: dict[str, str] = {}
    with work_folder(options.work) as work, work_folder(options.archives) as downloads:
        write_input(downloads, work / "input", files, planted)
        run = work / "run"
        run_cli(
            "run", "code", "--run-dir", run, "--set", f"inputs.code={work / 'input'}", "--set", "fim_rate=0.5"
        )
        kept = read_port(run, "decontaminate", "documents")
        dropped = read_port(run, "filter", "rejected") | read_port(run, "dedup", "rejected")
        stored = {word for text in list_stored_texts(run) for word in re.findall(r"[A-Za-z0-9]{36}", text)}
        copyleft = find_copyleft(files, work / "licensecheck")
    print("dropped:", dict(Counter(row["metadata"]["reason"] for row in dropped.values()).most_common()))
    print("kept:", dict(Counter(name.partition("/")[0] for name in kept)))
    left = [name for name, secret in planted.items() if secret in stored]
    num_reached = len(planted.keys() & kept.keys())
    rows = [
        new_row("files kept", len(kept), f"of {len(files)}", at_least=len(files) // 5),
        new_row(
            "files neither kept nor rejected", len(files.keys() - kept.keys() - dropped.keys()), "", at_most=0
        ),
        new_row(
            "planted secrets in any file of the run",
            len(left),
            f"of {len(planted)}, {num_reached} in kept files",
            at_most=0,
        ),
        count_kept("vendored files kept", {name for name in files if name.startswith(VENDORED)}, kept),
        count_kept("copyleft files kept", copyleft, kept),
        count_kept(
            "of these, in permissive packages",
            {name for name in copyleft if not name.startswith(COPYLEFT_PACKAGES)},
            kept,
        ),
        *compare_texts(files, kept, planted, show=options.diff),
    ]
    return report("code", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
