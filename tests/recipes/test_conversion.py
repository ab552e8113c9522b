"""``tokenmill convert`` writes out the other trainer's defaults, and reports every key that it drops."""

import json
from pathlib import Path

import pytest
import small_tokenizers
from tokenizers.processors import TemplateProcessing
from typer.testing import CliRunner

from tokenmill import storage
from tokenmill.alignment.preparing.config import PrepareConfig
from tokenmill.alignment.preparing.encoding import read_unweighted
from tokenmill.cli import app
from tokenmill.cli.parsing.other_commands import translate_command
from tokenmill.config import yaml_values
from tokenmill.config.values import build
from tokenmill.data.batch_encoder import _find_appended_ids
from tokenmill.data.formats.account import Account
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.recipes import load_recipe
from tokenmill.recipes.conversion.datasets import Dataset
from tokenmill.recipes.conversion.trl_policy import OPEN_R1_DEFAULTS
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.trl_values import TRL_VALUES
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.tokens.shards import open_shards
from tokenmill.tokens.tokenizer import Tokenizer

NANOTRON = "nanotron.yaml"
SFT = "sft/lora.yaml --trainer sft --gpus 4"
DPO = "dpo/mixture.yaml --trainer dpo --gpus 4"
GRPO = "sft/lora.yaml --trainer grpo --gpus 4"
RECIPE = Path("peer-recipe.yaml")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def convert(line, *changes, code=0, **keys):
    name, *flags = line.split()
    values = yaml_values.load_yaml(str(Path(__file__).parent / "peer_configs" / name))
    Path("peer.yaml").write_text(json.dumps(yaml_values.override(values, changes).mapping | keys))
    done = CliRunner().invoke(app, ["convert", "peer.yaml", *flags])
    assert done.exit_code == code, done.output
    assert "unexpected" not in done.output
    return done.output


def load_options(name):
    return next(job.config for job in load_recipe(str(RECIPE), need_inputs=False).jobs if job.name == name)


def test_converted_nanotron_config_keeps_its_data_stages_and_defaults():
    assert "lost keys: 0" in convert(NANOTRON)
    own = load_options("train")
    assert own["mixture"] == {"data_train": "0:1.0 1152:3.0", "data_train_2": "0:0 1152:1.0"}
    assert [own["model"][key] for key in ("vocab_size", "tied_embeddings", "norm_eps")] == [384, False, 1e-6]
    assert (own["batch_size"], own["schedule"]["decay_end_step"], own["packing"]) == (12, 9, "chunks")


def test_vocab_size_flag_overrides_the_model_of_a_converted_recipe():
    convert(NANOTRON)
    values = yaml_values.load_yaml(str(RECIPE))
    overrides = translate_flags(values, [TypedFlag("vocab-size", ("512",))], NodeFacts())
    assert overrides == ["jobs.train.config.model.vocab_size=512"]


TRL_KEYS = {"optimizer": "optim", "schedule": "lr_scheduler_type"}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, value) for name, values in TRL_VALUES.items() for value in values),
        ("lora-target-modules", "all-linear"),
        ("lora-target-modules", "c_attn"),
        ("max-grad-norm", "0"),
        ("max-grad-norm", "0.3"),
        ("max-steps", "-1"),
        ("warmup-steps", "0.1"),
    ],
)
def test_trl_option_gives_the_same_config_from_a_converted_file_as_from_a_flag(name, value):
    key = TRL_KEYS.get(name, name.replace("-", "_"))
    convert(
        GRPO if name == "scale-rewards" else SFT,
        "warmup_ratio=0.2",
        f"{key}={value}",
        lr_scheduler_kwargs={"min_lr_rate": 0.1},
    )
    overrides = translate_flags(yaml_values.load_yaml(str(RECIPE)), [TypedFlag(key, (value,))], NodeFacts())
    assert overrides
    converted, flagged = (load_recipe(str(RECIPE), each, need_inputs=False) for each in ([], overrides))
    assert [job.config for job in flagged.jobs] == [job.config for job in converted.jobs]


