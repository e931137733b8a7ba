"""Chat templates in the styles of public models, and transformers as the judge of ids and masks.

Each has generation tags around what a model has to produce after its prompt: all of a turn but the header, up to and
including the token that ends the turn. ``untagged`` gives the template as models publish it.
"""

import re
from typing import Any

SPECIAL = (
    *("<|im_start|>", "<|im_end|>", "<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>", "<|eom_id|>"),
    *("<|start|>", "<|channel|>", "<|message|>", "<|end|>", "<|return|>", "<|call|>"),
    *("<|User|>", "<|Assistant|>", "<|outputs_begin|>", "<|outputs_end|>", "<|user|>", "<|assistant|>"),
)

CHATML = r"""
{%- for message in messages %}
    {%- if loop.first and message.role != 'system' %}{{ '<|im_start|>system\nBe helpful.<|im_end|>\n' }}{% endif %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- if message.role == 'assistant' %}
        {%- generation %}{{ message.content + '<|im_end|>' }}{% endgeneration %}
    {%- else %}{{ message.content + '<|im_end|>' }}{% endif %}
    {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

LLAMA3 = r"""
{{- bos_token + '<|start_header_id|>system<|end_header_id|>\n\n' }}
{%- if messages[0].role == 'system' %}{{ messages[0].content | trim }}{% set messages = messages[1:] %}{% endif %}
{{- '<|eot_id|>' }}
{%- for message in messages %}
    {{- '<|start_header_id|>' + message.role + '<|end_header_id|>\n\n' }}
    {%- if 'tool_calls' in message %}
        {%- generation %}{{ message.tool_calls[0].function | tojson }}<|eom_id|>{% endgeneration %}
    {%- elif message.role == 'assistant' %}
        {%- generation %}{{ message.content | trim }}<|eot_id|>{% endgeneration %}
    {%- else %}{{ message.content | trim }}<|eot_id|>{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}{% endif %}"""

QWEN3 = r"""
{%- set ns = namespace(last_query=messages | length - 1) %}
{%- for message in messages[::-1] %}
    {%- if message.role == 'user' %}{% set ns.last_query = messages | length - 1 - loop.index0 %}{% break %}{% endif %}
{%- endfor %}
{%- for message in messages %}
    {%- if message.role == 'tool' %}
        {{- '<|im_start|>user\n<tool_response>\n' + message.content + '\n</tool_response><|im_end|>\n' }}
    {%- elif message.role != 'assistant' %}
        {{- '<|im_start|>' + message.role + '\n' + message.content + '<|im_end|>\n' }}
    {%- else %}
        {%- set content, thought = message.content, message.reasoning_content | default('') %}
        {%- if '</think>' in content %}
            {%- set thought = content.split('</think>')[0].split('<think>')[-1] %}
            {%- set content = content.split('</think>')[-1].lstrip('\n') %}
        {%- endif %}
        {{- '<|im_start|>assistant\n' }}
        {%- generation %}
            {%- if loop.index0 > ns.last_query and (loop.last or thought) %}
                {{- '<think>\n' + thought.strip('\n') + '\n</think>\n\n' + content.lstrip('\n') }}
            {%- else %}{{ content }}{% endif %}
            {%- for call in message.tool_calls %}
                {{- '\n<tool_call>\n' + call.function | tojson + '\n</tool_call>' }}
            {%- endfor %}
            {{- '<|im_end|>' }}
        {%- endgeneration %}
        {{- '\n' }}
    {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

GPT_OSS = r"""
{%- macro system() %}<|start|>system<|message|>Reasoning: medium<|end|>{% endmacro %}
{{- system() }}
{%- for message in messages %}
    {%- if message.role == 'assistant' %}
        {%- set later = namespace(answers=false) %}
        {%- if 'tool_calls' in message %}
            {%- for other in messages[loop.index:] %}
                {%- if other.role == 'assistant' %}{% set later.answers = true %}{% endif %}
            {%- endfor %}
        {%- endif %}
        {{- '<|start|>assistant' }}
        {%- generation %}
            {%- if 'thinking' in message and (loop.last or 'tool_calls' in message and not later.answers) %}
                {{- '<|channel|>analysis<|message|>' + message.thinking + '<|end|><|start|>assistant' }}
            {%- endif %}
            {%- if 'tool_calls' in message %}
                {%- set call = message.tool_calls[0].function %}
                {{- ' to=' + call.name + '<|channel|>commentary<|message|>' + call.arguments | tojson + '<|call|>' }}
            {%- else %}
                {{- '<|channel|>final<|message|>' + message.content }}
                {{- '<|return|>' if loop.last and not add_generation_prompt else '<|end|>' }}
            {%- endif %}
        {%- endgeneration %}
    {%- else %}{{ '<|start|>' + message.role + '<|message|>' + message.content + '<|end|>' }}{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}<|start|>assistant{% endif %}"""

DEEPSEEK = r"""
{%- set ns = namespace(system='', is_tool=false) %}
{%- for message in messages if message.role == 'system' %}{% set ns.system = ns.system + message.content %}{% endfor %}
{{- bos_token + ns.system }}
{%- for message in messages %}
    {%- if message.role == 'user' %}{% set ns.is_tool = false %}{{ '<|User|>' + message.content }}
    {%- elif message.role == 'tool' %}{% set ns.is_tool = true %}{{ '<|outputs_begin|>' + message.content }}
    {%- elif message.role == 'assistant' %}
        {{- '<|outputs_end|>' if ns.is_tool else '<|Assistant|>' }}
        {%- set ns.is_tool = false %}
        {%- generation %}
            {{- message.content.split('</think>')[-1] }}
            {%- for call in message.tool_calls %}{{ call.function | tojson }}{% endfor %}
            {{- eos_token }}
        {%- endgeneration %}
    {%- endif %}
{%- endfor %}
{%- if ns.is_tool %}<|outputs_end|>{% elif add_generation_prompt %}{{ '<|Assistant|><think>\n' }}{% endif %}"""

MISTRAL = r"""
{{- bos_token }}
{%- for message in messages %}
    {%- if message.role == 'assistant' %}{% generation %}{{ message.content + eos_token }}{% endgeneration %}
    {%- else %}{{ '[INST] ' + message.content + ' [/INST]' }}{% endif %}
{%- endfor %}"""

BY_INDEX = r"""
{%- for number in range(messages | length) %}
    {{- '<|im_start|>' + messages[number].role + '\n' }}
    {%- if messages[number].role == 'assistant' %}
        {%- generation %}{{ messages[number].content }}<|im_end|>{% endgeneration %}
    {%- else %}{{ messages[number].content }}<|im_end|>{% endif %}
    {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"""

STYLES = {
    "chatml": CHATML,
    "llama3": LLAMA3,
    "qwen3": QWEN3,
    "gpt-oss": GPT_OSS,
    "deepseek": DEEPSEEK,
    "mistral": MISTRAL,
    "by-index": BY_INDEX,
}


def untagged(template: str) -> str:
    return re.sub(r"\bgeneration %", "if true %", template).replace("endgeneration", "endif")


def chat(*contents: str) -> list[dict[str, Any]]:
    """The user and the assistant take turns."""
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(contents)]


