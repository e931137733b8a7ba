"""From texts and conversations to token ids.

- ``tokenizer``: reads, checks, copies, loads and exports a tokenizer's files
- ``encoder``: turns texts and conversations into token ids
- ``chat_template``: renders a conversation, and finds the assistant's part of it
- ``template_habits``: how a template wants its messages, and ends its answers
- ``renderer``: checks what a template makes of each conversation, and puts right what can be
- ``rendered``: the document that results
"""
