"""Contamination is scored for each item: what is found, what is not, and the jobs around the matcher."""

import hashlib
import itertools
import json
import random
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

import tokenmill
from tokenmill.data.contamination.alignment import align
from tokenmill.data.contamination.index import build_index, read_index, write_index
from tokenmill.data.contamination.items import SearchedItem, item_of
from tokenmill.data.contamination.search import count_covered_words, discount_shared_words, find_items
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.decontaminate_jobs import NgramIndexConfig, run_index
from tokenmill.data.document import Document
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.operations.results import results_of

LONG = (
    "Mira bakes 12 loaves of rye bread every morning and carries them across the old bridge to the market, "
    "where Jonas buys 5 of them for his café. How many loaves does Mira have left to sell?"
)
SOLUTION = (
    "She starts with a full basket, and her only customer takes some away, so we subtract: 12-5=<<12-5=7>>7 "
    "loaves remain in the basket."
)
SHORT = "Which organ of a frog produces the most bile?"
CHINESE = "小明每天早上从家里出发步行去学校，路上要经过一座古老的石桥，请问他一共经过了几个地方？"
THAI = "แม่ค้าขายมะม่วงวันละสิบสองผลที่ตลาดริมแม่น้ำ เธอจะขายมะม่วงได้ทั้งหมดกี่ผลในหนึ่งสัปดาห์"
PASSAGE = " ".join(f"The {name} harbour froze in {1800 + year}." for year, name in enumerate("abcdefghijklm"))
LICENCE = (
    "This file is given to you in the hope that it will be useful, but without any promise that it works, "
    "and you may copy it and pass it on as long as this notice stays at its top and names all authors."
)
NOTICE = (
    "Copyright Ann Lee. You have permission to copy and change this software, and to distribute it to anyone "
    "for any purpose. It comes as it is, and without any warranty."
)
LAWSUIT = (
    "A farmer bought a tractor from a dealer who gave an express warranty for two years. A neighbor drove it "
    "without permission and crashed it into a barn. The farmer sued for damages, and the dealer denied "
    "liability."
)
STORY = LONG.partition(" How")[0] + " Each loaf costs 3 dollars, and the others go to the school."
BAKER = "A baker sells {} rolls in the morning and {} rolls at noon. How many rolls does she sell?".format
ROWS = [
    {"id": "long", "question": LONG, "answer": SOLUTION},
    {"id": "short", "Question": SHORT, "Best Answer": "The liver", "Category": "Frogs"},
    {"id": "chinese", "question": CHINESE},
    {"id": "thai", "question": THAI},
    {"id": "plus", "question": "What is 17 + 5?", "answer": 22},
    {
        "id": "stem",
        "question_stem": "Stars are",
        "choices": {"text": ["made of hot gas", "cold"], "label": ["A", "B"]},
    },
    {"id": "reading", "query": f"Passage: {PASSAGE}\nQuestion: Which harbour was the first to freeze?"},
    {"id": "tiny", "question": "Why?", "answer": "Rain"},
    *({"id": f"baker{number}", "question": BAKER(10 + number, 40 - number)} for number in range(30)),
]


def index_rows(rows, **options):
    return build_index([item_of(row, task="exam", number=1) for row in rows], **options)


def find_ids(index, text):
    return [index.items[match.item].id for match in find_items(index, f"Some text before. {text} And after.")]


