"""Turns a program's exit code and closing line into the outcome of its test."""

import json
import re

import pytest


def check_result(program, code, output):
    """Fail, skip or xfail the running test, unless the program has passed.

    An expected failure is declared last, so that it cannot hide another row of the same program.
    """
    if code == program.skip_code:
        reasons = re.findall(r"^SKIPPED:? (.*)", output, re.MULTILINE) or output.splitlines()[-1:]
        pytest.skip(f"{program.name}: {'; '.join(reasons)}")
    rows = parse_rows(output) if program.has_rows else []
    if program.has_rows and not rows:
        pytest.fail(f"exit code {code}, and no closing line with rows", pytrace=False)

    missed = [row for row in rows if not row["ok"]]
    wrong = [f"not ok: {json.dumps(row)}" for row in missed if not row.get("depends_on_load")]
    if program.must_fail:
        if code != 1 or not any(program.must_fail in line for line in wrong):
            pytest.fail(
                f"exit code {code}; expected 1, and a failed row with {program.must_fail!r}", pytrace=False
            )
        return
    expected_code = 1 if missed else 0
    if wrong or code != expected_code:
        pytest.fail("\n".join([*wrong, f"exit code {code}"]), pytrace=False)

    reasons = [f"{row['work']}: {row['known_miss']}" for row in rows if "known_miss" in row]
    reasons += [f"missed, but depends on time or load: {json.dumps(row)}" for row in missed]
    if reasons:
        pytest.xfail("; ".join(reasons))


def parse_rows(output):
    """Return the rows of the closing line, after which standard error may have more lines."""
    lines = re.findall(r'^\{"name": .*', output, re.MULTILINE)
    try:
        return list(json.loads(lines[-1])["rows"])
    except (ValueError, LookupError, TypeError):
        return []
