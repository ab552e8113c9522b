"""``tokenmill evaluate`` on the rows that ``sft`` reads, on a task's YAML, by a reward, behind an API."""

import json
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import openpyxl
import pytest
from chat_models import TEMPLATES, TOOLS
from typer.testing import CliRunner

import tokenmill
from tokenmill.alignment.rows import RowEncoder
from tokenmill.api.evaluation_options import BenchmarkOptions
from tokenmill.cli import app
from tokenmill.config.values import Place
from tokenmill.errors import ConfigError, InputError, JobError
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.generation import _encode_prompt
from tokenmill.evaluation.grading.answers import judge
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.items import whole_file
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.evaluation.tasks.own_files import list_pieces, sort_task_files
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.evaluation.tasks.texts import read_texts
from tokenmill.recipes.benchmarks import Benchmarking
from tokenmill.recipes.benchmarks_config import BenchmarkedModel, BenchmarksConfig
from tokenmill.recipes.preflight import tokens_needed
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TEMPLATE_NAME
from tokenmill.tokens.tokenizer import Tokenizer

ASKED = [{"role": "user", "content": "Why?"}]
ANSWER = [{"role": "assistant", "content": "Because."}]
SHAREGPT = [
    ("system", "Be brief."),
    ("human", "Hi"),
    ("gpt", "Hello"),
    ("human", "Why?"),
    ("gpt", "Because."),
]
FORMS = [
    {"messages": ASKED + ANSWER},
    {"prompt": "Why?", "completion": "Because."},
    {"prompt": ASKED, "completion": ANSWER},
    {"Question": "Why?", "Answer": "Because.", "system": "Be brief."},
    {"instruction": "Why?", "input": "It rains.", "output": "Because.", "history": [["Hi", "Hello"]]},
    {"conversations": [{"from": role, "value": text} for role, text in SHAREGPT]},
    {"chosen": "Human: Why?\n\nAssistant: Because.", "rejected": "Human: Why?\n\nAssistant: No."},
]
TASK = 'kind: generative\nname: my-sevens\nquery: "Say {{ number }}."\n'
REWARDS = """
def length(prompts, completions, number, **columns):
    return [len(completion) * int(factor) for completion, factor in zip(completions, number)]

def nothing(completions, **columns):
    return [None] * len(completions)

def counted(completion_ids, **columns):
    return [len(ids) for ids in completion_ids]
"""