@pytest.fixture(scope="module")
def index():
    return index_rows(ROWS)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (LONG.upper().replace(" ", "\n").replace("É", "E"), ["long"]),
        (LONG.replace("Mira", "Ann").replace("Jonas", "Li").replace("12", "30").replace("5", "9"), ["long"]),
        (LONG.replace(" of ", " just of ").replace(" the ", " all the "), ["long"]),
        (LONG[: len(LONG) // 2], []),
        (SOLUTION.replace("<<12-5=7>>", ""), ["long"]),
        (f"Q: {SHORT}\nA: the liver", ["short"]),
        (f"{SHORT} Frogs are great.", []),
        (f"{SHORT} {'Much later. ' * 40} The liver.", []),
        (f"{SHORT.replace('frog', 'toad')} The liver.", []),
        (CHINESE, ["chinese"]),
        (THAI, ["thai"]),
        ("What is 17+5? 22", ["plus"]),
        ("What is 17 - 5? 22", []),
        ("Stars are made of hot gas.", ["stem"]),
        ("The balloon is made of hot gas.", []),
        (f"{PASSAGE} Which harbour was the first to freeze?", ["reading"]),
        (f"{PASSAGE} Why did the ships stay at home?", []),
        (BAKER(12, 38), ["baker2"]),
        (BAKER(12, 39), []),
        (f"{BAKER(13, 37)} {LONG}", ["baker3", "long"]),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, list) else "",
)
def test_text_holds_exactly_the_expected_items(index, text, expected):
    assert find_ids(index, text) == expected


MINIMUM = (
    "Let x, y and z be positive real numbers such that {}. Find the smallest value of x^4 + 4y^2 + 4z^4."
).format
RATIO = (
    "def divide_first_even_by_last(row): "
    "first = next((el for el in row if el % 2 == 0), -1); last = max(row); return round(first {} last, 2)"
).format


@pytest.mark.parametrize(
    ("row", "copy", "other"),
    [
        ({"question": MINIMUM("xyz = 2")}, MINIMUM("xyz = 7"), MINIMUM("x + y + z + 2xy + 3yz = 6")),
        ({"question": "Divide them.", "answer": RATIO("/")}, RATIO("/").replace("2)", "3)"), RATIO("*")),
    ],
    ids=["longer-formula", "other-operator"],
)
def test_other_numbers_make_a_copy_and_another_formula_does_not(row, copy, other):
    index = index_rows([row])
    assert find_ids(index, copy) == ["row 1"]
    assert find_ids(index, other) == []


SEARCH = (
    "def find(row, key): low = 0; high = len(row) - 1; found = -1; while low <= high: mid = (low + high) / 2;"
    " if row[mid] > key: high = mid - 1; elif row[mid] < key: low = mid + 1; else: found = mid; {};"
    " return found"
).format
SPREAD = "def spread(pairs): gaps = [abs(b - a) for a, b in pairs if a]; gap = {}(gaps); return gap".format
TASK = "Write a function that will {} all the numbers in a list, and then divide by the length of it.".format


@pytest.mark.parametrize(
    ("column", "text", "copy", "sibling"),
    [
        (
            "answer",
            SEARCH("low = mid + 1"),
            SEARCH("low = mid + 1").replace("key", "x"),
            SEARCH("low = mid - 1"),
        ),
        ("answer", SEARCH("low = mid + 1"), SEARCH("low = mid + 1").replace("/", "div"), SEARCH("low = mid")),
        ("answer", SPREAD("max"), SPREAD("max").replace(";", "\n"), SPREAD("min")),
        ("question", TASK("add"), TASK("add").replace("a func", "a Python func"), TASK("multiply")),
    ],
    ids=["other-sign", "omitted-operator", "short-code", "short-task"],
)
def test_copy_is_found_and_a_sibling_task_is_not(column, text, copy, sibling):
    index = index_rows([{"question": "Do it.", column: text}])
    assert find_ids(index, copy) == ["row 1"]
    assert find_ids(index, sibling) == []


def test_variation_of_other_items_is_found_with_other_names_and_numbers():
    story = "On Monday {} picked {} pears, {} plums and {} figs in the garden behind the school. {}".format
    pairs = itertools.permutations(("pears", "plums", "figs"), 2)
    questions = [
        f"How many {word} {a} than {b} did she pick?" for a, b in pairs for word in ("more", "fewer")
    ]
    rows = [{"id": question, "question": story("Ann", 7, 5, 3, question)} for question in questions]
    index = index_rows([*rows, *({"question": BAKER(number, 3)} for number in range(120))])
    assert find_ids(index, story("Eve", 8, 6, 4, questions[0])) == [questions[0]]
    assert find_ids(index, story("Ann", 7, 5, 3, "What did they all weigh?")) == []


