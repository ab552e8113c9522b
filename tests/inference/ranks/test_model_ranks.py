"""Tests of the tensor-parallel ranks that rank 0 starts: equal outputs, and reporting of a lost rank."""

import functools
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import torch
from fastapi.testclient import TestClient
from tools.lib.listeners import list_listeners

from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.generation.detokenise import new_text, stop_condition
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.ranks import model_ranks
from tokenmill.inference.ranks.model_ranks import open_ranks
from tokenmill.inference.resolving import resolve_model
from tokenmill.models.huggingface.convert import hf_files
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.serving.app import make_app
from tokenmill.serving.service import Service
from tokenmill.tokens.tokenizer import TrainOptions, train


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A Hugging Face folder."""
    path = tmp_path_factory.mktemp("model")
    made = train(["the cat sat on the mat"] * 9, options=TrainOptions(vocab_size=290))
    model = Transformer(preset("test", 300))
    for number, parameter in enumerate(model.parameters()):
        torch.nn.init.normal_(parameter, 0.0, 0.4, generator=torch.Generator().manual_seed(number))
    files = hf_files(model.config, model.state_dict().__getitem__, seq_len=64, dtype=torch.float32)
    for name, data in (*files, ("tokenizer.json", made.data), *made.companions().items()):
        (path / name).write_bytes(data)
    return path


def scheduled(ranks):
    """Sequences that share a prefix, are preempted, stop at a string and are cancelled."""
    tokenizer, sampling = ranks.model.tokenizer, SamplingConfig(temperature=0.8, top_p=0.9, seed=3)
    request = functools.partial(TextRequest, max_new_tokens=30, sampling=sampling)
    with ranks.batcher(max_rows=4, clock=itertools.count().__next__) as batcher:
        first = batcher.add(request(name="0", ids=(7,) * 20))
        while not first.finish_reason:
            batcher.step()
        stop = next(text for token in first.ids[3:] if (text := new_text(tokenizer, [token])).isascii())
        texts = [batcher.add(request(name="0", ids=(7,) * 20, is_over=stop_condition(tokenizer, [stop])))]
        texts += [batcher.add(request(name=str(n), ids=(7,) * 18 + (n, 8, n))) for n in range(1, 7)]
        batcher.cancel(texts[6])
        while len(texts[1].ids) < 4:
            batcher.step()
        batcher.cancel(texts[1])
        while batcher.num_growing or batcher.num_waiting:
            batcher.step()
        assert batcher.num_preempted
    assert {text.finish_reason for text in texts} == {"stop", "cancelled", "length"}
    return [(text.ids, text.finish_reason) for text in texts]


def served(ranks):
    """Texts of requests with a grammar and with a scored prompt, and those scores."""
    with ranks.batcher(max_rows=4) as batcher:
        service = Service(ranks.model, max_requests=8, batcher=batcher)
        with TestClient(make_app(service)) as client:
            ruled = {
                "prompt": "the",
                "max_tokens": 20,
                "n": 2,
                "seed": 1,
                "guided_regex": "(cat|mat) [0-9]{3}",
            }
            scored = {
                "prompt": "the cat sat on",
                "max_tokens": 2,
                "temperature": 0,
                "echo": True,
                "logprobs": 1,
            }
            answers = [client.post("/v1/completions", json=body).json() for body in (ruled, scored)]
    choices = [choice for answer in answers for choice in answer["choices"]]
    assert re.fullmatch("(cat|mat) [0-9]{3}", choices[0]["text"])
    return [choice["text"] for choice in choices], choices[-1]["logprobs"]["token_logprobs"][1:]


@pytest.mark.parametrize(
    "options", [{"weights": "int4", "draft": "ngram"}, pytest.param({}, marks=pytest.mark.slow)]
)
def test_tensor_parallel_inference_on_two_ranks_matches_one_rank(folder, options):
    load = functools.partial(ModelLoadOptions(threads=1, **options)._load_rank, resolve_model(str(folder)))
    found = []
    before = list_listeners(os.getpid())
    for tp in (1, 2):
        config = EngineConfig(tp=tp, dtype="float64", cache_tokens=96, weights=options.get("weights", ""))
        with open_ranks(load, config) as ranks:
            assert ranks.model.engine.model.layout.tp.size == tp
            if ranks.others:  # gloo's port is the only one
                assert [ip for ip, _ in list_listeners(os.getpid()) - before] == ["127.0.0.1"]
            found.append((scheduled(ranks), *served(ranks)))
    assert found[0][:2] == found[1][:2]
    assert found[0][2] == pytest.approx(found[1][2], abs=1e-4)
    assert [process.returncode for process, *_ in ranks.others._ranks] == [0]


@pytest.mark.slow
def test_idle_server_exits_with_an_error_when_a_tensor_parallel_rank_is_killed(folder):
    command = [sys.executable, "-m", "tokenmill.cli", "serve", str(folder), "--tp", "2", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert server.stderr.readline() == "device cpu, dtype float32, tp 2\n"
            url = next(found[1] for line in server.stderr if (found := re.search(r" at (http://\S+);", line)))
            [rank] = map(int, Path(f"/proc/{server.pid}/task/{server.pid}/children").read_text().split())
            os.kill(rank, signal.SIGTERM)  # as SLURM does to all processes: open requests still need the rank
            body = {"prompt": "the cat", "max_tokens": 3, "temperature": 0}
            asked = Request(
                f"{url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
            )
            with build_opener(ProxyHandler({})).open(asked, timeout=120) as answer:
                assert json.load(answer)["usage"]["completion_tokens"] == 3
            os.kill(rank, signal.SIGKILL)
            assert re.search(r"error: .* rank has exited\n.*rank 1 of 2.*\n.*SIGKILL", server.stderr.read())
            assert server.wait() == 1
        finally:
            server.kill()


def test_tensor_parallel_size_beyond_the_available_gpus_is_rejected(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    model_ranks._check_gpus(EngineConfig(device="cuda:0", tp=4))
    with pytest.raises(ConfigError, match=r"3, counting from cuda:1(.|\n)*resources.gpus=4"):
        model_ranks._check_gpus(EngineConfig(device="cuda:1", tp=4))
