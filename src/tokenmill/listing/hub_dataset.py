"""The files of a configuration and a split of a data set on the Hugging Face Hub.

Source: huggingface.co/docs/hub, pages datasets-manual-configuration (the YAML header of README.md) and
datasets-file-names-and-splits (the rules without one).
"""

import glob
import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import yaml
from fsspec.utils import glob_translate

from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.yaml_limits import check_yaml_limits
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.listing.input_files import short_names
from tokenmill.listing.options import InputOptions
from tokenmill.listing.split_names import SPLIT_WORDS, find_split
from tokenmill.storage import paths
from tokenmill.storage.hub import HubPath, HubStore, fixed_folder, is_listed

__all__ = ["hub_files", "splits_by_name"]

_HEADER = re.compile(r"\s*---[ \t]*\r?\n(.*?)^---", re.DOTALL | re.MULTILINE)
_SHARDED = re.compile(r"data/([^/]+)-\d{5}-of-\d{5}[^/]*\.[^/]*")
_KEYWORDS = {split: "|".join(words) for split, words in SPLIT_WORDS.items()}
_SEPARATOR = "[-._ 0-9/]"
_DATA = re.compile(
    r"\.(parquet|arrow|jsonl|ndjson|json|csv|tsv|txt|warc|wet|zip|tar)(?:\.(?:gz|zst|bz2|xz))?$"
)
_log = logging.getLogger("tokenmill.driver")
Splits = dict[str, list[str]]
"""Split -> paths, or patterns of them."""


def hub_files(url: str, options: InputOptions) -> list[storage.FileInfo]:
    """Files of ``hf://…``, of a model too, with the current commit in their URLs.

    Raises:
        ConfigError: a configuration or a split is unknown, or needed.
        InputError: the data set is missing, or may not be read.
    """
    hub = HubStore(storage.web_client_of(os.getpid()))
    place = HubPath.of(hub.at_commit(url))
    if place.path and (options.config or options.split):
        raise ConfigError(
            "a configuration or a split of a path",
            where=url,
            expected="either a path, or #config and #split",
            fix=f"name the data set alone: hf://{place.repository}",
        )
    is_whole_dataset = place.is_dataset and not place.path
    files = _chosen_files(place, options, url) if is_whole_dataset else storage.list_files(place.url)
    # a gated repository is listed for all, and refuses only its files; a download has proved the access
    if files and not is_listed(place.url):
        hub.file(max(files, key=lambda file: file.num_bytes).url).state()
    return files


def _chosen_files(root: HubPath, options: InputOptions, where: str) -> list[storage.FileInfo]:
    config = _choose_config(_configs_of(root), options.config, where)
    if options.validation and not options.split:
        return _list_with_validation(root, config, where) or _list_splits(root, config, "", where)
    return _list_splits(root, config, options.split, where)


def _list_with_validation(root: HubPath, config: Mapping[str, Any], where: str) -> list[storage.FileInfo]:
    """Return the files of the training and validation splits; none unless their names distinguish them."""
    for name in SPLIT_WORDS["validation"]:
        try:
            validation = _list_splits(root, config, name, where)
            train = _list_splits(root, config, "train", where)
        except ConfigError:  # there is no such split
            continue
        names = short_names(sorted({file.url for file in train + validation}))
        found = [{find_split(names[file.url]) for file in files} for files in (train, validation)]
        if found == [{"train"}, {"validation"}]:
            return train + validation
        source = f"{where}#config={config.get('config_name', 'default')}#split={name}"
        _log.warning("The split %s is not read. To validate on it: --eval-data '%s'", name, source)
    return []


def _list_splits(root: HubPath, config: Mapping[str, Any], names: str, where: str) -> list[storage.FileInfo]:
    folder = _normal(str(config.get("data_dir") or ""))
    if config.get("data_files"):
        splits = _patterns_of(config["data_files"], where)
        splits = {name: [_normal(f"{folder}/{each}") for each in listed] for name, listed in splits.items()}
        patterns = _choose_splits(splits, names, where)
        files = _files_below(root, os.path.commonpath([fixed_folder(pattern) for pattern in patterns]))
        # Each split is matched alone, so that an empty one is refused beside one that has files.
        chosen = [splits[name] for name in names.split("+")] if names else [patterns]
        found = {path for listed in chosen for path in _matching(files, listed, where)}
        return [files[path] for path in sorted(found)]
    files = {path.removeprefix(f"{folder}/"): file for path, file in _files_below(root, folder).items()}
    splits = splits_by_name(list_data_paths(files, where))
    return [files[path] for path in _choose_splits(splits, names, where)]


def _normal(path: str) -> str:
    return "/".join(part for part in path.split("/") if part not in ("", "."))


def _files_below(root: HubPath, folder: str) -> dict[str, storage.FileInfo]:
    """Path -> file, without descriptions."""
    files = storage.list_files(replace(root, path=folder).url)
    return {HubPath.of(file.url).path: file for file in files if not paths.is_description(file.url)}


def _configs_of(root: HubPath) -> dict[str, Mapping[str, Any]]:
    """Name -> configuration, from the header of README.md; one named default if there is none."""
    url = replace(root, path="README.md").url
    try:
        match = _HEADER.match(storage.read_text(url))
    except InputError as error:
        if not isinstance(error.__cause__, FileNotFoundError):
            raise
        match = None
    header = match[1] if match else ""
    try:
        check_yaml_limits(header)
        configs = (yaml.safe_load(header) or {}).get("configs") or [{}]
        return {str(config.get("config_name", "default")): config for config in configs}
    except (yaml.YAMLError, AttributeError, TypeError, ValueError, LookupError) as error:
        raise _bad_header(url, str(error)) from error


