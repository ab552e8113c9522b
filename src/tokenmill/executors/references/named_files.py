"""Find the YAML files of recipes, sites and hardware, which users give by path or by name.

A name is looked up in the working directory first and then in tokenmill's installation, so a user's own file
takes precedence over a shipped one.
"""

import shlex
from pathlib import Path

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.values import build, unknown
from tokenmill.errors import ConfigError
from tokenmill.executors.references.finder import HOME
from tokenmill.run_folder.jobs.hardware import Hardware


def find(what: str, name: str, folder: str) -> str:
    """Return the URL of a YAML file that is given by path, or by name within ``folder``.

    ``what`` is the kind of file, such as "site", for errors.

    Raises:
        ConfigError: there is no such file.
    """
    if is_path(name):
        if not storage.exists(name):
            raise ConfigError(f"no such {what}", where=storage.absolute(name), fix="check the path")
        return name
    for parent in _folders(folder):
        if (parent / f"{name}.yaml").is_file():
            return str(parent / f"{name}.yaml")
    error = unknown(what, name, named_files(folder), " and ".join(map(str, _folders(folder))))
    # If the error for an unknown site suggests nothing, explain how to create a site file.
    if what != "site" or error.fix:
        raise error
    fix = (
        f"on your cluster: tokenmill site {shlex.quote(name)} --probe; without one: --site example --dry-run"
    )
    raise ConfigError(error.what, where=error.where, expected=error.expected, fix=fix)


def is_path(name: str) -> bool:
    """Return whether a name is meant as a path: it has a slash or a YAML extension."""
    return name.endswith((".yaml", ".yml")) or "/" in name


def _folders(folder: str) -> list[Path]:
    """Return the places to search: ``folder`` in the working directory, then in the installation."""
    return list(dict.fromkeys(path.absolute() for path in (Path(folder), HOME / folder)))


def named_files(folder: str) -> dict[str, str]:
    """Return every name that ``find`` accepts for ``folder``, with its file, sorted by name."""
    # The working directory comes last, so that its files replace the installed ones of the same name.
    files = [path for parent in reversed(_folders(folder)) for path in parent.glob("*.yaml")]
    by_name = {path.stem: str(path) for path in files if path.is_file()}
    return dict(sorted(by_name.items()))


def load_hardware(name: str) -> Hardware:
    """Load a hardware description, given by path or by name.

    Raises:
        ConfigError: there is no such file, or it has a wrong key or value.
    """
    values = yaml_values.load_yaml(find("hardware", name, "configs/hardware"))
    hardware = build(Hardware, values.mapping, values.place)
    try:
        hardware.check()
    except ConfigError as error:
        where = str(values.place.at(error.where))
        raise ConfigError(
            error.what, where=where, expected=error.expected, got=error.got, fix=error.fix
        ) from None
    return hardware
