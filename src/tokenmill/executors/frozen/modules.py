"""Find the user's modules that a job needs, by parsing their source instead of importing them.

Code snapshots and the checks for changed code use ``UserModules``. The search follows this chain:

    entry and dotted names in the config ─▶ modules that are not installed ─▶ every import in their source
    ─▶ small data files next to them, whose names appear in string literals

A snapshot also includes the sibling modules in those packages, which may be imported by computed names. A
sibling that only its owner can read, next to a module that others can read, may hold keys and is left out.
"""

import ast
import contextlib
import functools
import glob
import importlib.util
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from typing import Any

from tokenmill.base.code_digests import MAIN, main_digest
from tokenmill.base.imports import list_imports, parse_nodes
from tokenmill.base.system import KERNEL_FOLDERS
from tokenmill.config.allowed_code import is_among
from tokenmill.executors.frozen.archives import MAX_DATA_BYTES, SourceFile, is_private, read_source
from tokenmill.executors.frozen.read_paths import list_read_paths
from tokenmill.executors.frozen.scripts import find_main_modules
from tokenmill.run_folder.graph import select_identifying_options
from tokenmill.run_folder.jobs.job import Job
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS

MAX_PACKAGE_FILES = 2000
MAX_PACKAGE_BYTES = 32 << 20
"""Size limits of a top-level package. A larger package is not frozen, since every node keeps a copy."""
_DOTTED = re.compile(r"[^\W\d]\w*([.:][^\W\d]\w*)+")
"""Matches a dotted name such as ``package.module.name`` or ``package.module:name``."""
_FILE_NAME = re.compile(r"[\w.-][\w ./-]{0,200}")
_READS_FILES = re.compile(rb"__file__|__path__|importlib|pkgutil")
"""Matches source that may read files next to itself."""
_SYSTEM_FOLDERS = (*KERNEL_FOLDERS, "/etc/")
"""The folders whose files describe the machine, and so differ from node to node."""
_COMPUTES_IMPORTS = re.compile(rb"import_module|__import__|pkgutil|import \*")
"""Matches source that may import modules whose names are not in an import statement."""
_INSTALLED = re.compile(r"/(site|dist)-packages/")
_PYTHON_TESTS = os.path.join(os.path.dirname(ast.__file__), "test", "")
"""Folder of Python's ``test`` package, which a string such as "test.csv" would otherwise pull in.

``sys.stdlib_module_names`` omits that package.
"""
_loaded: dict[str, tuple[object, str]] = {}
"""For each loaded module, its spec and the digest that its file had when ``find_stale`` first saw it."""


