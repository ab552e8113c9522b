# GPQA Diamond (arXiv 2311.12022) as a task file of lm-eval, whose own gpqa_diamond_cot_zeroshot asks for no format and
# takes the last "(X)" of a reply: it loses "\boxed{A}", and reads "(A). (B) is too small" as B.
task: gpqa_diamond_answer_line
dataset_path: Idavidrein/gpqa
dataset_name: gpqa_diamond
validation_split: train  # the data set has no other
output_type: generate_until
process_docs: !function lm_eval.tasks.gpqa.cot_zeroshot.utils.process_docs
doc_to_text: |-
  {{Question}}

  A) {{choice1}}
  B) {{choice2}}
  C) {{choice3}}
  D) {{choice4}}

  Reason step by step. End with a line "Answer: X", where X is A, B, C or D.
doc_to_target: "{{answer[1]}}"
num_fewshot: 0
generation_kwargs:
  until: []
  do_sample: false
  max_gen_toks: 2048
filter_list:
  - name: answer-line
    filter:
      # The last "Answer: X" or "\boxed{X}", with any Markdown or LaTeX around the letter.
      - function: regex
        regex_pattern: '(?:(?i:answer)[*_ ]*(?::|is\b:?)|\\boxed\{)(?:[\s*_$({\[]|\\(?:text\w*|math\w+|[(\[]))*([A-D])(?![A-Za-z0-9])'
        group_select: -1
      - function: take_first
metric_list:
  - {metric: exact_match, aggregation: mean, higher_is_better: true}
metadata: {version: 1}
