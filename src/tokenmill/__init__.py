"""tokenmill: a SLURM-native batch system that builds language models from raw web crawl.

    crawl -> documents -> filters -> dedup -> tokens -> training -> checkpoints -> evaluation -> alignment

Every arrow is a job, and one executor abstraction runs every job. From Python::

    run = tokenmill.run("own-model", "runs/mine", {"inputs.documents": "texts"})
    run.plot()
    tokenmill.load_model(run).generate("Once upon a time")

Every worker and every command imports this module, so each name is imported only when it is first used.
Type checkers find the names in ``__init__.pyi``.
"""

import importlib

_MODULES = {
    "AutoExecutor": "api.submitit.executor",
    "Document": "data.document",
    "Evaluation": "api.evaluation_run",
    "Export": "api.export_steps",
    "Model": "api.model",
    "Run": "api.runs",
    "RunPlan": "api.plan_view",
    "TokenmillError": "errors",
    "evaluate": "api.evaluating",
    "export": "api.exporting",
    "load_model": "api.model",
    "map": "api.function_map",
    "open_run": "api.runs",
    "plan": "api.running",
    "read_documents": "api.documents",
    "resume": "api.resuming.function",
    "run": "api.running",
    "submitit": "api.submitit",
}
"""The module that defines each public name of the package, relative to ``tokenmill``."""

__all__ = list(_MODULES)
__all__.remove("map")  # `import *` must not replace the builtin
__all__.remove("submitit")  # nor may it replace these two, which a program may have from the real submitit
__all__.remove("AutoExecutor")

__version__ = "0.9.0"


def __getattr__(name: str) -> object:
    """Import a public name on first use, and cache it in the package."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        module = importlib.import_module(f"{__name__}.{_MODULES[name]}")
    except ModuleNotFoundError as error:
        values = importlib.import_module(f"{__name__}.config.values")
        raise values.missing_package(error.name or "", f"{__name__}.{name}") from error
    globals()[name] = module if name == "submitit" else getattr(module, name)
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *_MODULES})
