"""Expand the templates that write numbers, units, formulas and dates.

``templates`` maps template names to these functions. Their arguments are documented on the English Wikipedia,
on pages such as Template:Convert.
"""

import re

from tokenmill.data.wiki import marks
from tokenmill.data.wiki.arguments import Arguments

_UNIT_NAMES = (
    "km=kilometre m=metre cm=centimetre mm=millimetre mi=mile yd=yard ft=foot in=inch nmi=nautical_mile "
    "km2=square_kilometre m2=square_metre sqmi=square_mile sqft=square_foot ha=hectare acre=acre "
    "m3=cubic_metre km3=cubic_kilometre cuft=cubic_foot ft3=cubic_foot L=litre l=litre USgal=US_gallon "
    "impgal=imperial_gallon oilbbl=barrel kg=kilogram g=gram lb=pound oz=ounce t=tonne MT=metric_ton "
    "LT=long_ton ST=short_ton carat=carat kn=knot km/h=kilometre_per_hour mph=mile_per_hour "
    "oilbbl/d=barrel_per_day m/s=metre_per_second ft/s=foot_per_second ly=light-year"
)
_UNITS = dict(pair.split("=") for pair in _UNIT_NAMES.split())
_PLURALS = {"foot": "feet", "inch": "inches"}
_SYMBOLS = {"C": "°C", "F": "°F", "C-change": "°C", "F-change": "°F", "sqmi": "sq mi", "sqft": "sq ft"}
_SYMBOLS |= {"cuft": "cu ft", "PD/sqmi": "per sq mi", "PD/km2": "per km2", "PD/sqkm": "per km2"}
_MULTIPLES = {"e3": "thousand", "e6": "million", "e9": "billion", "e12": "trillion"}
_MULTIPLES |= {"k": "thousand", "M": "million", "G": "billion", "T": "trillion"}
_MULTIPLE = re.compile(r"(e3|e6|e9|e12|[kMGT](?=oilbbl|cuft|USgal|impgal))(.+)")
_RANGES = {"-": "–", "–": "–", "to": " to ", "to(-)": " to ", "and": " and ", "and(-)": " and ", "or": " or "}
_RANGES |= {"by": " by ", "x": " × ", "×": " × ", "+/-": " ± ", "±": " ± ", ",": ", ", "+": " + "}
"""The text between the two numbers of a range, by the argument that asks for it."""
_NUMBER = re.compile(r"[-−+]?[\d.,][\d.,/+]*")
_LONG_NUMBER = re.compile(r"(?<![\d.,])[1-9][0-9]{3,17}(?![\d,/])")
_MIXED_NUMBER = re.compile(r"(?<=\d)\+(?=\d+/)")
"""Matches the plus sign in a mixed number such as ``1+1/2``."""
_POWER = re.compile(r"(?<=[a-z])[23]\b")
_CHARGE = re.compile(r"\d*[-+−]")
_MONTHS = "January February March April May June July August September October November December"
_HEMISPHERES = ("N", "S", "E", "W")


def write_quantity(arguments: Arguments, *, abbreviate: bool = False) -> str | None:
    """Expand ``convert`` to the quantity as the editor gave it, without the conversion in brackets."""
    if arguments.get("disp").startswith(("out", "number")):  # only the conversion is shown
        return None
    remaining = arguments.numbered()
    parts: list[str] = []
    # A quantity may have several parts, as in 5 ft 3 in.
    while len(remaining) > 1 and (not parts or (_NUMBER.fullmatch(remaining[0]) and remaining[1] in _UNITS)):
        value = _group_digits(remaining.pop(0))
        while len(remaining) > 2 and remaining[0] in _RANGES:
            value += _RANGES[remaining.pop(0)] + _group_digits(remaining.pop(0))
        parts.append(_attach_unit(value, remaining.pop(0), arguments, abbreviate))
    return " ".join(parts) or None


def _group_digits(number: str) -> str:
    """Insert thousands separators, and write a mixed number such as ``1+1/2`` with a space."""
    return _LONG_NUMBER.sub(lambda match: f"{int(match[0]):,}", _MIXED_NUMBER.sub(" ", number))


