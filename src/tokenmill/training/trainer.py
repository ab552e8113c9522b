"""Trains a decoder on token shards with a gang of ranks, divided in any way.

inputs   one or more inputs of token shards (``mixture`` names them), one of held-out shards;
         checkpoint  if there is one, where to begin
         size        if there is one, what the config leaves open (``sizing.py``)
outputs  checkpoint/…  the files of the last checkpoint
         metrics/metrics.jsonl  a line per logged step
"""

from tokenmill.executors.estimate import outlook
from tokenmill.executors.job import Task
from tokenmill.executors.ports import Ports, ports
from tokenmill.training.outlook import outlook_of_training
from tokenmill.training.sizing import INPUT as SIZE
from tokenmill.training.sizing import sized
from tokenmill.training.trainer_config import TrainerConfig


def ports_of_training(config: TrainerConfig) -> Ports:
    """What a training reads and writes."""
    needs = tuple(config.mixture)
    gives = ("checkpoint", "checkpoints", "metrics")
    takes = (config.heldout_input, "checkpoint", SIZE)
    return Ports(needs=needs, takes=takes, gives=gives, packages=("torch",))


@outlook(outlook_of_training)
@ports(ports_of_training)
def run(config: TrainerConfig, task: Task) -> None:
    """Entry: train, or go on with a training that was stopped.

    Args:
        config: the run.
        task: one rank of the gang.

    Raises:
        ConfigError: sizes do not fit each other, the ranks or the tokenizer of the shards.
        InputError: there are too few tokens.
        GangError: a rank did not come or is gone.
        IdentityError: the folder holds checkpoints of another run.
        TaskStopped: the end was announced; a checkpoint is saved.
        TrainingError: the loss is not finite.
    """
    from tokenmill.training.training_loop import train  # torch takes seconds to import, and plans do without

    train(sized(config, task), task)
