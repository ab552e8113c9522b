import json
import random
import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from trained import TrainedModel, pieces_of

from tokenmill.config.values import build
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.inference.configs import EngineConfig, GenerateConfig
from tokenmill.inference.engine import Engine, load_engine, resolve_engine
from tokenmill.inference.generation.decoding import Prompt, StoppingCriteria
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.requests import ScoreRequest
from tokenmill.inference.writing import run
from tokenmill.kernels.attention_masks import packed_sequences
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.parameters import initialise
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.tokenizer import train

VOCAB = 97


def make_engine(options: dict[str, Any] | None = None, **values: Any) -> Engine:
    model = Transformer(replace(preset("test", VOCAB), **options or {}))
    initialise(model, seed=1)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(3)
    return Engine(model, EngineConfig(**values))


def make_requests(num: int) -> list[ScoreRequest]:
    draw = random.Random(0)

    def ids(longest: int) -> tuple[int, ...]:
        return tuple(draw.randrange(VOCAB) for _ in range(draw.randint(1, longest)))

    return [
        ScoreRequest(context=ids(40), continuations=tuple(ids(12) for _ in range(draw.randint(1, 5))))
        for _ in range(num)
    ]


def oracle(engine: Engine, context: tuple[int, ...], continuation: tuple[int, ...]) -> tuple[float, bool]:
    """One plain causal forward of the whole sequence."""
    ids = torch.tensor([context + continuation])
    with torch.no_grad():
        logits = engine.model.logits(engine.model(ids))[0, len(context) - 1 : -1].double()
    target = torch.tensor(continuation)
    found = logits.log_softmax(-1).gather(1, target[:, None]).sum().item()
    return found, bool((logits.argmax(-1) == target).all())


@pytest.mark.not_quick
@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-5), ("float64", 1e-12)])
@pytest.mark.parametrize("batch_tokens", [1, 300, 100_000])
def test_loglikelihood_with_a_shared_context_matches_one_forward_pass_per_continuation(
    dtype: str, tolerance: float, batch_tokens: int
) -> None:
    engine = make_engine(dtype=dtype, batch_tokens=batch_tokens)
    requests = make_requests(40)
    for request, scores in zip(requests, engine.loglikelihood(requests), strict=True):
        for continuation, score in zip(request.continuations, scores, strict=True):
            logprob, greedy = oracle(engine, request.context, continuation)
            assert abs(score.logprob - logprob) < tolerance * max(1, abs(logprob))
            assert score.is_greedy == greedy


@pytest.mark.not_quick
def test_only_the_lower_token_id_counts_as_greedy_when_logits_are_tied() -> None:
    engine = make_engine(dtype="float64")
    engine.model.head_weight[48:96] = engine.model.head_weight[:48]
    num_seen = 0
    for request in make_requests(40):
        best = int(engine.model.logits(engine.model(torch.tensor([request.context])))[0, -1].argmax())
        if best < 48:
            num_seen += 1
            continuations = ((best,), (best + 48,), ((best + 1) % 48,))
            first, second, other = engine.loglikelihood([replace(request, continuations=continuations)])[0]
            assert first.logprob == pytest.approx(second.logprob, abs=1e-12)
            assert [first.is_greedy, second.is_greedy, other.is_greedy] == [True, False, False]
    assert num_seen > 20


def test_duplicate_continuations_in_a_request_get_identical_scores() -> None:
    requests = [
        replace(request, continuations=(*request.continuations, (5, 6, 7), *request.continuations[:1]))
        for request in make_requests(40)
    ]
    for request, scores in zip(requests, make_engine().loglikelihood(requests), strict=True):
        assert len(scores) == len(request.continuations)
        assert scores[0] == scores[-1]


