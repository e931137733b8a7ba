"""Turns an example into the text that the model sees, checks that text, and puts right what can be.

A template may drop a part of a conversation, or print it in the wrong place. Searching the text for each part cannot
show that, as the answer "4" is found almost anywhere. So a conversation of the same outline is rendered too, with a
unique word for each part. Most conversations of a dataset share a few outlines, so that costs little.

The samples of stored runs rely on these rules.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from typing import NamedTuple

from elastic_train.data.files.layouts import Conversation, Example, Message, Segments
from elastic_train.data.findings import FindingKind, RecordFinding
from elastic_train.data.tokenization.chat_template import REASONING, Answer
from elastic_train.data.tokenization.rendered import Rendered, Span
from elastic_train.data.tokenization.template_habits import TemplateHabits

_THOUGHT_END = "</think>"
_USUAL_FIELDS = frozenset({"role", "content", "tool_calls", "tool_call_id", "name", *REASONING})
_LISTS = ("tools", "documents")
_WORD = re.compile(r"Zq\d+qZ")
_FIELD = re.compile(r"""(?<=\.)\w+|(?<=['"])\w+(?=['"])""")
"""What a template may read of a message. That it has a variable ``tools`` does not say that it reads ``m.tools``."""
_TOKEN = re.compile(r"<[|\uff5c][^\s<>]+[|\uff5c]>|<\w+\|>|<end_of_\w+>")
"""How special tokens are spelled, and ordinary text is not."""
_SPACE = re.compile(r"\s*")
_OUTLINES = 1024


class _Outline(NamedTuple):
    """Which parts a message has."""

    role: str
    has_words: bool
    has_thought: bool
    """Within its content."""
    has_reasoning: bool
    has_name: bool
    calls: int

    @classmethod
    def of(cls, message: Message) -> _Outline:
        thought, _, words = message["content"].rpartition(_THOUGHT_END)
        return cls(
            message["role"],
            bool(words.strip()),
            bool(thought.replace("<think>", "").strip()),
            any(map(message.get, REASONING)),
            # The name of a tool's result only repeats that of its call.
            bool(message.get("name")) and message["role"] != "tool",
            len(message.get("tool_calls", ())),
        )


class _Part(NamedTuple):
    """A part of a conversation, for which a made-up word stands."""

    message: int | None
    name: str
    number: int
    """Among those of its message and name."""


class _Verdict(NamedTuple):
    """What a template does with the conversations of one outline."""

    findings: tuple[RecordFinding, ...] = ()
    hollow: frozenset[int] = frozenset()
    """The messages whose calls it drops, or all of whose parts. In the loss they would teach to say nothing."""
    without_words: frozenset[int] = frozenset()


class Renderer:
    """Renders the examples of one dataset. Any number of threads may use it."""

    def __init__(self, template: str, named_tokens: Mapping[str, str], special_tokens: Collection[str]) -> None:
        """Takes the arguments of ``ChatTemplate``, and raises as that does. Only conversations need a template."""
        self._habits = TemplateHabits(template, named_tokens, special_tokens) if template.strip() else None
        self._template_words = frozenset(re.findall(r"\w+", template))
        self._message_fields = _USUAL_FIELDS.union(_FIELD.findall(template))
        self._begin_token, self._end_token = named_tokens.get("bos_token"), named_tokens["eos_token"]
        self._special_tokens = frozenset(special_tokens)
        self._verdict = lru_cache(_OUTLINES)(self._judge)

    @property
    def stop_tokens(self) -> tuple[str, ...]:
        """The tokens that training teaches to end an answer with."""
        return (self._end_token,) if self._habits is None else self._habits.stop_tokens

    def render(self, example: Example, found: list[RecordFinding]) -> str | None:
        """Return the document for an example; None if it is left out. ``found`` gets what is surprising, or why."""
        try:
            rendered = self._segments(example, found) if isinstance(example, Segments) else self._chat(example, found)
        except ValueError as error:
            found[:] = [RecordFinding(FindingKind.REJECTED, str(error))]
            return None
        if not rendered.spans:
            found.append(RecordFinding(FindingKind.NO_ANSWER))
        return rendered.document() if rendered.spans else None

    def _segments(self, segments: Segments, found: list[RecordFinding]) -> Rendered:
        text, spans = "", list[Span]()
        for part, counts in segments.parts:
            spans += [Span(len(text), len(text) + len(part))] * (counts and bool(part))
            text += part
        if segments.is_literal:
            if spans and not text[: spans[-1].end].rstrip().endswith(self.stop_tokens):
                found.append(RecordFinding(FindingKind.NO_STOP))
            return Rendered(text, spans)
        if self._habits is not None and len(segments.parts) > 1:
            found.append(RecordFinding(FindingKind.WITHOUT_TEMPLATE))
        has_begin = self._begin_token is not None and text.startswith(self._begin_token)
        # Written out or added, the end token must give the same document, or the holdout would miss a copy.
        text = text.removesuffix(self._end_token)
        spans = [Span(start, min(end, len(text))) for start, end in spans]
        return Rendered(text, spans, add_bos=not has_begin, add_eos=True)

    def _chat(self, conversation: Conversation, found: list[RecordFinding]) -> Rendered:
        if self._habits is None:
            raise ValueError("a conversation needs a chat template, but the tokenizer has none")
        outlines, variables = tuple(map(_Outline.of, conversation.messages)), conversation.variables
        # The texts of tools and documents differ between records, and must not make each outline a new one.
        settings = {name: name in _LISTS or value for name, value in variables.items()}
        verdict = self._verdict(outlines, json.dumps(settings) if settings else "{}")
        found += verdict.findings
        found += self._unused(conversation)
        messages, trained, _ = self._habits.adapted(conversation, found)
        text, answers = self._habits.answers(messages, variables)
        # Adapting may have merged the first two messages.
        shift = len(conversation.messages) - len(messages)
        trained = [counts and number + shift not in verdict.hollow for number, counts in enumerate(trained)]
        found += self._check_words(text, conversation, verdict)
        if any(counts and not any(outlines[number + shift][1:]) for number, counts in enumerate(trained)):
            found.append(RecordFinding(FindingKind.EMPTY_ANSWER))
        if not all(counts for counts, message in zip(trained, messages, strict=True) if message["role"] == "assistant"):
            owners = _owners(answers, messages)
            answers = [answer for answer, of in zip(answers, owners, strict=True) if all(trained[one] for one in of)]
        return self._with_stops(text, answers, messages, found)

    def _unused(self, conversation: Conversation) -> Iterator[RecordFinding]:
        """Yield the fields that the template does not mention."""
        for message in conversation.messages:
            for name in sorted(message.keys() - self._message_fields):
                yield RecordFinding(FindingKind.UNUSED_MESSAGE_FIELD, name)
        for name in sorted(conversation.variables.keys() - self._template_words):
            yield RecordFinding(FindingKind.NOT_PRINTED, name)

    def _check_words(self, text: str, conversation: Conversation, verdict: _Verdict) -> Iterator[RecordFinding]:
        """Yield what depends on the texts themselves, and so does not show in an outline."""
        offset = 0
        for number, message in enumerate(conversation.messages):
            words = message["content"].rpartition(_THOUGHT_END)[2].strip()
            yield from (RecordFinding(FindingKind.STOP_IN_TEXT, token) for token in self.stop_tokens if token in words)
            if (at := text.find(words, offset)) >= 0:
                offset = at
            elif number not in verdict.without_words:
                escaped = (json.dumps(words, ensure_ascii=False)[1:-1], json.dumps(words)[1:-1])
                if not any(form in text for form in (*escaped, words)):
                    yield RecordFinding(FindingKind.CHANGED)

    def _with_stops(
        self, text: str, answers: Sequence[Answer], messages: Sequence[Message], found: list[RecordFinding]
    ) -> Rendered:
        """Let each answer end with a stop token, if one follows it or it is the last."""
        assert self._habits is not None
        spans: list[Span] = []
        for index, answer in enumerate(answers):
            *before, (start, end) = answer.spans
            following = answers[index + 1].spans[0].start if index + 1 < len(answers) else None
            gap = _skip_space(text, end)
            # The template may continue a turn with the next message.
            if not text[start:end].rstrip().endswith(self.stop_tokens) and (following is None or following > gap):
                if token := next((token for token in self.stop_tokens if text.startswith(token, gap)), ""):
                    end = gap + len(token)
                elif following is None:
                    last = messages[-1 if answer.message is None else answer.message]
                    token = self._habits.closing_token(after_call="tool_calls" in last)
                    # What follows the last answer counts in no loss.
                    text, end = text[:end] + token, end + len(token)
                    found.append(RecordFinding(FindingKind.STOP_ADDED, token))
                else:
                    found.append(RecordFinding(FindingKind.NO_STOP))
            spans += [*before, Span(start, end)]
        return Rendered(text, spans)

    def _judge(self, outlines: tuple[_Outline, ...], settings: str) -> _Verdict:
        assert self._habits is not None
        parts: list[_Part] = []
        conversation = _made_up(outlines, json.loads(settings), parts)
        messages, _, variables = self._habits.adapted(conversation, [])
        try:
            text, answers = self._habits.answers(messages, variables)
        except ValueError:
            # Rendering the real conversation reports that, as a rule.
            return _Verdict()
        borders = [offset for answer in answers for span in answer.spans for offset in span]
        in_loss: dict[_Part, bool] = {}
        for word in _WORD.finditer(text):
            part = parts[int(word[0][2:-2])]
            in_loss[part] = in_loss.get(part, False) or bisect_right(borders, word.start()) % 2 == 1
        findings: list[RecordFinding] = []
        for part in parts:
            role = "" if part.message is None else outlines[part.message].role
            if part not in in_loss:
                name = part.name
                if name == "words":
                    has_calls = part.message is not None and outlines[part.message].calls
                    name = "words beside tool calls" if has_calls else f"messages of the role {role}"
                findings.append(
                    RecordFinding(FindingKind.CALLS_NOT_PRINTED)
                    if name == "calls"
                    else RecordFinding(FindingKind.NOT_PRINTED, name)
                )
            elif part.name in ("words", "calls", "reasoning") and in_loss[part] != (role == "assistant"):
                findings.append(
                    RecordFinding(
                        FindingKind.OTHERS_IN_LOSS if in_loss[part] else FindingKind.ANSWER_OUTSIDE_LOSS, role
                    )
                )
        taught = (token for answer in answers for span in answer.spans for token in _TOKEN.findall(text, *span))
        findings += [RecordFinding(FindingKind.UNKNOWN_TOKEN, one) for one in taught if one not in self._special_tokens]
        missing = [part for part in parts if part not in in_loss]
        without_calls, without_words, without_reasoning = (
            frozenset(part.message for part in missing if part.name == name and part.message is not None)
            for name in ("calls", "words", "reasoning")
        )
        silent = without_words | {number for number in without_reasoning if not outlines[number].has_words}
        hollow = without_calls | {number for number in silent if not outlines[number].calls}
        return _Verdict(tuple(dict.fromkeys(findings)), hollow, without_words)


def _made_up(outlines: Sequence[_Outline], variables: dict[str, object], parts: list[_Part]) -> Conversation:
    """Return a conversation of an outline. Each of its words adds a part to ``parts``, and has that index."""

    def word(message: int | None, name: str, number: int = 0) -> str:
        parts.append(_Part(message, name, number))
        return f"Zq{len(parts) - 1}qZ"

    messages: list[Message] = []
    for number, outline in enumerate(outlines):
        content = f"<think>\n{word(number, 'reasoning')}\n{_THOUGHT_END}\n\n" if outline.has_thought else ""
        message: Message = {
            "role": outline.role,
            "content": content + (word(number, "words") if outline.has_words else ""),
        }
        if outline.has_reasoning:
            message["reasoning_content"] = word(number, "reasoning", 1)
        if outline.has_name:
            message["name"] = word(number, "names")
        if outline.calls:
            message["tool_calls"] = [
                {"type": "function", "function": {"name": "look", "arguments": {"place": word(number, "calls", call)}}}
                for call in range(outline.calls)
            ]
        messages.append(message)
    if "tools" in variables:
        schema = {"type": "object", "properties": {"place": {"type": "string", "description": "Where"}}, "required": []}
        function = {"name": word(None, "tools"), "description": "Looks", "parameters": schema}
        variables["tools"] = [{"type": "function", "function": function}]
    if "documents" in variables:
        variables["documents"] = [{"title": "Plains", "text": word(None, "documents")}]
    return Conversation(messages, [False] * len(messages), variables)


def _owners(answers: Sequence[Answer], messages: Sequence[Message]) -> list[list[int]]:
    """Return the messages that each answer is the output for.

    Raises:
        ValueError: that cannot be told.
    """
    if all(answer.message is not None for answer in answers):
        return [[answer.message] for answer in answers if answer.message is not None]
    by_role = groupby(range(len(messages)), lambda number: messages[number]["role"])
    turns = [list(numbers) for role, numbers in by_role if role == "assistant"]
    for owners in ([[number] for turn in turns for number in turn], turns):
        if len(owners) == len(answers):
            return owners
    raise ValueError(
        "some answers are to be kept out of the loss, but the chat template does not show which output is theirs: "
        "remove those marks, or use another template"
    )


def _skip_space(text: str, offset: int) -> int:
    match = _SPACE.match(text, offset)
    assert match is not None, "it matches the empty text"
    return match.end()