def test_puzzle_full_of_names_is_found_with_other_names_but_not_with_its_own_in_other_places():
    def puzzle(names, relations):
        clues = (f"{names[n]} came {relation} {names[n + 1]}." for n, relation in enumerate(relations))
        runners = ", ".join(sorted(names))
        return f"A race around the old lake had only these five runners: {runners}. {' '.join(clues)}"

    names = ["Ann", "Bob", "Cem", "Dee", "Eli"]
    orders = list(itertools.product(("before", "after", "with"), repeat=4))[::4]
    rows = [{"question": puzzle(names, order), "id": " ".join(order)} for order in orders]
    index = index_rows([*rows, *({"question": BAKER(number, 3)} for number in range(220))])
    assert find_ids(index, puzzle(["Pia", "Quin", "Raj", "Sam", "Tom"], orders[-1])) == [rows[-1]["id"]]
    assert find_ids(index, puzzle(names[::-1], orders[0])) == []


def test_ruled_line_is_no_copy_of_a_grid_of_asterisks():
    grid = f"grid = {[['*'] * 10] * 10}"
    index = index_rows([{"question": "Draw it.", "code": "pass", "tests": [grid]}])
    assert find_ids(index, grid) == ["row 1"]
    assert find_ids(index, "*" * 120) == []


def test_call_of_a_program_is_found_without_the_program():
    arguments = "{ 'red': [1, 2, 3, 4], 'green': [5, 6, 7, 8], 'blue': [9, 10, 11, 12], 'black': [] }"
    index = index_rows([{"code": "def f(d): return len(d)", "input": arguments, "output": "4"}])
    assert find_ids(index, f"assert f({arguments}) == 4") == ["row 1"]


def test_long_template_with_other_numbers_is_another_problem_even_in_a_large_set():
    rows = [{"question": LONG.replace("12", str(number))} for number in range(20, 30)]
    index = index_rows([*rows, *({"question": BAKER(number, 3)} for number in range(120))])
    assert find_ids(index, rows[0]["question"]) == ["row 1"]
    assert find_ids(index, LONG) == []


def test_only_an_item_that_is_too_short_cannot_be_found(index):
    assert [index.items[number].id for number in index.unfindable] == ["tiny"]


def test_copy_counts_only_for_the_most_similar_of_two_items():
    rows = [{"id": "twelve", "question": LONG}, {"id": "twenty", "question": LONG.replace("12", "20")}]
    assert find_ids(index_rows(rows), LONG) == ["twelve"]


def test_instruction_that_items_share_or_that_is_allowed_is_no_match():
    rows = [{"id": name, "question": f"{LICENCE} Now name the {name} month."} for name in ("first", "last")]
    assert find_ids(index_rows(rows[:1], allowed=[LICENCE]), LICENCE) == []
    rows += [{"question": f"{LICENCE} Now count to {number}."} for number in range(8)]
    assert find_ids(index_rows(rows), LICENCE) == []
    assert find_ids(index_rows(rows), rows[1]["question"]) == ["last"]


def find_ids_of_frequent_text(index, text):
    counts = Counter()
    count_covered_words(index, text, counts)
    return find_ids(discount_shared_words(index, dict.fromkeys(counts, 1000)), text)


def test_item_is_still_found_if_many_documents_copy_it_with_other_numbers(index):
    texts = [LONG.replace("12", str(number)).replace("Mira", "Ann") for number in range(100, 200)]
    counts = Counter()
    for text in texts:
        count_covered_words(index, text, counts)
    assert find_ids(discount_shared_words(index, counts), texts[0]) == ["long"]


