"""The recipe option ``language``: which names it accepts and how it changes the recipe's jobs."""

import contextlib
import gzip
import json
import sys
from types import SimpleNamespace

import pytest

from tokenmill import recipes
from tokenmill.config.values import build
from tokenmill.data import pipeline
from tokenmill.data.builtin_blocks import BLOCKS
from tokenmill.data.classifiers.fasttext_model import read_labels
from tokenmill.data.document import Document
from tokenmill.data.filters.by_language import ByLanguage, ByLanguageConfig
from tokenmill.data.filters.fineweb2_languages import language_codes
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.filters.language_thresholds import read_measurements
from tokenmill.data.filters.on_prose import keeping_structure
from tokenmill.data.multilingual.names import find_language
from tokenmill.data.words import languages
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.recipes.corpus import language as option
from tokenmill.recipes.corpus.english_filters import refuse_english_filters
from tokenmill.run_folder.jobs.workload import workload_of

FINEWEB2_ORDER = ["gopher_repetition", "fineweb_quality", "gopher_quality"]
OTHER_RECIPES = ["web", "own-model", "chat-model"]
"""Besides ``documents``, these take the option."""
GERMAN = (
    "Am frühen Morgen verließ der alte Fischer mit seinem kleinen Boot den Hafen und fuhr weit hinaus. "
    "Über dem Wasser lag dichter Nebel, doch er kannte jede Sandbank seit seiner Kindheit genau. "
    "Gegen Mittag zog ein kräftiger Wind auf, weshalb die Netze früher eingeholt werden mussten. "
    "Zu Hause wartete bereits seine Tochter, um den Fang auf dem Markt des Dorfes zu verkaufen."
)
ENGLISH = (
    "Early in the morning an old fisherman left the harbour with his small boat.\n"
    "Thick fog lay over the water, but he had known every sandbank since childhood.\n"
    "Around noon a strong wind rose, so that all nets came aboard sooner than usual.\n"
    "His daughter was already waiting at home to sell their catch in the village.\n"
    "Nobody there could remember a better season for herring and cod."
)


def load(name, *overrides, need_inputs=False):
    recipe = recipes.load_recipe(name, overrides, need_inputs=need_inputs)
    return {job.name: job for job in recipe.jobs}


def blocks_of(job):
    return {block["kind"]: block for block in job.config["blocks"]}


@pytest.fixture
def crawl(tmp_path):
    (path := tmp_path / "a.jsonl").write_text('{"text": "a"}\n')
    return f"inputs.crawl={path}"


@pytest.fixture
def with_model(crawl, tmp_path, monkeypatch):
    """Loads ``web`` with an identifier that has these labels."""

    def load_with(labels, *overrides):
        (path := tmp_path / "model.bin").touch()
        monkeypatch.setattr(option, "read_labels", lambda _: SimpleNamespace(labels=labels))
        return load("web", crawl, f"inputs.language_model={path}", *overrides)

    return load_with


@pytest.mark.parametrize(
    ("code", "names"),
    [
        ("deu_Latn", "de|DE|deu|ger|deu_Latn|deu-latn|de-DE|de_AT.UTF-8|German| german |Deutsch"),
        ("cmn_Hani", "zh|zho|cmn|zh-CN|zh-Hans|zh_Hant_TW|Chinese|Mandarin Chinese|中文"),
        ("nob_Latn", "no|nb|nor|Norwegian"),
        ("eng_Latn", "en|eng|en-GB|English"),
        ("arb_Arab", "ar|ara|Arabic"),
        ("hin_Deva", "hi|Hindi"),
        ("hin_Latn", "hi-Latn"),
        ("ell_Grek", "Greek"),
        ("spa_Latn", "es-419"),
        ("kmr_Latn", "ku|Kurdish"),
    ],
)
def test_find_language_accepts_common_names_and_codes(code, names):
    assert {find_language(name).code for name in names.split("|")} == {code}


def test_every_fineweb2_language_code_resolves_to_itself():
    assert [code for code in language_codes() if find_language(code).code != code] == []


