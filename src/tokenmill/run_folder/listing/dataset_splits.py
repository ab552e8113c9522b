"""Selects the files of a data set's configuration and splits, locally, in a bucket or on the Hub.

This implements the input options ``#config=`` and ``#split=``. It finds the same splits as Hugging Face's
``datasets``, from the first of these sources that has any:

    README.md            ``configs`` in its YAML header; see ``dataset_card``
    dataset_dict.json    a ``DatasetDict`` that ``save_to_disk`` wrote, with a folder for each split
    the files' names     see ``split_names``
"""

import glob
import itertools
import json
import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from tokenmill import storage
from tokenmill.config import values
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing import dataset_card
from tokenmill.run_folder.listing.dataset_card import DatasetConfig
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type
from tokenmill.run_folder.listing.input_files import short_names
from tokenmill.run_folder.listing.options import ALL_SPLITS, InputOptions
from tokenmill.run_folder.listing.split_names import (
    SPLIT_WORDS,
    Splits,
    find_split,
    join_file_names,
    splits_by_name,
)
from tokenmill.storage import FileInfo, paths
from tokenmill.storage.hub import HubPath, fixed_folder

_DATA = re.compile(
    r"\.(parquet|arrow|jsonl|ndjson|json|csv|tsv|txt|warc|wet|zip|tar)(?:\.(?:gz|zst|bz2|xz))?$"
)
"""Extensions of the formats that ``datasets`` reads. They differ slightly from tokenmill's formats."""
_FAVOURITES = ("csv", "json", "jsonl", "arrow", "parquet")
"""The extensions that ``datasets`` prefers among equally frequent ones, with the best last."""
_SAME_FORMAT = {"jsonl": "json", "ndjson": "json", "tsv": "csv"}
_METADATA_FILES = ("metadata.csv", "metadata.jsonl", "metadata.parquet")
"""Files that describe a data set's other files, and decide its format only if there are no others."""
_MAX_OTHER_SHARE = 0.01
"""Tables of another format may have this share of a split's bytes, since they may only describe it."""
_MAX_DESCRIPTION_BYTES = 100_000
"""A text or a JSON object up to this size, such as ``stats.json``, may describe the other files."""
_JSON_ROWS = re.compile(rb'\A\s*\[|\}\r?\n\{|\A\{"[^"]*":\{"\d+":')
"""Matches a JSON array, JSON lines, or a table as pandas writes it by default: ``{"text":{"0":…``."""
_DATASET_DICT = "dataset_dict.json"
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class DatasetFolder:
    """A folder that may hold a data set."""

    url: str
    where: str
    """The folder's name in messages."""
    list_below: Callable[[str], Mapping[str, FileInfo]]
    """Lists the files below a subfolder, keyed by their paths relative to the data set's top folder."""


def open_folder(location: str, files: Sequence[FileInfo]) -> DatasetFolder | None:
    """Return a ``DatasetFolder`` for a location and the files that were listed there.

    Returns None if the location is a file or a glob, or has no files.
    """
    root = _plain_path(location if storage.is_hub(location) else storage.absolute(location))
    by_path = {}
    for file in files:
        path = _plain_path(file.url)
        if not path.startswith(f"{root}/"):
            return None
        by_path[path.removeprefix(f"{root}/")] = file
    if not by_path:
        return None

    def list_below(folder: str) -> dict[str, FileInfo]:
        return {path: file for path, file in by_path.items() if not folder or path.startswith(f"{folder}/")}

    # Take the folder's URL from a listed file, so that it is spelled as in the listing.
    first_path = next(iter(by_path))
    url = by_path[first_path].url.removesuffix(f"/{first_path}")
    return DatasetFolder(url=url, where=location, list_below=list_below)


def open_matches(location: str, files: Sequence[FileInfo]) -> DatasetFolder | None:
    """Return a ``DatasetFolder`` of a folder's files, or of the files that a glob has matched.

    The folder of ``data/*/*.csv`` is ``data``. Returns None if the location is a file, or has no files.
    """
    if folder := open_folder(location, files):
        return folder
    if not glob.has_magic(location):
        return None
    fixed_parts = itertools.takewhile(lambda part: not glob.has_magic(part), location.split("/"))
    return open_folder("/".join(fixed_parts) or ".", files)


def _plain_path(url: str) -> str:
    """Return a URL without its scheme and the Hub's revision, which a listing may spell differently."""
    if storage.is_hub(url):
        hub_path = HubPath.of(url)
        return f"{hub_path.repository}/{hub_path.path}".strip("/")
    return url.rpartition("://")[2].strip("/")