def test_target_modules_flag_keeps_a_regular_expression_whole_and_replaces_the_layers_of_a_recipe():
    convert(SFT)
    flag = TypedFlag("lora-target-modules", (r"v_proj,.*\.\d{1,2}\..*",))
    overrides = translate_flags(yaml_values.load_yaml(str(RECIPE)), [flag], NodeFacts())
    jobs = load_recipe(str(RECIPE), overrides, need_inputs=False).jobs
    [lora] = [job.config["lora"] for job in jobs if job.name == "sft"]
    assert list(lora["target_modules"]) == ["v_proj", r".*\.\d{1,2}\..*"]
    assert not lora["layers"]


def test_converted_sft_config_uses_the_defaults_of_trl():
    assert "lost keys: 0" in convert(SFT)
    own = load_options("sft")
    assert [own[key] for key in ("batch_size", "num_epochs", "min_ratio", "warmup_share")] == [24, 3, 0, 0]
    assert (own["optimizer"]["beta2"], own["optimizer"]["weight_decay"]) == (0.999, 0)
    assert (own["lora"]["dropout"], list(own["lora"]["layers"])) == (0.05, ["query", "value"])


@pytest.mark.parametrize("strategy", ["bfd", "ffd", "wrapped", "bfd_split", "bfd-requeue"])
def test_convert_maps_best_fit_packing_and_reports_other_strategies_as_lost(strategy):
    text = convert(
        SFT, packing=True, packing_strategy=strategy, dataset_num_proc=3, truncation_mode="keep_end"
    )
    assert ("lost keys: 0" if strategy in ("bfd", "ffd") else f"- packing_strategy: {strategy}") in text
    own = load_options("sft")
    assert [own[key] for key in ("batch_sequences", "packing_parts", "packing_shuffle")] == [24, 3, False]
    assert load_options("examples")["truncation"] == "keep_start"


@pytest.mark.not_quick
def test_converted_dpo_config_has_no_lora_dropout_and_trl_style_truncation():
    assert "lost keys: 0" in convert(DPO)
    assert not load_options("dpo")["lora"].get("dropout")
    rows = load_options("examples")
    assert (rows["truncation"], rows["max_prompt_tokens"], *rows["source_weights"]) == (
        "keep_end",
        100,
        0.5,
        1,
    )


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("line", "change"),
    [
        (SFT, "novelty=1"),
        (SFT, "beta=0.1"),
        (SFT, "optim=lion_8bit"),
        (SFT, "use_dora=true"),
        (SFT, "assistant_only_loss=true"),
        (SFT, "max_length=null"),
        (SFT, "lora_modules_to_save=[lm_head, score]"),
        ("sft/lora.yaml --trainer grpo --gpus 4", "reward_funcs=[mine]"),
        (DPO, "loss_type=[sigmoid, sft]"),
        (DPO, "lr_scheduler_kwargs.num_cycles=2"),
        (DPO, "dataset_mixture.datasets.1.novelty=1"),
        (NANOTRON, "model.model_config.moe_config.layers=[1]"),
        (NANOTRON, "model.model_config.pad_token_id=0"),
        (GRPO, "shuffle_dataset=false"),
        (GRPO, "loss_type=bnpo"),
        (NANOTRON, "data_stages.1.sequence_length=32"),
        (NANOTRON, "model.model_config.rope_scaling={rope_type: yarn}"),
    ],
)
def test_convert_lists_an_unsupported_key_in_the_terminal_and_the_recipe_header(line, change):
    for text in (convert(line, change), RECIPE.read_text()):
        assert f"- {change.partition('=')[0]}: " in text.partition("Lost, so")[2].partition("Notes:")[0]