class UserModules:
    """Finds and reads the user's modules, reading every file only once.

    Args:
        first_folders: folders that precede this process's own path, such as a site's ``PYTHONPATH``.

    Attributes:
        places: the file or folder of each top-level module or package found so far, by name.
        skipped: the reason why a top-level module or package cannot be frozen, by name.
    """

    def __init__(self, first_folders: Sequence[str] = ()) -> None:
        self._path = [os.path.abspath(folder) for folder in (*first_folders, *sys.path)]
        self._located: dict[str, list[str]] = {}
        """The candidate files or folders of each top-level name."""
        self._files: dict[str, SourceFile] = {}
        self._needs: dict[str, tuple[list[str], list[str]]] = {}
        """The results of ``_needs_of``, by path."""
        self._uncopied_files: dict[str, list[str]] = {}
        """The data files that a module names but that are not copied, by the module's path."""
        self.places: dict[str, str] = {}
        self.skipped: dict[str, str] = {}

    @property
    def search_path(self) -> Sequence[str]:
        """The folders in which modules are searched."""
        return self._path

    def digests(self, job: Job, jobs: Sequence[Job] = ()) -> dict[str, str]:
        """Return the digest of each file that a job imports or names, by its path below ``PYTHONPATH``.

        Objects that the job names in ``__main__`` are listed by their dotted names. ``jobs`` are the jobs
        whose models this job may load. For a script job, only the imports are covered. ``script_code`` covers
        its whole project.
        """
        if job.kind.role == "script":
            files = self.script_files(job, with_siblings=False)
            return {os.path.relpath(path, job.config["working_dir"]): files[path].digest for path in files}
        job = with_identifying_options(job)
        jobs_by_name = {other.name: other for other in jobs}
        names = [*list_code_names(job), *_list_model_code_names(job, jobs_by_name)]
        reached = self._follow(names, with_siblings=False)
        return _main_digests(names) | {
            self._locate_below_path(path, top): self._files[path].digest for path, top in reached.items()
        }

    def find_unfrozen(self, job: Job) -> tuple[set[str], list[str]]:
        """Find what a job's code needs but no snapshot holds.

        Returns:
            The top-level names that may be installed packages, and the data files that are not copied.
        """
        names = list_code_names(job)
        sources = [path for path in self._follow(names, with_siblings=False) if path in self._needs]
        imports = [name for path in sources for name in self._needs[path][0]]
        tops = {name.partition(".")[0] for name in (*names, *imports)}
        uncopied_files = [file for path in sources for file in self._uncopied_files[path]]
        return tops - {"tokenmill", *self.places, *sys.stdlib_module_names}, uncopied_files

    def script_files(self, job: Job, *, with_siblings: bool = True) -> dict[str, SourceFile]:
        """Return the Python files that the command of a script job runs or imports, by their paths."""
        return self.command_files(
            job.config["command"], job.config["working_dir"], with_siblings=with_siblings
        )

    def command_files(
        self, command: Sequence[str], working_dir: str, *, with_siblings: bool
    ) -> dict[str, SourceFile]:
        """Return the Python files that a command runs or imports, by their paths.

        Each script has its own search path, so two scripts may import different modules of the same name.
        """
        files = {}
        for folder, name in find_main_modules(command, working_dir):
            modules = UserModules([folder, *self._path, working_dir])
            names = [name]  # a module that is run with -m
            script_path = os.path.join(folder, name)
            if name.endswith(".py") and modules._read(script_path, name):  # a script file: follow its imports
                files[script_path] = modules._files[script_path]
                names, _ = modules._needs_of(script_path, "")
            for path, top in modules._follow(names, with_siblings=with_siblings).items():
                if path.endswith(".py") and top not in modules.skipped:
                    files[path] = modules._files[path]
            self.skipped |= modules.skipped
        return files

    def find_named_modules(self, names: Iterable[str], folders: Sequence[str]) -> dict[str, SourceFile]:
        """Return the Python files that some dotted names refer to, and their imports, by path.

        Args:
            names: dotted names. Other strings that contain a dot are ignored.
            folders: folders to search before the usual search path.
        """
        modules = UserModules([*folders, *self._path])
        reached = modules._follow(names, with_siblings=False)
        return {
            path: modules._files[path]
            for path, top in reached.items()
            if path.endswith(".py") and top not in modules.skipped and not path.startswith(_PYTHON_TESTS)
        }

    def locate_folders(self, names: Iterable[str]) -> list[str]:
        """Return the folders of the user's packages and top-level modules that some dotted names lead to."""
        finder = UserModules(self._path)  # a separate finder keeps these modules out of self.places
        finder._located = self._located
        tops = {name.partition(".")[0] for name in names if finder._resolve(name)}
        places = [place for top in sorted(tops) for place in self._located[top]]
        return [place if os.path.isdir(place) else os.path.dirname(place) for place in places]

    def find_stale(self, jobs: Sequence[Job]) -> list[str]:
        """Return the jobs' loaded modules whose files have changed since an earlier call saw them."""
        reached = self._follow([name for job in jobs for name in list_code_names(job)], with_siblings=False)
        tops = set(reached.values())
        stale = []
        for name in [name for name in list(sys.modules) if name.partition(".")[0] in tops]:
            spec = getattr(sys.modules[name], "__spec__", None)
            if spec is None or spec.origin not in reached:
                continue
            digest = self._files[spec.origin].digest
            if name not in _loaded or _loaded[name][0] is not spec:  # a reload makes a new spec
                _loaded[name] = (spec, digest)
            elif _loaded[name][1] != digest:
                stale.append(name)
        return stale

    def files(self, jobs: Iterable[Job]) -> dict[str, SourceFile]:
        """Return the files that a snapshot of the jobs must contain, by their absolute paths."""
        names = [name for job in jobs for name in (*list_code_names(job), *job.allow_modules)]
        reached = self._follow(names, with_siblings=True)
        return {path: self._files[path] for path, top in reached.items() if top not in self.skipped}

    def collect_sources(self, jobs: Iterable[Job]) -> dict[str, SourceFile]:
        """Return the files needed to repeat the jobs later, by their paths below ``PYTHONPATH``.

        Every run stores these files, so sibling modules are included only if the code may import by computed
        names.
        """
        names = [name for job in jobs for name in (*list_code_names(job), *job.allow_modules)]
        reached = self._follow(names, with_siblings=False)
        if any(_COMPUTES_IMPORTS.search(self._files[path].data) for path in reached):
            reached = self._follow(names, with_siblings=True)
        for path, top in reached.items():
            if os.path.isdir(self.places[top]) and glob.glob("*.so", root_dir=os.path.dirname(path)):
                self.skipped.setdefault(top, "it has compiled code")
        return {
            self._locate_below_path(path, top): self._files[path]
            for path, top in reached.items()
            if top not in self.skipped
        }

    def list_data_files(self) -> list[str]:
        """Return the paths of the small data files that the modules found so far refer to."""
        return sorted(path for path in self._files if not path.endswith(".py"))

    def _locate_below_path(self, path: str, top: str) -> str:
        """Return a file's path relative to the folder that holds its top-level module ``top``."""
        return os.path.relpath(path, os.path.dirname(self.places[top]))

    def _follow(self, names: Iterable[str], *, with_siblings: bool) -> dict[str, str]:
        """Follow dotted names through all imports, and return each file reached with its top-level name.

        ``with_siblings`` also follows the other modules in each package that is reached.
        """
        reached: dict[str, str] = {}
        file_sizes_by_top: dict[str, list[int]] = {}
        seen: set[str] = set()  # dotted names, and "package.*" once a package's siblings are queued
        pending = list(names)
        while pending:
            name = pending.pop()
            top = name.partition(".")[0]
            if name in seen or (with_siblings and top in self.skipped):
                continue
            seen.add(name)

            # Read each source file that importing the name runs, and the data files that it names.
            for path, package in self._resolve(name):
                if path in reached or not self._read(path, top):
                    continue
                imports, data_files = self._needs_of(path, package)
                found = [path, *(data_file for data_file in data_files if self._read(data_file, top))]
                reached |= dict.fromkeys(found, top)
                file_sizes_by_top.setdefault(top, []).extend(len(self._files[file].data) for file in found)
                pending += imports
                if with_siblings and package and f"{package}.*" not in seen:
                    seen.add(f"{package}.*")
                    pending += self._siblings(self._files[path], package)

            file_sizes = file_sizes_by_top.get(top, [])
            if len(file_sizes) > MAX_PACKAGE_FILES or sum(file_sizes) > MAX_PACKAGE_BYTES:
                self.skipped[top] = (
                    f"it has over {MAX_PACKAGE_FILES:,} files or {MAX_PACKAGE_BYTES >> 20} MiB"
                )
        return reached

    def _read(self, path: str, top: str) -> bool:
        """Read a file into the cache, and return whether that worked. If not, mark ``top`` as skipped."""
        try:
            self._files[path] = self._files.get(path) or read_source(path)
        except OSError as error:
            self.skipped[top] = str(error)
        return path in self._files

    def _resolve(self, name: str) -> list[tuple[str, str]]:
        """Return the source files that importing a dotted name runs, each with the name of its package."""
        top, *parts = name.split(".")
        if top not in self._located:
            self._located[top] = _locate(top, self._path)
        # Once a name has been found in one of its candidate folders, only that folder is searched.
        candidates = [self.places[top]] if top in self.places else self._located[top]
        for place in candidates:
            if files := _files_along(place, top, parts):
                self.places[top] = place
                return files
        return []

    def _siblings(self, module: SourceFile, package: str) -> list[str]:
        """Return the names of the modules and packages next to a module. Other folders may hold data."""
        if module.path.startswith(_PYTHON_TESTS):
            return []
        folder = os.path.dirname(module.path)
        names = []
        for path in glob.glob(os.path.join(glob.escape(folder), "*")):
            stem = os.path.basename(path).removesuffix(".py")
            if path.endswith(tuple(EXTENSION_SUFFIXES)):  # it may load libraries by their relative paths
                self.skipped[package.partition(".")[0]] = f"it has compiled code, {path}"
            source = path if path.endswith(".py") else f"{path}/__init__.py"
            if not stem.isidentifier() or not os.path.isfile(source):
                continue
            # Leave out a private sibling, unless the module is private too. With umask 077 every file is
            # private, and so is their archive.
            if is_private(module.status) or not is_private(os.stat(source)):
                names.append(f"{package}.{stem}")
        return names

    def _needs_of(self, path: str, package: str) -> tuple[list[str], list[str]]:
        """Return the dotted names that a source may import, and the small files that it names."""
        if path not in self._needs:
            source = self._files[path].data
            imports, literals = _names_in(source, package)
            named_files = _named_files(self._files[path], literals) if _READS_FILES.search(source) else []
            data_files = [file for file in named_files if os.path.getsize(file) <= MAX_DATA_BYTES]
            # A path that is relative to the working directory is read in place, so its file needs no copy.
            watched_files = {*named_files, *_list_read_files(self._files[path])}
            self._uncopied_files[path] = sorted(watched_files.difference(data_files))
            self._needs[path] = ([*imports, *_dotted_names(sorted(literals))], data_files)
        return self._needs[path]


