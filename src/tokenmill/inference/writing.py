"""Generation job: completes the prompts of a config.

checkpoint, tokenizer, prompts ──run──▶ text/<shard>.jsonl
"""

from tokenmill.executors.planning.estimate import checker
from tokenmill.inference.configs import GenerateConfig
from tokenmill.models.origins import check_model_inputs
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads

__all__ = ["run"]


@role("generation")
@checker(check_model_inputs)
@ports(lambda _: Ports(needs=("checkpoint", "tokenizer"), gives=("text",), packages=("torch",)))
@Preloads(("tokenmill.inference.continuations",))
def run(config: GenerateConfig, task: Task) -> None:
    """Write generated texts: ``text/<shard>.jsonl``, one JSON object per continuation.

    Inputs: ``checkpoint``, ``tokenizer``. Of several shards each takes its share of the prompts.

    Raises:
        ConfigError: a value of the config is invalid.
        IdentityError: the tokenizer is not the model's.
        InputError: there is no checkpoint or no tokenizer.
    """
    from tokenmill.inference.continuations import write  # deferred: torch takes seconds to import

    write(config, task)
