"""Generate continuations for a list of prompts, and write them as JSON lines.

This is the implementation of the generation job. Its entry function, ``writing.run``, calls ``write``.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import GenerateConfig
from tokenmill.inference.engine import load_engine, task_engine
from tokenmill.inference.generation.decoding import Prompt, StoppingCriteria
from tokenmill.inference.generation.detokenise import cut_at, new_text, stop_condition
from tokenmill.inference.trained_prompt import PromptChoice, read_job_defaults, warn_of_missing_tools
from tokenmill.parallel.devices import threads
from tokenmill.run_folder.jobs.job import Task
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.chat.messages import Chat
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.prompts import Conversation, prompt_ids


def write(config: GenerateConfig, task: Task) -> None:
    """Generate the continuations of this shard's prompts, and write them to the job's output.

    The errors are listed in ``writing.run``.
    """
    for name, value in (("prompts", len(config.prompts)), ("num_samples", config.num_samples)):
        if value < 1:
            raise ConfigError("nothing to generate", where=name, expected="1 or more", got=str(value))
    # 1. Load the tokenizer and the model.
    options = task_engine(config.engine, task)
    tokenizer = with_run_date(load_tokenizer(task.inputs("tokenizer")), task)
    task.report_phase("loading the model")
    engine = load_engine(task.inputs("checkpoint"), options)
    task.report_phase("generating")
    engine.check_tokenizer(tokenizer)
    engine.first_step.task = task
    # 2. Tokenize this shard's prompts, with the chat defaults that the model was trained with.
    chats = [Chat.read(prompt, any_role=True) for prompt in config.prompts if not isinstance(prompt, str)]
    warn_of_missing_tools(task, engine.state, chats)
    choice = PromptChoice(trained_prompt=config.trained_prompt)
    tokenizer = tokenizer.with_prompt_defaults(choice.choose(read_job_defaults(engine.state)))
    indices = range(task.shard.index, len(config.prompts), task.num_shards)
    prompts = [Prompt(name=str(index), ids=prompt_ids(tokenizer, config.prompts[index])) for index in indices]
    _check_lengths(prompts, engine.seq_len, config.max_new_tokens, task)
    task.log.info("%d prompts, %d continuations each", len(prompts), config.num_samples)
    # 3. Generate. The results are keyed by the prompt's position in this shard.
    with threads(options.num_threads):
        limits = StoppingCriteria(
            # A recipe's default may exceed the context that its user has chosen; the warning above says so.
            max_new_tokens=min(config.max_new_tokens, engine.seq_len - 1),
            stop_ids=tokenizer.special.stop_ids,
            is_over=stop_condition(tokenizer, config.stops),
        )
        outputs = {}
        meter = task.progress_meter()
        texts = engine.texts(prompts, limits=limits, sampling=config.sampling, num_samples=config.num_samples)
        for position, samples in texts:
            outputs[position] = samples
            meter.update(f"{len(outputs):,} of {len(prompts):,} prompts", len(outputs), len(prompts))
    # 4. Write one line per sample, in the order of the prompts.
    lines = [
        {
            "prompt": config.prompts[index],
            "prompt_index": index,
            "sample": sample,
            "text": cut_at(new_text(tokenizer, generated.ids), config.stops),
            "ids": generated.ids,
            "finish_reason": generated.finish_reason,
        }
        for position, index in enumerate(indices)
        for sample, generated in enumerate(outputs[position])
    ]
    with task.output(f"text/{task.shard_name}.jsonl") as file:
        for line in lines:
            file.write(storage.dump_json(line))
    _report(lines, task)


def _check_lengths(prompts: Sequence[Prompt], seq_len: int, max_new_tokens: int, task: Task) -> None:
    """Raise ``InputError`` if a prompt fills the context, and warn if outputs may be cut short."""
    for prompt in prompts:
        if len(prompt.ids) >= seq_len:
            raise InputError(
                "a prompt is too long for the model's context",
                where=f"{task.job.name}, prompts.{prompt.name}",
                expected=f"at most {seq_len - 1} tokens, so that there is room for a new one",
                got=f"{len(prompt.ids)} tokens",
                fix="shorten the prompt",
            )
    long_prompts = [prompt for prompt in prompts if len(prompt.ids) + max_new_tokens > seq_len]
    task.counters.add("tight_prompts", len(long_prompts))
    if long_prompts:
        task.log.warning(
            "%d of %d prompts leave room for fewer than max_new_tokens (%d) tokens; the model's context is "
            "%d tokens, and prompt %s takes %d of them",
            len(long_prompts),
            len(prompts),
            max_new_tokens,
            seq_len,
            long_prompts[0].name,
            len(long_prompts[0].ids),
        )


def _report(lines: Sequence[Mapping[str, Any]], task: Task) -> None:
    task.counters.add("texts", len(lines))
    task.counters.add("generated_tokens", sum(len(line["ids"]) for line in lines))
    items = [
        {
            "title": _title(line["prompt"]),
            "text": line["text"],
            "note": f"ended by {line['finish_reason']}",
        }
        for line in lines
    ]
    task.report.texts("Generated text", items=items)


def _title(prompt: str | Conversation) -> str:
    """Return a prompt's title in the report: its text, or the last message of a conversation."""
    return (prompt if isinstance(prompt, str) else prompt[-1]["content"]) or "(a new document)"