def _bad_header(where: str, got: str) -> FormatError:
    return FormatError(
        "the configurations in a data set's README.md cannot be read",
        where=where,
        got=got,
        fix="name its files by a folder or a glob: hf://datasets/OWNER/NAME/FOLDER",
    )


def _choose_config(configs: Mapping[str, Mapping[str, Any]], name: str, where: str) -> Mapping[str, Any]:
    if name and name not in configs:
        raise values.unknown("configuration", name, configs, where)
    marked = [key for key, config in configs.items() if config.get("default") or len(configs) == 1]
    name = name or next(iter(marked), "default")
    if name not in configs:
        raise ConfigError(
            "the data set has several configurations, and no default",
            where=where,
            expected=", ".join(configs),
            fix=f"name one of these subsets: {where}#config={next(iter(configs))}",
        )
    return configs[name]


def _patterns_of(data_files: Any, where: str) -> Splits:
    """Splits of ``data_files``: a pattern, a list of them, a list of splits, or split -> patterns."""
    rows = data_files if isinstance(data_files, list) else [data_files]
    if isinstance(data_files, Mapping):
        rows = [{"split": split, "path": path} for split, path in data_files.items()]
    splits: Splits = {}
    for row in rows:
        split, path = (row.get("split"), row.get("path")) if isinstance(row, Mapping) else ("train", row)
        patterns = path if isinstance(path, list) else [path]
        if split is None or not patterns or not all(isinstance(each, str) for each in patterns):
            raise _bad_header(where, f"data_files: {row}")
        splits.setdefault(str(split), []).extend(map(str, patterns))
    return splits


def _choose_splits(splits: Splits, names: str, where: str) -> list[str]:
    """Paths of the named splits; without a name, of the only one, or else of train."""
    if not names and len(splits) > 1:
        if "train" not in splits:
            raise ConfigError(
                "the data set has several splits, and none is train",
                where=where,
                expected=", ".join(splits),
                fix=f"add #split={next(iter(splits))} to the input, or #split={'+'.join(splits)}",
            )
        _log.warning("%s: only the split train is read; all with #split=%s", where, "+".join(splits))
        names = "train"
    chosen = names.split("+") if names else list(splits)
    for name in chosen:
        if name not in splits:
            raise values.unknown("split", name, splits, where)
    return list(dict.fromkeys(path for name in chosen for path in splits[name]))


def _matching(known: Mapping[str, object], patterns: Sequence[str], where: str) -> list[str]:
    """Return the sorted paths that patterns match. As in ``datasets``, only a glob may match nothing."""
    found: set[str] = set()
    for pattern in patterns:
        matches = [pattern] if pattern in known else list(filter(_matcher(pattern), known))
        if not matches and not glob.has_magic(pattern):
            raise _bad_header(where, f"no file matches {pattern}")
        found.update(matches)
    if not found:
        raise _bad_header(where, f"no file matches {' or '.join(patterns)}")
    return sorted(found)


def _matcher(pattern: str) -> Callable[[str], object]:
    # older cards write ``**.csv``, which fsspec no longer takes
    return re.compile(glob_translate(re.sub(r"\*\*(?=[^/*])", "**/*", pattern).replace("***", "**"))).match


def list_data_paths(known: Iterable[str], where: str) -> list[str]:
    """Paths of the most frequent format, the only one that the Hub reads of a data set."""
    formats = {
        path: match[1]
        for path in known
        if (match := _DATA.search(path.lower())) and "/__" not in f"/{path}" and path != "config.json"
    }
    if not formats:
        raise InputError(
            "the data set has no data files; it may have only a script that downloads them",
            where=where,
            fix="name the Hub's conversion: hf://datasets/OWNER/NAME@refs/convert/parquet/CONFIG/SPLIT",
        )
    counts = Counter(formats.values())
    most = max(sorted(counts), key=lambda name: (counts[name], name == "parquet"))
    if len(counts) > 1:
        _log.warning(
            "%s: only .%s files are read, not .%s", where, most, ", .".join(sorted({*counts} - {most}))
        )
    return [path for path, name in formats.items() if name == most]


def splits_by_name(known: Sequence[str]) -> Splits:
    """Splits by the names of shards, else of folders, else of files; else all files are train.

    >>> splits_by_name(["data/dev-00000-of-00001.parquet", "train.parquet"])
    {'dev': ['data/dev-00000-of-00001.parquet']}
    >>> splits_by_name(["my_train1.csv", "dev.csv", "contest.csv"])
    {'train': ['my_train1.csv'], 'validation': ['dev.csv']}
    """
    sharded: Splits = {}
    for path in known:
        if match := _SHARDED.fullmatch(path):
            sharded.setdefault(match[1], []).append(path)
    by_folder = _by_keyword({path: f"/{path.rpartition('/')[0]}/" for path in known})
    by_file = _by_keyword({path: f"/{path.rpartition('/')[2]}" for path in known})
    return sharded or by_folder or by_file or {"train": list(known)}


def _by_keyword(names: Mapping[str, str]) -> Splits:
    """Splits whose keywords occur between separators, given path -> the part of it to search."""
    splits = {
        split: [path for path, name in names.items() if re.search(f"{_SEPARATOR}({words}){_SEPARATOR}", name)]
        for split, words in _KEYWORDS.items()
    }
    return {split: found for split, found in splits.items() if found}
