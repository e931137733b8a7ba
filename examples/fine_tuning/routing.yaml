# A task for lm-eval: which of the three teams does the model find the likeliest answer?
task: routing
dataset_path: json
dataset_kwargs:
  data_files:
    test: test.jsonl  # relative to the folder in which lm-eval runs
test_split: test
output_type: multiple_choice
# With --apply_chat_template, these become the system's and the user's message.
description: "{{ messages[0].content }}"
doc_to_text: "{{ messages[1].content }}"
doc_to_target: "{{ messages[2].content }}"
doc_to_choice: [red, green, blue]
# The default puts a space before the answer. That would score " red", another token than the "red" of the training.
target_delimiter: ""
metric_list:
  - metric: acc
    aggregation: mean
    higher_is_better: true
