"""YAML files that are given by path or by name: recipes, sites, hardware."""

import shlex
from pathlib import Path

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.errors import ConfigError
from tokenmill.inputs.finder import HOME
from tokenmill.run_folder.jobs.hardware import Hardware

__all__ = ["find", "is_path", "load_hardware", "named_files"]


def find(what: str, name: str, folder: str) -> str:
    """URL of a YAML file given by path, or by name in ``folder``, here or in tokenmill's installation.

    Raises:
        ConfigError: there is none.
    """
    if is_path(name):
        if not storage.exists(name):
            raise ConfigError(f"no such {what}", where=storage.absolute(name), fix="check the path")
        return name
    for parent in _folders(folder):
        if (parent / f"{name}.yaml").is_file():
            return str(parent / f"{name}.yaml")
    error = yaml_values.unknown(what, name, named_files(folder), " and ".join(map(str, _folders(folder))))
    if what != "site" or error.fix:
        raise error
    fix = (
        f"on your cluster: tokenmill site {shlex.quote(name)} --probe; without one: --site example --dry-run"
    )
    raise ConfigError(error.what, where=error.where, expected=error.expected, fix=fix)


def is_path(name: str) -> bool:
    """Whether a name is meant as a path."""
    return name.endswith((".yaml", ".yml")) or "/" in name


def _folders(folder: str) -> list[Path]:
    """A folder of the working directory, then that of the installation."""
    return list(dict.fromkeys(path.absolute() for path in (Path(folder), HOME / folder)))


def named_files(folder: str) -> dict[str, str]:
    """Name -> file that ``find`` gives for it, sorted by name."""
    files = [path for parent in reversed(_folders(folder)) for path in parent.glob("*.yaml")]
    return dict(sorted({path.stem: str(path) for path in files if path.is_file()}.items()))


def load_hardware(name: str) -> Hardware:
    """Hardware of a YAML file.

    Raises:
        ConfigError: no such file, or a wrong key or value.
    """
    values = yaml_values.load_yaml(find("hardware", name, "configs/hardware"))
    hardware = yaml_values.build(Hardware, values.mapping, values.place)
    try:
        hardware.check()
    except ConfigError as error:
        where = str(values.place.at(error.where))
        raise ConfigError(
            error.what, where=where, expected=error.expected, got=error.got, fix=error.fix
        ) from None
    return hardware