@pytest.mark.parametrize(
    ("line", "change", "message"),
    [
        ("sft/lora.yaml", "packing=false", "as in: --gpus"),
        ("dpo/mixture.yaml --gpus 2", "beta=0.1", "as in: --trainer dpo"),
        ("sft/lora.yaml --trainer grpo --gpus 4", "num_generations=7", "--gpus"),
        (SFT, "learning_rate=fast", "wrong value for learning_rate"),
        (SFT, "chat_template='${jobs.messages}'", "would be read as a"),
        (SFT, "warmup_ratio=7", "warmup_share"),
        (f"{NANOTRON} --gpus 2", "general.seed=1", "remove --gpus"),
        (NANOTRON, "tokens.train_steps=null", "lacks train_steps"),
        (NANOTRON, "data_stages.1.data.dataset.dataset_weights=[1]", "one for each folder"),
    ],
)
def test_convert_writes_no_recipe_for_an_incomplete_or_invalid_config(line, change, message):
    assert message in convert(line, change, code=1)
    assert not RECIPE.exists()


def test_convert_warns_of_a_duplicate_yaml_key_and_uses_the_last_value():
    Path("peer.yaml").write_text("model_name_or_path: ./a\nseed: 1\nseed: 2\npacking: false")
    done = CliRunner().invoke(app, ["convert", "peer.yaml", "--gpus", "1"])
    assert "seed appears more than once" in done.output
    assert load_options("sft")["seed"] == 2


def test_convert_does_not_escape_an_already_escaped_jobs_reference():
    convert(SFT, chat_template="$${jobs.messages}")
    assert "$$$" not in RECIPE.read_text()


@pytest.mark.parametrize("key", ["load_optimizer", "load_lr_scheduler"])
def test_convert_reports_resuming_without_optimizer_or_scheduler_state_as_unsupported(key):
    text = convert(NANOTRON, checkpoints={"resume_checkpoint_path": "a", key: False})
    assert "- checkpoints.load_optimizer: " in text


def test_convert_ignores_rope_scaling_of_a_nanotron_qwen_config():
    change = "model.model_config+={moe_config: null, rope_scaling: {rope_type: llama3}}"
    assert "lost keys: 0" in convert(NANOTRON, change, "model.model_config.interleaved_rotary=false")
    assert "rope_factor" not in RECIPE.read_text()


@pytest.mark.parametrize("form", ["$A", "E $A", "E $A E E"])
def test_tokens_added_around_a_text_match_the_tokenizers_post_processor(form):
    theirs = small_tokenizers.make("<|endoftext|>")
    theirs.post_processor = TemplateProcessing(
        single=form.replace("E", "<|endoftext|>"), special_tokens=[("<|endoftext|>", 0)]
    )
    ours = Tokenizer(theirs.to_str().encode())
    encoded = ours.encode_flat(["a word", "more"]).between(ours.special.begin, _find_appended_ids(ours))
    assert encoded.ids.tolist() == theirs.encode("a word").ids + theirs.encode("more").ids


def test_converted_config_that_resumes_from_its_own_checkpoints_accepts_start_weights():
    said = convert(NANOTRON, checkpoints={"checkpoints_path": "own/", "resume_checkpoint_path": "own"})
    assert "random weights" in said
    (job,) = load_recipe(str(RECIPE), ["start=weights"], need_inputs=False).jobs
    assert job.config.get("start", "weights") == "weights"


def test_convert_reports_both_differences_for_a_weighted_raw_text_dataset():
    stage = {"data": {"dataset": {"hf_dataset_or_datasets": {"owner/texts": 0.5}}}}
    said = " ".join(convert(NANOTRON, data_stages=[stage]).split())
    assert "read whole, in equal shares" in said
    assert "after every 1,000 texts" in said


