"""The deprecated cache of XPath tests selects what lxml selects."""

import pkgutil

import pytest


def test_released_selection_gives_the_elements_of_xpath_in_order():
    etree = pytest.importorskip("lxml.etree")
    tree = etree.fromstring('<a><b id="ad"/><b id="text"><c class="ad"/></b><b id="ad"/><b/></a>')
    path = ".//*[@id='ad' or @class='ad']"
    selection = pkgutil.resolve_name("tokenmill.data.extraction.extractors.Selection")(path)
    assert selection(tree) == tree.xpath(path)
    assert len(selection(tree)) == 3
