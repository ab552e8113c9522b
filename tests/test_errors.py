"""The fixes that errors suggest."""

from tokenmill.errors import FixScope, InputError


def test_each_caller_adds_its_part_of_a_key_and_the_innermost_wins() -> None:
    error = InputError("no list", got="jobs.JOB.txt", fix="--set jobs.JOB.config.blocks.N.path=FILE")
    for scope in (FixScope(block=0), FixScope(block=1), FixScope(section="inner"), FixScope(job="clean")):
        error.scope_fix(scope)
    assert error.fix == "--set jobs.clean.config.inner.blocks.0.path=FILE"
    assert str(error) == f"no list\n  got: jobs.JOB.txt\n  fix: {error.fix}"
