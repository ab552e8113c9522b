"""The word splitting of a full-text search index, and the parser of queries on it.

``search`` uses both with the library Tantivy. The grammar of a query is:

    query         alternatives, side by side      a b -c     a or b, without c
    alternatives  conjunctions, joined by OR
    conjunction   operands, joined by AND
    operand       a term or a (query), after any NOT, - or +

Tantivy parses only the single terms. In its own parser, a negation matches nothing unless it is combined with
a positive term, so that ``a OR NOT b`` would be just ``a``.
"""

import re
from typing import Any

from tokenmill.base.extras import optional

WORD_FIELDS = ("text", "columns")
GAP = "\ufdd0"
"""A Unicode noncharacter that is indexed as a word wherever a script without spaces has a break.

It keeps a term of several characters from matching across a comma.
"""
_UNSPACED = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Myanmar, Khmer
    "\u3005-\u3007\u3400-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"  # Han
    "\u3040-\u30ff\u31f0-\u31ff\uff66-\uff9f"  # kana
    "\uac00-\ud7a3"  # Hangul, which joins particles to its words
)
"""The scripts without spaces between words.

Each of their characters is indexed as a word, and Tantivy searches a term of several words as a phrase.
"""
_WORD = rf"[{_UNSPACED}{GAP}]|[[\p{{L}}\p{{N}}]--[{_UNSPACED}]][[\p{{L}}\p{{N}}\p{{M}}]--[{_UNSPACED}]]*"
"""Tantivy's pattern for a word: one character of an unspaced script, or a run of other letters and digits."""
_BEFORE_GAP = re.compile(rf"[{_UNSPACED}](?=(?:[^\w{_UNSPACED}]|_)+[{_UNSPACED}])")
"""Matches a character of an unspaced script that punctuation or spaces separate from the next one."""
_QUOTED = r""""(?:\\.|[^"\\])*"|(?<!\w)'[^']*'|[\[{][^\]}]*[\]}]"""
"""Matches a phrase in double or single quotes, or a range or set in square or curly brackets."""
_TOKEN = re.compile(rf"[-+]\s|[-+)]|(?:\w+:\s*)?\(|(?:\w+:\s*(?:IN\s+)?)?(?:{_QUOTED}|\\.|[^\s()])+")
"""Matches a token of a query: a sign, a parenthesis or a term. A field name may precede "(" or a term."""
_FIELD = re.compile(r"(\w+):\s*")
_UNSUPPORTED = re.compile(r"[*|]|\w~|^!")
"""Matches wildcards, fuzzy terms and other programs' operators, which Tantivy would ignore as punctuation."""

Clause = tuple[Any, Any]
"""A pair of Tantivy's ``Occur`` and ``Query``."""


def build_analyzer() -> Any:
    """Return the analyzer of ``WORD_FIELDS``, for texts that have passed ``mark_gaps``."""
    tantivy = optional("tantivy", "full-text search")
    builder = tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.regex(_WORD))
    return builder.filter(tantivy.Filter.lowercase()).build()


def mark_gaps(text: str) -> str:
    """Prepare a text for indexing: make it valid Unicode, and add ``GAP`` at breaks in unspaced scripts."""
    if text.isascii():
        return text
    return _BEFORE_GAP.sub(rf"\g<0>{GAP}", text.encode("utf-8", "replace").decode())


