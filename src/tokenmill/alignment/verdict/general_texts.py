"""Short texts on common subjects, written for tokenmill.

``probes`` measures their loss before and after fine-tuning, as a quick check of how much the model has
forgotten.
"""

GENERAL_TEXTS = (
    "Water evaporates from the oceans, rises as vapor and cools until it condenses into clouds. It returns "
    "to the ground as rain or snow, and rivers carry it back to the sea.",
    "The capital of France is Paris, and the capital of Japan is Tokyo. The Nile flows north through Egypt "
    "into the Mediterranean Sea. Mount Everest is the highest mountain on Earth.",
    "The printing press spread through Europe in the second half of the fifteenth century. Books became "
    "cheaper, more people learned to read, and new ideas traveled faster than before.",
    "The heart pumps blood through the lungs, where it takes up oxygen, and then through the rest of the "
    "body. Arteries carry blood away from the heart, and veins bring it back.",
    "A farmer has 12 apples and sells 5 of them, so 7 apples are left. If each of them costs 2 dollars, the "
    "remaining apples are worth 14 dollars in total.",
    "All birds lay eggs, and a penguin is a bird. It follows that penguins lay eggs. It does not follow that "
    "every animal that lays eggs is a bird, since turtles lay eggs too.",
    "def count_words(text):\n    counts = {}\n    for word in text.split():\n        counts[word] = "
    "counts.get(word, 0) + 1\n    return counts\n",
    "To make pancakes, mix flour, milk and eggs until the batter is smooth. Heat a little butter in a pan, "
    "pour in some batter, and cook it until both sides are golden brown.",
    "When Anna came home, the door was open and the lights were off. She stood still for a moment and "
    "listened. Then she heard the cat in the kitchen, and began to laugh.",
    "When demand for a product rises and its supply stays the same, the price usually goes up. Central banks "
    "raise interest rates to slow down inflation, which makes loans more expensive.",
    "Dear Mr. Miller, thank you for your message. Unfortunately, I will not be able to attend the meeting on "
    "Monday. Please let me know if another day next week would work for you.",
    "The Earth goes around the Sun once a year, and the Moon goes around the Earth about once a month. The "
    "Moon has no light of its own, but reflects the light of the Sun.",
)