@pytest.mark.not_quick
@pytest.mark.parametrize("num_shared", [0, 25])
@pytest.mark.parametrize("most_queries", [16, 48])
def test_loglikelihood_is_the_same_on_the_long_row_and_short_row_attention_paths(
    num_shared: int, most_queries: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.inference.packed_rows._MAX_QUERIES", most_queries)
    text = tuple(range(5, 5 + num_shared))
    requests = [
        replace(request, context=text + request.context, num_shared=num_shared)
        for request in make_requests(20)
    ]
    found = []
    for short_row in (0, 20, 1000):  # none, some and all of the rows are short
        monkeypatch.setattr("tokenmill.inference.requests.SHORT_ROW", short_row)
        monkeypatch.setattr("tokenmill.inference.packed_rows.SHORT_ROW", short_row)
        scores = make_engine(dtype="float64").loglikelihood(requests)
        found.append([score.logprob for of_request in scores for score in of_request])
    assert found[0] == pytest.approx(found[2], abs=1e-11)
    assert found[1] == pytest.approx(found[2], abs=1e-11)


@pytest.mark.not_quick
@pytest.mark.parametrize("max_keys", [1, 100, 100_000])
@pytest.mark.parametrize(
    "options",
    [{}, {"sliding_window": 7}, {"attention_soft_cap": 2.0, "attention_sinks": True}],
    ids=["plain", "window", "cap-and-sinks"],
)
def test_long_scoring_rows_use_packed_attention_without_a_dense_mask_within_max_keys(
    options: dict[str, Any], max_keys: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tokenmill.inference.packed_rows.SHORT_ROW", 0)
    monkeypatch.setattr("tokenmill.inference.packed_rows._MAX_KEYS", max_keys)
    masks = []

    def record(*arguments: Any, **named: Any) -> Any:
        masks.append(packed_sequences(*arguments, **named))
        return masks[-1]

    monkeypatch.setattr("tokenmill.inference.packed_rows.packed_sequences", record)
    monkeypatch.delattr("tokenmill.inference.packed_rows._mask")
    engine = make_engine(options, dtype="float64")
    requests = [
        replace(request, context=(*range(number % 2 * 21), *request.context), num_shared=number % 2 * 21)
        for number, request in enumerate(make_requests(8))
    ]
    for request, scores in zip(requests, engine.loglikelihood(requests), strict=True):
        expected = [oracle(engine, request.context, each)[0] for each in request.continuations]
        assert [score.logprob for score in scores] == pytest.approx(expected, abs=1e-10)
    assert masks
    assert all(len(mask.key_lengths) == 1 or sum(mask.key_lengths) <= max_keys for mask in masks)


def test_loglikelihood_reports_whether_a_continuation_is_greedy() -> None:
    engine = make_engine()
    [(text,)] = engine.generate([Prompt(name="", ids=(1, 2, 3))], max_new_tokens=4, sampling=SamplingConfig())
    other = (text.ids[0], (text.ids[1] + 1) % VOCAB)
    [scores] = engine.loglikelihood([ScoreRequest(context=(1, 2, 3), continuations=(text.ids, other))])
    assert [score.is_greedy for score in scores] == [True, False]


def test_computing_logits_in_chunks_does_not_change_loglikelihoods(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = make_requests(10)
    whole = make_engine(dtype="float64").loglikelihood(requests)
    monkeypatch.setattr("tokenmill.inference.engine._LOGIT_VALUES", 1)
    parts = make_engine(dtype="float64").loglikelihood(requests)
    for left, right in zip(whole, parts, strict=True):
        assert [score.is_greedy for score in left] == [score.is_greedy for score in right]
        assert [score.logprob for score in left] == pytest.approx(
            [score.logprob for score in right], abs=1e-12
        )


def test_loglikelihood_does_not_depend_on_other_requests_in_the_batch() -> None:
    engine = make_engine(dtype="float64")
    requests = make_requests(30)
    together = engine.loglikelihood(requests)
    for index in (0, 7, 29):
        [alone] = engine.loglikelihood([requests[index]])
        for left, right in zip(alone, together[index], strict=True):
            assert abs(left.logprob - right.logprob) < 1e-12


@pytest.mark.not_quick
def test_unbatched_loglikelihood_is_bitwise_independent_of_other_requests() -> None:
    engine = make_engine(batch_tokens=1)
    requests = make_requests(30)
    assert engine.loglikelihood(requests)[9:17] == engine.loglikelihood(requests[9:17])


@pytest.mark.not_quick
@pytest.mark.parametrize("batch_tokens", [1, 300])
def test_shared_prefix_is_computed_once_and_does_not_change_loglikelihoods(batch_tokens: int) -> None:
    engine = make_engine(dtype="float64", batch_tokens=batch_tokens)
    plain = make_requests(30)
    texts = [tuple(range(5, 5 + length)) for length in (0, 1, 37)]
    asked = [
        ScoreRequest(
            context=texts[index % 3] + request.context,
            continuations=request.continuations,
            num_shared=len(texts[index % 3]),
        )
        for index, request in enumerate(plain)
    ]
    read: list[int] = []
    engine.stage.model.register_forward_pre_hook(lambda _, inputs: read.append(inputs[0].numel()))
    for request, scores in zip(asked, engine.loglikelihood(asked), strict=True):
        for continuation, score in zip(request.continuations, scores, strict=True):
            logprob, greedy = oracle(engine, request.context, continuation)
            assert abs(score.logprob - logprob) < 1e-10
            assert score.is_greedy == greedy
    if batch_tokens > 37:
        assert read.count(37) == 1


def test_loglikelihood_is_correct_when_the_whole_context_is_a_shared_prefix() -> None:
    engine = make_engine(dtype="float64")
    requests = [ScoreRequest(context=(1, 2, 3), continuations=((n,),), num_shared=3) for n in range(4)]
    for request, (score,) in zip(requests, engine.loglikelihood(requests), strict=True):
        assert score.logprob == pytest.approx(oracle(engine, (1, 2, 3), request.continuations[0])[0])


@pytest.mark.not_quick
def test_mamba_loglikelihood_matches_one_forward_pass_per_continuation() -> None:
    mamba = MambaConfig(num_heads=4, head_dim=4, state_size=4)
    model = Transformer(replace(preset("test", VOCAB), mamba=mamba))
    initialise(model, seed=1)
    engine = Engine(model, EngineConfig(dtype="float64"))
    requests = [replace(request, num_shared=2) for request in make_requests(12)]
    for request, scores in zip(requests, engine.loglikelihood(requests), strict=True):
        for continuation, score in zip(request.continuations, scores, strict=True):
            assert score.logprob == pytest.approx(oracle(engine, request.context, continuation)[0], abs=1e-9)


def test_bfloat16_loglikelihoods_are_close_to_float32() -> None:
    requests = make_requests(5)
    exact = make_engine().loglikelihood(requests)
    near = make_engine(dtype="bfloat16").loglikelihood(requests)
    for left, right in zip(exact, near, strict=True):
        assert [s.logprob for s in left] == pytest.approx([s.logprob for s in right], rel=0.1, abs=0.5)


def test_score_request_fit_truncates_the_context_from_the_left() -> None:
    request = ScoreRequest(context=(1, 2, 3, 4), continuations=((5,), (6, 7, 8)))
    assert request.fit(6) == request
    assert request.fit(4).context == (3, 4)
    assert request.fit(3).context == (4,)
    with pytest.raises(InputError, match="a continuation is longer"):
        request.fit(2)


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (ScoreRequest(context=(), continuations=((1,),)), "needs a context"),
        (ScoreRequest(context=(1,), continuations=()), "needs a context and at least one continuation"),
        (ScoreRequest(context=(1,), continuations=((2,), ())), "none of them empty"),
        (ScoreRequest(context=(1,) * 9, continuations=((2,),)), "context is longer"),
        (ScoreRequest(context=(1,), continuations=((2, VOCAB),)), "not in the model's vocabulary"),
    ],
)
def test_loglikelihood_rejects_invalid_requests(request_: ScoreRequest, message: str) -> None:
    with pytest.raises(InputError, match=message):
        make_engine(seq_len=8).loglikelihood([request_])


def test_loglikelihood_with_nan_weights_raises_input_error() -> None:
    engine = make_engine()
    engine.model.norm.weight.data.fill_(float("nan"))
    with pytest.raises(InputError, match="not finite"):
        engine.loglikelihood(make_requests(1))


@pytest.mark.parametrize(
    ("values", "where"),
    [({"dtype": "float8"}, "dtype"), ({"seq_len": -1}, "seq_len"), ({"device": "tpu9"}, "device")],
)
def test_engine_rejects_invalid_config_values(values: dict[str, Any], where: str) -> None:
    with pytest.raises(ConfigError, match=f"where: {where}"):
        make_engine(**values)


def greedy_without_cache(engine: Engine, ids: tuple[int, ...], num: int, stop: int | None) -> tuple[int, ...]:
    new: list[int] = []
    while len(new) < num:
        with torch.no_grad():
            hidden = engine.model(torch.tensor([[*ids, *new]]))
            chosen = int(engine.model.logits(hidden[:, -1]).argmax())
        if chosen == stop:
            break
        new.append(chosen)
    return tuple(new)


@pytest.mark.not_quick
@pytest.mark.parametrize("batch_tokens", [1, 50, 10_000])
def test_greedy_generation_with_kv_cache_matches_generation_without_it(batch_tokens: int) -> None:
    engine = make_engine(dtype="float64", batch_tokens=batch_tokens)
    draw = random.Random(2)
    prompts = [
        Prompt(name=str(n), ids=tuple(draw.randrange(VOCAB) for _ in range(length)))
        for n, length in enumerate([3, 17, 1, 9, 9])
    ]
    plain = engine.generate(prompts, max_new_tokens=12, sampling=SamplingConfig())
    expected = [greedy_without_cache(engine, prompt.ids, 12, None) for prompt in prompts]
    assert [texts[0].ids for texts in plain] == expected
    assert {texts[0].finish_reason for texts in plain} == {"length"}
    stop = expected[1][5]
    stopped = engine.generate(prompts, max_new_tokens=12, sampling=SamplingConfig(), stop_id=stop)
    for prompt, texts in zip(prompts, stopped, strict=True):
        assert texts[0].ids == greedy_without_cache(engine, prompt.ids, 12, stop)
    assert stopped[1][0].finish_reason == "eos_token"


def test_marking_a_shared_prompt_prefix_does_not_change_sampled_tokens() -> None:
    engine = make_engine(dtype="float64")
    shared = tuple(range(20, 50))
    ids = [shared + tuple(range(1, 2 + n)) for n in range(5)]
    apart = engine.generate(
        [Prompt(name=str(n), ids=one) for n, one in enumerate(ids)],
        max_new_tokens=9,
        sampling=SamplingConfig(temperature=1.0),
        num_samples=2,
    )
    together = engine.generate(
        [Prompt(name=str(n), ids=one, num_shared=30) for n, one in enumerate(ids)],
        max_new_tokens=9,
        sampling=SamplingConfig(temperature=1.0),
        num_samples=2,
    )
    assert together == apart


def test_a_prompt_is_prefilled_once_for_its_samples_and_a_prefix_once_for_its_prompts() -> None:
    engine, read = make_engine(dtype="float64"), []
    engine.model.register_forward_pre_hook(lambda _, inputs: read.append(inputs[0].numel()))
    prompts = [Prompt(name=str(n), ids=(*range(64), *[n] * 33), num_shared=64) for n in range(3)]
    engine.generate(prompts, max_new_tokens=1, sampling=SamplingConfig(temperature=1.0), num_samples=4)
    assert sum(read) == 64 + 3 * 32 + 3 * 4  # every sample computes the last, partly filled page


@pytest.mark.not_quick
@pytest.mark.parametrize("cache_tokens", [0, 100])
def test_mamba_prefills_a_prompt_once_for_its_samples(cache_tokens: int) -> None:
    options = {"mamba": MambaConfig(num_heads=4, head_dim=4, state_size=4), "attention_layers": (0,)}
    engine, read = make_engine(options, dtype="float64", batch_tokens=16, cache_tokens=cache_tokens), []
    engine.model.register_forward_pre_hook(lambda _, inputs: read.append(inputs[0].numel()))
    prompts = [Prompt(name=str(length), ids=tuple(range(length))) for length in (31, 1, 2, 18)]
    texts = engine.generate(prompts, max_new_tokens=4, sampling=SamplingConfig(), num_samples=3)
    assert cache_tokens or sum(read) == 30 + 0 + 1 + 17 + 4 * 3 * 4
    for prompt, samples in zip(prompts, texts, strict=True):
        assert {text.ids for text in samples} == {greedy_without_cache(engine, prompt.ids, 4, None)}


@pytest.mark.not_quick
def test_generation_works_for_a_prompt_longer_than_cache_tokens() -> None:
    engine = make_engine(dtype="float64", cache_tokens=16)
    prompts = [Prompt(name=str(length), ids=tuple(range(length))) for length in (70, 3, 48)]
    texts = engine.generate(prompts, max_new_tokens=20, sampling=SamplingConfig())
    assert [text.ids for (text,) in texts] == [greedy_without_cache(engine, p.ids, 20, None) for p in prompts]
    assert engine.generate([], max_new_tokens=20, sampling=SamplingConfig()) == []


@pytest.mark.parametrize(
    ("values", "local_rank", "expected"),
    [
        ({}, 3, ("cuda:3", "bfloat16")),
        ({}, None, ("cuda:2", "bfloat16")),
        ({"device": "cuda", "dtype": "float32"}, 5, ("cuda:1", "float32")),
        ({"device": "cuda:0"}, 3, ("cuda:0", "bfloat16")),
        ({"device": "cpu"}, 3, ("cpu", "float32")),
    ],
)
def test_engine_config_resolves_device_and_dtype_from_the_local_rank(
    values: dict[str, str], local_rank: int | None, expected: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = {"is_available": True, "device_count": 4, "current_device": 2, "get_device_capability": (8, 0)}
    for name, answer in {**answers, "set_device": None}.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
    config = resolve_engine(EngineConfig(**values), local_rank)
    assert (config.device, config.dtype) == expected
    assert resolve_engine(config, 1) == config
    with pytest.raises(ConfigError, match="where: device"):
        resolve_engine(EngineConfig(device="cuda:4"))


def test_generation_stops_when_the_is_over_callback_returns_true() -> None:
    engine = make_engine(dtype="float64")
    prompts = [Prompt(name=str(n), ids=(n + 1, 7)) for n in range(6)]
    free = engine.generate(prompts, max_new_tokens=12, sampling=SamplingConfig())
    limits = StoppingCriteria(max_new_tokens=12, is_over=lambda ids: sum(ids) % 4 == 0)
    for index, (text,) in engine.texts(prompts, limits=limits, sampling=SamplingConfig()):
        [whole] = free[index]
        end = next((n for n in range(1, 13) if sum(whole.ids[:n]) % 4 == 0), 12)
        assert text.ids == whole.ids[:end]
        assert text.finish_reason == ("stop" if sum(text.ids) % 4 == 0 else "length")


@pytest.mark.not_quick
def test_sampled_sequences_are_distinct_seeded_and_independent_of_batch_size() -> None:
    prompts = [Prompt(name=str(n), ids=(n + 1, 2, 3)[: n + 1]) for n in range(3)]
    sampling = SamplingConfig(temperature=1.5, top_k=50, seed=4)
    texts = []
    for batch_tokens in (1, 10_000):
        engine = make_engine(dtype="float64", batch_tokens=batch_tokens)
        texts.append(engine.generate(prompts, max_new_tokens=8, sampling=sampling, num_samples=3))
    assert texts[0] == texts[1]
    assert len({text.ids for text in texts[0][0]}) == 3
    other = make_engine(dtype="float64").generate(
        prompts, max_new_tokens=8, sampling=replace(sampling, seed=5), num_samples=3
    )
    assert other != texts[0]


@pytest.mark.parametrize(
    ("ids", "message"), [((), "has no tokens"), ((1,) * 8, "longer than"), ((VOCAB,), "vocabulary")]
)
def test_generate_rejects_invalid_prompts(ids: tuple[int, ...], message: str) -> None:
    with pytest.raises(InputError, match=message):
        make_engine(seq_len=8).generate(
            [Prompt(name="p", ids=ids)], max_new_tokens=3, sampling=SamplingConfig()
        )


# --- the job


def read_texts(folder: Path) -> list[dict[str, Any]]:
    paths = sorted((folder / "data" / "text").iterdir())
    lines = [json.loads(line) for path in paths for line in path.read_text().splitlines()]
    return sorted(lines, key=lambda line: (line["prompt_index"], line["sample"]))


@pytest.mark.not_quick
def test_generate_job_writes_samples_and_counters_independently_of_sharding(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    config = GenerateConfig(
        prompts=("the cat", "", "why? " * 6),
        max_new_tokens=5,
        num_samples=2,
        sampling=SamplingConfig(temperature=1.0),
        engine=EngineConfig(seq_len=40),
    )
    task = trained_model.task(tmp_path / "one")
    run(config, task)
    texts = read_texts(tmp_path / "one")
    assert [output["name"] for output in task.outputs] == ["text/00000.jsonl"]
    assert [text["prompt"] for text in texts[::2]] == list(config.prompts)
    assert task.counters.values["texts"] == 6
    assert task.counters.values["generated_tokens"] == sum(len(text["ids"]) for text in texts)
    [figure] = task.report.figures
    assert figure["kind"] == "texts"
    assert len(figure["items"]) == 6

    for shard in range(3):
        run(config, trained_model.task(tmp_path / "three", shard=shard, num_shards=3))
    assert read_texts(tmp_path / "three") == texts


def test_generate_job_shortens_the_output_instead_of_truncating_the_prompt(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    config = GenerateConfig(prompts=("why? " * 6,), max_new_tokens=4, engine=EngineConfig(seq_len=40))
    run(config, trained_model.task(tmp_path / "few"))
    task = trained_model.task(tmp_path / "many")
    run(replace(config, max_new_tokens=39), task)
    [few], [many] = read_texts(tmp_path / "few"), read_texts(tmp_path / "many")
    num_prompt = len(load_tokenizer(trained_model.tokenizer).encode(config.prompts[0]))
    assert many["ids"][:4] == few["ids"]
    assert (len(many["ids"]), many["finish_reason"]) == (40 - num_prompt, "length")
    assert task.counters.values["tight_prompts"] == 1
    task = trained_model.task(tmp_path / "more")
    run(replace(config, max_new_tokens=100), task)
    assert read_texts(tmp_path / "more") == [many]
    assert task.counters.values["tight_prompts"] == 1
    with pytest.raises(
        InputError, match=r"too long for the model's context(.|\n)*prompts\.0(.|\n)*at most 39 tokens"
    ):
        run(replace(config, prompts=("why? " * 50,)), trained_model.task(tmp_path / "long"))


def test_generate_job_cuts_the_text_before_a_stop_string(trained_model: TrainedModel, tmp_path: Path) -> None:
    config = GenerateConfig(prompts=("the cat",), max_new_tokens=12, sampling=SamplingConfig())
    run(config, trained_model.task(tmp_path / "whole"))
    [whole] = read_texts(tmp_path / "whole")
    stop = whole["text"][4:6]
    run(replace(config, stops=("never", stop)), trained_model.task(tmp_path / "cut"))
    [cut] = read_texts(tmp_path / "cut")
    assert cut["text"] == whole["text"][: whole["text"].index(stop)]
    assert cut["finish_reason"] == "stop"
    assert len(cut["ids"]) < len(whole["ids"])


def test_generate_job_rejects_a_tokenizer_that_does_not_match_the_checkpoint(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    for vocab_size, message in ((280, "sha256"), (400, "at most")):
        words = " ".join(f"{letter}{second}" * 2 for letter in "abcdefghijklm" for second in "nopqrstuvwxyz")
        other = train([words], vocab_size=vocab_size)
        path = tmp_path / str(vocab_size) / "tokenizer.json"
        path.parent.mkdir()
        path.write_bytes(other.data)
        task = trained_model.task(tmp_path, tokenizer=pieces_of(path))
        with pytest.raises(IdentityError, match=message):
            run(GenerateConfig(prompts=("a",)), task)


def test_engine_seq_len_defaults_to_the_training_length_unless_configured(
    trained_model: TrainedModel,
) -> None:
    assert load_engine(trained_model.checkpoint, EngineConfig()).seq_len == 64
    assert load_engine(trained_model.checkpoint, EngineConfig(seq_len=9)).seq_len == 9
    assert make_engine().seq_len == 2048


@pytest.mark.parametrize(
    ("values", "where"),
    [
        ({"prompts": ()}, "prompts"),
        ({"num_samples": 0}, "num_samples"),
        ({"max_new_tokens": 0}, "max_new_tokens"),
    ],
)
def test_generate_job_rejects_a_config_that_would_generate_nothing(
    trained_model: TrainedModel, tmp_path: Path, values: Any, where: str
) -> None:
    values = {"prompts": ("a",), **values}
    with pytest.raises(ConfigError, match=f"where: {where}"):
        run(GenerateConfig(**values), trained_model.task(tmp_path))


def test_engine_rejects_max_new_tokens_equal_to_seq_len() -> None:
    with pytest.raises(ConfigError, match="where: max_new_tokens"):
        make_engine(seq_len=64).generate(
            [Prompt(name="", ids=(1,))], max_new_tokens=64, sampling=SamplingConfig()
        )


def test_generate_job_names_a_missing_tokenizer_or_checkpoint(
    trained_model: TrainedModel, tmp_path: Path
) -> None:
    with pytest.raises(InputError, match=r"contains no tokenizer\n.*tokenizer.json"):
        run(GenerateConfig(prompts=("a",)), trained_model.task(tmp_path, tokenizer=()))
    with pytest.raises(InputError, match="no checkpoint"):
        run(GenerateConfig(prompts=("a",)), trained_model.task(tmp_path, checkpoint=()))


def test_generate_config_is_built_from_yaml_values() -> None:
    values = {"prompts": ["a", ""], "sampling": {"temperature": 0.8, "top_p": 0.95}}
    built = build(GenerateConfig, values, "job generate, config")
    assert built.prompts == ("a", "")
    assert built.sampling == SamplingConfig(temperature=0.8, top_p=0.95)


def test_each_generate_job_applies_its_own_triton_setting(
    trained_model: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    switches = []
    monkeypatch.setattr("tokenmill.inference.engine.set_triton", lambda *, is_on: switches.append(is_on))
    for is_on in (False, True):
        config = GenerateConfig(prompts=("a",), max_new_tokens=1, engine=EngineConfig(triton=is_on))
        run(config, trained_model.task(tmp_path / str(is_on)))
        assert set(switches) == {is_on}
        switches.clear()


def test_loaded_engine_is_reused_for_the_same_config_and_freed_before_loading_another(
    trained_model: TrainedModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = load_engine(trained_model.checkpoint, EngineConfig(seq_len=11))
    engine.generate([Prompt(name="", ids=(1,))], max_new_tokens=2, sampling=SamplingConfig())
    engine.loglikelihood([ScoreRequest(context=(1, 2), continuations=((3,),), num_shared=1)])
    assert load_engine(trained_model.checkpoint, EngineConfig(seq_len=11)) is engine
    weight, load, seen = weakref.ref(engine.model.embed.weight), Engine.from_checkpoint, []
    del engine
    monkeypatch.setattr(Engine, "from_checkpoint", lambda *given: seen.append(weight()) or load(*given))
    load_engine(trained_model.checkpoint, EngineConfig(seq_len=12))
    assert seen == [None]
