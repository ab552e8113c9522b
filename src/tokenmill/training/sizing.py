"""The job that picks the largest model that the data and a time budget on this machine allow.

tokens, heldout ──run──▶ size/size.json ──sized──▶ options that a training's config leaves at their defaults

The machine is measured once and the result stored, so later jobs depend on the file, not on the machine.
About 20 tokens per parameter follows Chinchilla (arXiv:2203.15556, table 3). For a few epochs, repeated text
is worth nearly as much as new text (arXiv:2305.16264).
"""

from tokenmill import storage
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.training.sizing_config import SizingConfig
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.values import Place, build, plain

INPUT = "size"
"""Name of the training input that takes this job's output."""


@ports(lambda _: Ports(needs=("tokens",), takes=("heldout",), gives=("size",), packages=("torch",)))
def run(config: SizingConfig, task: Task) -> None:
    """Entry: choose the sizes of a training (sharding mode whole).

    Raises:
        ConfigError: no such preset or device.
        InputError: there are too few tokens.
    """
    from tokenmill.training.planning.size_choice import choose  # torch takes seconds to import

    choose(config, task)


def sized(config: TrainerConfig, task: Task) -> TrainerConfig:
    """A training config with its default values replaced by those of the input ``size``."""
    pieces = [] if INPUT in config.mixture else task.inputs(INPUT)
    if not pieces:
        return config
    defaults = TrainerConfig()
    chosen = storage.read_json(pieces[0].url)["config"]
    if config.preset != defaults.preset:
        del chosen["model"]
    overrides = {
        key: value for key, value in chosen.items() if getattr(config, key) == getattr(defaults, key)
    }
    if "dtype" in chosen and config.dtype == "float32":  # both are of a release in which that was the default
        overrides["dtype"] = chosen["dtype"]
    num_steps = overrides.get("num_steps", config.num_steps)
    if "schedule" in overrides:  # the config may set another num_steps than the schedule was chosen for
        warmup_steps = min(overrides["schedule"]["warmup_steps"], num_steps // 2)
        overrides["schedule"] = {**overrides["schedule"], "warmup_steps": warmup_steps}
    return build(TrainerConfig, plain(config) | overrides, Place(pieces[0].url))
