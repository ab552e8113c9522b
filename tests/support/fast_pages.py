"""Small pages for the tests of the extractor ``fast``."""

import numpy as np

from tokenmill.data.extraction.fast.block_text import block_texts
from tokenmill.data.extraction.fast.scan import scan

STORIES = {
    "en": [
        "The old bridge over the river was closed on Monday, after engineers found cracks in two piers.",
        "Repairs of the bridge will take until the autumn, the council said, and cost four million pounds.",
        "Until then, drivers are asked to use the bridge at Millford, eleven miles further down the river.",
    ],
    "ru": [
        "Старый мост через реку закрыли в понедельник, когда инженеры нашли трещины в двух его опорах.",
        "Ремонт моста продлится до осени, сообщили в совете, и обойдётся городу в четыре миллиона.",
        "До тех пор водителей просят пользоваться мостом ниже по реке, в одиннадцати милях от города.",
    ],
    "zh": [
        "工程师在两个桥墩上发现裂缝以后，这座跨河的老桥于星期一关闭，禁止车辆通行。",
        "市议会表示，老桥的维修工程将持续到秋天，全部费用大约是四百万英镑。",
        "在此之前，市议会请司机改走下游的另一座桥，那里距离老桥十一英里。",
    ],
}
FIRST, SECOND, THIRD = STORIES["en"]
MENU = "".join(f'<li><a href="/{name}">{name}</a></li>' for name in ("Home", "World", "Sport", "Weather"))


def page(body, after=""):
    return f"""<!doctype html><html><head><title>Town news</title></head><body>
<nav><ul>{MENU}</ul></nav><article class="post"><div class="entry-content">{body}</div></article>{after}
<footer><p>Copyright 2026 by the publisher of this site. All rights reserved.</p></footer></body></html>"""


def around(middle):
    return page(f"<p>{FIRST}</p><p>{SECOND}</p>{middle}<p>{THIRD}</p>")


def blocks_of(markup):
    scanned = scan(markup)
    return block_texts(scanned, np.arange(len(scanned.blocks)))
