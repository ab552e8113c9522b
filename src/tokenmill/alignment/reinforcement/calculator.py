"""An example tool for the ``tool-use`` recipe: a calculator that never executes the model's text.

>>> calculate("(17 + 25) / 8")
'5.25'
"""

import ast
import operator
from collections.abc import Callable, Mapping
from fractions import Fraction

MAX_CHARACTERS = 1000
MAX_BITS = 4000
"""Maximum size of a power in bits, which bounds the time and memory of a call."""


def _power(base: Fraction, exponent: Fraction) -> Fraction:
    if abs(exponent) * max(base.numerator.bit_length(), base.denominator.bit_length()) > MAX_BITS:
        raise ValueError("the power is too large")
    return Fraction(base**exponent)


_OPERATORS: Mapping[type, Callable[..., Fraction]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: _power,
    ast.USub: operator.neg,
    ast.UAdd: operator.pos,
}


def calculate(expression: str) -> str:
    """Compute the value of an arithmetic expression.

    Args:
        expression: Numbers with + - * / // % ** and parentheses.
    """
    text = str(expression).strip()
    if len(text) > MAX_CHARACTERS:
        raise ValueError(f"more than {MAX_CHARACTERS} characters")
    value = _evaluate(ast.parse(text.replace("^", "**"), "expression", mode="eval").body)
    return str(value) if value.denominator == 1 else f"{float(value):.12g}"


def _evaluate(node: ast.expr) -> Fraction:
    """Evaluate an arithmetic syntax tree with fractions. Raises ValueError for any other syntax."""
    match node:
        case ast.Constant(int(number) | float(number)):
            return Fraction(str(number))
        case ast.UnaryOp(sign, operand) if type(sign) in _OPERATORS:
            return _OPERATORS[type(sign)](_evaluate(operand))
        case ast.BinOp(left, sign, right) if type(sign) in _OPERATORS:
            return Fraction(_OPERATORS[type(sign)](_evaluate(left), _evaluate(right)))
    raise ValueError(f"not arithmetic: {ast.unparse(node)}")
