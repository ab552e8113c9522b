r'''Extract the program from a chat model's answer, for the judge ``python``.

A base model continues the function that a problem starts. A chat model writes the whole function again, in
fenced blocks between explanations. It often adds usage examples, which are not part of the solution.

>>> answer = "Sure:\n```python\ndef one(): return 1\nprint(one())\n```"
>>> print(chat_program('def one():\n    """1."""\n', answer))
def one():
    """1."""
<BLANKLINE>
def one():
    return 1
'''

import ast
import itertools
import re
import sys
import textwrap
import warnings
from collections.abc import Sequence

_BLOCK = re.compile(
    r"(?:^(?P<indent>[ \t]*)|(?<=[^`\s])[ \t]*(?=`{3,}py))"
    r"(?P<fence>`{3,}|~{3,})[ \t]*(?P<language>[\w+#-]*)[^\n`]*\n"
    r"(?P<code>.*?)(?:(?P=fence)[`~]*[ \t\r]*$|\Z)",
    re.DOTALL | re.MULTILINE | re.IGNORECASE,
)
"""Matches a fenced code block. The last block of an answer may lack its closing fence."""
_LANGUAGES = ("", "py", "py3", "python", "python3")
_FIRST_STATEMENT = re.compile(r"^(?:(?:async )?def |class |import |from \S+ import |@\w)", re.MULTILINE)
_PRINTS = re.compile(r"\b(?:print|write|writelines|stdout)\b")
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_IMPORTS = (ast.Import, ast.ImportFrom)


def chat_program(query: str, answer: str) -> str | None:
    """Assemble the program in a chat answer, without its examples, or return None if it has no Python code.

    The query comes first if it is code, for its imports and helpers. Then follow the blocks that define or
    import something, in order, so that a corrected function replaces the first. If no block defines anything,
    the first that fits is the body of the query's function. An answer without fences is one block.
    """
    blocks = _blocks(answer)
    trees = [tree for block in blocks if (tree := parse_code(block))]
    has_definitions = any(isinstance(statement, _DEFINITIONS) for tree in trees for statement in tree.body)
    if not has_definitions:
        return _with_body(query, blocks)
    statements = [statement for tree in trees for statement in _solution(tree)]
    # Python requires imports from __future__ to come first, so they go before the query.
    future_imports = [
        node for node in statements if isinstance(node, ast.ImportFrom) and node.module == "__future__"
    ]
    other_statements = [node for node in statements if node not in future_imports]
    # A query that ends in a bare signature needs a body to parse. A query in prose is left out.
    query_code = next((text for text in (query, f"{query}\n    pass") if parse_code(text)), "")
    try:
        return "\n".join([*map(ast.unparse, future_imports), query_code, *map(ast.unparse, other_statements)])
    except (RecursionError, ValueError):  # code that is nested too deeply, or a huge number
        return None


def chat_script(answer: str) -> str | None:
    """Return the program in a chat answer to a problem with standard input and output.

    This is the last code block that prints, taken whole. Other blocks are usually earlier attempts, or show
    input and output. Returns None if the answer has no Python code.
    """
    is_bare_code = not _BLOCK.search(answer) and parse_code(answer)
    blocks = [answer] if is_bare_code else [textwrap.dedent(block) for block in _blocks(answer)]
    programs = [block for block in blocks if block.strip() and parse_code(block)]
    printing = [block for block in programs if _PRINTS.search(block)]
    return (printing or programs)[-1] if programs else None


def _blocks(answer: str) -> list[str]:
    """Return the code of the Python blocks in an answer, without the indentation of their fences.

    An answer without fences is one block, which starts at its first definition or import.
    """
    if fenced := list(_BLOCK.finditer(answer)):
        return [
            re.sub(f"(?m)^{block['indent'] or ''}", "", block["code"])
            for block in fenced
            if block["language"].lower() in _LANGUAGES
        ]
    first_statement = _FIRST_STATEMENT.search(answer)
    is_indented_body = answer.lstrip("\n").startswith(("  ", "\t"))
    if is_indented_body or first_statement is None:
        return [answer]
    return [answer[first_statement.start() :]]


def _with_body(query: str, blocks: Sequence[str]) -> str | None:
    """Return the query's function completed by the first block that gives valid Python, or None.

    If the query does not start a function, the first valid block is returned alone.
    """
    is_code = parse_code(query) or parse_code(f"{query}\n    pass")
    starts_function = is_code and "def " in query
    for block in filter(str.strip, blocks):
        code = textwrap.dedent(block)
        reindented_program = f"{query.rstrip()}\n{textwrap.indent(code, '    ')}"
        candidates = (reindented_program, query + block) if starts_function else (code,)
        for program in candidates:
            if parse_code(program):
                return program
    return None


def _solution(tree: ast.Module) -> list[ast.stmt]:
    """Return the statements of a block, without the usage examples that follow its last definition."""
    definition_indices = [index for index, node in enumerate(tree.body) if isinstance(node, _DEFINITIONS)]
    if not definition_indices:
        return [node for node in tree.body if isinstance(node, _IMPORTS) and _is_library(node)]
    end = definition_indices[-1] + 1
    solution = tree.body[:end]
    # Keep later assignments and imports, up to the first that calls the solution or reads input.
    example_calls = {"input", *(node.name for node in solution if isinstance(node, _DEFINITIONS))}
    later_statements = (
        node for node in tree.body[end:] if isinstance(node, (ast.Assign, ast.AnnAssign, *_IMPORTS))
    )
    return [*solution, *itertools.takewhile(lambda node: not _calls(node, example_calls), later_statements)]


def _is_library(statement: ast.Import | ast.ImportFrom) -> bool:
    """Return whether an import is from the standard library, not from a file that an example made up."""
    names = [statement.module] if isinstance(statement, ast.ImportFrom) else [a.name for a in statement.names]
    return all((name or "").partition(".")[0] in sys.stdlib_module_names for name in names)


def _calls(statement: ast.stmt, functions: set[str]) -> bool:
    called = (node.func for node in ast.walk(statement) if isinstance(node, ast.Call))
    return any(isinstance(function, ast.Name) and function.id in functions for function in called)


def parse_code(code: str) -> ast.Module | None:
    """Return the syntax tree of ``code``, or None if it is not valid Python."""
    with warnings.catch_warnings(action="ignore"):  # such as warnings about invalid escapes
        try:
            return ast.parse(code)
        except (SyntaxError, ValueError, RecursionError, MemoryError):
            return None
