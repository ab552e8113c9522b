"""Import the transformers library, and find its classes for a model's ``config.json``.

The modules that run a model through transformers use these helpers. The library is set up so that it
downloads no kernels from the Hub. A model's remote code (the Python files in its folder) runs only if the
user has allowed it.
"""

import atexit
import functools
import hashlib
import importlib
import inspect
import json
import re
import shutil
import sys
import tempfile
import types
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from tokenmill.base.environment import set_defaults, user_variable
from tokenmill.base.installer import install_hint
from tokenmill.config.allowed_code import is_allowed
from tokenmill.errors import ConfigError, FormatError, MissingExtraError
from tokenmill.models.whole.kinds import remote_module

_HUB_KERNELS = "USE_HUB_KERNELS"
_AUTO_CLASSES = ("AutoModelForCausalLM", "AutoModelForImageTextToText")


@functools.cache
def import_transformers() -> Any:
    """Import transformers, with kernels from the Hub turned off unless the environment enables them.

    Raises:
        MissingExtraError: transformers is not installed.
    """
    set_defaults({_HUB_KERNELS: "NO"})
    try:
        import transformers
    except ImportError as error:
        purpose = "a model of a family that is not in docs/reference/models.md"
        raise MissingExtraError.of("transformers", "transformers", purpose) from error
    # Earlier versions of transformers read the variable only once, and the program may have imported them
    # already.
    hub_kernels = sys.modules.get("transformers.integrations.hub_kernels")
    are_enabled = hub_kernels is not None and vars(hub_kernels).get("_kernels_enabled") is True
    if are_enabled and not user_variable(_HUB_KERNELS):
        vars(hub_kernels)["_kernels_enabled"] = False
    return transformers


def is_known(content: Mapping[str, Any]) -> bool:
    """Return whether the installed transformers has the family of a ``config.json``."""
    return str(content.get("model_type")) in import_transformers().CONFIG_MAPPING


def find_classes(content: Mapping[str, Any], code: str) -> tuple[Any, Any]:
    """Return the config class and the causal language model class for a ``config.json``.

    ``code`` is the model's remote code, or empty if it has none.

    Raises:
        FormatError: transformers has no such model.
        ConfigError: the remote code is not allowed.
    """
    if code:
        return _find_remote_classes(content, code)
    transformers = import_transformers()
    name = str(content.get("model_type"))
    if not is_known(content):
        raise FormatError(
            "the model belongs to an unknown family",
            where="config.json, model_type",
            expected=f"a family of docs/reference/models.md or of transformers {transformers.__version__}",
            got=name,
            fix=f"if a later release of transformers has it: {install_hint('--upgrade transformers')}; to "
            "evaluate the model, you can also serve it with another program and pass its endpoint",
        )
    config_class = transformers.CONFIG_MAPPING[name]
    mappings = (transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, transformers.MODEL_FOR_CAUSAL_LM_MAPPING)
    model_classes = [mapping[config_class] for mapping in mappings if config_class in mapping]
    architecture = (content.get("architectures") or [None])[0]
    is_classifier = str(architecture).endswith("Classification")
    if not model_classes or content.get("is_encoder_decoder") or is_classifier:
        raise FormatError(
            "this model is not a causal language model",
            where="config.json",
            expected="a decoder that AutoModelForCausalLM or AutoModelForImageTextToText loads",
            got=str(architecture or name),
            fix="use a model that generates text; a reward function can call any other kind of model",
        )
    # Prefer the class that the config names.
    return config_class, next(
        (cls for cls in model_classes if cls.__name__ == architecture), model_classes[0]
    )


def check_remote_allowed(content: Mapping[str, Any], where: str) -> None:
    """Raise ConfigError unless the user has allowed a model's remote code."""
    if not is_allowed(module := remote_module(content)):
        raise ConfigError(
            f"the model {content.get('model_type')} needs its remote code, which you have not allowed",
            where=where,
            expected="permission to run that code, as trust_remote_code gives it in transformers",
            fix=f"if you trust it: --allow-module {module}; in a recipe, allow_modules: [{module}] in a job; "
            f"in Python, allow_modules=[{module!r}]",
        )


def _find_remote_classes(content: Mapping[str, Any], code: str) -> tuple[Any, Any]:
    """Import the config class and the model class that ``auto_map`` names from a model's remote code."""
    check_remote_allowed(content, "the model's config.json, auto_map")
    import_transformers()
    auto_map = content["auto_map"]
    references = [
        auto_map.get("AutoConfig"),
        next((auto_map[key] for key in _AUTO_CLASSES if key in auto_map), None),
    ]
    if not all(
        isinstance(reference, str) and re.fullmatch(r"\w+\.\w+", reference) for reference in references
    ):
        raise FormatError(
            "the model's remote code is in another repository, or defines no causal language model",
            where="config.json, auto_map",
            expected="AutoConfig and AutoModelForCausalLM as FILE.CLASS",
            got=json.dumps(auto_map),
            fix="copy the *.py files into the model's folder, and remove OWNER/NAME-- from auto_map",
        )
    package = _install_code(remote_module(content), code)
    pairs = (str(reference).split(".") for reference in references)
    config_class, model_class = (
        getattr(importlib.import_module(f"{package}.{file}"), class_name) for file, class_name in pairs
    )
    return config_class, model_class


@functools.cache
def _install_code(parent: str, code: str) -> str:
    """Write remote code into a temporary folder, register it as a package, and return its name."""
    folder = Path(tempfile.mkdtemp(prefix="tokenmill-remote-code-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    for name, text in json.loads(code).items():
        (folder / Path(name).name).write_text(text, encoding="utf-8")
    package = types.ModuleType(f"{parent}_{hashlib.sha256(code.encode()).hexdigest()[:12]}".replace(".", "_"))
    package.__path__ = [str(folder)]
    sys.modules[package.__name__] = package
    return package.__name__


def keep_cpu_fallbacks(model: nn.Module) -> None:
    """Let a model run on the CPU even if a package of GPU kernels, such as fla or mamba_ssm, is installed.

    transformers calls such kernels whenever it can import them, regardless of the device. But plans run the
    model on the CPU.
    """
    for module_name in {type(module).__module__ for module in model.modules()}:
        namespace = vars(sys.modules[module_name]) if module_name.startswith("transformers.models.") else {}
        for key, function in list(namespace.items()):
            # transformers' wrappers of such kernels are recognised by this closure variable. The function
            # that they wrap is the torch fallback.
            if inspect.isfunction(function) and "is_new_implementation" in function.__code__.co_freevars:
                namespace[key] = _by_device(function, inspect.unwrap(function))


def _by_device(on_gpu: Callable[..., Any], on_cpu: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls ``on_gpu`` if an argument is a CUDA tensor, and else ``on_cpu``."""
    accepted = inspect.signature(on_cpu).parameters

    @functools.wraps(on_cpu)
    def choose(*args: Any, **kwargs: Any) -> Any:
        if any(isinstance(argument, Tensor) and argument.is_cuda for argument in (*args, *kwargs.values())):
            return on_gpu(*args, **kwargs)
        return on_cpu(*args, **{key: value for key, value in kwargs.items() if key in accepted})

    return choose
