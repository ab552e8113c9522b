"""Read the package indexes that the user has configured for pip or uv, without running either.

``package_index`` downloads from these indexes, so that a site's mirror and proxy are respected.

Sources: pip's ``configuration.py``; docs.astral.sh/uv/concepts/configuration-files.
"""

import configparser
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tokenmill.base import system
from tokenmill.errors import InputError

PYPI = "https://pypi.org/simple"
_SYSTEM_FOLDER = Path("/etc")


@dataclass(frozen=True, kw_only=True)
class IndexSettings:
    """The URLs at which packages can be found, and the options for connecting to them."""

    links: list[str]
    """The ``find-links`` locations: folders and pages that list the files of any package."""
    indexes: list[str]
    """Indexes with a page for each package."""
    allows_pypi: bool
    """False if the user has replaced the default index, or turned indexes off."""
    trusted_hosts: list[str] = field(default_factory=list)
    """Hosts whose certificate is not checked."""
    certificates: str = ""
    client_certificate: str = ""
    proxy: str = ""
    timeout_seconds: float = 0.0
    """The configured timeout, or 0 if the user has set none."""


def read_index_settings(variables: Mapping[str, str]) -> IndexSettings:
    """Return the merged index settings of pip and uv.

    It does not matter which of their indexes serves a file, because the file's checksum is verified.

    Raises:
        InputError: a configuration file is malformed.
    """
    uv = _read_uv(variables)
    pip = _read_pip(variables)
    indexes = uv.indexes + pip.indexes
    allows_pypi = uv.allows_pypi and pip.allows_pypi
    if allows_pypi:
        indexes.append(PYPI)
    return IndexSettings(
        links=list(dict.fromkeys(uv.links + pip.links)),
        indexes=list(dict.fromkeys(indexes)),
        allows_pypi=allows_pypi,
        trusted_hosts=uv.trusted_hosts + pip.trusted_hosts,
        certificates=pip.certificates,
        client_certificate=pip.client_certificate or uv.client_certificate,
        proxy=pip.proxy,
        timeout_seconds=max(pip.timeout_seconds, uv.timeout_seconds),
    )


def _read_pip(variables: Mapping[str, str]) -> IndexSettings:
    parser = configparser.RawConfigParser()
    for path in _list_pip_files(variables):
        try:
            parser.read(path, encoding="utf-8-sig")
        except (configparser.Error, UnicodeError) as error:
            raise _malformed(path, error) from None
    # Later values override earlier ones: the sections in this order, then the environment variables.
    sections = filter(parser.has_section, ("global", "install", "download"))
    pairs = [pair for section in sections for pair in parser.items(section)]
    pairs += [
        (name.removeprefix("PIP_"), value) for name, value in variables.items() if name.startswith("PIP_")
    ]
    values = {name.lower().replace("_", "-").removeprefix("--"): value for name, value in pairs if value}
    timeouts = [values.get(name, "") for name in ("timeout", "default-timeout")]
    indexes = [*values.get("index-url", "").split(), *values.get("extra-index-url", "").split()]
    has_no_index = _is_true(values.get("no-index"))
    bundle = variables.get("REQUESTS_CA_BUNDLE") or variables.get("CURL_CA_BUNDLE", "")
    return IndexSettings(
        links=[_to_url(location) for location in values.get("find-links", "").split()],
        indexes=[] if has_no_index else [_to_url(location) for location in indexes],
        allows_pypi=not has_no_index and "index-url" not in values,
        trusted_hosts=values.get("trusted-host", "").split(),
        certificates=os.path.expanduser(values.get("cert", bundle)),
        client_certificate=os.path.expanduser(values.get("client-cert", "")),
        proxy=values.get("proxy", ""),
        timeout_seconds=max(_parse_seconds(text, "pip's timeout") for text in timeouts),
    )


def _list_pip_files(variables: Mapping[str, str]) -> list[Path]:
    """Return the paths of pip's configuration files. A later file overrides an earlier one."""
    explicit_file = variables.get("PIP_CONFIG_FILE", "")
    if explicit_file == os.devnull:
        return []
    folders = [*(folder / "pip" for folder in _shared_folders(variables)), _SYSTEM_FOLDER]
    user_folders = [Path.home() / ".pip", _user_folder(variables) / "pip"]
    if system.IS_MACOS:
        folders.append(Path("/Library/Application Support/pip"))
        user_folders.append(Path.home() / "Library/Application Support/pip")
    # Like pip, skip the user's own files if PIP_CONFIG_FILE names an existing file.
    if not os.path.exists(explicit_file):
        folders += user_folders
    paths = [folder / "pip.conf" for folder in (*folders, Path(sys.prefix))]
    return [*paths, Path(explicit_file)] if explicit_file else paths


