"""The ``documents`` recipe builds a corpus from tables with different schemas, month by month."""

import contextlib
import json
import random
from pathlib import Path

import pytest
import tokenizers
from tools.faults.removal.search import find_traces
from tools.lib.manual_commands import read_commands, read_files, split_command
from typer.testing import CliRunner

import tokenmill
from tokenmill import recipes
from tokenmill.cli import app
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.run_folder.reading import folders_of
from tokenmill.tokens.shards import open_shards

pd = pytest.importorskip("pandas")

GUIDE = Path(__file__).parents[2] / "docs" / "guide" / "load-data.md"
ADDRESS = "gate@plant.example.com"


def run_command(*words):
    executor = ("--executor", "local") if words[0] == "run" else ()
    result = CliRunner().invoke(app, [str(word) for word in (*words, *executor)])
    assert result.exit_code == 0, result.output
    return result


def read_texts(run):
    return sorted(document.text for document in tokenmill.read_documents(run))


def read_names(run):
    return [text.split()[0] for text in read_texts(run)]


def list_outputs(run, job, prefix):
    folder = folders_of(str(run))[job]
    outputs = folder.manifest()["outputs"]
    return [folder.at(output["path"]) for output in outputs if output["name"].startswith(prefix)]


def read_token_ids(run):
    """Return the ids of each document in a run's training and held-out shards, without the end token."""
    shards = open_shards([*list_outputs(run, "tokens", "train/"), *list_outputs(run, "tokens", "heldout/")])
    return sorted(shard.document(index)[:-1].tolist() for shard in shards for index in range(len(shard)))


def tokenize_by_library(run, texts):
    [path] = list_outputs(run, "tokenizer", "tokenizer/tokenizer.json")
    tokenizer = tokenizers.Tokenizer.from_file(path)
    return sorted(tokenizer.encode(text, add_special_tokens=False).ids for text in texts)


def make_story(name):
    rng = random.Random(name)
    return " ".join([name, *("".join(rng.choices("abcdefgh", k=6)) for _ in range(60))])


def write_stories(path, names, column="text"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps({column: make_story(name)}) + "\n" for name in names.split()))
    return path


@pytest.fixture(scope="module")
def guide(tmp_path_factory):
    """A folder with the files of the guide, after its commands for January and February."""
    folder = tmp_path_factory.mktemp("guide")
    page = GUIDE.read_text()
    for name, content in read_files(page).items():
        (folder / name).write_text(content)
    commands = [command for command in read_commands(page) if "run documents --run-dir runs/" in command]
    assert len(commands) == 2
    with contextlib.chdir(folder):
        for command in commands:
            run_command(*split_command(command))
    return folder


def test_guide_example_builds_corpus_from_three_tables_and_adds_a_second_month(guide):
    # Compute the expected texts with pandas: no duplicates, and none that contains the exam question.
    faq = pd.read_csv(guide / "faq.csv")
    sources = [
        pd.read_csv(guide / "news.csv")["body"],
        pd.read_json(guide / "tickets.jsonl", lines=True)["description"],
        faq["question"] + "\n" + faq["answer"],
    ]
    january = pd.concat(sources).drop_duplicates()
    [question] = pd.read_json(guide / "exam.jsonl", lines=True)["question"]
    clean = january[~january.str.contains(question, regex=False)]
    february = pd.read_csv(guide / "february.csv")["body"]

    # January's run has those texts, with the email address replaced.
    texts = read_texts(guide / "runs/january")
    [replaced] = [text for text in texts if text.startswith("The badge reader")]
    assert ADDRESS not in replaced
    assert [text for text in texts if text != replaced] == sorted(clean[~clean.str.contains(ADDRESS)])

    # February's run adds only new texts, and both months use January's tokenizer.
    new_texts = sorted(february[~february.isin(january)])
    assert sorted(pd.read_json(guide / "february.jsonl", lines=True)["text"]) == new_texts
    assert read_token_ids(guide / "runs/january") == tokenize_by_library(guide / "runs/january", texts)
    assert read_token_ids(guide / "runs/february") == tokenize_by_library(guide / "runs/january", new_texts)