def with_identifying_options(job: Job) -> Job:
    """Return the job with only the options that identify it.

    Code that other options name is frozen too, but editing it must not repeat the job.
    """
    return replace(job, config=select_identifying_options(job.entry, job.config))


def list_code_names(job: Job) -> list[str]:
    """Return a job's entry and every dotted name in its config, any of which may refer to code.

    Entries do not declare which of their options name code.
    """
    if job.kind.role == "script":  # its code runs in another process: see ``script_files``
        return [job.entry]
    return [job.entry, *_dotted_names(job.config)]


def _list_model_code_names(job: Job, jobs: Mapping[str, Job]) -> list[str]:
    """Return the names in ``allow_modules`` that the models which a job loads may need.

    Every job has the permission to import those modules, but few jobs use it.
    """
    if not job.allow_modules:
        return []
    names: list[str] = []
    for key, reference in job.inputs.items():
        parent_name, _, port = reference.partition(".")
        if key not in MODEL_INPUTS and port != "checkpoint":
            continue
        parent = jobs.get(parent_name)
        if parent is None or not parent.kind.is_built_in:  # no config says which layers the model has
            return list(job.allow_modules)
        names += [name for name in _dotted_names(parent.config) if is_among(name, job.allow_modules)]
        names += _list_model_code_names(parent, jobs)
    return names


