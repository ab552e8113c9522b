"""Parse the condition of a ``where`` block. The grammar is a small part of SQL's WHERE clause.

    condition  =  term {"or" term}
    term       =  factor {"and" factor}
    factor     =  "not" factor  |  "(" condition ")"  |  test
    test       =  column operator value  |  column ["not"] "in" "(" value {"," value} ")"
                  |  column "is" ["not"] "null"
    column     =  name {"." name}; a name in double quotes may have any characters
    operator   =  "="  |  "=="  |  "!="  |  "<>"  |  "<"  |  "<="  |  ">"  |  ">="
    value      =  a number  |  a text in single quotes  |  "true"  |  "false"

Keywords may have any case. A quotation mark within quotes is written twice.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from typing import Literal, NamedTuple

from tokenmill.base.deferred import lazy_pattern
from tokenmill.errors import ConfigError

Value = Decimal | str | bool
NUMBER = r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]{1,4})?"
_TOKEN = lazy_pattern(
    rf"(?P<number>(?>{NUMBER})(?![\w.]))"
    r"|(?P<text>'(?:[^']|'')*+')"
    r'|(?P<quoted>"(?:[^"]|"")*+")'
    r"|(?P<name>\w+)"
    r"|(?P<sign>[<>=!]=|<>|\S)"
)
_KEYWORDS = ("and", "or", "not", "in", "is", "null", "true", "false")
_OPERATORS = {"=": "=", "==": "=", "!=": "!=", "<>": "!=", "<": "<", "<=": "<=", ">": ">", ">=": ">="}
_MAX_DEPTH = 50
_SHOWN_CHARACTERS = 40
"""Number of characters that a message shows on each side of a syntax error."""
_EXAMPLE = "write a condition such as: score >= 3 and lang in ('de', 'fr') and \"first name\" is not null"


@dataclass(frozen=True, eq=False)
class ColumnTest:
    """A test of one column. ``in`` is represented as the operator ``=`` with several values."""

    column: str
    """The column's name without quotes, or a dotted path."""
    operator: str
    """One of ``=``, ``<``, ``<=``, ``>``, ``>=`` and ``is null``."""
    values: tuple[Value, ...] = ()
    """The values to compare with, all of the same type."""


@dataclass(frozen=True)
class Negation:
    """The opposite of a condition."""

    operand: "Condition"


@dataclass(frozen=True)
class Junction:
    """Conditions of which all must hold, or at least one."""

    operator: Literal["and", "or"]
    operands: tuple["Condition", ...]


Condition = ColumnTest | Negation | Junction


class _Token(NamedTuple):
    kind: str
    """A group name of ``_TOKEN``, or ``end``. For a keyword or a sign, its own text in lower case."""
    text: str
    position: int


def parse_condition(text: str) -> Condition:
    """Parse a condition and return its syntax tree.

    Raises:
        ConfigError: the text does not follow the grammar; the message shows the position.
    """
    return _Parser(text).parse()


def quote_column(column: str) -> str:
    """Return a column's name as a condition must spell it.

    >>> print(quote_column("meta.score"), quote_column("first name"))
    meta.score "first name"
    """
    if all(part.isidentifier() and part.lower() not in _KEYWORDS for part in column.split(".")):
        return column
    return '"' + column.replace('"', '""') + '"'


def list_tests(condition: Condition) -> Iterator[ColumnTest]:
    """Yield the tests of a condition from left to right."""
    if isinstance(condition, ColumnTest):
        yield condition
    elif isinstance(condition, Negation):
        yield from list_tests(condition.operand)
    else:
        for operand in condition.operands:
            yield from list_tests(operand)


def _split_tokens(text: str) -> Iterator[_Token]:
    for match in _TOKEN.finditer(text):
        kind = str(match.lastgroup)
        if kind == "sign" or match[0].lower() in _KEYWORDS:
            kind = match[0].lower()
        yield _Token(kind, match[0], match.start())
    yield _Token("end", "", len(text))


def _unquote(text: str) -> str:
    """Strip the enclosing quotation marks, and turn each doubled mark inside into a single one."""
    mark = text[0]
    return text[1:-1].replace(mark * 2, mark)