def test_the_documents_of_several_sources_have_different_ids(guide):
    ids = [document.id for document in tokenmill.read_documents(f"{guide}/runs/january:clean.documents")]
    assert len(set(ids)) == len(ids) == 6


def test_training_recipe_accepts_tokens_from_two_monthly_runs(guide):
    runs = [f"{guide}/runs/january", f"{guide}/runs/february"]
    recipe = recipes.load_recipe("llama-1.2b", [f"inputs.tokens=[{', '.join(runs)}]"])
    assert recipe.inputs["tokens"] == tuple(f"{run}:tokens.train" for run in runs)


def load_march(guide, *overrides):
    march = write_stories(guide / "march.jsonl", "a")
    given = [f"inputs.documents={march}", f"inputs.earlier={guide}/runs/february"]
    return recipes.load_recipe("documents", [*given, *overrides])


def test_vocab_size_must_match_tokenizer_of_earlier_run(guide):
    assert load_march(guide, "vocab_size=300").inputs["given-tokenizer"]
    with pytest.raises(ConfigError, match="but an existing tokenizer is given"):
        load_march(guide, "vocab_size=400")


def test_cleaning_of_earlier_run_is_inherited_unless_the_command_turns_it_off(guide):
    march = load_march(guide)
    assert {"pii", "decontaminate"} <= {job.name for job in march.jobs}
    assert march.inputs["evaluation_sets"] == (f"{guide}/exam.jsonl",)
    march = load_march(guide, "jobs.pii.when=false", "inputs.evaluation_sets=[]")
    assert {"pii", "decontaminate"}.isdisjoint(job.name for job in march.jobs)


def test_recipe_without_the_cleaning_of_earlier_run_is_refused_unless_only_signatures_are_named(guide):
    data = f"inputs.documents={write_stories(guide / 'march.jsonl', 'a')}"
    with pytest.raises(ConfigError, match="had PII removal, but this recipe has no such step") as caught:
        recipes.load_recipe("dedup", [data, f"inputs.earlier={guide}/runs/january"])
    recipes.load_recipe("dedup", [data, f"inputs.earlier={caught.value.fix.split()[-1]}"])


def test_only_replacing_the_blocks_that_had_the_cleaning_lifts_the_refusal(guide, tmp_path, caplog):
    (tmp_path / "mine.py").write_text("def judge(document):\n    return True\n")
    blocks = f"[{{kind: lambda, function: '{tmp_path}/mine.py:judge'}}]"
    data = f"inputs.documents={write_stories(guide / 'march.jsonl', 'a')}"
    with_filter = [data, f"inputs.earlier={guide}/runs/january", f"jobs.custom_filter.config.blocks={blocks}"]
    with pytest.raises(ConfigError, match="had PII removal, but this recipe has no such step"):
        recipes.load_recipe("dedup", with_filter)
    load_march(guide, f"jobs.pii.config.blocks={blocks}", "jobs.pii.when=true")
    assert "had PII removal, but the blocks of this command leave it out" in caplog.text


def test_minhash_settings_that_differ_from_earlier_run_are_refused(guide):
    with pytest.raises(ConfigError, match="signatures were computed with other settings") as caught:
        load_march(guide, "ngram_words=3")
    assert caught.value.fix == "--set jobs.clusters.config.ngram_words=5"


@pytest.mark.not_quick
def test_dedup_against_earlier_runs_matches_documents_whose_pii_was_replaced(guide, tmp_path):
    tickets = pd.read_json(guide / "tickets.jsonl", lines=True)
    pd.DataFrame({"text": [*tickets["description"], make_story("new")]}).to_parquet(
        tmp_path / "march.parquet"
    )
    earlier = ("--earlier", guide / "runs/february")
    run_command("run", "documents", "--data", tmp_path / "march.parquet", *earlier, "-o", tmp_path / "run")
    assert read_names(tmp_path / "run") == ["new"]


