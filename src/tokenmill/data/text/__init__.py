"""Operations on the characters and lines of a text, which extraction, filters and deduplication share.

plain            normalizes the whitespace of a text
structure        finds code, tables and formulas
prose            is the text around them
sentence_ends    lists the characters that end a sentence
encodings        detects the encoding of a web page
html_detection   recognizes a text that is a web page
utf8             keeps the bytes of the latest text
mapped           maps files into memory
"""

__all__: list[str] = []
