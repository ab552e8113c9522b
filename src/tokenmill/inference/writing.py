"""Entry of the generation job, which completes the prompts listed in its config.

The job reads a checkpoint and a tokenizer, and writes ``text/<shard>.jsonl``. The work is done in
``inference.continuations``, so that planning a recipe does not import torch.
"""

from tokenmill.executors.planning.estimate import checker
from tokenmill.inference.configs import GenerateConfig
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads


@role("generation")
@checker(check_model_inputs)
@ports(lambda _: Ports(needs=("checkpoint", "tokenizer"), gives=("text",), packages=("torch",)))
@Preloads(("tokenmill.inference.continuations",))
def run(config: GenerateConfig, task: Task) -> None:
    """Generate text for the config's prompts, and write it to ``text/<shard>.jsonl``.

    Each line is the JSON object of one continuation. Inputs: ``checkpoint``, ``tokenizer``. If the job has
    several shards, they divide the prompts.

    Raises:
        ConfigError: a value of the config is invalid.
        IdentityError: the tokenizer is not the model's.
        InputError: there is no checkpoint or no tokenizer.
    """
    from tokenmill.inference.continuations import write  # deferred: torch takes seconds to import

    write(config, task)
