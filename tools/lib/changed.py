"""The test files that a diff can affect, for ``tools/test --changed``. Standard library only.

A file depends on the modules that it imports or names as an entry. A test also depends on its conftest.py,
and on other files (recipes, programs, pages, golden files) whose name it has in a string. One link is cut:
the pipeline imports every filter, so a filter affects only the tests that name it or use the table of all.
"""

import re
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath

__all__ = ["GitError", "affected_tests", "changed_files"]

_IMPORT_ROOTS = ("src/", "tests/support/", "tests/fake_slurm/")
_AFFECT_ALL = {"pyproject.toml", "constraints.txt"}
_BLOCK_LIST = "src/tokenmill/data/builtin_blocks.py"
_FILTERS = "src/tokenmill/data/filters/"
_CLI = "src/tokenmill/cli/"
_IMPORT = re.compile(r"\n( *)(?:from ([\w.]+) import (\([^)]*\)|.*)|import ([\w.]+))")
_ENTRY = re.compile(r"""["' ](\w+(?:\.\w+)+)["',}\n]""")
_IMPORTED_BY_NAME = re.compile(r'"(tokenmill\.(?!cli")[\w.]+)"')
"""In the source; the command that a controller or a server starts is tested with them."""
_KIND = re.compile(r'kind"?(?:: |=)"?(\w+)')
_STRING = re.compile(r'"([^"\s]+)"')


class GitError(Exception):
    """Git cannot say what has changed."""


def _git(root: Path, *words: str) -> list[str]:
    done = subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode:
        raise GitError(f"git {' '.join(words)}: {done.stderr.strip() or 'no common commit'}")
    return [name for name in done.stdout.strip().split("\0") if name]


def changed_files(root: Path, base: str) -> list[str]:
    """Files that differ from where the checkout left ``base``: committed or not, new and deleted ones too."""
    [commit] = _git(root, "merge-base", base, "HEAD")
    tracked = _git(root, "diff", "-z", "--name-only", "--no-renames", commit)
    return sorted({*tracked, *_git(root, "ls-files", "-z", "--others", "--exclude-standard")})


def affected_tests(root: Path, changed: Iterable[str]) -> list[str]:
    """Test files that depend on any of the changed files, and such modules with a doctest."""
    changed = set(changed)
    names = _git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    texts = {name: (root / name).read_text(errors="replace") for name in names if (root / name).is_file()}
    users = _users({**dict.fromkeys(changed, ""), **texts})  # a deleted file still has its users
    reached, pending = set(changed), list(changed)
    while pending:
        new = users[pending.pop()] - reached
        reached |= new
        pending += new
    is_all = not _AFFECT_ALL.isdisjoint(changed)
    tests = [name for name in texts if _is_test(name) and (is_all or name in reached)]
    reached |= {f"{folder}/__init__.py" for name in changed for folder in PurePosixPath(name).parents}
    doctests = [name for name in reached & texts.keys() if _is_source(name) and ">>> " in texts[name]]
    return sorted([*tests, *doctests])


def _is_test(name: str) -> bool:
    if name == "tests/test_programs.py":  # its imports do not show what the programs depend on
        return False
    return re.fullmatch(r"tests/(.*/)?test_\w+\.py", name) is not None


def _is_source(name: str) -> bool:
    return name.startswith("src/") and name.endswith(".py")


def _users(texts: Mapping[str, str]) -> defaultdict[str, set[str]]:
    """File -> the files that depend on it directly."""
    modules = {_module_of(name): name for name in texts if name.endswith(".py")}
    by_word = defaultdict(list)
    for name in texts:
        for word in _words_for(name):
            by_word[word].append(name)
    users: defaultdict[str, set[str]] = defaultdict(set)
    for name, text in texts.items():
        if PurePosixPath(name).suffix not in ("", ".py", ".yaml", ".sh"):
            continue
        used = {modules[module] for module in _modules_in(name, text) if module in modules}
        if name.startswith("tests/") and not name.endswith("conftest.py"):
            used.update(file for word in _words_in(text) for file in by_word[word])
        if _is_test(name):
            used.update(f"{folder}/conftest.py" for folder in PurePosixPath(name).parents)
        for file in used:
            users[file].add(name)
    _add_indirect_users(users, texts)
    return users


def _add_indirect_users(users: defaultdict[str, set[str]], texts: Mapping[str, str]) -> None:
    """Commands are imported by their names, filters are chosen by their kinds, packages read their data."""
    kinds_of = {name: set(_KIND.findall(text)) for name, text in texts.items() if _is_test(name)}
    of_all = {name for name in kinds_of if "BLOCKS" in texts[name]}
    for name, text in texts.items():
        if name.startswith(_CLI):
            users[name].add(f"{_CLI}__init__.py")
        if name.startswith("src/") and not _is_source(name):
            users[name].add(str(PurePosixPath(name).with_name("__init__.py")))
        kinds = re.findall(r'^ +kind: .* = "(\w+)"', text, re.MULTILINE) if name.startswith(_FILTERS) else []
        if kinds:
            users[name].discard(_BLOCK_LIST)
            users[name].update(
                of_all, (test for test, named in kinds_of.items() if named.intersection(kinds))
            )


def _module_of(name: str) -> str:
    root = next((root for root in _IMPORT_ROOTS if name.startswith(root)), "")
    return name.removeprefix(root).removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _modules_in(name: str, text: str) -> Iterator[str]:
    """Dotted names that may be modules which a file uses, and their packages."""
    dotted = (_IMPORTED_BY_NAME if _is_source(name) else _ENTRY).findall(text)
    for indent, package, members, module in _IMPORT.findall(f"\n{text}"):
        # a fixture's own imports matter only to the tests that take it, and those import as much
        if not (indent and name.endswith("conftest.py")):
            dotted += [f"{package}.{word}" for word in re.findall(r"\w+", members)] or [module]
    for whole in set(dotted):
        parts = whole.split(".")
        yield from (".".join(parts[:end]) for end in range(1, len(parts) + 1))


def _words_for(name: str) -> set[str]:
    """Names that a string may give to a file that is not imported: its own, or that of its folder."""
    path = PurePosixPath(name)
    if name.startswith("src/") or _is_test(name) or path.name == "conftest.py":
        return set()
    if name.startswith("tools/") and path.suffix == ".py":  # a program is named as in bench/map
        return {path.name, name.removeprefix("tools/").removesuffix(".py").removesuffix("/__main__")}
    if path.suffix == ".py":
        return {path.name}
    if not path.suffix:
        return {f"{path.parent.name}/{path.name}"}
    if name.startswith("docs/"):  # tests read the manual as a whole, with all its folders
        return {path.name, path.parent.name, "docs"}
    return {path.name, path.parent.name, *([path.stem] if name.startswith("configs/") else [])}


def _words_in(text: str) -> Iterator[str]:
    """The last part, and the last two, of every string that may be a path."""
    for string in set(_STRING.findall(text)):
        parts = [part for part in string.split("/") if part and "*" not in part]
        yield from ("/".join(parts[-count:]) for count in (1, 2))