class ParsedQuery:
    """A parsed search query. The attribute ``query`` is the equivalent Tantivy query.

    Raises:
        ValueError: the query is malformed, or cannot be answered exactly.
    """

    def __init__(self, index: Any, text: str) -> None:
        self._tantivy = optional("tantivy", "full-text search")
        self._occur = self._tantivy.Occur
        self._index = index
        self._analyzer = build_analyzer()
        self._tokens: list[str] = _TOKEN.findall(text)
        self._phrases: list[str] = []
        self.query = self._read_query("")
        if self._tokens:
            raise ValueError("a closing bracket has no opening bracket")

    def has_term(self, value: str) -> bool:
        """Return whether a value contains one of the query's words or phrases."""
        words = self._join_words(value)
        return any(phrase in words for phrase in self._phrases)

    def _join_words(self, text: str) -> str:
        """Return a text's indexed words with spaces around each, so that ``in`` matches only whole words."""
        return f" {' '.join(self._analyzer.analyze(mark_gaps(text)))} "

    def _take(self, *tokens: str) -> bool:
        """Consume the next token if it is one of ``tokens``, and return whether it was."""
        if not self._tokens or self._tokens[0] not in tokens:
            return False
        del self._tokens[0]
        return True

    def _combine(self, *clauses: Clause) -> Any:
        """Combine clauses into one query. If all are negations, they are subtracted from all documents."""
        queries = self._tantivy.Query
        if all(occur == self._occur.MustNot for occur, _ in clauses):
            clauses += ((self._occur.Must, queries.const_score_query(queries.all_query(), 0.0)),)
        return clauses[0][1] if len(clauses) == 1 else queries.boolean_query(list(clauses))

    def _join(self, clauses: list[Clause], occur: Any) -> Clause:
        """Join the operands of AND (``Must``) or OR (``Should``) into one clause."""
        if len(clauses) == 1:
            return clauses[0]
        is_and = occur == self._occur.Must
        # NOT a AND NOT b is NOT (a OR b), and stays a negation.
        if is_and and all(operand_occur == self._occur.MustNot for operand_occur, _ in clauses):
            alternatives = [(self._occur.Should, query) for _, query in clauses]
            return self._occur.MustNot, self._combine(*alternatives)
        is_or = occur == self._occur.Should
        if is_or and any(operand_occur == self._occur.Must for operand_occur, _ in clauses):
            raise ValueError("+ makes a term required, but OR makes it optional; remove one of the two")
        # Make each operand a query of its own, so that a negated one matches all documents without its term.
        operands = [(occur, self._combine(clause)) for clause in clauses]
        return self._occur.Should, self._combine(*operands)

    def _read_query(self, field: str) -> Any:
        clauses = [self._read_alternatives(field)]
        while self._tokens and self._tokens[0] != ")":
            clauses.append(self._read_alternatives(field))
        return self._combine(*clauses)

    def _read_alternatives(self, field: str) -> Clause:
        clauses = [self._read_conjunction(field)]
        while self._take("OR"):
            clauses.append(self._read_conjunction(field))
        return self._join(clauses, self._occur.Should)

    def _read_conjunction(self, field: str) -> Clause:
        clauses = [self._read_operand(field)]
        while self._take("AND"):
            clauses.append(self._read_operand(field))
        return self._join(clauses, self._occur.Must)

    def _read_operand(self, field: str) -> Clause:
        """Read an operand. ``field`` is the field of the enclosing brackets, as in ``domain:(a OR b)``."""
        if self._take("NOT", "-"):
            return self._occur.MustNot, self._combine(self._read_operand(field))
        if self._take("+"):
            return self._occur.Must, self._combine(self._read_operand(field))
        if not self._tokens or self._tokens[0] in ("AND", "OR", ")"):
            raise ValueError("a term is missing")
        term = self._tokens.pop(0)
        if field_match := _FIELD.match(term):
            field = field_match[1]
            term = term[field_match.end() :]
        if term != "(":
            return self._occur.Should, self._parse_term(field, term)
        query = self._read_query(field)
        if not self._take(")"):
            raise ValueError("a bracket is not closed")
        return self._occur.Should, query

    def _parse_term(self, field: str, term: str) -> Any:
        """Parse a single term with Tantivy. An empty ``field`` means the fields in ``WORD_FIELDS``."""
        if term == "*" and not field:
            return self._tantivy.Query.const_score_query(self._tantivy.Query.all_query(), 1.0)
        is_word_field = field in ("", *WORD_FIELDS)
        has_unknown_operator = _UNSUPPORTED.search(re.sub(_QUOTED, "", term))
        if has_unknown_operator or (is_word_field and re.search(r"\*|^\w+\?\w", term)):
            raise ValueError(f"{term} has a wildcard or an unknown operator; join whole words with OR")
        if is_word_field:
            phrase = self._join_words(term)
            self._phrases.append(phrase)
            if phrase.isspace():
                raise ValueError(f"{term} has no letter or digit, and only those are indexed")
            term = mark_gaps(term)
        return self._index.parse_query(f"{field}:{term}" if field else term, list(WORD_FIELDS))