def test_language_labels_match_those_of_fasttext_lid_176(shared_data):
    # Serbian needs a script, FineWeb2 lacks bh and sh, and lid.176 calls Alemannic by the code of Albanian.
    labels = set(read_labels(str(shared_data / "lid/lid.176.ftz")).labels) - {"sr", "sh", "bh", "als"}
    assert [label for label in labels if find_language(label).labels[0] != label] == []
    assert [find_language(name).labels[0] for name in ("gsw", "als", "sr-Latn")] == ["als", "sq", "sr"]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("Germn", "did you mean 'deu_Latn'"),
        ("jp", r"did you mean 'jpn_Jpan' \(Japanese\)\?"),
        ("de-Cyrl", "did you mean 'deu_Latn'"),
        ("[de, xx]", "unknown language 'xx'"),
        ("sr", "'srp_Cyrl' .* or 'srp_Latn'"),
        ("[sr-Cyrl, sr-Latn]", "cannot distinguish srp_Cyrl from srp_Latn"),
        ("", "no language is given"),
        ("[]", "the option language is empty"),
        ("false", "language"),
        ("{de: 1}", "language"),
        pytest.param("x" * 100_000, "unknown language", id="long"),
    ],
)
def test_invalid_language_values_are_refused(value, message):
    with pytest.raises(ConfigError, match=message):
        load("web", f"language={value}")


def test_misspelt_language_key_gets_did_you_mean_hint():
    with pytest.raises(ConfigError, match="did you mean 'language'"):
        load("web", "languge=de")


@pytest.mark.not_quick
@pytest.mark.parametrize("name", ["web", "chat-model"])
def test_language_en_leaves_recipe_unchanged(name):
    assert load(name, "language=en") == load(name)


def test_spelling_and_order_of_languages_do_not_change_jobs():
    assert load("web", "language=[de,zh]") == load("web", "language=Chinese, deu_Latn,de")


def test_language_no_means_norwegian_and_a_region_is_refused():
    assert blocks_of(load("web", "language=no")["extract"])["language"]["languages"] == ["no"]
    with pytest.raises(ConfigError, match="write por_Latn in place of pt-BR"):
        load("web", "language=pt-BR")


def test_web_recipe_with_language_uses_fineweb2_filters_in_published_order():
    jobs = load("web", "language=ru")
    for kind in ("page_language", "language"):
        assert blocks_of(jobs["extract"])[kind]["languages"] == ["ru"]
    filters = blocks_of(jobs["filter"])
    assert list(filters) == [*FINEWEB2_ORDER, "structure_quality"]
    assert {filters[kind]["language"] for kind in FINEWEB2_ORDER} == {"spacy:ru"}
    # configs/rus_Cyrl.yml of github.com/huggingface/fineweb-2
    assert filters["gopher_repetition"]["max_duplicate_lines"] == 0.322
    assert filters["fineweb_quality"]["min_punctuated_line_ratio"] == 0.231
    assert filters["gopher_quality"]["min_alphabetic_ratio"] == 0.713
    assert filters["gopher_quality"]["stop_words"][:3] == ["в", "и", "на"]
    assert not jobs["filter"].config.get("keep_prose")
    assert "consent" in blocks_of(jobs["extract"])


@pytest.mark.not_quick
def test_language_option_adapts_filters_of_chat_model_recipe_without_adding_any():
    blocks = blocks_of(load("chat-model", "language=de")["clean"])
    assert list(blocks) == list(blocks_of(load("chat-model")["clean"]))
    assert "und" in blocks["gopher_quality"]["stop_words"]


def test_language_option_keeps_repetition_limits_of_own_model_recipe():
    blocks = blocks_of(load("own-model", "language=[de,fr]")["clean"])
    assert blocks["language"]["languages"] == ["de", "fr"]
    assert blocks["gopher_repetition"] == blocks_of(load("own-model")["clean"])["gopher_repetition"]


@pytest.mark.not_quick
def test_explicit_block_option_overrides_language_preset_even_at_default_value():
    given = [
        "gopher_quality.min_alphabetic_ratio=0.8",
        "c4_quality.min_sentences=2",
        "language.threshold=0.5",
    ]
    jobs = load("web", *given, "language=de", "language.languages=[]")
    filters = blocks_of(jobs["filter"])
    assert filters["gopher_quality"]["min_alphabetic_ratio"] == 0.8
    assert filters["gopher_quality"]["max_mean_word_length"] == 15
    assert filters["c4_quality"]["min_sentences"] == 2
    identifier = blocks_of(jobs["extract"])["language"]
    assert (identifier["languages"], identifier["threshold"]) == ([], 0.5)