def list_chosen_files(folder: DatasetFolder, options: InputOptions) -> list[FileInfo]:
    """Return the files of the configuration and splits that the options select, or of the defaults.

    Raises:
        ConfigError: a configuration or a split is unknown, or must be named because there is no default.
        FormatError: the description of the data set cannot be read, or names missing files.
        InputError: the folder has no data files.
    """
    config = dataset_card.choose_config(dataset_card.read_configs(folder.url), options.config, folder.where)
    dataset_card.check_sample_by(config, options.sample_by, folder.where)
    if options.validation and not options.split:
        return _list_with_validation(folder, config) or _list_splits(folder, config, "")
    return _list_splits(folder, config, options.split)


def _list_with_validation(folder: DatasetFolder, config: DatasetConfig) -> list[FileInfo]:
    """Return the files of the training and validation splits together.

    The result is empty if there is no such pair of splits, or if the file names do not show which split each
    file belongs to.
    """
    for name in SPLIT_WORDS["validation"]:
        try:
            validation = _list_splits(folder, config, name)
            train = _list_splits(folder, config, "train")
        except ConfigError:  # there is no such split
            continue
        # The job gets one list of files, and must tell the two splits apart by the files' logical names.
        logical_names = short_names(sorted({file.url for file in train + validation}))
        train_splits = {find_split(logical_names[file.url]) for file in train}
        validation_splits = {find_split(logical_names[file.url]) for file in validation}
        if train_splits == {"train"} and validation_splits == {"validation"}:
            return train + validation
        source = f"{folder.where}#config={config.get('config_name', 'default')}#split={name}"
        _log.warning("The split %s is not read. To validate on it: --eval-data '%s'", name, source)
    return []


def _list_splits(folder: DatasetFolder, config: DatasetConfig, names: str) -> list[FileInfo]:
    """Return the files of the splits ``names``, which are joined by "+". Empty means the default."""
    if splits := dataset_card.list_patterns(config, folder.where):
        return _list_declared_splits(folder, splits, names)
    subfolder = dataset_card.find_data_folder(config)
    files = {path.removeprefix(f"{subfolder}/"): file for path, file in folder.list_below(subfolder).items()}
    saved_splits = read_saved_splits(files)
    splits = saved_splits or splits_by_name(list_data_paths(files, folder.where))
    chosen: set[str] = set()
    for name in _choose_splits(splits, names, folder.where):
        selected = splits[name] if saved_splits else _select_main_format(splits[name])
        _check_other_formats({path: files[path] for path in splits[name]}, selected, folder.where)
        chosen.update(selected)
    return [files[path] for path in sorted(chosen)]


def _list_declared_splits(folder: DatasetFolder, splits: Splits, names: str) -> list[FileInfo]:
    """Return the files of the splits ``names``, given the patterns that README.md declares."""
    patterns_per_split = [splits[name] for name in _choose_splits(splits, names, folder.where)]
    # List only the deepest folder that contains all the patterns.
    subfolder = os.path.commonpath(
        [fixed_folder(pattern) for patterns in patterns_per_split for pattern in patterns]
    )
    files = {
        path: file for path, file in folder.list_below(subfolder).items() if not paths.is_description(path)
    }
    # Match each split separately, so that an empty split is an error even if another one has files.
    found = {
        path
        for patterns in patterns_per_split
        for path in dataset_card.require_matches(files, patterns, folder.where)
    }
    return [files[path] for path in sorted(found)]


def read_saved_splits(files: Mapping[str, FileInfo]) -> Splits:
    """Return the paths of each split of a saved ``DatasetDict``, or an empty dict for other folders.

    The paths include each split's ``state.json``, which the reader uses to check that no file is missing.

    Raises:
        FormatError: ``dataset_dict.json`` is damaged.
    """
    if _DATASET_DICT not in files:
        return {}
    url = files[_DATASET_DICT].url
    try:
        names = [str(name) for name in json.loads(storage.read_text(url))["splits"]]
    except (ValueError, LookupError, TypeError) as error:
        raise FormatError(
            "the list of a saved data set's splits cannot be read",
            where=url,
            got=str(error),
            fix="name the folder of one split, or save the data set again",
        ) from error
    return {name: [path for path in files if path.startswith(f"{name}/")] for name in names}