def _main_digests(names: Iterable[str]) -> dict[str, str]:
    """Return the digest of each class or function that the calling script or notebook defines."""
    main_variables = vars(sys.modules[MAIN])
    variable_by_name = {name: name.split(".")[1] for name in names if name.startswith(f"{MAIN}.")}
    return {
        name: main_digest(main_variables[variable])
        for name, variable in variable_by_name.items()
        if variable in main_variables
    }


def _dotted_names(value: Any) -> Iterator[str]:
    """Yield every string in a nested config value that may be the dotted name of some code."""
    if isinstance(value, str):
        if _DOTTED.fullmatch(value) and not os.path.exists(value):  # else it is a file, such as train.jsonl
            yield value.replace(":", ".")
    elif isinstance(value, Mapping | list | tuple):
        if isinstance(value, Mapping) and value.get("kind") == "verifiers":
            yield from _plugin_names(value)
        items = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from _dotted_names(item)


def _plugin_names(value: Any) -> Iterator[str]:
    """Yield a dotted name in each module that verifiers imports for an id such as ``me/my-tasks@1.0``."""
    pairs = value.items() if isinstance(value, Mapping) else enumerate(value)
    for key, item in pairs:
        if key in ("taskset", "id") and isinstance(item, str):
            module = item.rpartition("/")[2].partition("@")[0].replace("-", "_").lower()
            if module.isidentifier():
                yield f"{module}.__all__"
        elif isinstance(item, Mapping | list | tuple):
            yield from _plugin_names(item)