@pytest.mark.not_quick
def test_row_dropped_by_where_filter_does_not_cause_its_duplicate_to_be_dropped(tmp_path):
    table = pd.DataFrame({"text": map(make_story, "aabc"), "score": [1, 4, 2, 3]})
    table.to_csv(tmp_path / "rows.csv", index=False)
    words = ("--where", "score >= 3", "--output", tmp_path / "kept.csv", "-o", tmp_path / "run")
    run_command("run", "documents", "--data", tmp_path / "rows.csv", *words)
    kept = pd.read_csv(tmp_path / "kept.csv")[["text", "score"]]
    assert kept.to_dict("records") == table.query("score >= 3").to_dict("records")
    counters = folders_of(str(tmp_path / "run"))["clean"].manifest()["counters"]
    assert counters["extract/documents_in"] == len(kept)  # the other rows are not cleaned


@pytest.mark.not_quick
def test_html_is_extracted_from_files_but_from_table_cells_only_with_flag(tmp_path):
    page = "<!DOCTYPE html><html><body><p>{}</p></body></html>"
    (tmp_path / "data").mkdir()
    (tmp_path / "data/page.html").write_text(page.format(make_story("page")))
    program = page.format(make_story("cell"))
    answer = make_story("answer") + " Write &amp; for it."
    pd.DataFrame({"text": [program, answer]}).to_csv(tmp_path / "data/answers.csv", index=False)
    run_command("run", "documents", "--data", tmp_path / "data", "-o", tmp_path / "run")
    assert read_names(tmp_path / "run") == ["<!DOCTYPE", "answer", "page"]
    assert {program, answer} <= set(read_texts(tmp_path / "run"))
    run_command("run", "documents", "--data", tmp_path / "data", "--table-cells", "-o", tmp_path / "run")
    assert read_names(tmp_path / "run") == ["answer", "cell", "page"]
    assert answer.replace("&amp;", "&") in read_texts(tmp_path / "run")


@pytest.mark.not_quick
def test_conversations_keep_their_messages_through_dedup_and_pii_removal(tmp_path):
    def make_row(name, ending=""):
        question = {"role": "user", "content": make_story(name)}
        return {"messages": [question, {"role": "assistant", "content": f"Done.{ending}"}], "topic": name}

    rows = [make_row("a"), make_row("a"), make_row("b", f" Write to {ADDRESS}"), make_row("leak")]
    pd.DataFrame(rows).to_json(tmp_path / "chats.jsonl", orient="records", lines=True)
    exam = write_stories(tmp_path / "exam.jsonl", "leak", "question")
    steps = ("--remove-pii", "--evaluation-sets", exam, "--vocab-size", "300")
    output = ("--output", tmp_path / "kept.jsonl", "--keep-columns", "-o", tmp_path / "run")
    run_command(
        "run", "documents", "--data", tmp_path / "chats.jsonl", "--text-column", "messages", *steps, *output
    )
    first, second = pd.read_json(tmp_path / "kept.jsonl", lines=True)["messages"]
    assert first == rows[0]["messages"]
    assert second[0] == rows[2]["messages"][0]
    assert second[1]["content"].startswith("Done. Write to ")
    assert ADDRESS not in second[1]["content"]
    assert len(read_token_ids(tmp_path / "run")) == 2


@pytest.mark.not_quick
@pytest.mark.parametrize("recipe", ["documents", "dedup"])
def test_monthly_runs_on_growing_folder_keep_only_new_rows_with_partition_metadata(recipe, tmp_path):
    earlier = ()
    for month, names in {"01": "a b", "02": "a c", "03": "b c d"}.items():
        write_stories(tmp_path / f"data/month=2024-{month}/rows.jsonl", names, "body")
        data = f"{tmp_path}/data#text=body"
        run_command("run", recipe, "--data", data, *earlier, "--release", "-o", tmp_path / month)
        earlier = ("--earlier", tmp_path / month)
    assert [read_names(tmp_path / month) for month in ("01", "02", "03")] == [["a", "b"], ["c"], ["d"]]
    [document] = tokenmill.read_documents(tmp_path / "03")
    assert document.metadata["month"] == "2024-03"
    assert document.id.startswith("month=2024-03/rows.jsonl/")


