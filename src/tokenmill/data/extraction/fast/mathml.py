r"""Convert presentation MathML to TeX, for formulas that come without their TeX source.

``formulas`` calls this module. Symbols stay Unicode characters.

>>> print(mathml_to_tex("<mfrac><mn>1</mn><msup><mi>π</mi><mn>2</mn></msup></mfrac>"))
\frac{1}{π^{2}}
"""

import re
from typing import NamedTuple

from tokenmill.data.extraction.fast.attributes import parse_attributes, unescape

_TOKEN = re.compile(r"(?s:<!--.*?(?:-->|\Z))|<(/?)(?:\w++:)?([\w-]*+)([^<>]*+)>|([^<]+)")
_TEMPLATES = {
    "mfrac": r"\frac{{{0}}}{{{1}}}",
    "mroot": r"\sqrt[{1}]{{{0}}}",
    "msup": "{0}^{{{1}}}",
    "msub": "{0}_{{{1}}}",
    "msubsup": "{0}_{{{1}}}^{{{2}}}",
    "munder": "{0}_{{{1}}}",
    "mover": r"\overset{{{1}}}{{{0}}}",
    "munderover": "{0}_{{{1}}}^{{{2}}}",
}
"""TeX templates for the elements with a fixed number of children."""
_DELIMITERS = {
    "msqrt": (r"\sqrt{", "", "}"),
    "mtext": (r"\text{", "", "}"),
    "mtable": (r"\begin{matrix} ", r" \\ ", r" \end{matrix}"),
    "mtr": ("", " & ", ""),
    "mspace": (" ", "", ""),
    "mprescripts": ("\0", "", ""),
}
"""For other elements, the TeX before, between and after their children.

``mprescripts`` leaves a NUL character, at which its parent ``mmultiscripts`` splits its children.
"""
_UNSEEN = ("annotation", "annotation-xml", "mphantom")
_ACCENTS = {"^": "hat", "ˆ": "hat", "¯": "overline", "‾": "overline", "→": "vec", "~": "tilde", "˙": "dot"}
_ESCAPES = {ord(sign): f"\\{sign}" for sign in "{}%$#&_"} | dict.fromkeys(range(0x2061, 0x2065), "")
_MAX_DEPTH = 64
"""Deeper elements are flattened, since each level copies its text."""


class _Element(NamedTuple):
    name: str
    attributes: str
    children: list[str]


def mathml_to_tex(markup: str) -> str:
    """Return TeX for the content of a ``math`` element, which need not be well-formed."""
    stack = [_Element("", "", [])]
    for slash, name, attributes, text in _TOKEN.findall(markup):
        if text.strip():
            content = text if stack[-1].name == "mtext" else text.strip()
            stack[-1].children.append(unescape(content).translate(_ESCAPES))
        if name and not slash and len(stack) < _MAX_DEPTH:
            stack.append(_Element(name.lower(), attributes, []))
        if name and (slash or attributes.endswith("/")) and stack[-1].name == name.lower():
            _close(stack)
    while len(stack) > 1:
        _close(stack)
    return "".join(stack[0].children).replace("\0", "")


def _close(stack: list[_Element]) -> None:
    """Pop the innermost open element, and append its TeX to the children of its parent."""
    element = stack.pop()
    if element.name not in _UNSEEN:
        write = _fill_template if element.name in _TEMPLATES else _join_children
        stack[-1].children.append(write(element))


def _fill_template(element: _Element) -> str:
    """Return the TeX for an element with a fixed number of children, such as a fraction or a power."""
    first, second, third, *_ = [*element.children, "", "", ""]
    if element.name == "mover" and second in _ACCENTS:
        return f"\\{_ACCENTS[second]}{{{first}}}"
    if element.name == "mfrac" and re.search(r"linethickness=\W?0(?!\.)", element.attributes):
        return f"{{{first} \\atop {second}}}"  # as in a binomial coefficient
    needs_braces = element.name.startswith("msu") and len(first) != 1 and not first.isdigit()
    return _TEMPLATES[element.name].format(f"{{{first}}}" if needs_braces else first, second, third)


def _join_children(element: _Element) -> str:
    """Return the TeX for an element with any number of children."""
    name, attributes, children = element
    if name == "mmultiscripts" and children:
        # The children are the base, the scripts after it, and then a NUL and the scripts before it.
        split = children.index("\0") if "\0" in children else len(children)
        prescripts = _write_scripts(children[split + 1 :])
        postscripts = _write_scripts(children[1:split])
        return f"{{}}{prescripts}{children[0]}{postscripts}"
    opening, separator, closing = _DELIMITERS.get(name, ("", "", ""))
    if name == "mfenced":
        signs = {"open": "(", "separators": ",", "close": ")"} | parse_attributes(attributes.encode())
        opening, separator, closing = (sign[:1].translate(_ESCAPES) for sign in list(signs.values())[:3])
    text = separator.join(children)
    if name in ("mi", "mo") and len(text) > 1 and text.isalpha():
        return f"\\operatorname{{{text}}}"
    return f"{opening}{text}{closing}"


def _write_scripts(scripts: list[str]) -> str:
    """Write alternating subscripts and superscripts, leaving out the empty ones."""
    return "".join(f"{'_^'[place % 2]}{{{script}}}" for place, script in enumerate(scripts) if script)