class Provider(BaseHTTPRequestHandler):
    """A chat API that answers "Seven", and refuses the prompts that have a word."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append((self.path, self.headers["Authorization"], body))
        status, value = 200, {"choices": [{"message": self.server.message, "finish_reason": "stop"}]}
        if self.server.filtered in json.dumps(body):
            status, value = 400, {"error": {"message": "The prompt was filtered."}}
        data = json.dumps(value).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("own_rewards.py").write_text(REWARDS)
    lines = [f"Be brief.,Problem {n}.,{'Seven' if n < 30 else 'Seven days'}" for n in range(40)]
    Path("chats.csv").write_text("\n".join(["system,question,answer", *lines, "Be brief.,Open., \n"]))
    with ThreadingHTTPServer(("127.0.0.1", 0), Provider, bind_and_activate=False) as found:
        found.request_queue_size = 64
        found.server_bind()
        found.server_activate()
        found.requests, found.filtered = [], "Problem 23."
        found.message = {"content": "Seven"}
        found.url = f"http://127.0.0.1:{found.server_port}/v1"
        threading.Thread(target=found.serve_forever, args=(0.01,), daemon=True).start()
        yield found
        found.shutdown()


def write_rows(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def evaluate(server, *tasks, **options):
    return tokenmill.evaluate(
        "theirs", tasks=tasks, endpoint=server.url, executor="local", quiet=True, **options
    )


@pytest.mark.parametrize("row", FORMS)
def test_evaluation_prompt_of_a_row_equals_its_sft_training_prompt(row, trained_model, tmp_path):
    base = load_tokenizer(trained_model.tokenizer)
    tokenizer = Tokenizer(base.data, files={**base.companions(), TEMPLATE_NAME: TEMPLATES["plain"].encode()})
    write_rows(tmp_path / "mine.jsonl", [row])
    [problem] = TaskManager("", {}, {}, (), ()).read(whole_file(str(tmp_path / "mine.jsonl")))
    example = RowEncoder(tokenizer, as_chat=True, max_tokens=2048).conversations(row)[-1]
    trained = tokenizer.decode([*example.prompt, *example.answers[0].ids])
    asked = tokenizer.decode(_encode_prompt(tokenizer, problem, GenerativeConfig()).ids)
    assert (problem.task, problem.answers) == ("mine", ("Because.",))
    assert trained.startswith(asked)
    assert trained.removeprefix(asked).lstrip().startswith("Because.")


@pytest.mark.parametrize(
    "row",
    [
        {"completion": "The total is 7 apples."},
        {"completion": "3 + 4 = 7"},
        {"completion": "It is \\boxed{7}, not 8."},
        {"solution": "It takes 7 steps, not 8.", "answer": 7},
    ],
)
def test_number_judge_extracts_the_value_from_a_worked_solution(row, tmp_path):
    write_rows(tmp_path / "test.de.jsonl", [{"prompt": "How many?", **row}])
    manager = TaskManager("", {}, {}, (), (), ConversationsConfig(judge="number"))
    [problem] = manager.read(whole_file(str(tmp_path / "test.de.jsonl")))
    assert problem.task == "test_de"
    assert [grade.right for grade in judge([problem] * 2, ["So 7.", "So 8."])] == [True, False]


def test_label_column_can_be_the_expected_answer_and_unused_metadata_causes_a_warning(tmp_path):
    (tmp_path / "mine.csv").write_text("question,topic,label\nIs it?,It is.,True\nIs it?,It is not.,False\n")
    manager = TaskManager("", {}, {}, (), (), ConversationsConfig(columns={"completion": "label"}))
    problems = list(manager.read(whole_file(str(tmp_path / "mine.csv"))))
    assert [problem.answers for problem in problems] == [("True",), ("False",)]
    assert manager.warnings == ["the model is not shown these parts of mine.csv: column topic"]


def test_endpoint_evaluation_of_a_csv_counts_a_refused_prompt_and_stores_no_api_key(server, caplog):
    Path("key").write_text("sk-0123456789abcdef")
    Path("key").chmod(0o600)
    words = ["evaluate", "team/theirs", "--endpoint", server.url, "--api-key-file", "key"]
    done = CliRunner().invoke(
        app, [*words, "--tasks", "chats.csv", "--executor", "local", "--max-refused-share=0.05"]
    )
    assert done.exit_code == 0, done.output
    printed = " ".join(done.stdout.split())
    assert "chats exact match 40 72.5 ± 7.1 1 refused of 40 answers" in printed  # 29 of 40
    assert "word f1 40 89.2" in printed  # and 2/3 for each of the last ten
    assert "the endpoint refused 1 of 40 prompts" in printed
    assert "400 The prompt was filtered." in printed
    assert "1 of 41 rows are not scored (empty_answer)" in caplog.text + done.output
    path, key, body = server.requests[0]
    assert (path, key, body["model"]) == ("/v1/chat/completions", "Bearer sk-0123456789abcdef", "team/theirs")
    assert [message["role"] for message in body["messages"]] == ["system", "user"]
    assert not any(b"sk-0123" in file.read_bytes() for file in Path("runs").rglob("*") if file.is_file())


def write_workbook(name, **sheets):
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        for row in rows:
            sheet.append(row)
    book.save(name)


def test_non_utf8_csv_and_multi_sheet_workbook_require_encoding_and_sheet_options(server):
    Path("latin.csv").write_bytes("question,answer\nCafé déjà prêt?,Seven\n".encode("cp1252"))
    write_workbook("two.xlsx", notes=[["x"]], rows=[["question", "answer"], ["Why?", "Seven"]])
    with pytest.raises(InputError, match=r"(?s)not valid UTF-8.*--encoding "):
        evaluate(server, "latin.csv", limit=1)
    with pytest.raises(InputError, match=r"(?s)several sheets.*'rows'.*--sheet NAME"):
        evaluate(server, "two.xlsx")
    evaluate(server, "latin.csv", "two.xlsx", encoding="cp1252", sheet="rows")
    assert {body["messages"][0]["content"] for _, _, body in server.requests} == {"Café déjà prêt?", "Why?"}


def test_task_yaml_uses_the_workbook_of_the_same_name_and_ignores_backup_files(tmp_path):
    (tmp_path / "my-sevens.yaml").write_text(TASK + 'answers: ["{{ number }}"]\n')
    write_workbook(tmp_path / "my-sevens.xlsx", rows=[["number"], [7]])
    for name in ("my-sevens.jsonl.bak", "my-sevens.old.csv"):
        (tmp_path / name).touch()
    files = sort_task_files([str(tmp_path / "my-sevens.yaml")])
    assert files.items == [str(tmp_path / "my-sevens.xlsx")]
    manager = TaskManager("", files.formats, {}, [whole_file(files.definitions[0])], ())
    assert [problem.query for problem in manager.read(whole_file(files.items[0]))] == ["Say 7."]


@pytest.mark.parametrize(
    ("splits", "chosen"),
    [
        (["", ".dev", ".20261201"], [""]),
        ([".test", ".validation", ".dev"], [".test"]),
        ([".00", ".01", ".dev", ".20261201"], [".00", ".01"]),
    ],
)
def test_task_yaml_uses_only_one_data_split_and_warns_of_the_others(tmp_path, caplog, splits, chosen):
    (tmp_path / "my-sevens.yaml").write_text(TASK + 'answers: ["{{ number }}"]\n')
    (tmp_path / "my-sevens.py").touch()
    for split in splits:
        (tmp_path / f"my-sevens{split}.csv").write_text("number\n7\n")
    files = sort_task_files([str(tmp_path / "my-sevens.yaml")])
    assert files.items == [str(tmp_path / f"my-sevens{split}.csv") for split in chosen]
    named = {message.split()[0] for message in caplog.messages}
    assert named == {f"my-sevens{split}.csv" for split in splits if split not in chosen}


def test_task_yaml_with_a_plain_file_and_a_test_split_is_refused(tmp_path):
    (tmp_path / "my-sevens.yaml").write_text(TASK + 'answers: ["{{ number }}"]\n')
    for name in ("my-sevens.csv", "my-sevens.test.csv"):
        (tmp_path / name).write_text("number\n7\n")
    with pytest.raises(ConfigError, match="unclear which files"):
        sort_task_files([str(tmp_path / "my-sevens.yaml")])


def test_earlier_tool_calls_and_tool_schemas_are_sent_to_the_endpoint_in_openai_format(server):
    call = {"role": "assistant", "tool_calls": [{"name": "add", "arguments": {"a": 3}}]}
    turns = [*ASKED, call, {"role": "tool", "content": "7"}, {"role": "assistant", "content": "Seven"}]
    tools = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}]
    write_rows("calls.jsonl", [{"messages": turns, "tools": tools}, {"messages": turns[:2], "tools": tools}])
    assert evaluate(server, "calls.jsonl", judge="reply").rows[0]["value"] == 1
    [(_, _, body)] = server.requests
    _, asked, result = body["messages"]
    assert json.loads(asked["tool_calls"][0]["function"]["arguments"]) == {"a": 3}
    assert result["tool_call_id"] == asked["tool_calls"][0]["id"]
    assert body["tools"][0]["function"]["name"] == "add"


def write_calls():
    answers = [{"tool_calls": [{"name": "twice", "arguments": {"a": a}}]} for a in (3, 4)]
    answers = [{"content": "Seven"}, *answers, {"content": "<tool_call>spelled out</tool_call>"}]
    rows = [{"messages": [*ASKED, {"role": "assistant", **each}], "tools": TOOLS} for each in answers]
    write_rows("mine.jsonl", rows)


@pytest.mark.parametrize(("limit", "share"), [(0, 1 / 3), (2, 1 / 2)])
def test_tool_call_rows_are_scored_as_a_separate_task_from_text_answers(server, limit, share):
    write_calls()
    server.message = {"tool_calls": [{"id": "x", "function": {"name": "twice", "arguments": '{"a":3}'}}]}
    rows = evaluate(server, "mine.jsonl", limit=limit).rows
    scores = {(row["benchmark"], row["metric"]): row["value"] for row in rows}
    assert (scores["mine", "exact_match"], scores["mine_calls", "call_match"]) == (0, share)
    assert scores["mine_calls", "call_exact_match"] == share


@pytest.mark.parametrize(
    ("name", "expected"),
    [("chats.csv", None), ("mine.jsonl", {"tool_calls": True})],
)
def test_tool_call_scoring_changes_the_job_config_only_for_rows_with_calls(server, name, expected):
    write_calls()
    model = BenchmarkedModel(endpoint={"base_url": server.url, "model": "theirs"})
    section = Benchmarking(BenchmarksConfig(tasks=(name,), models={"a": model}), Place("mine.yaml"))
    jobs, _ = section.added_to({}, {}, need_inputs=True)
    assert jobs["evaluate-a"]["config"].get("conversations") == expected


def test_evaluation_started_with_other_defaults_and_flags_is_not_recomputed(server, monkeypatch):
    build_section = BenchmarkOptions.section

    def build_section_without_a_later_flag(options):
        return {name: value for name, value in build_section(options).items() if name != "system"}

    write_calls()
    with monkeypatch.context() as earlier_commit:
        earlier_commit.setattr("tokenmill.recipes.job_defaults._NEW_JOB_DEFAULTS", ())
        earlier_commit.setattr("tokenmill.recipes.for_run._find_loaded_commit", lambda: "earlier")
        earlier_commit.setattr(BenchmarkOptions, "section", build_section_without_a_later_flag)
        before = evaluate(server, "mine.jsonl")
    server.requests.clear()
    next(Path(before.run_dir).glob("jobs/*/served_model.json")).unlink()
    assert evaluate(server, "mine.jsonl").rows == before.rows
    assert not server.requests


def test_task_file_whose_name_clashes_with_another_files_tool_call_task_is_rejected(server):
    write_calls()
    write_rows("mine_calls.jsonl", [{"prompt": "How many?", "completion": "Seven"}])
    with pytest.raises(ConfigError, match="rename"):
        evaluate(server, "mine_calls.jsonl", "mine.jsonl")


def test_too_many_endpoint_refusals_fail_the_job_and_a_rerun_asks_again(server):
    server.filtered = "Problem 2"
    with pytest.raises(JobError, match=r"(?s)refused too many requests.*--max-refused-share"):
        evaluate(server, "chats.csv")
    server.filtered = "nothing"
    assert evaluate(server, "chats.csv", keep_old_inputs=True).rows[0]["value"] == 0.75


def test_task_yaml_finds_its_data_and_few_shot_files_and_is_scored_by_a_reward_function(server):
    Path("task.yaml").write_text(TASK + "judge: reward\nnum_shots: 1\nsolution: ' So.'\n")
    write_rows("my-sevens.jsonl", [{"number": 1}, {"number": 3}])
    with pytest.raises(ConfigError, match=r"my-sevens\.train\.jsonl"):
        evaluate(server, "task.yaml", judge="own_rewards.length")
    write_rows("my-sevens.train.jsonl", [{"number": 9}])
    [row] = evaluate(server, "task.yaml", judge="own_rewards.length").rows
    assert (row["benchmark"], row["metric"], row["value"], row["stderr"]) == ("my-sevens", "reward", 10, 5)
    assert server.requests[0][2]["messages"][0]["content"].startswith("Say 9. So.")
    with pytest.raises(JobError, match="the answer has no reward"):
        evaluate(server, "task.yaml", judge="own_rewards.nothing")


def test_base_model_is_judged_on_prompts_without_answers_when_chat_is_disabled(server, trained_model):
    write_rows("prompts.jsonl", [{"text_in": "the cat"}, {"text_in": "the dog"}])
    options = {"tasks": "prompts.jsonl", "judge": "own_rewards.counted", "columns": {"prompt": "text_in"}}
    options |= {"tokenizer": trained_model.tokenizer[0].url, "max_new_tokens": 1, "device": "cpu"}
    model = Path(trained_model.checkpoint[0].url).parent
    with pytest.raises(ConfigError, match=r"(?s)no chat template.*--no-chat"):
        tokenmill.evaluate(model, executor="local", quiet=True, **options)
    [row] = tokenmill.evaluate(model, executor="local", quiet=True, chat=False, **options).rows
    assert (row["metric"], row["value"], row["num_items"]) == ("reward", 1, 2)


@pytest.mark.parametrize(
    ("tasks", "options", "message"),
    [
        (["chats.csv", "piqa"], {}, "a chat API gives no log-probabilities"),
        (["chats.csv"], {"judge": "numbr"}, "unknown judge"),
        (["chats.csv"], {"judge": "own_rewards.lenght"}, "length"),
        (["chats.csv"], {"judge": "number"}, "finds no reference value"),
        (["chats.csv"], {"judge": "letter"}, "finds no reference value"),
        (["chats.csv"], {"judge": "python", "allow_code": True}, "no tests"),
        (["chats.csv"], {"device": "cpu"}, "--device"),
        (["chats.csv"], {"shots": 2}, "cannot get few-shot examples"),
        (["chats.csv"], {"completion_column": "Typo"}, "no row has the column Typo"),
        (["piqa"], {"judge": "number"}, "no task uses this option"),
        (["task.yaml"], {}, "has no rows"),
        (["task.yaml", "numbers.jsonl"], {}, "--judge MODULE.FUNCTION"),
        (["prompts.jsonl"], {}, "--completion-column"),
        (["numbers.jsonl"], {}, "(?s)got: number.*--prompt-column"),
        (["chats.csv"], {"prompt_column": "a", "columns": {"prompt": "b"}}, "two different columns"),
    ],
)
def test_invalid_endpoint_evaluation_is_rejected_before_any_request(server, tasks, options, message):
    Path("task.yaml").write_text(TASK + "judge: reward\n")
    write_rows("numbers.jsonl", [{"number": 1}])
    write_rows("prompts.jsonl", [{"prompt": "Why?"}])
    with pytest.raises((ConfigError, InputError), match=message):
        evaluate(server, *tasks, **options)
    assert not server.requests
    assert not Path("runs").exists()


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_unrecognized_csv_columns_are_listed_and_can_be_mapped_with_column_flags(server, encoding):
    Path("de.csv").write_text("Deutsch;Englisch\n" + "Fünf und zwei;Seven\n" * 3, encoding=encoding)
    with pytest.raises(InputError, match=r"(?s)Deutsch, Englisch.*--prompt-column"):
        evaluate(server, "de.csv", encoding=encoding)
    options = {"encoding": encoding, "completion_column": "Englisch"}
    with pytest.raises(InputError, match="no column Typo; its columns: Deutsch, Englisch\n"):
        evaluate(server, "de.csv", prompt_column="Typo", **options)
    rows = evaluate(server, "de.csv", prompt_column="Deutsch", **options).rows
    assert [(row["value"], row["num_items"]) for row in rows] == [(1, 3), (1, 3)]


def test_files_of_the_same_name_are_separate_tasks_named_by_their_folders(server):
    for folder, answer in (("a", "Seven"), ("b", "Eight")):
        Path(folder).mkdir()
        write_rows(f"{folder}/test.jsonl", [{"prompt": "How many?", "completion": answer, "topic": folder}])
    rows = evaluate(server, "a/test.jsonl", "b/test.jsonl", output_items="items.jsonl").rows
    scores = {row["benchmark"]: row["value"] for row in rows if row["metric"] == "exact_match"}
    assert scores == {"a/test": 1, "b/test": 0}
    items = map(json.loads, Path("items.jsonl").read_text().splitlines())
    assert [(item["task"], item["topic"]) for item in items] == [("a/test", "a"), ("b/test", "b")]


def test_perplexity_fails_if_many_documents_are_unreadable(tmp_path):
    (tmp_path / "pages.jsonl").write_text('{"text": "A page."}\n{"text": "A broken\n')
    with pytest.raises(InputError, match="too many records"):
        list(read_texts(list_pieces([str(tmp_path / "pages.jsonl")]), {}, ConversationsConfig(), 0, print))


def test_choice_columns_that_the_model_would_not_see_are_refused_with_a_working_fix(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("quiz.csv").write_text("question,A,B,answer\nFrance?,Lima,Paris,B\nPeru?,Lima,Rome,A\n")
    Path("choices.train.csv").write_text("question,A,B,answer\nItaly?,Rome,Oslo,A\n")
    [piece] = list_pieces(["quiz.csv"])
    asks = {"*": PromptingConfig(num_shots=1)}
    with pytest.raises(InputError, match="the columns A, B look like choices") as caught:
        list(TaskManager("", {}, {}, (), ()).read(piece))
    fix = caught.value.fix

    subprocess.run(["sh", "-c", fix.splitlines()[-1]], check=True)
    files = sort_task_files(["quiz.csv", "choices.yaml"])
    manager = TaskManager("", files.formats, asks, list_pieces(files.definitions), list_pieces(files.shots))
    [item] = manager.read(piece, 1)
    assert "Italy? Answer: Rome" in item.prefix
    assert (item.choices, item.gold) == ((" Lima", " Paris"), 1)
    assert not manager.warnings

    Path("choices.yaml").write_text("# edited by the user\n")
    assert subprocess.run(["sh", "-c", fix.splitlines()[-1]], check=False).returncode != 0
    assert Path("choices.yaml").read_text() == "# edited by the user\n"


def test_own_rows_need_a_context_for_all_but_one_percent_of_them(trained_model, tmp_path):
    tokenizer = load_tokenizer(trained_model.tokenizer)
    manager = TaskManager("", {}, {}, (), ())
    needed = []
    for num_long in (2, 3):
        questions = ["Why?"] * (200 - num_long) + ["Why not? " * 500] * num_long
        path = tmp_path / f"quiz{num_long}.jsonl"
        path.write_text("\n".join(json.dumps({"question": text, "answer": "yes"}) for text in questions))
        needed += tokens_needed(manager, [whole_file(str(path))], tokenizer).values()
    assert needed[0] < 500 < needed[1]


def test_context_check_counts_tools_the_trained_prompt_and_every_row_of_a_defined_task(
    trained_model, tmp_path
):
    base = load_tokenizer(trained_model.tokenizer)
    template = b"{{ tools }}{% for message in messages %}{{ message.content }}{% endfor %}"
    tokenizer = Tokenizer(base.data, files={**base.companions(), TEMPLATE_NAME: template})
    long_text = "Why not? " * 300

    def measure(name, rows, definitions=(), **options):
        write_rows(tmp_path / name, rows)
        manager = TaskManager("", {}, {}, definitions, ())
        [needed] = tokens_needed(manager, [whole_file(str(tmp_path / name))], tokenizer, **options).values()
        return needed

    row = {"question": "Why?", "answer": "So."}
    tools = [{"type": "function", "function": {"name": "f", "description": long_text}}]
    assert measure("mine.jsonl", [row]) < 300 < measure("mine.jsonl", [row | {"tools": tools}])
    config = EvaluateConfig(writing=GenerativeConfig(trained_prompt="own_rows"))
    assert measure("mine.jsonl", [row], config=config, trained=PromptDefaults(system_prompt=long_text)) > 300
    definition = {"kind": "multiple_choice", "name": "why", "query": "{{ question }}", "choices": ["a", "b"]}
    (tmp_path / "why.yaml").write_text(json.dumps(definition | {"gold": "{{ 0 }}"}))
    rows = [row] * 9 + [row | {"question": long_text}]
    assert measure("why.jsonl", rows, [whole_file(str(tmp_path / "why.yaml"))]) > 300