@pytest.mark.not_quick
def test_removed_text_stays_out_of_later_monthly_runs(tmp_path):
    def run_month(name, stories, *earlier):
        data = write_stories(tmp_path / f"{name}.jsonl", stories)
        run_command("run", "documents", "--data", data, *earlier, "-o", tmp_path / name)

    run_month("january", "a b")
    # February has only a near-copy of the story, which the words of the takedown do not match.
    copy = make_story("a").replace("a ", "copy ", 1)
    (tmp_path / "february.jsonl").write_text(json.dumps({"text": copy}) + "\n")
    earlier = ("--earlier", tmp_path / "january")
    run_command(
        "run", "documents", "--data", tmp_path / "february.jsonl", *earlier, "-o", tmp_path / "february"
    )
    assert read_texts(f"{tmp_path}/february:dedup.rejected") == [copy]

    # Remove the story from both runs. March's input has it again, but no run keeps a trace of it.
    for name in ("january", "february"):
        run_command("remove", tmp_path / name, "--text", make_story("a")[:30], "--yes")
    run_month("march", "a c", "--earlier", tmp_path / "february")
    assert read_names(tmp_path / "march") == ["c"]
    for name in ("january", "february", "march"):
        assert not find_traces(tmp_path / name, [make_story("a")[40:90]])


def run_export(folder, month, stories, *options, own_ids=False):
    """Run ``documents`` on a table that replaces last month's, so that the generated ids recur."""
    table = pd.DataFrame({"text": list(map(make_story, stories.split()))})
    if own_ids:
        table["id"] = [f"ticket/{number}" for number in table.index]
    table[month] = 1  # a file of the same size would count as read
    table.to_csv(folder / "export.csv", index=False)
    run_command("run", "documents", "--data", folder / "export.csv", *options, "-o", folder / month)
    return folder / month


@pytest.mark.not_quick
@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_removal_by_generated_id_keeps_different_rows_with_that_id_in_later_runs(
    tmp_path, is_of_earlier_release
):
    january = run_export(tmp_path, "january", "a b")
    run_command("remove", january, "--id", "export.csv/1", "--yes")
    if is_of_earlier_release:  # it did not write this file
        (path,) = (Path(january) / "removals").glob("*.generated")
        path.unlink()
    february = run_export(tmp_path, "february", "c d b", "--earlier", january)
    assert read_names(february) == ["c", "d"]
    march = run_export(tmp_path, "march", "e f b", "--earlier", february)
    assert read_names(march) == ["e", "f"]
    for run in (january, february, march):
        assert not find_traces(run, [make_story("b")[40:90]])


@pytest.mark.not_quick
@pytest.mark.parametrize(("entry", "left"), [("export.csv", []), ("export.csv/2", ["c", "d"])])
def test_removal_by_file_name_or_id_absent_from_earlier_run_also_applies_to_later_run(entry, left, tmp_path):
    january = run_export(tmp_path, "january", "a b")
    february = run_export(tmp_path, "february", "c d e", "--earlier", january)
    for run in (january, february):
        assert "spared" not in run_command("remove", run, "--id", entry, "--yes").output
    assert read_names(february) == left


@pytest.mark.not_quick
@pytest.mark.parametrize("own_ids", [True, False])
def test_removal_by_folder_name_applies_to_later_monthly_runs(own_ids, tmp_path):
    def run_month(run, stories, *options):
        for folder, name in stories.items():
            row = {"text": make_story(name)} | ({"id": f"{folder}/{name}"} if own_ids else {})
            (tmp_path / "data" / folder).mkdir(parents=True, exist_ok=True)
            pd.DataFrame([row]).to_csv(tmp_path / "data" / folder / f"{name}.csv", index=False)
        run_command("run", "documents", "--data", tmp_path / "data", *options, "-o", tmp_path / run)
        return tmp_path / run

    january = run_month("january", {"shop": "a", "blog": "b"})
    february = run_month("february", {"shop": "c", "blog": "d"}, "--earlier", january)
    for run in (january, february):
        run_command("remove", run, "--id", "shop", "--yes")
    march = run_month("march", {"shop": "e", "blog": "f"}, "--earlier", february)
    assert [read_names(run) for run in (january, february, march)] == [["b"], ["d"], ["f"]]


