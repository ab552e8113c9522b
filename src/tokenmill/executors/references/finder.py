"""Resolve and check a recipe's inputs while the recipe is loaded.

``InputFinder`` turns each input into absolute URLs, and verifies that there are files to read. A wrong path
thus stops the run before its first job is submitted.
"""

import contextlib
import dataclasses
import functools
import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import tokenmill
from tokenmill import storage
from tokenmill.config.values import Place
from tokenmill.errors import ConfigError, InputError, NetworkError
from tokenmill.executors.references.data_names import is_dataset_name, resolve_dataset
from tokenmill.executors.references.other_runs import FormatOption, find_result, refuse_mixed, result_named
from tokenmill.executors.references.shell_paths import expand_path
from tokenmill.run_folder.files.latest import pinned
from tokenmill.run_folder.files.paths import is_run, split_job_url
from tokenmill.run_folder.jobs.job import Result
from tokenmill.run_folder.jobs.option_files import JOB_OUTPUT_PREFIX
from tokenmill.run_folder.listing import samples
from tokenmill.run_folder.listing.crawl import SCHEME, is_paths_file
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import folders_of

HOME = (Path(tokenmill.__file__).parent / "configs").resolve().parent
"""The folder that holds ``configs`` and ``slurm``: the checkout, or the installed package.

In a checkout it is reached through symlinks.
"""
FETCH_RUN = ".fetch"
"""Run folder of ``tokenmill fetch``, within the folder that it fills."""
_input_home = ContextVar("input_home", default=HOME)


def check_files(value: Any, place: Place) -> None:
    """Check, recursively, that the local files named in a config's ``…_path`` fields exist.

    If a config has its own ``check_files`` method, that is called too.
    """
    if isinstance(value, Mapping):
        for key, item in value.items():
            check_files(item, place.at(key))
    if isinstance(value, list | tuple):
        for index, item in enumerate(value):
            check_files(item, place.at(index))
    if not dataclasses.is_dataclass(value) or isinstance(value, type):
        return
    for item in dataclasses.fields(value):
        field_value = getattr(value, item.name)
        is_path = (
            item.name.endswith("_path")
            and isinstance(field_value, str)
            and not field_value.startswith(JOB_OUTPUT_PREFIX)
        )
        if is_path and field_value and storage.is_local(field_value) and not storage.list_files(field_value):
            raise InputError(
                "no such file", where=str(place.at(item.name)), got=field_value, fix="check the path"
            )
        check_files(field_value, place.at(item.name))
    if (check := getattr(value, "check_files", None)) is not None:
        check(place)


def input_home() -> Path:
    """Return the installation in which shipped inputs, such as blocklists, are searched."""
    return _input_home.get()


@contextlib.contextmanager
def use_input_home(folder: Path) -> Iterator[None]:
    """Within the block, search for shipped inputs in another installation, if it still exists.

    When a run's frozen copy of the code is running, ``HOME`` is a temporary folder on one node, which no job
    may refer to.
    """
    token = _input_home.set(folder if os.path.isdir(folder / "configs") else HOME)
    try:
        yield
    finally:
        _input_home.reset(token)


def input_url(url: str) -> str:
    """Return the absolute URL of a recipe input.

    A relative path is looked up in the working directory first, and then in the installation.
    """
    in_working_dir = storage.absolute(url)
    if storage.is_local(url) and not Path(url).is_absolute() and not _has_files(in_working_dir):
        in_installation = str(input_home() / url)
        return in_installation if _has_files(in_installation) else in_working_dir
    return in_working_dir


def is_bare_name(text: str) -> bool:
    """Return whether a text is a single word and not an existing path, so that it must be a name."""
    return re.fullmatch(r"[\w-]+", text) is not None and not storage.exists(input_url(text))


def format_flag(name: str, value: str) -> str:
    """Return the flag of ``run`` that gives a recipe input a value.

    >>> format_flag("robots_txt", "my records")
    "--robots-txt 'my records'"
    """
    return f"--{name.replace('_', '-')} {shlex.quote(value)}"


def _has_files(url: str) -> bool:
    return storage.exists(url) if is_paths_file(url) else bool(list_input(url))


def _count_extensions(glob: str) -> str:
    """Describe the most common file extensions in a glob's folder, or return "" if it has no files."""
    folder, _, _ = glob.rpartition("/")
    files = storage.list_files(input_url(folder)) if folder and "*" not in folder else []
    endings = Counter(Path(file.url).suffix or "no ending" for file in files)
    return ", ".join(f"{count} {ending}" for ending, count in endings.most_common(6))


def _files_of_result(result: Result, where: str) -> str:
    """Return a glob of a result's committed files, so that options after ``#`` can select among them."""
    path = split_job_url(result.folder)
    link = storage.join(path.run_url, "latest", path.job, result.port)
    if not storage.is_local(link):
        raise InputError(
            "options after # cannot select part of a run's result in an object store",
            where=where,
            fix=f"after tokenmill gc, name its files: {result.folder}/data/{result.port}#first=N",
        )
    return f"{link}/**"


def _refuse_unfetched(url: str, where: str) -> None:
    """Raise InputError for a path in a folder that ``tokenmill fetch`` has not finished filling."""
    folders = (storage.local_path(url), *storage.local_path(url).parents) if storage.is_local(url) else ()
    for run in (str(folder / FETCH_RUN) for folder in folders):
        if is_run(run) and folders_of(run)["fetch"].manifest() is None:
            raise InputError(
                "`tokenmill fetch` has not finished downloading this folder",
                where=where,
                got=url,
                fix=f"tokenmill resume {shlex.quote(run)}",
            )


