# A custom multiple-choice task. A row of its file, for example capitals.jsonl:
#
#     {"id": "peru", "country": "Peru", "cities": ["Quito", "Lima", "La Paz"], "capital": "Lima"}
#
# Give this file to the evaluation as an input `tasks` and the rows as `items`. Texts are Jinja2 templates over the
# columns of a row; a text that is one {{ expression }} gives its value, so `cities` stays a list.
kind: multiple_choice
name: capitals
version: 1                          # increment it whenever a prompt changes
source: written for this example
licence: CC0-1.0
query: "Question: What is the capital of {{ country }}?\nAnswer:"
choices: "{{ cities }}"
gold: "{{ cities.index(capital) }}"
question: "Question: What is the capital of {{ country }}?"   # for letters, hybrid and generative prompts
metric: accuracy_per_character