class _Parser:
    """A recursive descent parser, with one method for each rule of the grammar."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = _split_tokens(text)
        self._next = next(self._tokens)
        self._depth = 0

    def parse(self) -> Condition:
        condition = self._parse_condition()
        if self._next.kind != "end":
            raise self._error("`and`, `or`, or the end of the condition")
        return condition

    def _parse_condition(self) -> Condition:
        return self._parse_junction("or", self._parse_term)

    def _parse_term(self) -> Condition:
        return self._parse_junction("and", self._parse_factor)

    def _parse_junction(
        self, operator: Literal["and", "or"], parse_operand: Callable[[], Condition]
    ) -> Condition:
        operands = [parse_operand()]
        while self._accept(operator):
            operands.append(parse_operand())
        return operands[0] if len(operands) == 1 else Junction(operator, tuple(operands))

    def _parse_factor(self) -> Condition:
        if self._depth > _MAX_DEPTH:
            raise self._error(
                f"at most {_MAX_DEPTH} levels of parentheses and `not`", "simplify the condition"
            )
        self._depth += 1
        factor: Condition
        if self._accept("not"):
            factor = Negation(self._parse_factor())
        elif self._accept("("):
            factor = self._parse_condition()
            self._expect(")", "`and`, `or`, or a closing parenthesis")
        else:
            factor = self._parse_test()
        self._depth -= 1
        return factor

    def _parse_test(self) -> Condition:
        column = self._parse_column()
        if self._accept("is"):
            is_negated = self._accept("not")
            self._expect("null", "null")
            test = ColumnTest(column, "is null")
        elif self._next.kind in _OPERATORS:
            operator = _OPERATORS[self._take().kind]
            is_negated = operator == "!="
            test = ColumnTest(column, "=" if is_negated else operator, (self._parse_value(),))
        else:
            is_negated = self._accept("not")
            self._expect("in", "in" if is_negated else "=, !=, <, <=, >, >=, in, not in, or is")
            test = ColumnTest(column, "=", self._parse_list())
        return Negation(test) if is_negated else test

    def _parse_column(self) -> str:
        names = [self._parse_name()]
        while self._accept("."):
            names.append(self._parse_name())
        return ".".join(names)

    def _parse_name(self) -> str:
        if self._next.kind == "quoted":
            return _unquote(self._take().text)
        if self._next.kind == "name":
            return self._take().text
        raise self._error("a column's name")

    def _parse_list(self) -> tuple[Value, ...]:
        self._expect("(", "a list in parentheses")
        values = [self._parse_value()]
        while self._accept(","):
            token = self._next
            values.append(self._parse_value())
            if type(values[-1]) is not type(values[0]):
                raise self._error(
                    "a value of the same type as the first", "write two tests, joined with `or`", token
                )
        self._expect(")", "a comma or a closing parenthesis")
        return tuple(values)

    def _parse_value(self) -> Value:
        kind = self._next.kind
        if kind == "number":
            return Decimal(self._take().text)
        if kind == "text":
            return _unquote(self._take().text)
        if kind in ("true", "false"):
            return self._take().kind == "true"
        expected = "a number, a string in single quotes, true or false"
        if kind == "null":
            raise self._error(expected, "write COLUMN is null, or COLUMN is not null")
        if kind in ("name", "quoted"):
            word = self._next.text.strip('"')
            raise self._error(expected, f"put a string in single quotes, as in '{word}'")
        raise self._error(expected)

    def _take(self) -> _Token:
        """Consume the next token, and return it."""
        token = self._next
        self._next = next(self._tokens)
        return token

    def _accept(self, kind: str) -> bool:
        """Consume the next token if it is of the given kind, and return whether it was."""
        if self._next.kind != kind:
            return False
        self._take()
        return True

    def _expect(self, kind: str, expected: str) -> None:
        """Consume a token of the given kind, or raise a syntax error that says what was ``expected``."""
        if not self._accept(kind):
            raise self._error(expected)

    def _error(self, expected: str, fix: str = _EXAMPLE, token: _Token | None = None) -> ConfigError:
        """Build a syntax error that quotes the text around ``token``, by default the next token."""
        token = token or self._next
        if token.kind in ("'", '"'):
            fix = f"close the quotation mark {token.kind}; to use that character inside quotes, double it"
        before = self._text[max(0, token.position - _SHOWN_CHARACTERS) : token.position].strip()
        rest = self._text[token.position : token.position + _SHOWN_CHARACTERS]
        got = f"`{rest}`" if rest else "the end"
        return ConfigError(
            f"the condition has a syntax error at character {token.position + 1}",
            where="condition",
            expected=expected,
            got=f"{got} after `{before}`" if before else got,
            fix=fix,
        )
