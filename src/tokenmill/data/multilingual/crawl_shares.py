"""The share of Common Crawl's pages in each language.

``recipes.corpus.language`` uses these shares to estimate how much text a crawl yields in the chosen
languages, compared with English.
"""

from collections.abc import Iterable

# Percent of the pages of CC-MAIN-2024-22, to two digits, by lid.176's labels. The source is
# plots/languages-top-200.html of github.com/commoncrawl/cc-crawl-statistics at b482c80.
_PERCENTS = {
    label: float(percent)
    for label, _, percent in (
        pair.partition(":")
        for pair in """
        en:46 ru:5.9 de:5.6 ja:5.0 es:4.6 fr:4.2 zh:4.1 it:2.4 pt:2.0 nl:1.8 pl:1.7 cs:1.1 tr:1.1 vi:0.96
        id:0.89 ko:0.70 fa:0.68 ar:0.64 sv:0.63 hu:0.58 el:0.55 ro:0.52 da:0.47 uk:0.45 th:0.40 sk:0.37
        fi:0.35 no:0.31 bg:0.29 he:0.23 sr:0.22 ca:0.20 hr:0.20 hi:0.19 lt:0.15 sl:0.15 et:0.14 la:0.12
        bn:0.11 lv:0.085 ms:0.074 az:0.059 bs:0.051 sq:0.048 ne:0.044 ta:0.041 gl:0.038 is:0.037 ka:0.037
        mk:0.037 eu:0.035 hy:0.032 ur:0.031 mr:0.028 kk:0.025 ml:0.023 te:0.021 be:0.020 uz:0.020 nn:0.015
        kn:0.015 mn:0.014 tl:0.014 my:0.013 gu:0.012 cy:0.011 km:0.011
        """.split()  # noqa: SIM905
    )
}
_OTHER_PERCENT = 0.002
"""The percentage assumed for any other language. In the source table, all of those are below 0.01."""


def estimate_crawl_yield(labels: Iterable[str]) -> float:
    """Return Common Crawl's number of pages in the given languages, relative to its English pages.

    >>> estimate_crawl_yield(["en"]), round(estimate_crawl_yield(["de", "fr"]), 2)
    (1.0, 0.21)
    """
    return sum(_PERCENTS.get(label, _OTHER_PERCENT) for label in sorted(set(labels))) / _PERCENTS["en"]
