"""Operations on the characters and lines of a text, shared by extraction, filters and deduplication.

plain            normalizes the whitespace of a text
structure        finds code, tables and formulas in a text
prose            extracts the text around that code, tables and formulas
sentence_ends    lists the characters that end a sentence
encodings        detects the encoding of a web page
html_detection   recognizes a text that is a web page
utf8             checks that bytes are valid UTF-8, without decoding them
stray_bytes      distinguishes UTF-8 with stray bytes from another encoding
mapped           maps files into memory
"""