def _attach_unit(value: str, code: str, arguments: Arguments, abbreviate: bool) -> str:
    """Write a value with its unit, spelled out in English wikis unless it is to be abbreviated."""
    if multiple := _MULTIPLE.fullmatch(code):
        value += f" {_MULTIPLES[multiple[1]]}"
        code = multiple[2]
    is_english = arguments.language in ("", "en", "simple")
    is_short = (abbreviate or arguments.get("abbr") in ("on", "in")) and "bbl" not in code and code != "acre"
    # Write the unit's symbol, with a raised exponent as in km².
    if code not in _UNITS or is_short or not is_english:
        symbol = _POWER.sub(lambda power: marks.superscript(power[0]), _SYMBOLS.get(code, code))
        return f"{value} {symbol}"
    # Spell out the unit. In "miles per hour", only the part before "per" takes the plural.
    name, per, rest = _UNITS[code].replace("_", " ").partition(" per ")
    if arguments.get("sp") == "us":
        name = name.replace("metre", "meter").replace("litre", "liter")
    if arguments.get("adj", "sing") in ("on", "mid"):
        return f"{value} {name}{per}{rest}".replace(" ", "-")
    if value != "1":
        start, space, noun = name.rpartition(" ")
        name = start + space + _PLURALS.get(noun, f"{noun}s")
    return f"{value} {name}{per}{rest}"


def write_value(arguments: Arguments) -> str:
    """Expand ``val``: a number with its uncertainty, power of ten and unit."""
    text, *uncertainties = arguments.numbered() or [""]
    if len(uncertainties) == 2 and uncertainties[0] in _RANGES:
        text += _RANGES[uncertainties[0]] + uncertainties[1]
    elif len(uncertainties) == 2:
        text += f" +{uncertainties[0].lstrip('+')} −{uncertainties[1].lstrip('-−')}"
    elif uncertainties:
        text += uncertainties[0] if uncertainties[0].startswith("(") else f"±{uncertainties[0]}"
    if power := arguments.get("e"):
        factor = f"({text})" if "±" in text else text
        text = (f"{factor}×10" if text else "10") + marks.superscript(power)
    unit = "/".join(filter(None, [arguments.get("u", "ul"), arguments.get("up", "upl")]))
    return arguments.get("p") + f"{text} {unit}".rstrip() + arguments.get("s")


def write_fraction(arguments: Arguments) -> str:
    """Expand ``frac``, which is given a denominator, a fraction, or a whole number and a fraction."""
    parts = [f"({part})" if re.search(r".[-+− ]", part) else part for part in arguments.numbered()]
    if len(parts) < 2:
        return f"{marks.FRACTION}1/{parts[0]}" if parts else "/"
    return marks.FRACTION + " ".join([*parts[:-2], "/".join(parts[-2:])])


def write_molecule(arguments: Arguments) -> str:
    """Expand ``chem``, whose arguments are the elements, counts and charges of a molecule."""
    parts = arguments.numbered()
    return "".join(marks.superscript(part) if _CHARGE.fullmatch(part) else part for part in parts)


def write_date(arguments: Arguments) -> str | None:
    """Expand a date template, given as year, month and day, or as a date that is already written out."""
    parts = arguments.numbered()[:3]
    if len(parts) == 1 and re.fullmatch(r"\d{4}-\d\d-\d\d", parts[0]):
        parts = parts[0].split("-")
    # Keep a lone year, or a date that is already written out.
    if len(parts) < 2 or not parts[0].isdecimal():
        return parts[0] if parts else None
    # Month names are known only in English, so other wikis get the form 2024-01-31.
    if arguments.language not in ("", "en", "simple"):
        return "-".join(part.zfill(2) for part in parts)
    year, month, day = [*parts, ""][:3]
    numbered_months = enumerate(_MONTHS.split(), 1)
    month = next((name for number, name in numbered_months if month.lstrip("0") == str(number)), month)
    day = day.lstrip("0")
    if day and (arguments.get("mf") or arguments.get("df").lower() == "us"):
        return f"{month} {day}, {year}"
    return f"{day} {month} {year}".lstrip()


def write_as_of(arguments: Arguments) -> str:
    """Expand ``as of``, which introduces a statement that will become outdated."""
    words = "Since" if arguments.get("since") else "As of"
    if arguments.get("lc"):
        words = words.lower()
    parts = ("" if arguments.get("bare") else words, arguments.get("pre"), write_date(arguments))
    return arguments.get("alt") or " ".join(filter(None, parts)) + arguments.get("post")


def write_coordinates(arguments: Arguments) -> str:
    """Expand ``coord`` to degrees, minutes and seconds.

    Coordinates that Wikipedia shows only next to the title of the page expand to nothing.
    """
    if arguments.get("display") in ("title", "t"):
        return marks.NOTHING
    parts = [part for part in arguments.numbered() if part in _HEMISPHERES or _NUMBER.fullmatch(part)]
    if not set(parts) & set(_HEMISPHERES):
        return ", ".join(f"{part}°" for part in parts)
    text = ""
    signs = iter("°′″")
    for part in parts:
        if part in _HEMISPHERES:
            text += f"{part} "
            signs = iter("°′″")
        else:
            text += part + next(signs, "")
    return text.rstrip()
