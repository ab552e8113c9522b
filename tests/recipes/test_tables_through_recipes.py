"""Every shipped recipe that reads documents gives back the rows of a table, in every table format.

The recipes come from ``configs/recipes`` and the formats from ``FILE_FORMATS``. pandas writes the tables. Of
a recipe, all jobs run that prepare data or answer rows; those that need a trained model of their own do not.
"""

import random
from dataclasses import replace
from pathlib import Path

import pytest

import tokenmill
from tokenmill import recipes
from tokenmill.backends.local import LocalExecutor
from tokenmill.config import yaml_values
from tokenmill.data.formats.cells import format_cell
from tokenmill.data.formats.kept_rows import restore_row
from tokenmill.executors.control.driver import run_recipe
from tokenmill.operations.report import collect
from tokenmill.recipes.flags.outline import RecipeOutline
from tokenmill.recipes.flags.resources import NodeFacts
from tokenmill.recipes.flags.translation import translate_flags
from tokenmill.recipes.flags.typed import TypedFlag
from tokenmill.run_folder.listing.file_formats import FILE_FORMATS, FORMAT_BY_EXTENSION

pd = pytest.importorskip("pandas")

RECIPE_FOLDER = Path(__file__).parents[2] / "configs" / "recipes"
OUTLINES = {
    path.stem: RecipeOutline(yaml_values.load_yaml(str(path)))
    for path in sorted(RECIPE_FOLDER.glob("*.yaml"))
}
RECIPES = [
    name
    for name, outline in OUTLINES.items()
    if outline.data_input == "documents" or "text-column" in outline.values.mapping.get("options", ())
]
EXTENSIONS = [
    extension for record in FILE_FORMATS if record.holds == "rows" for extension in record.extensions
]
WRITERS = {
    "jsonl": lambda table, path: table.to_json(path, orient="records", lines=path.suffix != ".json"),
    "csv": lambda table, path: table.to_csv(path, index=False, sep="\t" if path.suffix == ".tsv" else ","),
    "xlsx": lambda table, path: table.to_excel(path, index=False),
    "parquet": lambda table, path: table.to_parquet(path, index=False),
    "arrow": lambda table, path: table.to_feather(path),
}
NUM_ROWS = 40
NOUNS = """harbour sail anchor flour oven dough river bridge garden window letter market winter summer teacher
village engine forest candle mirror basket ladder pencil valley doctor station kitchen meadow island castle
farmer ticket blanket hammer orchard lantern saddle chimney barrel ribbon"""
SETTINGS = {
    "batch": [
        "answer.prompt=Row {number}",
        "answer.as_chat=false",
        "answer.max_new_tokens=1",
        "jobs.answer.tolerance.broken_share=1",
    ],
    "publish": ["jobs.publish.config.folder=published"],
    "consent": ["jobs.consent.config.blocks.0.unrecorded=keep"],
}
"""Options without which a recipe cannot run on a small table and a tiny model."""


def make_table():
    """Return rows of prose, with columns that a careless reader would change and those that recipes need."""
    chance = random.Random(0)
    nouns = NOUNS.split()
    sentences = (
        "The {} and the {} have to be near that {}, which is older than any {} of this {}.",
        "Nobody knew why a {} stood beside their {}, or when some {} with its {} would leave for the {}.",
        "After one {} had passed our {}, we found your {} under an old {} behind the {}.",
        "She wrote about every {} in town, although her {} was still waiting at his {} between {} and {}.",
    )
    rows = []
    for number in range(NUM_ROWS):
        own_nouns = chance.sample(nouns, 10)
        rows.append(
            {
                "id": f"row-{number}",  # a default id has the file's name, and decides what is held out
                "number": number,
                "postcode": f"0{1000 + number}",
                "body": " ".join(sentence.format(*chance.sample(own_nouns, 5)) for sentence in sentences),
                "note": f'Said "no, {number}" — twice',
                "score": number % 5 + 0.5,
                "cluster_size": 1,
                "path": f"notes/{number}.md",
                "license": "MIT",
            }
        )
    return pd.DataFrame(rows)