def _locate(top: str, path: Sequence[str]) -> list[str]:
    """Return the file or folders of a top-level module, or an empty list if installed or unknown."""
    if top in sys.stdlib_module_names or top in ("tokenmill", MAIN, ""):
        return []
    spec = PathFinder.find_spec(top, list(path))
    if spec is None or spec.origin is None:  # some editable installs have a finder of their own
        with contextlib.suppress(ImportError, ValueError):
            fallback_spec = importlib.util.find_spec(top)
            if fallback_spec and (fallback_spec.has_location or spec is None):
                spec = fallback_spec
    if spec is None:
        return []

    places = list(spec.submodule_search_locations or [spec.origin or ""])
    loaded_path = getattr(spec.loader, "path", spec.origin)
    if loaded_path != spec.origin:  # this process runs a frozen copy, and the original may have changed
        places = [os.path.dirname(str(loaded_path)) if spec.submodule_search_locations else str(loaded_path)]
    return [os.path.abspath(place) for place in places if os.path.exists(place) and not _is_installed(place)]


def _is_installed(place: str) -> bool:
    """Return whether a module was installed by a package installer, including ``pip install --target``."""
    if _INSTALLED.search(place):
        return True
    # An installer lists each file that it has installed in a RECORD file, in the same folder.
    folder, name = os.path.split(place)
    record_line = re.compile(rb"^" + re.escape(os.fsencode(name)) + rb"[/,]", re.MULTILINE)
    records = glob.glob(os.path.join(glob.escape(folder), "*.dist-info", "RECORD"))
    return any(record_line.search(read_source(record).data) for record in records)


def _files_along(place: str, top: str, parts: Sequence[str]) -> list[tuple[str, str]]:
    """Return each ``__init__.py`` on the way to a dotted name, and its module, with their packages."""
    if not os.path.isdir(place):
        return [(place, "")] if place.endswith(".py") else []
    files = []
    package = top
    for part in [*parts, ""]:  # the extra round checks the last folder for an ``__init__.py``
        if os.path.isfile(f"{place}/__init__.py"):
            files.append((f"{place}/__init__.py", package))
        place = f"{place}/{part}"
        if part and os.path.isfile(f"{place}.py") and not os.path.isfile(f"{place}/__init__.py"):
            return [*files, (f"{place}.py", package)]
        package = f"{package}.{part}"
    return files


@functools.lru_cache(maxsize=256)  # a plan follows the same modules for every job
def _names_in(source: bytes, package: str) -> tuple[tuple[str, ...], frozenset[str]]:
    """Return the dotted names that a source imports, and its string literals."""
    nodes = parse_nodes(source)
    texts = frozenset(
        node.value for node in nodes if isinstance(node, ast.Constant) and type(node.value) is str
    )
    imports = [name for node in nodes for name in list_imports(node, package)]
    return tuple(imports), texts


def _named_files(module: SourceFile, texts: Iterable[str]) -> list[str]:
    """Return the files under a module's folder whose path is one string literal, or two joined."""
    folder = os.path.dirname(module.path)
    names = [text for text in texts if _FILE_NAME.fullmatch(text) and ".." not in text]
    folders = [folder, *filter(os.path.isdir, (os.path.join(folder, name) for name in names))]
    paths = {os.path.normpath(os.path.join(base, name)) for base in folders for name in names if "." in name}
    return sorted(path for path in paths if os.path.isfile(path) and not _may_be_secret(path, module))


def _list_read_files(module: SourceFile) -> list[str]:
    """Return the data files that a module reads by an absolute path, or relative to the working directory."""
    texts = filter(os.path.isfile, map(os.path.expanduser, list_read_paths(module.data)))
    paths = (path for path in map(os.path.abspath, texts) if not path.startswith(_SYSTEM_FOLDERS))
    return [path for path in paths if not _may_be_secret(path, module)]


def _may_be_secret(path: str, module: SourceFile) -> bool:
    """Return whether a data file may hold keys, and so must stay out of a snapshot.

    Other users can read a snapshot, unless the module that names the file is private. It is never removed.
    """
    is_hidden = os.path.basename(path).startswith(".")
    return is_hidden or (is_private(os.stat(path)) and not is_private(module.status))
