"""Run the ``lm_eval`` command with the model ``tokenmill``, and with tokenmill's sandbox for code.

This wrapper is needed because lm-eval has no plugins, so its own command cannot find another package's model.
"""

import argparse
import importlib
import sys
from typing import Any, get_args
from unittest import mock

from tokenmill.errors import TokenmillError
from tokenmill.evaluation.grading.sandbox import IsolationChoice, SandboxConfig
from tokenmill.evaluation.harness.catalog import lm_eval
from tokenmill.evaluation.harness.execution import confine, sandboxed_code_eval


def main() -> None:
    """Run lm-eval's command line.

    lm-eval's ``--confirm_run_unsafe_code`` enables the sandbox, and the added ``--isolation`` selects its
    isolation.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--isolation", choices=get_args(IsolationChoice), default="confined")
    wrapper_args, lm_eval_args = parser.parse_known_args()
    sys.argv[1:] = lm_eval_args
    sandbox = SandboxConfig(allow="--confirm_run_unsafe_code" in sys.argv, isolation=wrapper_args.isolation)
    try:
        _run(sandbox)
    except TokenmillError as error:
        sys.exit(f"error: {error}")


def _run(sandbox: SandboxConfig) -> None:
    # Imported here, so that `main` reports a missing extra as a plain error.
    importlib.import_module("tokenmill.evaluation.harness.model")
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