def run_condition(folder, condition, metas):
    rows = [{"text": make_story(name), "meta": meta} for name, meta in zip("ab", metas, strict=True)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    options = ["--data", str(folder / "rows.jsonl"), "--where", condition, "-o", str(folder / "run")]
    return CliRunner().invoke(app, ["run", "documents", *options, "--executor", "local"])


@pytest.mark.not_quick
def test_misspelled_nested_field_in_condition_fails_even_if_some_rows_are_null(tmp_path):
    result = run_condition(tmp_path, "meta.scroe >= 3", [None, {"score": 4}])
    assert result.exit_code != 0
    assert "no column 'meta.scroe'" in f"{result.output}{result.exception}"


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("condition", "meta", "column", "fails"),
    [
        ("scroe is not null", {"score": 4}, "scroe", True),
        ("scroe is null or scroe >= 3", {"score": 4}, "scroe", True),
        ("meta.scroe >= 3", None, "meta.scroe", True),
        ("meta.score is null or meta.score >= 3", {"score": 1}, "", False),
        ("meta.score >= 3", {"score": 4}, "", False),
    ],
)
def test_column_that_no_row_has_is_named_and_fails_the_run(condition, meta, column, fails, tmp_path):
    result = run_condition(tmp_path, condition, [None, meta])
    assert bool(result.exit_code) == fails, result.output
    printed = f"{result.output}{result.exception}"
    assert (f"found no column {column!r}" in printed) if column else "no column" not in printed


@pytest.mark.not_quick
def test_files_with_same_name_get_distinct_document_ids_in_each_monthly_run(tmp_path):
    earlier = ()
    for month, name in {"2024/01": "a", "2024/02": "b", "2025/02": "c"}.items():
        data = write_stories(tmp_path / month / "rows.jsonl", name).parent
        run_command("run", "documents", "--data", data, *earlier, "-o", tmp_path / name)
        earlier = ("--earlier", tmp_path / name)
    ids = [document.id for name in "abc" for document in tokenmill.read_documents(tmp_path / name)]
    assert ids == ["rows.jsonl/0", "02/rows.jsonl/0", "2025/02/rows.jsonl/0"]


@pytest.mark.not_quick
def test_remove_preview_counts_and_shows_all_rows_that_share_an_id(tmp_path):
    for name in "ab":
        pd.DataFrame({"id": [17], "text": [make_story(name)], f"of_{name}": 1}).to_csv(
            tmp_path / f"{name}.csv"
        )
    run_command("run", "documents", "--data", f"{tmp_path}/*.csv", "-o", tmp_path / "run")
    output = run_command("remove", tmp_path / "run", "--id", "17").output
    for words in ("2 documents in", make_story("a")[:30], make_story("b")[:30], "of_a", "of_b", "--text"):
        assert words in output


@pytest.mark.not_quick
def test_removal_by_user_supplied_id_applies_to_later_monthly_runs(tmp_path):
    january = run_export(tmp_path, "january", "a b", own_ids=True)
    run_command("remove", january, "--id", "ticket/1", "--yes")
    assert read_names(run_export(tmp_path, "february", "c d", "--earlier", january, own_ids=True)) == ["c"]


