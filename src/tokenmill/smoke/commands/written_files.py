"""Finds the files that change while a script runs, as evidence that it has saved a checkpoint.

The search covers the working folder, the folders that the command names, and the path of ``--checkpoint``.
"""

import glob
import itertools
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator

from tokenmill.executors.frozen.scripts import list_output_paths
from tokenmill.mapping.script import ScriptConfig
from tokenmill.smoke.commands.protection import BACKUP_PREFIX

_MAX_ENTRIES = 10_000
"""Limit on the entries that one search reads, since a project may hold a whole dataset."""
_MAX_FOLDER_ENTRIES = 1_000
_SKIPPED_FOLDERS = ("__pycache__", "site-packages", "node_modules", "wandb")
_WEIGHTS_NAME = re.compile(r"(\.(ckpt|pt|pth|pth\.tar|safetensors|distcp)|pytorch_model[\w-]*\.bin)$")
"""Matches a file of weights. A folder's name is no evidence, since `checkpoints/` may also hold logs."""

FileTimes = dict[str, int]
"""The modification time of each file in nanoseconds, by its path relative to the working folder."""


class FileSearch:
    """The search for the files of one script."""

    def __init__(self, config: ScriptConfig) -> None:
        self._folder = config.working_dir
        self._pattern = os.path.expanduser(config.checkpoint)
        self._named_paths = [word.rpartition("=")[2] for word in config.command[1:]]
        self._output_paths = list_output_paths(config.command, config.working_dir)

    def read_times(self) -> FileTimes:
        """Return the files that exist now."""
        times: FileTimes = {}
        for path in itertools.islice(self._walk(), _MAX_ENTRIES):
            try:
                if not os.path.isdir(path):
                    times[self._shorten(path)] = os.stat(path).st_mtime_ns
            except OSError:  # the script has just renamed or deleted the file
                continue
        return times

    def list_changed(self, earlier: FileTimes) -> list[str]:
        """Return the files that are new or modified since ``earlier`` was read."""
        return sorted(path for path, _ in self.read_times().items() - earlier.items())

    def list_deleted(self, earlier: FileTimes) -> list[str]:
        """Return the files of ``earlier`` that no longer exist."""
        return sorted(path for path in earlier if not os.path.lexists(os.path.join(self._folder, path)))

    def list_unused_outputs(self) -> list[str]:
        """Return the paths after options such as ``--output_dir`` that are missing, or are empty folders."""
        paths = [os.path.join(self._folder, path) for path in self._output_paths if path]
        return [
            self._shorten(path)
            for path in paths
            if not os.path.lexists(path) or (os.path.isdir(path) and not os.listdir(path))
        ]

    def list_matches(self) -> list[str]:
        """Return the paths that match ``--checkpoint``."""
        return sorted(map(self._shorten, self._match_pattern()))

    def list_own_checkpoints(self, unused_outputs: list[str], earlier_matches: list[str]) -> list[str]:
        """Return the new checkpoints in the places that the command declares as its own.

        The arguments are the results of ``list_unused_outputs`` and ``list_matches`` before the test. Of an
        output folder with weights, all entries are returned, since a script may resume from the rest.
        """
        own = [path for path in self.list_matches() if path not in earlier_matches]
        files = self.read_times()
        for path in unused_outputs:
            if not self._select_weights(files, [path]):
                continue
            full_path = os.path.join(self._folder, path)
            if os.path.isdir(full_path):
                own += [os.path.join(path, name) for name in os.listdir(full_path)]
            else:
                own.append(path)
        return sorted(set(own))

    def select_checkpoints(self, paths: list[str]) -> list[str]:
        """Return the paths that belong to ``--checkpoint``, or that are named like files of weights."""
        matches = tuple(self._shorten(match) + os.sep for match in self._match_pattern())
        return [path for path in paths if (path + os.sep).startswith(matches) or _WEIGHTS_NAME.search(path)]

    def select_named_weights(self, paths: Iterable[str]) -> list[str]:
        """Return the files of weights that the command names, or that are in a folder which it names."""
        return self._select_weights(paths, self._named_paths)

    def select_output_weights(self, paths: Iterable[str]) -> list[str]:
        """Return the files of weights that the command names with an option such as ``--output_dir``."""
        return self._select_weights(paths, self._output_paths)

    def _select_weights(self, paths: Iterable[str], named_paths: Iterable[str]) -> list[str]:
        named = [os.path.join(self._folder, path) for path in named_paths if path]
        prefixes = tuple(self._shorten(path) + os.sep for path in named)
        weights = filter(_WEIGHTS_NAME.search, paths)
        return sorted(path for path in weights if (path + os.sep).startswith(prefixes))

    def _match_pattern(self) -> list[str]:
        if not self._pattern:
            return []
        matches = glob.glob(self._pattern, root_dir=self._folder, recursive=True)
        return [os.path.join(self._folder, match) for match in matches]

    def _walk(self) -> Iterator[str]:
        """Yield paths, the least deep first, so that the limit cuts off the inside of large folders."""
        named = [os.path.join(self._folder, path) for path in self._named_paths if os.sep in path]
        pending = deque([*self._match_pattern(), self._folder, *named])
        while pending:
            path = pending.popleft()
            yield path
            try:
                with os.scandir(path) as entries:
                    first_entries = itertools.islice(entries, _MAX_FOLDER_ENTRIES)
                    pending += [entry.path for entry in first_entries if _is_searched(entry.name)]
            except (OSError, ValueError):  # a file, or a word of the command that is no path
                continue

    def _shorten(self, path: str) -> str:
        relative_path = os.path.relpath(path, self._folder)
        return os.path.abspath(path) if relative_path.startswith("..") else relative_path


def _is_searched(name: str) -> bool:
    return not name.startswith((".", BACKUP_PREFIX)) and name not in _SKIPPED_FOLDERS