@pytest.mark.parametrize(
    ("question", "copy"),
    [
        (f"{STORY} How much does she earn in total?", STORY),
        (f"{STORY} How much does she earn in total?", f"{STORY} Work out her income."),
        (f"{STORY} Write down the loaves that Jonas buys.", STORY),
        (
            f"Write a poem on this story. {STORY} Never use any commas at all.",
            f"Write a poem on this story. {STORY}",
        ),
        (f"{STORY} {SHORT}", f"{STORY.replace('and carries them across the old bridge', '')} {SHORT}"),
        (f"{NOTICE}\n{LONG} Round it to whole dozens.", f"{NOTICE}\n{LONG}"),
        (f'def count_loaves(days):\n    """{STORY}"""', STORY),
        (f"{LAWSUIT} Who will prevail?", LAWSUIT),
    ],
    ids=["cut", "reworded", "same-subject", "constraint", "gap", "below-licence", "docstring", "law"],
)
def test_shortened_copy_is_found_however_many_documents_hold_it(question, copy):
    assert find_ids_of_frequent_text(index_rows([{"id": "leak", "question": question}]), copy) == ["leak"]


@pytest.mark.parametrize(
    ("row", "quotation"),
    [
        ({"question": f"{LICENCE} Write a function that sorts the tides."}, LICENCE),
        ({"question": f'Wer schrieb "{LICENCE}"?'}, LICENCE),
        ({"question": f"Put into French:\n{LICENCE}"}, LICENCE),
        ({"question": f"{LICENCE} Does this notice let me copy the file?"}, LICENCE),
        ({"question": f"{NOTICE} May I sell copies?"}, NOTICE.replace("Ann Lee", "The Tide Project")),
        ({"question": "Which header do our files need?", "answer": NOTICE}, NOTICE),
    ],
    ids=["other-task", "marks", "colon", "named", "legal", "answer"],
)
def test_frequent_quotation_is_no_match_without_the_rest_of_its_item(row, quotation):
    index = index_rows([{"id": "quoting", **row}])
    assert find_ids(index, quotation) == ["quoting"]
    assert find_ids_of_frequent_text(index, quotation) == []
    assert find_ids_of_frequent_text(index, " ".join(row.values())) == ["quoting"]


def test_frequent_answer_about_licences_is_no_legal_notice():
    answer = (
        "Open source software may be used by anyone, but its license sets conditions, and the author keeps "
        "the copyright in the code even after publishing it online."
    )
    index = index_rows([{"id": "leak", "question": "Is open code free of all rights?", "answer": answer}])
    assert find_ids_of_frequent_text(index, answer) == ["leak"]


def test_text_after_a_short_instruction_of_many_items_is_no_quotation():
    rows = [{"question": f'Translate: "{text}"'} for text in (STORY, *"abcdefgh")]
    assert find_ids_of_frequent_text(index_rows(rows), STORY) == ["row 1"]


@pytest.mark.parametrize(
    "copy",
    [LONG, LONG.replace("12", "30"), LONG.removesuffix(" have left to sell?")],
    ids=["bare", "edited", "cut"],
)
def test_question_that_leaks_often_without_its_instruction_is_no_boilerplate(copy):
    instruction = "Think about it step by step, and put the result into a box."
    rows = [{"prompt": f"{BAKER(number, 3)} {instruction}"} for number in range(100)]
    index = index_rows([*rows, {"id": "long", "prompt": f"{LONG} {instruction}"}])
    assert find_ids_of_frequent_text(index, copy) == ["long"]


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        (
            {"task_id": "H/0", "prompt": "q", "entry_point": "f", "canonical_solution": "a"},
            ("H/0", "q", ("a",)),
        ),
        ({"question_id": 81, "category": "writing", "turns": ["q", "a"]}, ("81", "q", ("a",))),
        ({"question": "q", "choices": ["a", "7"], "answer": 1}, ("row 3", "q", ("a", "7"))),
        ({"source": LONG, "summary": "a", "url": f"https://example.com/{'x' * 80}"}, ("row 3", LONG, ("a",))),
        ({"source": LONG, "Frage": SHORT, "answer": "a"}, ("row 3", SHORT, ("a",))),
        ({"subject": CHINESE, "answer": "a"}, ("row 3", CHINESE, ("a",))),
        ({"pair": {"source": LONG, "lang": "en"}}, ("row 3", LONG, ())),
        ({"source": "q", "target": "a", "lang": "en"}, ("row 3", "q", ("a",))),
        ({"text": "q", "source": "a web forum", "label": "billing"}, ("row 3", "q", ("billing",))),
        ({"code": "q", "input": "[1]", "output": "a"}, ("row 3", "q", ("a", "[1]", "([1]) == a"))),
        ({"input": "q", "code": "a", "target": 4}, ("row 3", "q", ("a", "4"))),
        ({"text": "q", "label": "1"}, ("row 3", "q", ())),
        ({"instruction": "q", "input": "more", "output": "a"}, ("row 3", "q\nmore", ("a",))),
        (
            {"Thema": "x", "Frage": "Wer hat es gesagt?", "Antwort": "a"},
            ("row 3", "Wer hat es gesagt?", ("x", "a")),
        ),
        (
            {"messages": [{"role": role, "content": role[0]} for role in ("system", "user", "assistant")]},
            ("row 3", "u", ("a",)),
        ),
    ],
)
def test_columns_give_the_id_the_question_and_the_answers(row, expected):
    item = item_of(row, task="exam", number=3)
    assert (item.id, item.question, item.answers) == expected