@pytest.mark.not_quick
def test_removed_row_number_removes_another_row_of_a_later_run_only_if_confirmed(tmp_path):
    for month, stories in {"january": "ab", "february": "cd"}.items():
        pd.DataFrame({"id": [16, 17], "text": list(map(make_story, stories))}).to_csv(
            tmp_path / f"{month}.csv"
        )
    january = tmp_path / "january"
    february = tmp_path / "february"
    run_command("run", "documents", "--data", f"{january}.csv", "-o", january)
    run_command("remove", january, "--id", "17", "--yes")
    options = ["--data", f"{february}.csv", "--earlier", str(january), "-o", str(february)]
    result = CliRunner().invoke(app, ["run", "documents", *options, "--executor", "local"])
    assert result.exit_code != 0
    assert "--id 17 --yes" in f"{result.output}{result.exception}"
    run_command("remove", february, "--id", "17", "--yes")
    run_command("resume", february)
    assert read_names(february) == ["c"]


@pytest.mark.not_quick
def test_removal_by_generated_id_targets_the_row_of_the_run_where_it_was_first_removed(tmp_path):
    january = run_export(tmp_path, "january", "a b x")
    february = run_export(tmp_path, "february", "c d y b", "--earlier", january)

    # Removed in January first, the id means January's row. February keeps its different row with that id.
    for run in (january, february):
        result = run_command("remove", run, "--id", "export.csv/1", "--yes")
        assert not find_traces(run, [make_story("b")[40:90]])
    assert "as --text" in result.output
    assert "spared: export.csv/1." in result.output
    assert "match no document" not in result.output
    assert read_names(february) == ["c", "d", "y"]

    # Removed in February first, the id removes a row from each month.
    for run in (february, january):
        run_command("remove", run, "--id", "export.csv/2", "--yes")
    assert [read_names(run) for run in (january, february)] == [["a"], ["c", "d"]]

    # Both removed texts also stay out of March.
    march = run_export(tmp_path, "march", "e f g x y", "--earlier", february)
    assert read_names(march) == ["e", "f", "g"]
    assert not find_traces(march, [make_story(name)[40:90] for name in "xy"])


@pytest.mark.not_quick
def test_removal_by_generated_id_propagates_to_table_published_without_ids(tmp_path):
    corpus = run_export(tmp_path, "january", "a b")
    options = ("--to", tmp_path / "public", "--keep-columns", "-o", tmp_path / "publish")
    run_command("run", "publish", "--data", corpus, *options)

    # Removing a row from the corpus prints the command that updates the published table.
    output = run_command("remove", corpus, "--id", "export.csv/0", "--yes").output
    assert f"tokenmill resume {tmp_path}/publish" in output
    assert "same removal" not in output
    assert "Repeat this removal" not in output
    assert "repeat the removal" not in output

    # After that command, the published table no longer has the row.
    run_command("resume", tmp_path / "publish")
    assert not find_traces(tmp_path / "publish", [make_story("a")[40:90]])
    assert "0 documents in" in run_command("remove", tmp_path / "publish", "--text", make_story("a")).output
    assert list(pd.read_parquet(tmp_path / "public/data")["text"]) == [make_story("b")]


@pytest.mark.not_quick
def test_equal_texts_from_different_columns_are_duplicates(tmp_path):
    table = pd.DataFrame({"title": ["", ""], "body": [make_story("a"), make_story("b")]})
    table.to_csv(tmp_path / "titled.csv", index=False)
    stories = write_stories(tmp_path / "stories.jsonl", "a c", "story")
    data = (f"{tmp_path}/titled.csv#text=title+body", f"{stories}#text=story")
    run_command("run", "documents", "--data", *data, "-o", tmp_path / "january")
    assert read_names(tmp_path / "january") == ["a", "b", "c"]
    assert read_names(run_export(tmp_path, "february", "b d", "--earlier", tmp_path / "january")) == ["d"]


@pytest.mark.not_quick
@pytest.mark.parametrize("columns", [["text"], ["id", "text"]])
def test_where_filter_error_names_the_file_that_lacks_the_column(columns, tmp_path):
    pd.DataFrame({"text": [make_story("a"), make_story("b")], "score": [5, 1]}).to_csv(tmp_path / "rated.csv")
    pd.DataFrame({"id": ["c"], "text": [make_story("c")]})[columns].to_csv(tmp_path / "unrated.csv")
    words = ["run", "documents", "--data", f"{tmp_path}/*.csv", "-o", str(tmp_path / "run"), "--where"]
    result = CliRunner().invoke(app, [*words, "score >= 3", "--executor", "local"])
    assert result.exit_code == 1
    assert f"{tmp_path}/unrated.csv" in result.output
    run_command(*words, "score is null or score >= 3")
    assert read_names(tmp_path / "run") == ["a", "c"]


