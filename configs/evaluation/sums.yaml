# A custom generative task. A row of its file, for example sums.jsonl:
#
#     {"id": "s1", "numbers": [17, 25]}
#
# Few-shot examples are the first rows of a file of `shots` whose name begins with the task's.
kind: generative
name: sums
version: 1                          # increment it whenever a prompt changes
source: written for this example
licence: CC0-1.0
instruction: "Add the numbers.\n\n"
query: "{{ numbers | join(' + ') }} ="
answers: ["{{ numbers | sum }}"]
judge: number                       # or text, exact, letter, boxed, python
stops: ["\n"]
max_new_tokens: 12
metric: exact_match_flexible
num_shots: 2
