"""Optimizer rules in training: Hugging Face names, freezing, muP, and rules that match no parameter."""

from dataclasses import replace

import pytest
import torch
from training_programs import CONFIG, MODEL, changed, learner, one_world

from tokenmill.errors import ConfigError
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.training.learner import build_learner
from tokenmill.training.optimization.mup import mup_rules
from tokenmill.training.optimization.optimizer_config import (
    DEFAULTS_KEY,
    VECTORS_DO_NOT_DECAY,
    OptimizerConfig,
    ParameterRule,
)
from tokenmill.training.optimization.rules import RuleMatcher

TIED = replace(MODEL, tied_embeddings=True)
EXPERTS = replace(MODEL, experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=8))


def built(inputs, *rules, model=MODEL, **options):
    optimizer = replace(CONFIG.optimizer, rules=(*rules, *VECTORS_DO_NOT_DECAY), **options)
    loader = learner(one_world(), inputs["tokens"])._loader
    return build_learner(changed(model=model, optimizer=optimizer), model, one_world(), loader)


def weights(subject):
    return {name: value.detach().clone() for name, value in subject.model.chunks[0].named_parameters()}


def stepped(subject):
    subject.learn(1)
    return weights(subject)


@pytest.mark.not_quick
@pytest.mark.parametrize("kind", ["adamw", "muon"])
def test_frozen_parameters_are_not_updated_and_not_counted_in_gradient_norm(inputs, kind):
    subject = built(
        inputs, ParameterRule(names=r"embed_tokens|layers\.1\.self_attn\.q_proj", frozen=True), kind=kind
    )
    before, norm = weights(subject), subject.learn(1).gradient_norm
    same = {name for name, value in weights(subject).items() if torch.equal(value, before[name])}
    assert same == {"embed.weight", "head.weight", "layers.1.attention.query.weight"}
    assert norm < built(inputs, kind=kind).learn(1).gradient_norm


@pytest.mark.not_quick
@pytest.mark.parametrize("kind", ["adamw", "muon"])
def test_weight_decay_rules_do_not_change_mup_learning_rates(inputs, kind):
    options = {"model": replace(MODEL, mup_base_hidden_size=8), "weight_decay": 0.0, "kind": kind}
    ruled = built(inputs, ParameterRule(names="embed", weight_decay_factor=0.0), **options)
    torch.testing.assert_close(stepped(ruled), stepped(built(inputs, **options)), rtol=0, atol=0)


def test_run_from_earlier_release_keeps_old_learning_rates_and_warns_about_unused_rule(inputs, caplog):
    wide = replace(MODEL, mup_base_hidden_size=8)
    begun = built(inputs, ParameterRule(names="embed_tokens", learning_rate_factor=9.0), model=wide)
    earlier = {key: begun.counters()[key] for key in ("num_updates", "guard", "skipped_samples")}
    begun.restore(earlier)
    without_mup_rates = learner(one_world(), inputs["tokens"], changed(model=wide))
    torch.testing.assert_close(stepped(begun), stepped(without_mup_rates), rtol=0, atol=0)
    assert "optimizer.rules[0] applies to no trainable parameter" in caplog.text
    assert begun.counters().keys() == earlier.keys()


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("model", "names", "words"),
    [
        (MODEL, ["qproj"], r"layers\.N\.self_attn\.q_proj\.weight"),
        (MODEL, ["mlp", "up_proj"], "move the rule up"),
        (TIED, ["lm_head"], "tied to the embedding"),
        (EXPERTS, [r"experts\.3\."], "correct its names"),
    ],
)
def test_optimizer_rule_without_effect_is_refused(inputs, model, names, words):
    with pytest.raises(ConfigError, match=words):
        built(inputs, *(ParameterRule(names=each) for each in names), model=model).learn(1)


def test_freezing_the_head_of_a_tied_model_is_refused():
    matcher = RuleMatcher([ParameterRule(names=r"^head\.weight$", frozen=True)], TIED, takes_published=True)
    with pytest.raises(ConfigError, match="tied to the embedding"):
        matcher.check({"embed.weight": 2}, is_strict=True)


def test_non_freezing_rule_for_head_of_tied_model_only_warns():
    matcher = RuleMatcher(
        [ParameterRule(names=r"^head\.weight$"), ParameterRule()], TIED, takes_published=True
    )
    assert len(matcher.check({"embed.weight": 2}, is_strict=True)) == 1


@pytest.mark.parametrize(
    ("names", "name"), [("^(?!embed)", "embed.weight"), ("attention", "layers.0.mlp_norm.weight")]
)
def test_rule_written_for_tokenmill_names_does_not_match_hugging_face_names(names, name):
    matcher = RuleMatcher(
        (ParameterRule(names=names, frozen=True), ParameterRule()), MODEL, takes_published=True
    )
    assert not matcher.rule_for(name, 2).frozen


def test_rule_mixing_tokenmill_and_hugging_face_names_gets_a_warning():
    matcher = RuleMatcher((ParameterRule(names="embed|q_proj"), ParameterRule()), MODEL, takes_published=True)
    [warning] = matcher.review(has_new_tokens=False)
    assert "does not match layers.0.attention.query.weight" in warning


@pytest.mark.parametrize(
    ("names_of", "frozen"),
    [("huggingface", {"attention.query", "mlp.up"}), ("tokenmill", {"mlp.up", "mlp_norm"})],
)
def test_ambiguous_freezing_rule_must_state_its_naming_scheme(names_of, frozen):
    rule = ParameterRule(names="self_attn|mlp", frozen=True)
    with pytest.raises(ConfigError, match=r"optimizer\.rules\.0\.names_of=huggingface"):
        RuleMatcher([rule], MODEL, takes_published=True).review(has_new_tokens=False)
    matcher = RuleMatcher([replace(rule, names_of=names_of)], MODEL, takes_published=True)
    assert matcher.review(has_new_tokens=False) == []
    dims = {"attention.query": 2, "mlp.up": 2, "mlp_norm": 1}
    assert {name for name in dims if matcher.rule_for(f"layers.0.{name}.weight", dims[name]).frozen} == frozen


def test_parameters_without_matching_rule_use_default_optimizer_settings(inputs):
    rule = ParameterRule(names="embed_tokens", frozen=True)
    config = changed(optimizer=replace(CONFIG.optimizer, rules=(rule,)))
    short = learner(one_world(), inputs["tokens"], config)
    torch.testing.assert_close(stepped(short), stepped(built(inputs, rule)), rtol=0, atol=0)


def test_built_in_mup_rules_trigger_no_warning():
    wide = replace(MODEL, mup_base_hidden_size=8)
    assert RuleMatcher(mup_rules(wide), wide, takes_published=True).review(has_new_tokens=True) == []


@pytest.mark.not_quick
def test_sgd_gets_an_l2_penalty_only_if_weight_decay_is_set(inputs):
    def train(**options):
        return stepped(built(inputs, kind="torch.optim.SGD", **options))["head.weight"]

    typed = OptimizerConfig(kind="torch.optim.SGD").pin_defaults({"weight_decay": 0.1}, ())
    without_decay = train(weight_decay=0.0)
    assert torch.equal(train(), without_decay)
    assert not torch.equal(train(last_weight_decay=typed.last_weight_decay), without_decay)

    # A run of an earlier release, whose checkpoints lack a counter, keeps its penalty.
    begun = built(inputs, kind="torch.optim.SGD")
    begun.restore({key: value for key, value in begun.counters().items() if key != DEFAULTS_KEY})
    assert not torch.equal(stepped(begun)["head.weight"], without_decay)
    assert DEFAULTS_KEY not in begun.counters()
