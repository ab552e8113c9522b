"""Validate and convert the arguments of the public Python functions.

The functions in ``tokenmill.api`` use this module for the checks that the command line gets from its parser,
and for the context that they run in.
"""

import contextlib
import dataclasses
import os
import traceback
import typing
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, TypedDict, TypeVar

from tokenmill import storage
from tokenmill.config import yaml_values
from tokenmill.config.values import build, check_range, unknown
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.control.trust import trust_scope
from tokenmill.executors.main_module import without_main_module
from tokenmill.executors.references.shell_paths import expand_local_path
from tokenmill.run_folder.listing.cache import cached_listings
from tokenmill.run_folder.secrets.streams import filtered_streams

DRY_RUN = "dry-run"
"""The value of ``--executor`` that asks for a dry run. It is not a real executor."""
T = TypeVar("T")
PathLike = str | os.PathLike[str]
Overrides = Mapping[str, Any] | Sequence[str]
"""Recipe overrides, as a mapping from dotted keys to values or as ``KEY=VALUE`` strings like ``--set``."""


def path_text(path: object, where: str) -> str:
    """Return a path, a URL or a run as a string, with ``~`` and variables expanded as a shell would.

    ``where`` is the argument's name. The result for ``run_dir`` has no ``..``.

    Raises:
        ConfigError: ``path`` has another type, or is empty.
        InputError: ``path`` names an unknown user or variable.
    """
    text = os.fspath(path) if isinstance(path, str | os.PathLike) else None
    if not text or not isinstance(text, str):
        raise ConfigError(
            "the argument is not a path",
            where=where,
            expected="a non-empty string, a Path or a Run",
            got=f"{path!r:.100}",
        )
    expanded = expand_local_path(text, where)
    return storage.resolve_parents(expanded) if where == "run_dir" else expanded


def build_overrides(overrides: Overrides | None) -> list[yaml_values.Override]:
    """Convert a mapping of values, or a list of ``KEY=VALUE`` strings, into recipe overrides.

    >>> build_overrides({"inputs.documents": "1e3", "jobs.train.config+": {"seed": 1, "betas": (0.9, 0.95)}})
    ['inputs.documents="1e3"', 'jobs.train.config+={"seed": 1, "betas": [0.9, 0.95]}']

    Raises:
        ConfigError: ``overrides`` is neither a mapping with dotted keys nor a list of strings.
    """
    if overrides is None:
        return []
    is_valid = isinstance(overrides, Mapping | list | tuple) and all(
        isinstance(item, str) for item in overrides
    )
    if not is_valid:
        raise ConfigError(
            "the overrides are neither a mapping with string keys nor a list of strings",
            where="overrides",
            expected='{"jobs.train.config.seed": 1} or ["jobs.train.config.seed=1"]',
            got=f"{overrides!r:.100}",
        )
    if not isinstance(overrides, Mapping):
        return yaml_values.parse_overrides(overrides)
    return [
        yaml_values.Override.from_value(key, value, f"overrides: {key}") for key, value in overrides.items()
    ]


def check_keywords(given: Collection[str], keywords: type[Any], where: str) -> None:
    """Raise ConfigError if a name in ``given`` is not a key of the ``TypedDict`` class ``keywords``."""
    for name in given:
        if name not in keywords.__annotations__:
            raise unknown("option", name, keywords.__annotations__, where)


def build_options(cls: type[T], given: Mapping[str, Any], where: str) -> T:
    """Build the options dataclass ``cls`` from the keywords in ``given`` that are its fields.

    A single string is accepted for a list of strings. ``executor="dry-run"`` turns on the option ``dry_run``,
    or ``plan`` for the commands in ``api.passes``.

    Raises:
        ConfigError: a value has the wrong type, or is outside the range of its flag.
    """
    if given.get("executor") == DRY_RUN:
        given = {**given, "executor": "", "dry_run": True, "plan": True}
    values = {}
    for item in dataclasses.fields(typing.cast("Any", cls)):
        if item.name not in given:
            continue
        # Each field's type is Annotated[TYPE, typer.Option(...)].
        hint, flag = typing.get_args(item.type)
        value = _to_plain_value(given[item.name])
        is_list = list[str] in typing.get_args(hint)
        values[item.name] = [value] if is_list and isinstance(value, str) else value
        if isinstance(value, int | float):
            check_range({item.name: value}, at_least=flag.min, at_most=flag.max)
    return build(cls, values, where)


def _to_plain_value(value: Any) -> Any:
    """Convert paths to strings, tuples to lists, and NumPy values to Python values."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list | tuple):
        return [_to_plain_value(item) for item in value]
    return value.tolist() if hasattr(value, "tolist") else value


class PlacementKeywords(TypedDict, total=False):
    """Types of the keyword arguments that correspond to the fields of ``PlacementOptions``."""

    executor: str
    site: PathLike
    workers: int
    requeue: bool
    batch_script: PathLike
    sbatch_args: str
    dependency: str
    account: str
    partition: str
    qos: str
    constraint: str
    reservation: str
    gpu_type: str
    exclude: str
    nodelist: str
    begin: str
    mail_user: str
    mail_type: str
    exclusive: bool


@contextlib.contextmanager
def called_from_python(where: str, *, trust_run: bool = False) -> Iterator[None]:
    """Set up the context in which a public Python function runs.

    Inside it, each input is listed only once, workers do not import the caller's script, and a job that calls
    ``sys.exit`` cannot end the caller. ``where`` names the function in errors. ``trust_run`` is the Python
    equivalent of the flag ``--trust-run``.

    Raises:
        JobError: user code that this process imported or ran called ``sys.exit``.
    """
    try:
        with (
            cached_listings(),
            without_main_module(),
            trust_scope(is_trusted=trust_run is True),
            filtered_streams(),
        ):
            yield
    except SystemExit as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        raise JobError(
            f"a job's code tried to exit the Python process that called {where}",
            where=f"{frame.filename} line {frame.lineno}",
            got=f"sys.exit({error.code!r})",
            fix="return from the job, or raise an exception",
        ) from error