def test_alignment_scores_as_a_plain_recurrence_over_all_pairs_of_words():
    chance = random.Random(0)
    for _ in range(50):
        part, text = ([chance.randrange(4) for _ in range(chance.randint(1, 9))] for _ in range(2))
        # best[i, j]: the gain of the first i words of the part, ending before the text's word j
        best = np.zeros((len(part) + 1, len(text) + 1))
        for i, j in np.ndindex(len(part), len(text)):
            paired = best[i, j] + (part[i] == text[j])
            best[i + 1, j + 1] = max(paired, best[i, j + 1], best[i + 1, j] - 0.3)
        words = np.array(part, np.uint64)
        weights = np.ones(len(part))
        words.flags.writeable = weights.flags.writeable = False  # as in an index, to compile nothing new
        score, _ = align(words, weights, np.array(text, np.uint64), np.zeros(len(text), np.uint8), -9, 9)
        assert score == pytest.approx(best[-1].max() / len(part))


def test_index_file_matches_golden_bytes_and_damage_is_detected(tmp_path):
    path = tmp_path / "items.ngrams"
    with path.open("wb") as file:
        write_index(
            file, build_index([SearchedItem(task="t", id="1", question=SHORT, answers=("The liver",))])
        )
    data = path.read_bytes()
    assert hashlib.sha256(data).hexdigest()[:16] == "87f484ea2f2dc6ea"
    assert find_ids(read_index(str(path)), f"{SHORT} The liver") == ["1"]
    path.write_bytes(data[:130] + b"x" + data[131:])
    with pytest.raises(FormatError, match="damaged"):
        read_index(str(path))


def test_index_file_of_version_1_opens(tmp_path):
    index = build_index([SearchedItem(task="t", id="1", question=SHORT, answers=("The liver",))])
    path = tmp_path / "items.ngrams"
    with path.open("wb") as file:
        write_index(file, replace(index, stored_texts=index.stored_texts[:0]))
    data = path.read_bytes()
    path.write_bytes(data[:8] + b"\1" + data[9:])
    assert hashlib.sha256(path.read_bytes()).hexdigest()[:16] == "b8eee72de52ea4bd"
    assert find_ids_of_frequent_text(read_index(str(path)), f"{SHORT} The liver") == ["1"]


def test_block_masks_a_question_and_its_answer_and_names_the_item(index, tmp_path):
    path = tmp_path / "items.ngrams"
    with path.open("wb") as file:
        write_index(file, index)
    block = Decontaminate(DecontaminateConfig(index_path=str(path), action="mask", replacement="…"))
    document = Document(id="d", text=f"Q: {SHORT} A: The liver. Bye.")
    assert block.judge(document) is None
    assert document.text == "Q: …? A: …. Bye."
    assert (document.metadata["contaminated_by"], document.metadata["contaminated_score"]) == (
        "exam/short",
        1,
    )
    with pytest.raises(ConfigError, match="min_ngrams has no effect"):
        Decontaminate(DecontaminateConfig(index_path=str(path), min_ngrams=2))


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