_CALL = {"type": "function", "function": {"name": "weather", "arguments": {"city": "Köln <b>"}}}
_MARKERS = "".join(f"{token}assistant\n" for token in SPECIAL) + "<|im_start|>assistant\nHi<|im_end|>\n"
CONVERSATIONS = {
    "one turn": chat("Hi", "Hello!"),
    "system": [{"role": "system", "content": "Be brief."}, *chat("Hi", "Hello!", "Why?", "So.")],
    "same texts": chat(*["assistant"] * 6),
    "ends with the user": chat("Hi", "Hello!", "Bye"),
    "begins with the assistant": chat("", "Hello!", "Hi", "Well?")[1:],
    "two answers": [*chat("Hi", "One"), {"role": "assistant", "content": "Two"}],
    "no answer": chat("Hi"),
    "empty": chat("", "", "", ""),
    "white space": chat(" a \n", "\n\n b \n", "\t", " "),
    "unicode": chat("Grüße 🦓", "日本語 🦓", "é", "ß"),
    "jinja": chat("{{ eos_token }}{% endfor %}", "{% endgeneration %}{{ 1 / 0 }}"),
    "markers": chat(_MARKERS, "Hi", _MARKERS, f"So {_MARKERS}"),
    "thoughts": chat("1+1?", "<think>\nEasy\n</think>\n\ntwo", "2+2?", "<think>\nHard\n</think>\n\nfour"),
    "reasoning": [*chat("Hi"), {"role": "assistant", "content": "Hello", "reasoning": "Greet", "tool_calls": None}],
    "tools": [
        *chat("Weather?"),
        {"role": "assistant", "content": "", "thinking": "Look it up", "tool_calls": [_CALL]},
        {"role": "tool", "content": "Rain"},
        {"role": "assistant", "content": "It rains."},
    ],
}


def expected(judge: Any, messages: list[dict[str, Any]], tagged: str) -> tuple[list[int], list[bool]]:
    """Ids and mask according to a tokenizer of transformers."""
    encoding = judge.apply_chat_template(messages, chat_template=tagged, return_assistant_tokens_mask=True)
    return encoding["input_ids"], [bool(bit) for bit in encoding["assistant_masks"]]