def _read_uv(variables: Mapping[str, str]) -> IndexSettings:
    """Read uv's index settings from its environment variables and configuration files."""
    links: list[str] = []
    extra_indexes: list[str] = []
    default_indexes: list[str] = []
    hosts: list[str] = []
    merged: dict[str, Any] = {}
    for folder, table in [(Path(), _read_uv_variables(variables)), *_read_uv_files(variables)]:
        merged = table | merged  # the earlier table wins
        for index in table.get("index", []):
            # An explicit index serves only the packages that are pinned to it.
            url = "" if index.get("explicit") else _with_login(index, folder, variables)
            # A flat index is a ``find-links`` location. The empty URL that remains is dropped below, but a
            # default index still replaces PyPI.
            if index.get("format") == "flat":
                links.append(url)
                url = ""
            group = default_indexes if index.get("default") else extra_indexes
            group.append(url)
        if table.get("index-url"):
            default_indexes.append(_to_url(table["index-url"], folder))
        extra_indexes += [_to_url(location, folder) for location in table.get("extra-index-url", [])]
        links += [_to_url(location, folder) for location in table.get("find-links", []) if location]
        hosts += [host.rpartition("://")[2].rstrip("/") for host in table.get("allow-insecure-host", [])]
    has_no_index = merged.get("no-index") or _is_true(variables.get("UV_OFFLINE", merged.get("offline")))
    return IndexSettings(
        links=list(filter(None, links)),
        indexes=[] if has_no_index else list(filter(None, extra_indexes + default_indexes[:1])),
        allows_pypi=not has_no_index and not default_indexes,
        trusted_hosts=hosts,
        client_certificate=variables.get("SSL_CLIENT_CERT", ""),
        timeout_seconds=_parse_seconds(variables.get("UV_HTTP_TIMEOUT", ""), "UV_HTTP_TIMEOUT"),
    )


def _read_uv_variables(variables: Mapping[str, str]) -> dict[str, Any]:
    """Return uv's environment variables as a table with the keys of a ``uv.toml``."""
    indexes = []
    for name in ("UV_INDEX", "UV_DEFAULT_INDEX"):
        for text in variables.get(name, "").split():
            named = re.fullmatch(r"(?P<name>[\w.-]+)=(?P<url>.+)", text)
            index = named.groupdict() if named else {"url": text}
            indexes.append({**index, "default": name == "UV_DEFAULT_INDEX"})
    return {
        "index": indexes,
        "index-url": variables.get("UV_INDEX_URL", ""),
        "extra-index-url": variables.get("UV_EXTRA_INDEX_URL", "").split(),
        "find-links": variables.get("UV_FIND_LINKS", "").split(","),
        "allow-insecure-host": variables.get("UV_INSECURE_HOST", "").split(),
    }


def _read_uv_files(variables: Mapping[str, str]) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield each table of uv's configuration files, with the folder of its file.

    An earlier table overrides a later one.
    """
    if variables.get("UV_CONFIG_FILE"):
        levels = [[Path(variables["UV_CONFIG_FILE"])]]
    elif _is_true(variables.get("UV_NO_CONFIG")):
        levels = []
    else:
        # uv itself searches upwards from the working folder. That folder may belong to another user, whose
        # file must not redirect our requests. So search upwards from the Python environment, which is inside
        # its project.
        levels = [
            [folder / name for folder in Path(sys.prefix).parents for name in ("uv.toml", "pyproject.toml")],
            [_user_folder(variables) / "uv/uv.toml"],
            [folder / "uv/uv.toml" for folder in (*_shared_folders(variables), _SYSTEM_FOLDER)],
        ]
    # Of each level (project, user, system), only the first file with settings for uv is used.
    for paths in levels:
        for path in paths:
            table = _read_uv_table(path)
            if table is not None:
                yield path.parent, table.get("pip", {})
                yield path.parent, table
                break


def _read_uv_table(path: Path) -> dict[str, Any] | None:
    try:
        table = tomllib.loads(path.read_text(encoding="utf-8-sig"))
    except OSError:
        return None
    except ValueError as error:
        raise _malformed(path, error) from None
    found = table.get("tool", {}).get("uv") if path.name == "pyproject.toml" else table
    if found and not all(isinstance(index, dict) and "url" in index for index in found.get("index", [])):
        raise InputError(
            "a package index in uv's settings has no url",
            where=str(path),
            fix=f"add a url to [[index]] in {path}",
        )
    return found


def _with_login(index: Mapping[str, Any], folder: Path, variables: Mapping[str, str]) -> str:
    """Return the URL of a uv index, with the login from ``UV_INDEX_NAME_USERNAME`` and ``_PASSWORD``."""
    url = _to_url(index["url"], folder)
    name = re.sub(r"\W", "_", index.get("name", "")).upper()
    login = [
        quote(variables.get(f"UV_INDEX_{name}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD")
    ]
    if not any(login):
        return url
    return re.sub(r"^(https?://)([^/]*@)?", rf"\g<1>{':'.join(login)}@", url)


def _user_folder(variables: Mapping[str, str]) -> Path:
    return Path(variables.get("XDG_CONFIG_HOME") or Path.home() / ".config")


def _shared_folders(variables: Mapping[str, str]) -> list[Path]:
    folders = variables.get("XDG_CONFIG_DIRS") or str(_SYSTEM_FOLDER / "xdg")
    return [Path(folder) for folder in folders.split(os.pathsep) if folder]


def _to_url(place: str, folder: Path = Path()) -> str:
    if "://" in place or place.startswith("file:"):
        return place
    return (folder / os.path.expanduser(place)).absolute().as_uri()


def _parse_seconds(text: str, setting: str) -> float:
    try:
        return float(text or 0)
    except ValueError:
        raise InputError(
            "a timeout is malformed", where=setting, expected="seconds", got=text, fix=f"set {setting} to 60"
        ) from None


def _is_true(value: object) -> bool:
    return str(value).lower() in ("1", "true", "t", "yes", "y", "on")


def _malformed(path: Path, error: Exception) -> InputError:
    # A parser's message quotes the line, which may hold a password.
    got = type(error).__name__
    return InputError(
        "the settings of pip or uv are malformed", where=str(path), got=got, fix=f"correct {path}"
    )
