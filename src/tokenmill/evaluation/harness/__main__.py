"""The command ``lm_eval`` with the model ``tokenmill``, and with generated programs in tokenmill's sandbox.

lm-eval has no plugins, so its own command cannot find a model of another package.
"""

import importlib
import sys
from typing import Any
from unittest import mock

from tokenmill.errors import TokenmillError
from tokenmill.evaluation.grading.sandbox import SandboxConfig
from tokenmill.evaluation.harness.catalog import lm_eval
from tokenmill.evaluation.harness.execution import confine, sandboxed_code_eval

__all__ = ["main"]


def main() -> None:
    """Run lm-eval's command line; ``--confirm_run_unsafe_code`` allows the sandbox."""
    sandbox = SandboxConfig(allow="--confirm_run_unsafe_code" in sys.argv)
    try:
        _run(sandbox)
    except TokenmillError as error:
        sys.exit(f"error: {error}")


def _run(sandbox: SandboxConfig) -> None:
    importlib.import_module("tokenmill.evaluation.harness.model")  # here, for the error of a missing extra
    manager = lm_eval("tasks").TaskManager
    load = manager.load

    def load_confined(self: Any, names: Any) -> Any:
        loaded = load(self, names)
        for task in loaded["tasks"].values():
            confine(task, sandbox)
        return loaded

    with sandboxed_code_eval(sandbox), mock.patch.object(manager, "load", load_confined):
        lm_eval("__main__").cli_evaluate()


if __name__ == "__main__":
    main()