def run_on_texts(folder, *flags, resumes):
    stage = {"data": {"dataset": {"hf_dataset_or_datasets": "./texts.jsonl"}}}
    said = convert(
        f"{NANOTRON} --output {folder}.yaml",
        "model.dtype=float32",
        "model.model_config.moe_config={moe_intermediate_size: 8, enable_shared_expert: true}",
        "model.model_config.moe_config.shared_expert_intermediate_size=16",
        "model.model_config.vocab_size=1024",
        parallelism={"dp": 1, "tp": 1, "pp": 1},
        data_stages=[stage],
        checkpoints={"checkpoints_path": folder, "resume_checkpoint_path": resumes, "checkpoint_interval": 6},
    )
    assert "lost keys: 1" in said
    assert "hf_dataset_or_datasets: nanotron drops" in said
    words = ["run", f"{folder}.yaml", "--output", folder, "--set", "jobs.train.resources.gpus=0", *flags]
    done = CliRunner().invoke(app, words)
    assert not done.exit_code, done.output


@pytest.mark.slow
def test_converted_nanotron_run_resumed_from_step_6_matches_the_uninterrupted_run():
    tokenizer = small_tokenizers.make("<|endoftext|>")
    Path("words").mkdir()
    tokenizer.save("words/tokenizer.json")
    texts = ["", *(f"the word {number} " * 9 for number in range(60))]
    Path("texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    run_on_texts("first", resumes="first")
    (shard,) = open_shards([str(each) for each in Path("first").rglob("data/train/*.tokens")])
    assert [shard.document(at).tolist() for at in range(len(shard))] == [
        tokenizer.encode(text).ids for text in texts[1:]
    ]
    run_on_texts(
        "second", "--model", str(next(Path("first").rglob("checkpoints/step-*06"))), resumes="first/6"
    )
    first, second = (
        [
            each.read_bytes()
            for each in sorted(Path(run).glob("latest/train/checkpoints/step-*12/*.safetensors"))
        ]
        for run in ("first", "second")
    )
    assert first
    assert first == second


def write_rows(*names):
    row = {"messages": [{"role": role, "content": "word"} for role in ("user", "assistant")], "system": "Hi"}
    for path in map(Path, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(row) + "\n")


def read_inputs():
    return yaml_values.load_yaml(str(RECIPE)).mapping["inputs"]


@pytest.mark.not_quick
@pytest.mark.parametrize("folder", ["data/a", "mine/a"])
@pytest.mark.parametrize(
    ("line", "change"),
    [
        (SFT, "dataset_name=FOLDER"),
        (SFT, "dataset_mixer={FOLDER: 1}"),
        (SFT, "dataset_mixture={datasets: [{id: FOLDER, split: train}]}"),
        (SFT, "datasets=[{path: FOLDER, split: train}]"),
        (SFT, "datasets=[{path: json, data_files: FOLDER/train.jsonl}]"),
        (NANOTRON, "data_stages=[{data: {dataset: {hf_dataset_or_datasets: FOLDER}}}]"),
    ],
)
def test_converted_recipe_trains_only_on_the_named_split_of_a_dataset_folder(line, change, folder):
    write_rows(f"{folder}/train.jsonl", f"{folder}/test.jsonl")
    said = convert(line, change.replace("FOLDER", folder))
    # No trainer takes dataset_name beside a mixer, and nanotron drops a part of raw texts.
    assert f"lost keys: {int('mixer' in change or line == NANOTRON)}" in said
    (file,) = list_input(storage.absolute(read_inputs()["rows" if line == SFT else "data_a"]))
    assert file.url == storage.absolute(f"{folder}/train.jsonl")
    assert "all_splits" not in RECIPE.read_text()


@pytest.mark.parametrize("names", [["dev/chats.jsonl"], ["dev/chats.jsonl", "train/chats.jsonl"]])
def test_convert_sets_all_splits_only_when_a_dev_path_is_listed_with_a_train_path(names):
    write_rows(*names)
    convert(SFT, datasets=[{"path": "json", "data_files": name} for name in names])
    assert ("all_splits" in RECIPE.read_text()) == (len(names) > 1)


def test_converted_grpo_config_keeps_the_open_r1_rewards_and_system_prompt():
    keys = {"reward_funcs": ["accuracy", "format"], "system_prompt": "Think.", "max_prompt_length": 9}
    assert "2 numbers" in convert(GRPO, reward_weights=[1], code=1, **keys)
    assert "- reward_funcs: " not in convert(GRPO, reward_weights=[1, 0.5], **keys)
    terms = [
        (each["function"].rpartition(".")[2], each["weight"]) for each in load_options("grpo")["rewards"]
    ]
    assert terms == [("accuracy", 1), ("tag_format", 0.5)]
    assert load_options("examples")["system_prompt"] == "Think."


@pytest.mark.parametrize(
    ("change", "wanted"),
    [("seed=1", [0, "k3_ratio", None, 512]), ("dataset_prompt_column=problem", [0.04, "k3", "bnpo", 256])],
)
def test_converted_grpo_config_uses_the_defaults_of_the_trl_version_its_keys_imply(change, wanted):
    convert(GRPO, change)
    own = load_options("grpo")
    assert [own.get(key) for key in ("beta", "kl_loss", "loss_type", "max_new_tokens")] == wanted


def test_convert_maps_paged_adamw_8bit_to_adamw_8bit():
    assert "lost keys: 0" in convert(SFT, "optim=paged_adamw_8bit")
    own = load_options("sft")["optimizer"]
    assert (own["kind"], own["beta2"]) == ("adamw_8bit", 0.999)


def test_dataset_saved_to_disk_is_converted_to_a_path_with_a_split_suffix():
    write_rows("a/dataset_dict.json", "a/train/data.arrow", "a/train/state.json", "a/train/dataset_info.json")
    Path("a/dataset_dict.json").write_text('{"splits": ["train"]}')
    assert Dataset("./a", None, "train").locate() == "./a#split=train"


def test_convert_resolves_each_dataset_separately_and_leaves_placeholders_for_the_rest():
    write_rows("a/train-01.jsonl", "a/train-02.jsonl", "a/test.jsonl", "b/train.jsonl")
    expected = {
        ("a", "train"): "a#split=train",
        ("a", "test"): "a#split=test",
        ("a", "train[:5]"): "./FILL-IN-3",
        ("data/absent", "train"): "./FILL-IN-4",
        ("b", "test"): "./FILL-IN-5",
        ("team/chats", "train"): "team/chats#split=train",
    }
    said = convert(SFT, datasets=[{"path": path, "split": split} for path, split in expected])
    assert read_inputs()["rows"] == list(expected.values())
    assert "replace ./FILL-IN-4" in said
    assert "  all_splits: true" in RECIPE.read_text()


@pytest.mark.parametrize("key", [{"fraction": 0.5}, {"columns": ["text"]}, {"split": "train"}])
def test_convert_reports_dataset_fractions_unequal_columns_and_repeats_as_unsupported(key):
    said = convert(SFT, datasets=[{"path": "a.jsonl"}, {"path": "a.jsonl", **key}])
    assert f"- datasets.1.{next(iter(key))}: " in said


def test_converted_recipe_reads_only_the_dataset_columns_listed_in_the_config():
    write_rows("a.jsonl")
    convert(SFT, datasets=[{"path": "a.jsonl", "columns": ["messages"]}])
    options = build(PrepareConfig, load_options("examples"), "examples")
    ((_, row, *_),) = read_unweighted(options, [whole_file(storage.absolute("a.jsonl"))], Account())
    assert list(row) == ["messages"]


@pytest.mark.not_quick
@pytest.mark.parametrize(
    "change", ["seed=1", "save_steps=0.5", "save_strategy=epoch", "save_total_limit=1", "use_peft=true"]
)
def test_convert_maps_save_steps_to_kept_checkpoints_or_names_the_option_to_set(change):
    said = convert(SFT, "use_peft=false", "save_steps=2", change)
    every = load_options("sft").get("keep_checkpoints_every_steps", 0)
    assert (every, "keep_checkpoints_every_steps=N" in said) == (
        (2, False) if "seed" in change else (0, True)
    )


def test_shipped_smollm3_recipe_does_not_enable_all_splits():
    recipe = Path(__file__).parents[2] / "configs/recipes/smollm3-whole.yaml"
    assert "all_splits" not in recipe.read_text()


def test_convert_refuses_to_overwrite_an_existing_recipe():
    RECIPE.write_text("mine")
    assert "already exists" in convert(SFT, code=1)
    assert RECIPE.read_text() == "mine"


@pytest.mark.parametrize(
    "template",
    [
        "$${jobs.messages}",
        " {{ messages }}\n${inputs.rows} $${input} ${HOME}\n\n",
        "messages\x85\r\n",
    ],
)
def test_convert_keeps_special_characters_in_strings_from_altering_the_recipe(template):
    convert(SFT, chat_template=template, dataset_name="${HOME}/a\nname: b", **{"odd\u2028jobs": 1})
    assert load_options("examples")["chat_template"] == template
    assert yaml_values.load_yaml(str(RECIPE)).mapping["inputs"]["rows"] is None


def test_convert_does_not_list_the_data_folders_named_in_the_config(monkeypatch):
    listed = []
    monkeypatch.setattr(storage, "list_files", lambda url, **_: listed.append(url) or [])
    convert(NANOTRON, "data_stages.0.data.dataset.dataset_folder=memory://bucket/web")
    assert not [url for url in listed if "bucket" in url]


def test_convert_with_a_run_folder_is_still_treated_as_export():
    for rest in ("runs/sft out", "--model runs/sft -o out"):
        assert translate_command(["convert", *rest.split()])[0] == "export"
    for rest in ("", "--help", "a.yml", "--gpus 8 a.yaml"):
        assert translate_command(["convert", *rest.split()])[0] == "convert"


def test_convert_suggests_corrections_for_typos_but_not_for_valid_unsupported_options():
    keys = {"warmup_rato": 0.1, "packing": True, "packing_strategy": "bdf", "optim": "lion_8bit"}
    mixture = {"datasets": [{"id": "a.jsonl", "weigth": 0.5}]}
    lost = json.loads(
        convert(f"{SFT} --json", dataset_mixture=mixture, lora_target_parameters=["a"], **keys)
    )["lost"]
    hints = {reason.partition("did you mean ")[2] for reason in lost.values()}
    assert hints == {"'warmup_ratio'?", "'bfd'?", "'weight'?", ""}


@pytest.mark.parametrize("split", ["train[:2]", "train+test"])
def test_convert_reports_a_split_slice_as_unsupported_rather_than_as_missing_files(split):
    write_rows("a/train.jsonl")
    said = convert(SFT, datasets=[{"path": "a", "split": split}])
    assert f"a slice or a sum of splits is not converted: a {split}" in said


def test_convert_lists_as_carried_over_only_keys_present_in_the_source_file():
    carried = json.loads(convert(f"{GRPO} --json", system_prompt="Think.", beta=0.04))["carried"]
    assert "beta" in carried
    assert {key.partition(".")[0] for key in carried} <= json.loads(Path("peer.yaml").read_text()).keys()


def test_convert_does_not_report_open_r1_defaults_as_lost_keys():
    lost = json.loads(convert(f"{GRPO} --json", system_prompt="Think."))["lost"]
    assert "open-r1 and TRL 0.18" in RECIPE.read_text()
    assert not lost.keys() & OPEN_R1_DEFAULTS.keys()


@pytest.mark.parametrize("use_cpu", [False, True])
def test_converted_recipe_sets_a_memory_request_only_for_cpu_training(use_cpu):
    convert(SFT, use_cpu=use_cpu)
    resources = yaml_values.load_yaml(str(RECIPE)).mapping["jobs"]["sft"]["resources"]
    assert resources.get("memory_bytes") == (6_000_000_000 if use_cpu else None)
