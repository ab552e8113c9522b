"""The names, arguments, commands, options, recipes, entries and blocks that a tokenmill offers.

Both sides describe the names that the release made public, in the same way: each offer has a label, and the
parameters by which it is called, if any.
"""

import ast
import dataclasses
import inspect
import json
import re
import typing
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from tools.lib.releases.history import name_module

Parameters = dict[str, list[str]]
Offer = tuple[str, Parameters]
_CONFLICTS = (
    "tokenmill.data.document.Document no longer takes words as argument 7",
    "tokenmill.data.document.Document no longer takes size as argument 8",
)
"""Positions on which the releases disagree with each other, so that only the later one can be kept."""
_REMOVED = (
    ".Endpoint.find_applied_defaults is gone",
    ".Report.note no longer takes kind",
    ".changed_code_warning is gone",
    ".needs_pin is gone",
    ".share_with_group is gone",
    ".sharing.share is gone",
    ".tell_changes is gone",
    ".warn_of_changes is gone",
    ".warn_of_uncleaned_inputs is gone",
    ".write_pin is gone",
)
"""Names that no manual has shown, and that were removed on purpose. Their modules differ between releases."""
_LOST_WITH_PYDANTIC = re.compile(
    r"tokenmill\.serving\.openai_requests\.\w+( no longer takes \*|\.(model_config|check_characters) is gone)"
)
"""Release 0.3 made dataclasses of these models of pydantic; see CHANGELOG.md."""


def list_public_names(sources: Mapping[str, str]) -> dict[str, list[str]]:
    """Return each module's ``__all__``; for one without, as in early releases, the names that it defines."""
    found = {}
    for path, text in sources.items():
        module = name_module(path)
        if not path.startswith("tokenmill/") or "._" in module or f"{path}i" in sources:  # a stub counts
            continue
        defined: dict[str, Any] = {}
        for node in ast.parse(text).body:
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                    defined[name] = node
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                    defined[name] = value
        names = ast.literal_eval(defined["__all__"]) if "__all__" in defined else defined
        if public := [name for name in names if not name.startswith("_")]:
            found[module] = public
    return found


def describe() -> dict[str, Any]:
    """On either side: return the offers for ``names.json``, and the packages whose absence hides some."""
    from typer.main import get_command

    import tokenmill
    from tokenmill.cli import app
    from tokenmill.data.pipeline import BLOCKS
    from tokenmill.errors import MissingExtraError

    offers = dict(_describe_command("tokenmill", get_command(app)))
    recipes = Path(tokenmill.__file__).parents[2].glob("configs/recipes/*.yaml")
    offers |= {f"recipe {path.stem}": {} for path in recipes}
    for config in BLOCKS:
        offers.update(
            _describe_options(f"block {vars(config)['__dataclass_fields__']['kind'].default}", config)
        )
    absent = set()
    for module_name, names in json.loads(Path("names.json").read_text()).items():
        try:
            module = __import__(module_name, fromlist=names)  # a listed name may be a submodule
        except (ModuleNotFoundError, MissingExtraError) as error:
            cause = error.__cause__ if isinstance(error, MissingExtraError) else error
            absent.add(str(getattr(cause, "name", "an extra")).partition(".")[0])
            continue
        for name in names:
            if hasattr(module, name):
                offers.update(_describe_name(f"{module_name}.{name}", getattr(module, name)))
    return {"offers": offers, "absent": sorted(absent - {"tokenmill"})}


def compare_offers(now: Mapping[str, Parameters], released: Mapping[str, Parameters]) -> dict[str, list[str]]:
    """Return, for each released offer, why a program that uses it would now fail."""
    faults = {}
    for label, old in released.items():
        found = _compare(now[label], old) if label in now else ["is gone"]
        faults[label] = [fault for fault in found if not _is_settled(f"{label} {fault}")]
    return faults


def _is_settled(fault: str) -> bool:
    if fault.endswith(_REMOVED):
        return True
    return fault in _CONFLICTS or _LOST_WITH_PYDANTIC.fullmatch(fault) is not None


def describe_call(function: Any) -> Parameters:
    """Return the parameters that can be given by position, by keyword, and those that must be given."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # a value, or a class that is written in C
        return {}
    found: Parameters = {"positions": [], "keywords": [], "required": []}
    for each in parameters:
        is_variadic = each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        name = "*" if is_variadic else each.name
        if name == "self" or name.startswith("_"):
            continue
        if each.kind <= each.VAR_POSITIONAL:
            found["positions"].append(name)
        if each.kind not in (each.POSITIONAL_ONLY, each.VAR_POSITIONAL):
            found["keywords"].append(name)
        if each.default is each.empty and not is_variadic:
            found["required"].append(name)
    return found


def _compare(now: Parameters, old: Parameters) -> list[str]:
    if not old:
        return []
    if not now:
        return ["can no longer be called"]
    faults = [f"now needs {name}" for name in now["required"] if name not in old["required"]]
    if "*" not in now["keywords"]:
        faults += [f"no longer takes {name}" for name in old["keywords"] if name not in now["keywords"]]
    for place, name in enumerate(old["positions"]):
        if now["positions"][place : place + 1] != [name] and "*" not in now["positions"][: place + 1]:
            faults.append(f"no longer takes {name} as argument {place + 1}")
    return faults


def _describe_name(name: str, value: Any) -> Iterator[Offer]:
    call = describe_call(value) if inspect.isroutine(value) or inspect.isclass(value) else {}
    yield name, call
    if inspect.isclass(value):
        bases = [base for base in value.__mro__ if base.__module__.startswith("tokenmill")]
        for member in {member for base in bases for member in (*vars(base), *inspect.get_annotations(base))}:
            if not member.startswith("_"):
                method = getattr(value, member, None)
                yield f"{name}.{member}", describe_call(method) if inspect.isroutine(method) else {}
    elif call and call["positions"][:2] == ["config", "task"]:
        yield from _describe_options(f"entry {name}", _read_hints(value).get("config"))


def _describe_options(label: str, hint: Any) -> Iterator[Offer]:
    """Yield the nested keys of a config."""
    yield label, {}
    if dataclasses.is_dataclass(hint):
        hints = _read_hints(hint)
        for field in dataclasses.fields(hint):
            yield from _describe_options(f"{label} {field.name}", hints.get(field.name))
    else:
        for inner in typing.get_args(hint):
            yield from _describe_options(label, inner)


def _read_hints(owner: Any) -> dict[str, Any]:
    try:
        return typing.get_type_hints(owner)
    except NameError:  # a type that is imported only for mypy, which no recipe can fill
        return inspect.get_annotations(owner)


def _describe_command(name: str, command: Any) -> Iterator[Offer]:
    options = [word for each in command.params for word in (*each.opts, *each.secondary_opts)]
    # Users never type the name of an argument, so its position takes that place.
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    places = {each.name: f"argument {number}" for number, each in enumerate(arguments, start=1)}
    keywords = [*places.values(), *(word for word in options if word.startswith("-"))]
    required = [places.get(each.name, each.opts[0]) for each in command.params if each.required]
    yield f"command {name}", {"positions": [], "keywords": keywords, "required": required}
    if hasattr(command, "list_commands"):
        for word in command.list_commands(None):
            yield from _describe_command(f"{name} {word}", command.get_command(None, word))
    if hasattr(command, "default"):
        yield from _describe_command(f"{name} MODEL", command.default)