class InputFinder:
    """Resolves the inputs of a recipe to absolute URLs.

    Args:
        is_needed: whether the inputs must exist. If not, they are resolved without errors.
        place: the recipe's location, for errors.
        imported: the inputs that accept only an external model.
        fixes: for each input that has a flag, how to give it. Errors suggest ``--set`` for other inputs.
        may_read: if the inputs are not needed, only paths that this function accepts are listed.

    Attributes:
        results: the results of other runs that were resolved so far, by ``RUN:job.port``.
    """

    def __init__(
        self,
        is_needed: bool,
        place: Place,
        imported: Collection[str] = (),
        fixes: Mapping[str, str] | None = None,
        may_read: Callable[[str], bool] = storage.is_local,
    ) -> None:
        self._may_read = may_read
        self._fixes = fixes or {}
        self._imported = imported
        self.results: dict[str, Result] = {}
        self._is_needed = is_needed
        self._place = place

    def urls(self, name: str, value: str | Sequence[str] | None) -> tuple[str, ...]:
        """Return the absolute URLs of the recipe input ``name``.

        Raises:
            ConfigError: the input is needed and not given.
            InputError: the input is needed and is missing, is empty, or mixes results.
        """
        where = str(self._place.at("inputs", name))
        paths = [value] if isinstance(value, str) else value
        if not self._is_needed:
            return tuple(self._url_unchecked(text) for text in paths or ["not-given"])
        fix = self._fixes.get(name, f"--set inputs.{name}=PATH")
        if paths is None:
            raise ConfigError(f"the input {name!r} is not given", where=where, fix=fix)
        if not paths:
            raise InputError(
                f"the input {name!r} is an empty list", where=where, expected="at least one path"
            )
        if "" in paths:  # typically an unset shell variable, which would be read as the working directory
            raise InputError(f"the input {name!r} has an empty path", where=where, fix=fix)
        # Recipe loading has expanded the paths already, but commands such as `fetch` come here directly.
        paths = [resolve_dataset(expand_path(text, where), name, where, input_home()) for text in paths]

        def spell(old: str, new: str) -> str:
            """Return the option that gives this input with the path ``old`` replaced by ``new``."""
            if isinstance(value, str) and name in self._fixes:
                return format_flag(name, new)
            texts = [new if text == old else text for text in paths]
            listed = new if isinstance(value, str) else f"[{', '.join(texts)}]"
            return f"--set {shlex.quote(f'inputs.{name}={listed}')}"

        return tuple(self._url(name, text, where, functools.partial(spell, text)) for text in paths)

    def _url_unchecked(self, text: str) -> str:
        """Resolve one path of an input that need not exist, without raising if it is missing."""
        location, options = split_options(text)
        is_hub_dataset = is_dataset_name(location) and not os.path.lexists(location.partition("/")[0])
        if (options.config or options.split) and is_hub_dataset:
            return f"hf://datasets/{text}"
        is_crawl_or_sample = location.startswith((SCHEME, samples.SCHEME)) or is_paths_file(location)
        cannot_be_run = is_crawl_or_sample or storage.is_web(location) or storage.is_hub(location)
        if cannot_be_run or not self._may_read(location):
            return input_url(location) + text.removeprefix(location)
        with contextlib.suppress(InputError, NetworkError):
            return self._url("", text, "", str)
        return input_url(text)

    def _url(self, name: str, text: str, where: str, spell: FormatOption) -> str:
        """Resolve one path of an input, and raise InputError unless it has files to read."""
        if text in self.results:
            return text
        location = split_options(text)[0]
        options = text.removeprefix(location)
        url = pinned(input_url(location)) + options
        path_url = url.removesuffix(options)
        files = list_input(url)
        exists = bool(files) or (not storage.is_hub(path_url) and storage.exists(path_url))
        # The text may name the result of another run, as RUN:job.port.
        if result := result_named(location, is_path=exists):
            found = find_result(result, where, lambda new: spell(new + options), name)
            if options:
                return self._url(name, _files_of_result(found, where) + options, where, spell)
            self.results[storage.absolute(result)] = found
            return storage.absolute(result)
        _refuse_unfetched(path_url, where)
        if not files:
            other_extensions = _count_extensions(location) if "*" in text else ""
            if other_extensions:
                raise InputError(
                    f"no file matches the input {name!r}",
                    where=where,
                    expected=text,
                    got=other_extensions,
                    fix=f"{spell(location.rpartition('/')[0] + options)}, which reads all of these files",
                )
            hub_hint = f"; a data set on the Hub is hf://datasets/{text}" if is_dataset_name(location) else ""
            raise InputError(
                f"the input {name!r} {'is an empty folder' if exists else 'does not exist'}",
                where=where,
                expected="a folder with at least one file that is not hidden" if exists else "",
                got=text if exists else url,
                fix="put files there, or name another path" if exists else f"check the path{hub_hint}",
            )
        if not any(file.num_bytes for file in files):
            raise InputError(
                f"the input {name!r} is empty", where=where, got=f"{url}: {len(files)} files, 0 bytes"
            )
        refuse_mixed(
            name, location, [file.url for file in files], where, spell, is_imported=name in self._imported
        )
        return url
