"""Warnings and errors about languages that a run loses, and the effect of each fix as it is printed."""

import gzip
import json
import re
import shlex
import subprocess

import pytest
from tools.lib.program import TOKENMILL

from tokenmill.data.trained import train_classifier
from tokenmill.errors import InputError
from tokenmill.operations.language_warnings import language_warnings, refuse_lost_languages


def build_report(languages, counters, kinds=("language",), inputs=(), recipe="web"):
    blocks = [{"kind": kind, "languages": languages} for kind in kinds]
    counters = {f"language/{name}": count for name, count in {"documents_in": 100, **counters}.items()}
    job = {"name": "clean", "counters": counters, "config": {"blocks": blocks}}
    return {"run": {"recipe": recipe, "inputs": dict.fromkeys(inputs, ())}, "jobs": [job]}


def warnings_of(*arguments):
    return language_warnings(build_report(*arguments))


THRESHOLD = "jobs.clean.config.blocks.language.threshold"


@pytest.mark.parametrize(
    ("language", "counters", "accepting_key"),
    [
        ("en", {"dropped/other_language": 90, "recognized/en": 10, "documents_out": 10}, "language"),
        ("de", {"recognized/de": 100, "low_score/de/0.5": 60, "documents_out": 40}, THRESHOLD),
        ("de", {"dropped/other_language": 100, "recognized/de": 0}, THRESHOLD),
    ],
    ids=["English by default", "low scores", "nothing recognized"],
)
def test_losing_most_of_the_input_fails_unless_the_user_chose_it(language, counters, accepting_key):
    report = build_report([language], counters)
    with pytest.raises(InputError, match=f"add (--language en|--set {THRESHOLD}=0.65)$"):
        refuse_lost_languages(report, [])
    refuse_lost_languages(report, [accepting_key])
    refuse_lost_languages(build_report([language], counters, recipe="fineweb"), [])


def test_low_scores_of_a_rare_language_in_a_crawl_do_not_fail_the_run():
    counters = {"dropped/other_language": 90, "recognized/sw": 10, "low_score/sw/0.1": 8, "documents_out": 2}
    refuse_lost_languages(build_report(["sw"], counters), ["language"])


@pytest.mark.parametrize("language", ["en", "sw"])
def test_low_language_score_warning_suggests_the_highest_threshold_keeping_nearly_all(language):
    low_scores = {f"low_score/{language}/{score}": 30 for score in (0.5, 0.3)}
    counters = {f"recognized/{language}": 100, f"low_score/{language}/0.2": 5, **low_scores}
    (warning,) = warnings_of([language], counters)
    assert "dropped 65 of them" in warning
    assert "to keep 95 of them," in warning
    assert warning.endswith(f"--set jobs.clean.config.blocks.language.thresholds.{language}=0.3")


def test_low_language_score_warning_is_evaluated_separately_for_each_language():
    counters = {"recognized/de": 90, "low_score/de/0.5": 45, "recognized/sw": 10, "low_score/sw/0.2": 6}
    (warning,) = warnings_of(["de", "sw"], counters)
    assert "10 documents as sw" in warning


def test_language_scores_near_zero_suggest_glotlid_instead_of_a_lower_threshold():
    (warning,) = warnings_of(["hr"], {"recognized/hr": 3, "low_score/hr/0.1": 3})
    assert "GlotLID" in warning
    assert "thresholds" not in warning


@pytest.mark.parametrize(
    ("counters", "cause"),
    [
        ({"recognized/yo": 0}, "Either the input has no yo"),
        ({"recognized/yo": 3, "low_score/yo/0.1": 3, "possibly_missed/yo": 97}, "rarely recognizes yo"),
    ],
)
def test_undetected_language_gets_one_warning_that_names_all_language_blocks(counters, cause):
    counters = {"dropped/other_language": 97, **counters}
    (warning,) = warnings_of(["yo"], counters, ("page_language", "language"), ["language_model"])
    assert cause in warning
    assert "--set inputs.language_model=model_v3.bin" in warning
    assert re.findall(r"blocks\.(\w+)\.languages=\[\]", warning) == ["page_language", "language"]


@pytest.mark.parametrize(
    "counters", [{"recognized/sw": 1}, {}], ids=["a rare language", "an earlier release"]
)
def test_crawl_with_little_of_the_target_language_gets_no_language_warning(counters):
    assert warnings_of(["sw"], {"dropped/other_language": 99, **counters}) == []


@pytest.fixture
def sentences(shared_data):
    """Lingua's sentences, by language."""
    found = {}
    with gzip.open(shared_data / "lid/lid_labelled.jsonl.gz", "rt", encoding="utf-8") as file:
        for row in map(json.loads, file):
            if row["kind"] == "sentences":
                found.setdefault(row["lang"], []).append(row["text"])
    return found


@pytest.fixture
def run_documents(sentences, shared_data, tmp_path):
    """Runs ``documents`` on 40 texts in several shards; returns the result and the number kept, if any."""

    def run(language, *options, exit_code=0):
        for start in (0, 100):
            texts = [" ".join(sentences[language][at : at + 5]) for at in range(start, start + 100, 5)]
            lines = [json.dumps({"text": text}) for text in texts]
            (tmp_path / f"part{start}.jsonl").write_text("\n".join(lines))
        model = f"jobs.clean.config.blocks.language.model_path={shared_data}/lid/lid.176.ftz"
        command = [TOKENMILL, "run", "documents", "--data", "part*.jsonl", "--language", language]
        command += [
            "--set",
            model,
            "--set",
            "jobs.clean.sharding.target_bytes=12000",
            "--run-dir",
            "run",
            *options,
        ]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert result.returncode == exit_code, result.stderr
        if exit_code:
            return result, None
        report = json.loads((tmp_path / "run/report.json").read_text())
        assert {job["name"]: job["num_shards"] for job in report["jobs"]}["clean"] > 1
        return result, report["funnel"][0]["documents"]

    return run


def read_fixes(output):
    return [shlex.split(options) for options in re.findall(r"(?m)^  (?:fix|or): .*?add (--set .*)$", output)]


@pytest.mark.slow
def test_suggested_language_threshold_keeps_the_promised_number_of_documents(run_documents, tmp_path):
    result, num_kept = run_documents("sw", "--language-threshold", "0.8")
    assert num_kept < 20
    assert "for a score below the threshold" in (tmp_path / "run/report.html").read_text()
    num_promised = int(re.search(r"to keep (\d+) of them,", result.stdout)[1])
    (fix,) = read_fixes(result.stdout)
    result, num_kept = run_documents("sw", "--language-threshold", "0.8", *fix)
    assert num_kept == num_promised >= 36
    assert "warning" not in result.stdout


@pytest.mark.slow
def test_both_suggested_fixes_for_a_rarely_recognized_language_keep_its_documents(
    run_documents, sentences, tmp_path
):
    result, _ = run_documents("yo", exit_code=1)
    with_glotlid, without_identifier, _ = read_fixes(result.stderr)

    # A small model with GlotLID's labels stands in for it.
    options = train_classifier.TrainClassifierConfig(labels=("yor_Latn", "eng_Latn"), epochs=25)
    examples = [(text, label) for label, name in enumerate(["yo", "en"]) for text in sentences[name]]
    with (tmp_path / "model_v3.bin").open("wb") as file:
        train_classifier.train(options, examples)[0].write(file)
    for fix in (with_glotlid, without_identifier):
        result, num_kept = run_documents("yo", *fix)
        assert num_kept == 40
        assert read_fixes(result.stdout + result.stderr) == []