def test_block_may_keep_fewer_languages_than_the_option_but_no_others(caplog):
    load("documents", "language=de,nl", "language.languages=[de]")
    assert "stays ['de'] as you set it" in caplog.text
    with pytest.raises(ConfigError, match="--language de,nl"):
        load("web", "language=de", "language.languages=[de,nl]")


@pytest.mark.not_quick
def test_language_list_keeps_english_filters_and_applies_overrides_to_each_language():
    given = ["gopher_quality.min_words=20", "c4_quality.min_sentences=2"]
    filters = blocks_of(load("web", "language=[de,en]", *given)["filter"])["by_language"]["filters"]
    assert filters["en"] == load("web", *given)["filter"].config["blocks"][:-1]
    assert filters["de"] == load("web", "language=de", given[0])["filter"].config["blocks"][:-1]
    with pytest.raises(ConfigError, match=r"--set \S+min_word=3"):
        load("web", "language=[de,en]", "jobs.filter.config.blocks.gopher_quality.min_word=3")


@pytest.mark.not_quick
def test_each_document_is_filtered_by_the_rules_of_its_language():
    # Unicode's word boundaries need no spaCy.
    jobs = load("web", "language=[de,en,ru]", *(f"{kind}.language=und" for kind in FINEWEB2_ORDER))
    settings = build(ByLanguageConfig, blocks_of(jobs["filter"])["by_language"], "test")
    block = keeping_structure(ByLanguage(settings), settings, keep_prose=True)

    def judge(text, language):
        return block.judge(Document(id="", text=text, metadata={"language": language}))

    assert [judge(GERMAN, "de"), judge(GERMAN, "deu_Latn"), judge(ENGLISH, "en")] == [None, None, None]
    assert {judge(GERMAN, "en"), judge(GERMAN, "ru"), judge(ENGLISH, "ru")} == {"too_few_stop_words"}
    placeholder = "\nLorem ipsum dolor sit amet steht hier."  # only C4 has a rule against it
    assert (judge(GERMAN + placeholder, "de"), judge(ENGLISH + placeholder, "en")) == (None, "lorem_ipsum")
    assert judge(f"{GERMAN}\n```\n" + "x = [1, 2, 3];\n" * 40 + "```", "de") is None
    assert judge("Zu kurz.", "fr") is None
    # keep_prose counts no punctuation as words, and holds for English alone
    assert judge(ENGLISH.replace(" ", ", ", 30), "en") is None
    assert judge(GERMAN.replace(" ", ", ", 30), "de") == "too_few_alphabetic_words"
    events = block.tally.events
    assert (events["kept/de"], events["found/ru"], events["unjudged/no_filters_for_the_language"]) == (
        4,
        2,
        1,
    )


def test_runtime_estimate_includes_cost_of_spacy_for_other_languages():
    def seconds(*overrides):
        options = build(pipeline.PipelineConfig, load("web", *overrides)["filter"].config, "test")
        return workload_of(pipeline.run, options).seconds_per_gb

    assert min(seconds("language=de"), seconds("language=[en,zh]")) > 5 * seconds()


def test_language_key_still_sets_job_config_in_fineweb2_recipe():
    assert load("fineweb-2", "language=deu_Latn")["language"].config["language"] == "deu_Latn"
    assert load("fineweb-2", "language.label=de")["language"].config["label"] == "de"


def test_sweep_over_language_creates_filter_job_per_language():
    recipe = recipes.load_recipe("web", need_inputs=False, sweep={"language": ["de", "ru"]})
    assert {"filter-de", "filter-ru"} <= {job.name for job in recipe.jobs}


def test_language_option_is_refused_when_no_job_identifies_languages():
    with pytest.raises(ConfigError, match="no job identifies languages"):
        load("own-model", "language=de", "jobs.clean.config.blocks=[{kind: ftfy}]")


