"""A crawl of made-up stories, with one duplicate and one page of spam."""

import random

from tokenmill.recipes.sample_data.warc import Page, pack

NOUNS = "river town harbour garden letter winter piano boat candle hedge lake train window bridge market"
VERBS = "follows passes hides reaches shelters faces warms crosses"
BEGINNING = "The miller grinds"
ENDING = " golden barley every morning"
NUM_STORIES = 60


def write_story(draw):
    """Return paragraphs of random sentences, and one sentence that is the same in all stories."""
    sentences = [f"{BEGINNING}{ENDING}."]
    for _ in range(11):
        first, second, third = draw.sample(NOUNS.split(), 3)
        link = draw.choice(["of the", "with a", "to some", "and that"])
        sentences.append(f"One {first} {link} {second} {draw.choice(VERBS.split())} my {third}.")
    draw.shuffle(sentences)
    return "".join(f"<p>{' '.join(sentences[start : start + 4])}</p>" for start in (0, 4, 8))


def write_crawl(folder, host="example.org"):
    draw = random.Random(0)
    stories = [write_story(draw) for _ in range(NUM_STORIES)]
    spam = f"<p>{'Buy the best boats of the town here. ' * 40}</p>"
    pages = []
    for number, body in enumerate([*stories, stories[0], spam]):
        html = f"<html><body><nav><a href='/'>Home</a></nav><article>{body}</article></body></html>"
        pages.append(Page(url=f"https://{host}/{number}", html=html.encode(), seconds=0, source="test"))
    pack(pages, folder, num_files=2, about="Made-up stories")
