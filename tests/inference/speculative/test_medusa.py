"""Medusa heads: a stopped training resumes exactly, and heads change no text."""

from pathlib import Path

import pytest
import torch
from trained import TrainedModel

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.loading import LoadedModel
from tokenmill.inference.speculative.drafts import check_vocabulary, load_draft
from tokenmill.inference.speculative.medusa import PREFIX
from tokenmill.inference.speculative.medusa_training import MedusaConfig, run
from tokenmill.models.checkpoint import tensor_files
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import Tokenizer, train

CONFIG = MedusaConfig(num_heads=2, num_steps=12, batch_size=2, seq_len=16, learning_rate=0.02)


def folder_of(task: Task) -> str:
    [index] = [item["path"] for item in task.outputs if item["name"] == f"heads/{INDEX_NAME}"]
    return f"{task.job_url}/{index.rpartition('/')[0]}"


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_medusa_training_resumes_exactly_and_its_heads_do_not_change_greedy_output(
    trained_model: TrainedModel, tmp_path: Path, dtype: str
) -> None:
    def task_in(name: str) -> Task:
        return trained_model.task(tmp_path / name, tokens=trained_model.heldout)

    # A stopped and resumed training run gives the same heads as an uninterrupted one.
    whole, first, second = task_in("whole"), task_in("parts"), task_in("parts")
    run(CONFIG, whole)
    polls = iter([False] * 4 + [True])
    first.stop_requested = lambda: next(polls)
    with pytest.raises(TaskStopped):
        run(CONFIG, first)
    run(CONFIG, second)
    expected, got = (tensor_files.open_folder(folder_of(task)).tensors(PREFIX) for task in (whole, second))
    for name, value in expected.items():
        torch.testing.assert_close(got[name], value, rtol=0, atol=0)

    # Decoding with the heads as a draft gives the same tokens as plain decoding.
    engine = Engine.from_checkpoint(
        tensor_files.open_pieces(trained_model.checkpoint), EngineConfig(dtype=dtype)
    )
    model = LoadedModel(engine=engine, tokenizer=load_tokenizer(trained_model.tokenizer), name="small")
    texts = []
    for num_guesses in (0, 6):
        draft = load_draft(folder_of(whole), num_guesses, model) if num_guesses else None
        batcher = Batcher(engine, draft=draft, clock=None)
        text = batcher.add(
            TextRequest(name="", ids=tuple(model.tokenizer.encode("the cat")), max_new_tokens=20)
        )
        while batcher.num_growing or batcher.num_waiting:
            batcher.step()
        texts.append(text.ids)
    assert texts[0] == texts[1]
    assert batcher.num_guessed > 0

    # A different vocabulary is rejected, and so is typical acceptance without Medusa heads.
    check_vocabulary(model.tokenizer, Tokenizer(model.tokenizer.data + b"\n"), where="the same")
    with pytest.raises(ConfigError, match="vocabulary differs"):
        check_vocabulary(model.tokenizer, train(["a b c"], vocab_size=260), where="another")
    with pytest.raises(ConfigError, match="Medusa heads"):
        load_draft("ngram", 4, model, is_typical=True)
