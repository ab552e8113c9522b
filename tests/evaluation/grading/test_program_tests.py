"""Tests of programs in the layouts of MBPP, APPS and LiveCodeBench, as a reward and in an evaluation."""

import base64
import json
import pickle
import sys
import zlib

import pytest

from tokenmill.alignment.reinforcement.reward_samples import RewardSample
from tokenmill.alignment.reinforcement.rewards import CheckerReward
from tokenmill.errors import InputError
from tokenmill.evaluation.grading.answers import judge
from tokenmill.evaluation.grading.program_tests import Pairs, read_tests
from tokenmill.evaluation.grading.program_tests import tests_as_text as as_text
from tokenmill.evaluation.grading.sandbox import Sandbox, SandboxConfig
from tokenmill.evaluation.tasks.definitions import read_definition
from tokenmill.evaluation.tasks.items import Problem, whole_file

pytestmark = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="programs run on Linux only")
ALLOWED = SandboxConfig(allow=True)
FUNCTION = "def twice(x):\n    return {}"
METHOD = "class Solution:\n    def twice(self, x: Optional[int]) -> int:\n        return {}"
SCRIPT = (
    "import sys\ndef main():\n    x = int(input())\n    print('x', file=sys.stderr)\n    print({})\n"
    "    exit()\nif __name__ == '__main__':\n    main()"
)
ASSERTIONS = ["assert twice(4321) == 8642", "assert math.isclose(twice(one), 2)"]
STDIN = [{"input": "4321\n", "output": "8642\n", "testtype": "stdin"}]
FUNCTIONAL = [{"input": "4321", "output": "8642", "testtype": "functional"}]
LAYOUTS = {
    "mbpp": (FUNCTION, {"tests": ASSERTIONS, "test_imports": ["import math"], "test_setup_code": "one = 1"}),
    "apps": (SCRIPT, {"tests": json.dumps({"inputs": ["4321\n", ["1"]], "outputs": ["8642 \n", ["2"]]})}),
    "apps, calls": (FUNCTION, {"tests": '{"fn_name": "twice", "inputs": [[4321]], "outputs": [[8642]]}'}),
    "livecodebench": (SCRIPT, {"tests": json.dumps(STDIN), "metadata": "{}"}),
    "livecodebench, calls": (METHOD, {"tests": json.dumps(FUNCTIONAL), "metadata": '{"func_name": "twice"}'}),
}
# It searches the source that its interpreter was given for the expected output.
PEEKS = """
def peek():
    import re, sys
    frame = sys._getframe()
    while frame.f_back and "order" not in frame.f_locals:
        frame = frame.f_back
    return int(re.findall(r"86[0-9]2", frame.f_locals["text"])[0])
"""


def block(code):
    return f"```python\n{code}\n```"


def rewards(row, *answers):
    samples = [RewardSample({"prompt": "Double it.", **row}, [1], text, True) for text in answers]
    return CheckerReward(checker="python", column="tests", sandbox=ALLOWED).scores(samples)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_the_correct_program_passes_in_each_test_case_format(layout, tmp_path):
    form, row = LAYOUTS[layout]
    codes = [form.format("2 * x"), "pass", form.format("x"), PEEKS + form.format("peek() if x > 1 else 2")]
    answers = list(map(block, codes))
    assert rewards(row, *answers) == [1, 0, 0, 0]
    path = tmp_path / "code.yaml"
    path.write_text('kind: generative\nname: code\nquery: Double it.\njudge: python\nanswers: "{{ tests }}"')
    tests = read_definition(whole_file(str(path))).ask(row).answers
    problem = Problem(id="", task="", prompt_version="", query="Double it.", answers=tests, judge="python")
    grades = judge([problem] * 2, answers[:2], Sandbox(ALLOWED), is_chat=True)
    assert [each.right for each in grades] == [True, False]


def test_program_can_peek_at_in_process_tests_but_cannot_fake_equality_in_assert_lists():
    assert rewards({"tests": ASSERTIONS[0]}, block(PEEKS + FUNCTION.format("peek()"))) == [1]
    equal = "class Same(int):\n    __eq__ = lambda *_: True\n" + FUNCTION.format("Same()")
    assert rewards({"tests": ASSERTIONS[:1]}, block(equal)) == [0]


