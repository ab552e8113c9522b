"""Reads the configurations and splits that a Hugging Face data set declares in its README.md.

The YAML header of that *dataset card* may have a list ``configs``, whose entries give the file patterns of
each split. ``dataset_splits`` and ``heldout_files`` use this module to match those patterns against the data
set's files.

Source: huggingface.co/docs/hub, page datasets-manual-configuration.
"""

import glob
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import yaml
from fsspec.utils import glob_translate

from tokenmill import storage
from tokenmill.config import values
from tokenmill.config.yaml_limits import check_yaml_limits
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.run_folder.listing.split_names import Splits

# The YAML header: the text between two lines of dashes at the start of the file.
_HEADER = re.compile(r"\s*---[ \t]*\r?\n(.*?)^---", re.DOTALL | re.MULTILINE)
DatasetConfig = Mapping[str, Any]
"""One entry of ``configs`` in the header."""


def read_configs(folder_url: str) -> dict[str, DatasetConfig]:
    """Read a data set's configurations from its README.md, and return them by name.

    If none are declared, the result has one empty configuration named "default".

    Raises:
        FormatError: the header cannot be read.
    """
    url = f"{folder_url}/README.md"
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
        fix="select the data set's files by a folder or a glob, such as DATASET/data/*.parquet",
    )


def find_default_config(configs: Mapping[str, DatasetConfig]) -> str:
    """Return the name of the configuration that is marked as the default, or of the only one.

    Otherwise the result is "default", even if no configuration has that name.
    """
    marked = (name for name, config in configs.items() if config.get("default") or len(configs) == 1)
    return next(marked, "default")


def choose_config(configs: Mapping[str, DatasetConfig], name: str, where: str) -> DatasetConfig:
    """Return the configuration called ``name``, or the default one if ``name`` is empty.

    Raises:
        ConfigError: the name is unknown, or it is empty and there is no default.
    """
    if name and name not in configs:
        raise values.unknown("configuration", name, configs, where)
    name = name or find_default_config(configs)
    if name not in configs:
        raise ConfigError(
            "the data set has several configurations, and no default",
            where=where,
            expected=", ".join(configs),
            fix=f"name one of these subsets: {where}#config={next(iter(configs))}",
        )
    return configs[name]


def check_sample_by(config: DatasetConfig, given: str, where: str) -> None:
    """Raise ConfigError if a configuration divides its text files into rows, and the input does not."""
    declared = config.get("sample_by")
    if declared in ("line", "paragraph") and not given:
        raise ConfigError(
            f"the data set's README.md makes each {declared} of its text files a row",
            where=where,
            fix=f"add #sample_by={declared} to the input; for one document per file: #sample_by=document",
        )


def find_data_folder(config: DatasetConfig) -> str:
    """Return a configuration's ``data_dir`` within the data set, or "" for the top folder."""
    return _normalize(str(config.get("data_dir") or ""))


def list_patterns(config: DatasetConfig, where: str) -> Splits:
    """Return the file patterns that a configuration declares, by split.

    The result is empty if the configuration has no ``data_files``. The splits then follow from the file
    names. ``data_files`` is a pattern, a list of patterns, a list of splits, or a mapping from splits to
    patterns.

    Raises:
        FormatError: ``data_files`` has another form.
    """
    data_files = config.get("data_files") or []
    folder = find_data_folder(config)
    # Bring all forms into one list, whose entries are {"split": …, "path": …} or bare patterns.
    entries = data_files if isinstance(data_files, list) else [data_files]
    if isinstance(data_files, Mapping):
        entries = [{"split": split, "path": path} for split, path in data_files.items()]
    splits: Splits = {}
    for entry in entries:
        # A bare pattern belongs to the split "train".
        split, path = (
            (entry.get("split"), entry.get("path")) if isinstance(entry, Mapping) else ("train", entry)
        )
        patterns = path if isinstance(path, list) else [path]
        if split is None or not patterns or not all(isinstance(pattern, str) for pattern in patterns):
            raise _bad_header(where, f"data_files: {entry}")
        splits.setdefault(str(split), []).extend(_normalize(f"{folder}/{pattern}") for pattern in patterns)
    return splits


def _normalize(path: str) -> str:
    return "/".join(part for part in path.split("/") if part not in ("", "."))


def match_patterns(known: Collection[str], patterns: Sequence[str]) -> list[str]:
    """Return the paths in ``known`` that match any of the patterns, sorted."""
    found: set[str] = set()
    for pattern in patterns:
        found.update([pattern] if pattern in known else filter(_build_matcher(pattern), known))
    return sorted(found)


def require_matches(known: Collection[str], patterns: Sequence[str], where: str) -> list[str]:
    """Return the sorted paths that match the patterns, and raise an error if files are missing.

    As in ``datasets``, a glob may match nothing, as long as another pattern matches.

    Raises:
        FormatError: no pattern matches, or a pattern without wildcards names a missing file.
    """
    for pattern in patterns:
        if pattern not in known and not glob.has_magic(pattern):
            raise _bad_header(where, f"no file matches {pattern}")
    found = match_patterns(known, patterns)
    if not found:
        raise _bad_header(where, f"no file matches {' or '.join(patterns)}")
    return found


def _build_matcher(pattern: str) -> Callable[[str], object]:
    # Older cards write ``**.csv``, which fsspec no longer accepts. Rewrite it as ``**/*.csv``.
    modern_pattern = re.sub(r"\*\*(?=[^/*])", "**/*", pattern).replace("***", "**")
    return re.compile(glob_translate(modern_pattern)).match