def test_language_identifier_with_glotlid_labels_gets_published_thresholds(with_model):
    labels = ["deu_Latn", "eng_Latn", "srp_Cyrl", "srp_Latn"]
    jobs = with_model(labels, "language=[de,en,sr-Cyrl,sr-Latn]")
    identifier = blocks_of(jobs["extract"])["language"]
    assert identifier["languages"] == list(blocks_of(jobs["filter"])["by_language"]["filters"]) == labels
    assert identifier["thresholds"] == {"deu_Latn": 0.821, "srp_Cyrl": 0.872, "srp_Latn": 0.405}
    jobs = with_model(labels, "language=de", "language.threshold=0.65")
    assert "thresholds" not in blocks_of(jobs["extract"])["language"]
    with pytest.raises(ConfigError, match=r"(?s)does not know Zulu.*inputs\.language_model=model_v3\.bin"):
        with_model(labels, "language=zu")


def thresholds_of(jobs, kind="language"):
    """Return the option ``thresholds`` of the first block of a kind."""
    blocks = [block for job in jobs.values() for block in job.config.get("blocks", ())]
    return next(block for block in blocks if block["kind"] == kind).get("thresholds", {})


@pytest.mark.parametrize(
    "name", ["documents", *(pytest.param(name, marks=pytest.mark.not_quick) for name in OTHER_RECIPES)]
)
def test_only_languages_measured_below_default_threshold_get_their_own_threshold(name):
    assert thresholds_of(load(name, "language=de,en,sw")) == {"sw": 0.3}


def test_page_language_threshold_is_lowered_in_proportion_to_measured_threshold():
    assert thresholds_of(load("web", "language=sw"), "page_language") == {"sw": 0.09}


@pytest.mark.parametrize(
    ("override", "expected"),
    [("language.threshold=0.65", {}), ("language.thresholds.sw=0.5", {"la": 0.3, "sw": 0.5})],
)
def test_explicit_language_threshold_replaces_measured_threshold(override, expected):
    assert (
        thresholds_of(load("documents", "language=la,sw", f"jobs.clean.config.blocks.{override}")) == expected
    )


def test_measured_language_thresholds_apply_only_to_lid_176_model(with_model, shared_data):
    copy = f"language.model_path={shared_data}/lid/lid.176.ftz"
    assert thresholds_of(load("documents", "language=sw", copy)) == {"sw": 0.3}
    assert thresholds_of(with_model(["en", "sw"], "language=sw")) == {}


def test_every_measured_language_has_lid_176_label_and_threshold_at_most_default(shared_data):
    labels = read_labels(str(shared_data / "lid/lid.176.ftz")).labels
    for code, measurement in read_measurements().items():
        assert find_language(code).labels[0] == measurement.label
        assert measurement.label in labels
        assert 0.3 <= measurement.threshold <= LanguageConfig().threshold


@pytest.mark.parametrize("languages", ["de,yo", "hr"], ids=["rarely recognized", "low scores"])
def test_language_that_lid_176_mostly_loses_is_refused_until_the_loss_is_accepted(languages):
    with pytest.raises(ConfigError, match="would lose most text") as caught:
        load("documents", f"language={languages}")
    assert "--set jobs.clean.config.blocks.language.model_path=model_v3.bin" in caught.value.fix
    accepting = caught.value.fix.rpartition("to accept the loss, add --set ")[2]
    load("documents", f"language={languages}", accepting)
    load("documents", f"language={languages}", "language.languages=[]")


def test_language_filter_applies_and_validates_per_language_thresholds(shared_data):
    def judge(**thresholds):
        path = str(shared_data / "lid/lid.176.ftz")
        block = Language(LanguageConfig(model_path=path, languages=("de", "en"), thresholds=thresholds))
        return block.judge(Document(id="", text=GERMAN))

    assert (judge(), judge(en=1.0), judge(de=1.0)) == (None, None, "low_score")
    with pytest.raises(ConfigError, match=r"thresholds\.de"):
        judge(de=82.0)