def load_data_jobs(name, table_path, model, language_model):
    """Return the part of a recipe that runs with a table, a tiny model and its tokenizer."""
    outline = OUTLINES[name]
    given = {"model": Path(model.checkpoint[0].url).parent, "tokenizer": model.tokenizer[0].url}
    given = {key: path for key, path in given.items() if outline.inputs.get(key, []) != []}
    overrides = [f"inputs.{key}={path}" for key, path in {**given, outline.data_input: table_path}.items()]
    overrides += translate_flags(outline.values, [TypedFlag("text-column", ("body",))], NodeFacts())
    recipe = recipes.load_recipe(name, [*overrides, *SETTINGS.get(name, ())], need_inputs=False)
    local_inputs = {key: paths for key, paths in recipe.inputs.items() if all(map(exists, paths))}
    jobs = {}
    for job in recipe.in_order():
        sources = {source.partition(".")[0] for source in job.inputs.values()}
        prepares_data = job.entry.startswith("tokenmill.data.") and ".trained.train_" not in job.entry
        answers_table = job.kind.role == "batch_generation" and outline.data_input in sources
        if (prepares_data or answers_table) and sources <= {*local_inputs, *jobs}:
            jobs[job.name] = with_language_model(job, language_model)
    return replace(recipe, inputs=local_inputs, jobs=tuple(jobs.values()), budget=None)


def exists(path):
    return Path(path.partition("#")[0]).exists()


def with_language_model(job, path):
    if "blocks" not in job.config:
        return job
    blocks = [
        {**block, "model_path": str(path)} if block["kind"] == "language" else block
        for block in job.config["blocks"]
    ]
    return replace(job, config={**job.config, "blocks": blocks})


def run_on_table(name, path, model, language_model, monkeypatch):
    """Return the rows of each job that writes documents, and the documents and tokens of all jobs."""
    path.parent.mkdir()
    monkeypatch.chdir(path.parent)
    WRITERS[FORMAT_BY_EXTENSION[path.suffix[1:]].name](make_table(), path)
    recipe = load_data_jobs(name, path, model, language_model)
    run_dir = f"{path}-run"
    run_recipe(recipe, run_dir, LocalExecutor())
    assert not list(Path(run_dir).glob("sheets/*"))
    rows = {
        job.name: list(map(restore_row, tokenmill.read_documents(f"{run_dir}:{job.name}.documents")))
        for job in recipe.jobs
        if "writer" in job.config
    }
    counters = [job["counters"] for job in collect(run_dir)["jobs"]]
    return rows, {key: sum(own.get(key, 0) for own in counters) for key in ("read/documents", "train_tokens")}


@pytest.mark.slow
@pytest.mark.parametrize("extension", EXTENSIONS)
@pytest.mark.parametrize("name", RECIPES)
def test_recipes_preserve_cells_of_kept_rows_in_every_table_format(
    name, extension, tmp_path, monkeypatch, trained_model, shared_data
):
    common = (trained_model, shared_data / "lid" / "lid.176.ftz", monkeypatch)
    rows, counts = run_on_table(name, tmp_path / "own" / f"table.{extension}", *common)
    if not counts["read/documents"]:
        pytest.skip("the job that reads the table needs a model from the Hub")

    # Most recipes end in tokens. For those, the format must change neither the documents nor the tokens.
    assert counts["read/documents"] >= NUM_ROWS
    assert counts == run_on_table(name, tmp_path / "plain" / "table.jsonl", *common)[1]
    inputs = make_table().to_dict("records")
    if OUTLINES[name].data_input == "code":  # the reader of source code renames the text column
        inputs = make_table().rename(columns={"body": "text"}).to_dict("records")
    for job, kept_rows in rows.items():
        assert kept_rows, f"the job {job} has kept no row"
        for row in kept_rows:
            # A job that makes new documents, such as prompts or whole repositories, has no rows of the table.
            if "number" in row:
                expected = inputs[int(row["number"])]
                assert select_cells(row, expected) == select_cells(expected, expected), job
    if rows:
        assert any("number" in row for row in next(iter(rows.values())))


def select_cells(row, columns):
    """Return some cells as texts, since CSV has no other type."""
    return {name: format_cell(row[name]) for name in columns}