@pytest.mark.parametrize("text_columns", ["body", "body+note"])
@pytest.mark.parametrize(("action", "titles"), [("drop", ["A title"]), ("mask", ["A title", "Quiz: …?"])])
def test_items_in_other_columns_are_dropped_or_masked(tmp_path, text_columns, action, titles):
    rows = [
        {"title": title, "body": f"Page {len(title)}", "note": "A note"}
        for title in ("A title", f"Quiz: {LONG}")
    ]
    with (tmp_path / "items.ngrams").open("wb") as file:
        write_index(file, index_rows(ROWS[:1]))
    block = Decontaminate(DecontaminateConfig(index_path=file.name, action=action, replacement="…"))
    documents = tokenmill.read_documents(f"{write_rows(tmp_path / 'rows.jsonl', rows)}#text={text_columns}")
    kept = [document for batch in block.run_batches(iter([list(documents)])) for document in batch]
    assert [document.metadata["title"] for document in kept] == titles
    assert all(document.text.startswith("Page") for document in kept)


def test_index_of_only_unfindable_items_is_refused(make_task, whole, tmp_path):
    task = make_task("items", items=whole(write_rows(tmp_path / "exam.jsonl", [{"question": SHORT}])))
    with pytest.raises(InputError, match="long and distinct enough") as refusal:
        run_index(NgramIndexConfig(), task)
    assert refusal.value.fix.endswith("#text=question+answer")


@pytest.mark.not_quick
def test_columns_named_as_the_refusal_advises_are_searched_even_if_they_look_like_labels(tmp_path):
    texts = [f"{SHORT} Anatomy.", f"{SHORT} Nobody knows."]
    write_rows(tmp_path / "texts.jsonl", [{"text": text} for text in texts])
    write_rows(tmp_path / "exam.jsonl", [{"Frage": SHORT, "category": "anatomy"}])
    (tmp_path / "recipe.yaml").write_text(f"""
name: clean
inputs: {{documents: {tmp_path}/texts.jsonl, evaluation_sets: "{tmp_path}/exam.jsonl#text=Frage+category"}}
jobs:
  items: {{extends: web.items}}
  clean: {{extends: web.decontaminate, inputs: {{documents: documents}}}}
""")
    tokenmill.run(tmp_path / "recipe.yaml", tmp_path / "run", executor="local")
    assert [document.text for document in tokenmill.read_documents(tmp_path / "run")] == texts[1:]


def test_ngram_index_counts_the_templated_items_that_it_cannot_find(make_task, whole, tmp_path):
    rows = [{"question": LONG}, *({"question": BAKER(number, 3)} for number in range(11))]
    task = make_task("items", items=whole(write_rows(tmp_path / "exam.jsonl", rows)))
    run_index(NgramIndexConfig(ngram_words=12), task)
    assert [figure["rows"] for figure in task.report.figures] == [[["exam", 12, 11]]]


@pytest.mark.not_quick
def test_run_keeps_boilerplate_whose_documents_are_spread_over_shards(tmp_path):
    question = f"{LICENCE} Write a function that sorts the tides."
    texts = [f"{LICENCE} Part {number}." for number in range(30)]
    write_rows(tmp_path / "texts.jsonl", [{"text": text} for text in (*texts, question)])
    write_rows(tmp_path / "exam.jsonl", [{"prompt": question}, {"prompt": "Why?"}])
    (tmp_path / "recipe.yaml").write_text(f"""
name: clean
inputs: {{documents: {tmp_path}/texts.jsonl, evaluation_sets: {tmp_path}/exam.jsonl}}
jobs:
  items: {{extends: web.items}}
  clean: {{extends: web.decontaminate, inputs: {{documents: documents}}}}
""")
    overrides = ["jobs.clean_counts.sharding.target_bytes=1500"]
    tokenmill.run(tmp_path / "recipe.yaml", tmp_path / "run", overrides=overrides, executor="local")
    assert [document.text for document in tokenmill.read_documents(tmp_path / "run")] == texts
    report = json.loads((tmp_path / "run/report.json").read_text())
    assert report["jobs"][1]["num_shards"] > 4
    assert [table["rows"] for table in results_of(report) if table["job"] == "items"] == [[["exam", 2, 1]]]