@pytest.mark.not_quick
def test_where_filter_treats_key_present_only_in_last_row_as_null_in_other_shards(tmp_path):
    rows = [*({"text": make_story(name)} for name in "abcdef"), {"text": make_story("g"), "score": 4}]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    shards = [f"--set=jobs.{job}.sharding.target_bytes=600" for job in ("clean", "where")]
    options = ("--where", "score >= 3", *shards, "-o", tmp_path / "run")
    run_command("run", "documents", "--data", tmp_path / "rows.jsonl", *options)
    assert folders_of(str(tmp_path / "run"))["where"].num_shards() > 1
    assert read_names(tmp_path / "run") == ["g"]


@pytest.mark.not_quick
@pytest.mark.parametrize("write", ["to_csv", "to_parquet"])
def test_dedup_keeps_the_first_of_identical_rows(write, tmp_path):
    table = pd.DataFrame({"text": list(map(make_story, "abcabcabcabc")), "number": range(12)})
    path = tmp_path / f"rows.{write.removeprefix('to_')}"
    getattr(table, write)(path, index=False)
    run_command("run", "documents", "--data", path, "-o", tmp_path / "run")
    kept = [document.metadata["number"] for document in tokenmill.read_documents(tmp_path / "run")]
    assert kept == list(table.drop_duplicates("text")["number"])


@pytest.mark.not_quick
def test_dedup_and_publish_keep_nan(tmp_path):
    arrow = pytest.importorskip("pyarrow")
    columns = {"share": [float("nan"), 0.5], "vector": [[1.0], [float("nan")]], "gap": [None, 0.5]}
    table = arrow.table({"text": [make_story("a"), make_story("b")], **columns})
    pytest.importorskip("pyarrow.parquet").write_table(table, tmp_path / "rows.parquet")
    commands = [
        ("dedup", "--data", tmp_path / "rows.parquet", "--output", tmp_path / "kept.parquet"),
        ("publish", "--data", tmp_path / "dedup", "--to", tmp_path / "public"),
    ]
    for words in commands:
        run_command("run", *words, "--keep-columns", "-o", tmp_path / words[0])
    for path in tmp_path / "kept.parquet", tmp_path / "public/data":
        rows = pytest.importorskip("pyarrow.parquet").read_table(path).to_pylist()
        assert repr(rows) == repr(table.to_pylist())


def run_without_signatures(tmp_path, *words):
    """Run ``documents`` with a gang that saves no signatures."""
    settings = ("--set", "jobs.clusters.config.save_signatures=false", "--set", "jobs.clusters.keep=[]")
    data = write_stories(tmp_path / "january.jsonl", "a b")
    run_command("run", "documents", *settings, "--data", data, "-o", tmp_path / "january", *words)


@pytest.mark.not_quick
def test_run_without_stored_minhash_signatures_can_serve_as_earlier_run(tmp_path):
    run_without_signatures(tmp_path)
    for name, earlier, stories in [("february", "january", "a c"), ("march", "february", "b c d")]:
        data = write_stories(tmp_path / f"{name}.jsonl", stories)
        run_command(
            "run", "documents", "--data", data, "--earlier", tmp_path / earlier, "-o", tmp_path / name
        )
    assert [read_names(tmp_path / name) for name in ("february", "march")] == [["c"], ["d"]]


@pytest.mark.not_quick
def test_earlier_run_without_signatures_is_refused_if_its_documents_were_deleted(tmp_path):
    run_without_signatures(tmp_path, "--release")
    data = write_stories(tmp_path / "february.jsonl", "a c")
    with pytest.raises(TokenmillError, match="released"):
        tokenmill.run("documents", tmp_path / "february", data=data, earlier=tmp_path / "january")