def _choose_splits(splits: Splits, names: str, where: str) -> list[str]:
    """Return the names of the selected splits. By default, that is the only split, or else train."""
    if not names and len(splits) > 1:
        if "train" not in splits:
            raise ConfigError(
                "the data set has several splits, and none is named train",
                where=where,
                expected=", ".join(splits),
                fix=f"add #split={next(iter(splits))} to the input, or #split={'+'.join(splits)}",
            )
        _log.warning(
            "%s: only the split train is read; to read all splits, add #split=%s", where, "+".join(splits)
        )
        names = "train"
    means_all_splits = names == ALL_SPLITS and names not in splits  # a split may really be called "all"
    if not names or means_all_splits:
        return list(splits)
    chosen = names.split("+")
    for name in chosen:
        if name not in splits:
            raise values.unknown("split", name, splits, where)
    return chosen


def list_data_paths(known: Iterable[str], where: str) -> list[str]:
    """Return the paths of the files that have a data format.

    Raises:
        InputError: there are no data files.
    """
    candidates = [path for path in known if not is_ignored(path)]
    data_paths = [path for path in candidates if _DATA.search(path.lower())]
    if not data_paths:  # try the formats that only tokenmill reads, such as Excel workbooks
        data_paths = [path for path in candidates if find_type(path).format in ROW_FORMATS]
    if not data_paths:
        conversion = (
            "use the Hub's Parquet conversion: hf://datasets/OWNER/NAME@refs/convert/parquet/CONFIG/SPLIT"
        )
        raise InputError(
            "the data set has no data files; it may have only a script that downloads them",
            where=where,
            fix=conversion if storage.is_hub(where) else "omit #split and #config, or name a subfolder",
        )
    return data_paths


def _select_main_format(split_paths: Sequence[str]) -> list[str]:
    """Return the files of a split that have its most frequent format, as ``datasets`` reads only those."""
    extensions = {path: find_type(path).extension for path in split_paths}
    deciding_paths = [path for path in split_paths if os.path.basename(path) not in _METADATA_FILES]
    counts = Counter(extensions[path] for path in deciding_paths or split_paths)

    def rank(extension: str) -> tuple[int, int, str]:
        return counts[extension], _FAVOURITES.index(extension) if extension in _FAVOURITES else -1, extension

    main_extension = max(counts, key=rank)
    formats = {path: _SAME_FORMAT.get(extension, extension) for path, extension in extensions.items()}
    main_format = _SAME_FORMAT.get(main_extension, main_extension)
    return [path for path in split_paths if formats[path] == main_format]


def _check_other_formats(files: Mapping[str, FileInfo], selected: Sequence[str], where: str) -> None:
    """Refuse a split whose main format lacks many of its rows.

    A file such as ``train.csv`` next to ``train.parquet`` is taken for a copy.
    """
    selected_stems = set(map(_find_stem, selected))
    other_tables = [
        path
        for path in files
        if _find_stem(path) not in selected_stems and not _is_description(path, files[path])
    ]
    other_bytes = sum(files[path].num_bytes for path in other_tables)
    if other_bytes > _MAX_OTHER_SHARE * sum(files[path].num_bytes for path in selected):
        raise InputError(
            "a split has files in several formats, and only one format would be read",
            where=where,
            got=f"{join_file_names(other_tables)} next to {join_file_names(selected)}",
            fix="name the wanted files as inputs, for example 'FOLDER/train/*.csv' 'FOLDER/train/*.jsonl'",
        )
    if other_paths := sorted(files.keys() - set(selected)):
        _log.warning(
            "%s: as in datasets, a split has one format. To read %s too, name them as inputs",
            where,
            join_file_names(other_paths),
        )


def _is_description(path: str, file: FileInfo) -> bool:
    """Return whether a file of a split only describes the split's other files, and has no rows."""
    if os.path.basename(path) in _METADATA_FILES:
        return True
    if file.num_bytes > _MAX_DESCRIPTION_BYTES:
        return False
    if not path.endswith(".json"):
        return find_type(path).format not in ROW_FORMATS
    return not _JSON_ROWS.search(storage.read_bytes(file.url))


def _find_stem(path: str) -> str:
    """Return a file's name without its folder and its extensions."""
    return _DATA.sub("", os.path.basename(path).lower())


def is_ignored(path: str) -> bool:
    """Return whether a data set's file is metadata, or has a path component that starts with ``__``."""
    return "/__" in f"/{path}" or path == "config.json" or paths.is_description(path)
