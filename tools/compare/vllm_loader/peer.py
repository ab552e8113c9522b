"""Load model folders with vLLM's own model classes and weight loader, on the CPU.

    peer.py RESULTS FOLDER...

RESULTS becomes a JSON file with the error of each folder, which is empty if the folder loads. The loader
checks that the model has a place for every tensor that it reads. No kernel is run.
"""

import json
import sys
import tempfile
import traceback
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import transformers
import vllm.platforms
from vllm.platforms.cpu import CpuPlatform
from vllm.platforms.interface import PlatformEnum


class PlainPlatform(CpuPlatform):
    """A platform without compiled code. For a plugin's platform, vLLM builds layers without any kernels."""

    _enum = PlatformEnum.OOT

    @classmethod
    def check_and_update_config(cls, vllm_config: Any) -> None:
        """Do nothing, since no worker is started."""


vllm.platforms.current_platform = PlainPlatform()  # before the modules below read it
# Qwen3.5's class imports image processors, which a text model never calls.
if not transformers.utils.is_torchvision_available():
    for suffix in ("", ".transforms", ".transforms.v2", ".transforms.functional"):
        sys.modules[f"torchvision{suffix}"] = MagicMock()

from vllm.config import set_current_vllm_config  # noqa: E402
from vllm.distributed import parallel_state  # noqa: E402
from vllm.engine.arg_utils import EngineArgs  # noqa: E402
from vllm.model_executor.model_loader import get_model_loader  # noqa: E402
from vllm.model_executor.models import ModelRegistry  # noqa: E402
from vllm.utils.torch_utils import set_default_torch_dtype  # noqa: E402


def load(folder: str, rendezvous: str) -> None:
    """Build the model that a folder declares, and read its weights."""
    # vLLM would start a process to inspect each class, unless the class is already imported.
    [architecture] = json.loads(Path(folder, "config.json").read_text())["architectures"]
    if architecture in ModelRegistry.models:
        ModelRegistry.register_model(architecture, ModelRegistry.models[architecture].load_model_cls())
    arguments = EngineArgs(model=folder, skip_tokenizer_init=True, enforce_eager=True, max_model_len=64)
    config = arguments.create_engine_config()
    with set_current_vllm_config(config), set_default_torch_dtype(config.model_config.dtype):
        parallel_state.init_distributed_environment(1, 0, rendezvous, local_rank=0, backend="gloo")
        parallel_state.destroy_model_parallel()  # the groups depend on whether the model has experts
        parallel_state.initialize_model_parallel()
        loader = get_model_loader(config.load_config)
        loader.load_weights(loader.create_model(config, config.model_config), config.model_config)


def main() -> None:
    """Load each folder, and write the results."""
    results, *folders = sys.argv[1:]
    errors = dict.fromkeys(folders, "")
    with tempfile.TemporaryDirectory() as temporary:
        for folder in folders:
            try:
                load(folder, f"file://{temporary}/rendezvous")
            except Exception as error:
                traceback.print_exc()
                errors[folder] = f"{type(error).__name__}: {error}"
    Path(results).write_text(json.dumps(errors))


if __name__ == "__main__":
    main()
