"""Finds the files in a folder that belong to a test or validation split, and must not be trained on.

``locations`` uses this module for the input option ``#heldout=skip``. Splits that a README or a saved
``DatasetDict`` declares come first. Otherwise the file names decide.

A folder need not be a data set, and on a shared drive or in a source tree, "test" in a name means something
else. So names count only if the folder consists mostly of tables, or entirely of text files that are named
after splits.
"""

import contextlib
from collections.abc import Iterable, Mapping

from tokenmill.errors import FormatError, InputError
from tokenmill.run_folder.listing import dataset_card
from tokenmill.run_folder.listing.dataset_splits import DatasetFolder, is_ignored, read_saved_splits
from tokenmill.run_folder.listing.file_types import ROW_FORMATS, find_type, survey_input
from tokenmill.run_folder.listing.split_names import (
    HELDOUT_SPLITS,
    Splits,
    find_beside_training,
    find_split,
    find_untrained,
    splits_by_name,
)
from tokenmill.storage import FileInfo

_ALSO_DOCUMENTS = ("txt", "xlsx")
"""Extensions that data sets use, but that are far more common for ordinary documents."""


def find_heldout_files(folder: DatasetFolder, *, keeps_validation: bool = False) -> dict[str, FileInfo]:
    """Return the files of the test and validation splits, by path.

    The result is empty if the folder has no other split.

    Args:
        folder: any folder, whether or not it is a data set.
        keeps_validation: whether to leave out the validation files that a fine-tuning job recognizes by
            their names.
    """
    files = folder.list_below("")
    data_paths = list_dataset_paths(files)
    heldout = _find_declared(folder, files) if any(map(may_be_data, files)) else None
    if heldout is None:
        heldout = _find_by_names(data_paths)
    if keeps_validation:
        heldout -= {path for path in find_untrained(files) if find_split(path) == "validation"}
    return {path: files[path] for path in sorted(heldout)}


def may_be_data(path: str) -> bool:
    """Return whether a file has a format in which data sets are published."""
    file_type = find_type(path)
    return (file_type.format in ROW_FORMATS or file_type.extension in _ALSO_DOCUMENTS) and not is_ignored(
        path
    )


def list_dataset_paths(files: Mapping[str, FileInfo]) -> list[str]:
    """Return the paths of the data files in a folder, or an empty list if it is not a data set."""
    types = {path: find_type(path) for path in files if not is_ignored(path)}
    types = {path: file_type for path, file_type in types.items() if file_type.group != "media"}
    data_paths = {path for path in types if may_be_data(path)}
    # Text files and workbooks count as data only if all files with that extension are named after splits.
    for extension in _ALSO_DOCUMENTS:
        same_extension = {path for path in data_paths if types[path].extension == extension}
        if not all(map(find_split, same_extension)):
            data_paths -= same_extension
    has_most_files = 2 * len(data_paths) > len(types)
    if has_most_files:
        return sorted(data_paths)
    # Most files are not data. It may still be a data set of a few large files, with a paper and some scripts.
    survey = survey_input((file_type, files[path].num_bytes) for path, file_type in types.items())
    data_bytes = sum(files[path].num_bytes for path in data_paths)
    has_most_bytes = 2 * data_bytes > sum(files[path].num_bytes for path in types)
    return sorted(data_paths) if has_most_bytes and not survey.is_documents else []


def _find_declared(folder: DatasetFolder, files: Mapping[str, FileInfo]) -> set[str] | None:
    """Return the held-out paths according to a saved ``DatasetDict`` or the README.

    Returns None if neither declares any splits.
    """
    if saved := read_saved_splits(files):
        return {path for path in _select_heldout(saved) if not is_ignored(path)}
    if "README.md" not in files:
        return None
    known = {path for path in files if not is_ignored(path)}
    splits_by_config: dict[str, Splits] = {}
    # A README that cannot be parsed may belong to any kind of project, so it is not an error.
    with contextlib.suppress(FormatError, InputError):
        configs = dataset_card.read_configs(folder.url)
        for name, config in configs.items():
            patterns = dataset_card.list_patterns(config, folder.where)
            splits_by_config[name] = {
                split: dataset_card.match_patterns(known, patterns[split]) for split in patterns
            }
    declared_paths = _join_paths(splits_by_config.values())
    if not declared_paths:
        return None

    # In a cross-validation, each fold is a configuration, and each file is the test split of one fold. So a
    # declared file is held out only if no configuration trains on it, or if the default one holds it out.
    heldout_by_config = {name: _select_heldout(splits) for name, splits in splits_by_config.items()}
    trained_paths: set[str] = set()
    for name, splits in splits_by_config.items():
        trained_paths |= _join_paths([splits]) - heldout_by_config[name]
    never_trained = declared_paths - trained_paths
    heldout_in_default = heldout_by_config.get(dataset_card.find_default_config(configs), set())
    # For files that the README does not mention, the names decide.
    heldout_by_name = _find_by_names(list_dataset_paths(files)) - declared_paths
    return never_trained | heldout_in_default | heldout_by_name


def _find_by_names(data_paths: list[str]) -> set[str]:
    """Return the held-out paths according to the names of the files and their folders."""
    heldout = find_beside_training(data_paths)
    splits = splits_by_name(data_paths)
    # Trust these splits only if they cover all files. Otherwise a name may match by chance, as in
    # forum/dev-list.jsonl.
    if _join_paths([splits]) == set(data_paths):
        heldout |= _select_heldout(splits)
    return heldout


def _select_heldout(splits: Splits) -> set[str]:
    """Return the paths of the splits with names such as test and dev_clean, if another split has files."""
    heldout_names = {name for name in splits if find_split(name) in HELDOUT_SPLITS}
    has_training_files = any(splits[name] for name in splits.keys() - heldout_names)
    if not has_training_files:
        return set()
    return {path for name in heldout_names for path in splits[name]}


def _join_paths(configs: Iterable[Splits]) -> set[str]:
    """Return the paths of all splits of the given configurations."""
    return {path for splits in configs for paths in splits.values() for path in paths}