@pytest.mark.parametrize(
    ("value", "package", "extra"), [("de", "spacy", "spacy"), ("[en,zh]", "rjieba", "languages")]
)
def test_missing_package_for_language_is_reported_before_the_run(
    crawl, shared_data, monkeypatch, value, package, extra
):
    monkeypatch.setitem(sys.modules, package, None)
    given = [crawl, f"inputs.language_model={shared_data}/lid/lid.176.ftz", f"language={value}"]
    with pytest.raises(MissingExtraError, match=rf"tokenmill\[{extra}\]"):
        load("web", *given, need_inputs=True)


def test_korean_text_passes_filters_without_kiwi_word_splitter(shared_data, caplog):
    job = load("web", "language=ko")["filter"]
    assert "kiwi" in caplog.text
    with gzip.open(shared_data / "lid/lid_labelled.jsonl.gz", "rt", encoding="utf-8") as file:
        rows = [json.loads(line) for line in file if '"ko"' in line]
    text = "\n".join([row["text"] for row in rows if (row["lang"], row["kind"]) == ("ko", "sentences")][:12])
    configs = build(pipeline.PipelineConfig, job.config, "test").blocks
    document = Document(id="", text=text)
    assert [BLOCKS[type(each)](each).judge(document) for each in configs] == [None] * 4


@pytest.mark.not_quick
@pytest.mark.parametrize(("name", "factor"), [("CC-MAIN-1.warc.gz", 5.6 / 46), ("mine.warc.gz", 1.0)])
def test_expected_tokens_from_common_crawl_scale_with_share_of_language(tmp_path, monkeypatch, name, factor):
    monkeypatch.setattr(LanguageConfig, "check_files", lambda *_: None)
    monkeypatch.setattr(option, "_read_model_labels", lambda *_: ())
    monkeypatch.setattr(languages, "segmenter", lambda _: None)
    with (tmp_path / name).open("wb") as file:
        file.truncate(10**7)
    (tmp_path / "rows.jsonl").write_text('{"prompt": "a", "completion": "b"}\n')
    given = [f"inputs.documents={tmp_path / name}", f"inputs.conversations={tmp_path}/rows.jsonl"]

    def expected_tokens(*more):
        return load("chat-model", *given, *more, need_inputs=True)["size"].config["expected_tokens"]

    assert expected_tokens("language=de") / expected_tokens() == pytest.approx(factor, rel=0.05)


@pytest.mark.parametrize(
    ("name", "overrides", "is_refused"),
    [
        ("fineweb", ["language.languages=[de, en]"], True),
        ("fineweb", ["language.languages=[de, en]", "extract.language_first=true"], True),
        ("fineweb", ["language.languages=[eng_Latn]"], False),
        ("fineweb", ["language.languages=[de]", "gopher_quality.stop_words=[der, und]"], False),
        ("web", ["language.languages=[de, en]"], True),
        ("web", ["language.languages=[de, en]", "gopher_quality.min_stop_words=0"], True),  # page_language
        ("fineweb", ["language.languages=[de, en]", "gopher_quality.min_stop_words=0"], False),
        ("web", ["language=de,en"], False),
        ("web", ["language=de"], False),
        ("own-model", ["language=de"], False),
        ("yi", [], False),  # it keeps Chinese, and requires no stop words
    ],
)
def test_english_filters_for_another_kept_language_are_refused(name, overrides, is_refused):
    recipe = recipes.load_recipe(name, overrides, need_inputs=False)
    refusal = pytest.raises(ConfigError, match=r"(?s)keeps de, but.*`web --language de,en`")
    with refusal if is_refused else contextlib.nullcontext():
        refuse_english_filters(recipe)


def test_loading_a_recipe_for_a_run_refuses_english_filters(crawl, monkeypatch):
    monkeypatch.setattr(LanguageConfig, "check_files", lambda *_: None)  # it would download lid.176
    with pytest.raises(ConfigError, match="set up for English"):
        load("web", crawl, "language.languages=[de, en]", need_inputs=True)


def test_recipe_without_the_option_names_the_recipes_that_have_it():
    with pytest.raises(ConfigError, match="the recipe fineweb has no option --language") as caught:
        load("fineweb", "language=de,en")
    named = caught.value.fix.rpartition(": ")[2].split(", ")
    assert set(named) == {*OTHER_RECIPES, "documents", "fineweb-2"}