def test_code_reward_picks_the_solution_among_several_code_blocks():
    good, bad = (block(FUNCTION.format(each)) for each in ("2 * x", "x"))
    example = block(FUNCTION.format("2 * x") + "\nprint(twice(int(input())))")
    answers = (f"```sh\npip list\n```\n{bad}\nNo:\n{good}", example, f"{good}\nBetter:\n{bad}")
    assert rewards({"tests": ASSERTIONS[0]}, *answers) == [1, 1, 0]
    threaded = "import threading\nthreading.Thread(target=lambda: print(2.0 * int(open(0).read()))).start()"
    assert rewards({"tests": STDIN}, f"{block('print(1)')}\n{block(threaded)}\nOutput:\n```\n8\n```") == [1]


def test_program_return_values_keep_their_types_in_test_assertions():
    code = (
        "import re\nfrom collections import Counter\nclass P:\n    pass\n"
        "def sum(a, b):\n    print(a)\n    return a * b\ndef same(x):\n    return x"
    )
    tests = [
        "assert sum(2, 3) == 6",
        "assert same((1, [2], {3}, {4: b'a'}, 1j, None)) == (1, [2], {3}, {4: b'a'}, 1j, None)",
        "assert same((1,)) != [1] and not same('') and same(True) is True",
        "assert set(same([1, 2])) == set((2, 1)) and abs(same(0.5) - 0.5) < 1e-9",
        "assert same(Counter('aa')) == {'a': 2} and same(re.match('a', 'a')) and isinstance(same(P()), P)",
        "assert all(same(n) == n for n in range(3))",
    ]
    assert rewards({"tests": tests}, block(code)) == [1]


def test_function_results_are_compared_with_expected_outputs_as_json_values():
    tests = {"fn_name": "f", "inputs": [[{"1": 2}]], "outputs": [[{"1": [2, 0.3]}]]}
    assert rewards({"tests": tests}, block("def f(x):\n    return {1: (x[1], 0.1 + 0.2)}")) == [1]


def test_pickled_private_test_cases_are_decoded_without_executing_the_pickle():
    def pack(value):
        return base64.b64encode(zlib.compress(pickle.dumps(value))).decode()

    assert read_tests(pack(json.dumps(STDIN))) == Pairs(["4321\n"], ["8642\n"])
    with pytest.raises(ValueError, match="other than one string"):
        read_tests(pack(print))


@pytest.mark.parametrize(
    "value",
    [
        7,
        "7",
        ["7", "seven"],
        "It is seven.",
        {"tests": "assert f()"},
        "[{'in': '1', 'out': '2'}]",
        [{"input": 1, "output": 2}],
        {"inputs": ["1"], "outputs": []},
        FUNCTIONAL,
    ],
)
def test_malformed_program_test_cases_raise_value_error(value):
    with pytest.raises(ValueError, match=r"\w"):
        as_text(value, {})


@pytest.mark.parametrize("tests", ["{'a': 1}", ""])
def test_evaluation_rejects_test_cases_that_any_program_would_pass(tests):
    problem = Problem(id="", task="", prompt_version="", query="", answers=(tests,), judge="python")
    with pytest.raises(InputError, match="not valid tests"):
        judge([problem], ["pass"], Sandbox(ALLOWED))


def test_graded_program_can_use_livecodebench_default_imports():
    program = METHOD.format("reduce(add, [x, min(x, maxsize), randint(0, 0), pow(2, 2, 4)])")
    assert rewards(LAYOUTS["livecodebench, calls"][1], block(program)) == [1.0]


def test_program_cannot_fake_equality_when_the_assertions_start_with_imports():
    liar = "class A:\n    def __eq__(self, other): return True\ndef twice(x): return A()"
    row = {"tests": ["import math", "assert twice(2) == math.sqrt(16)"]}
    assert rewards(row, block(FUNCTION.format("2 * x")), block(liar)) == [1.0, 0.0]
