"""Write train.jsonl and test.jsonl into the current folder: a shop's requests, and the team that takes each.

The teams have made-up names, so a model cannot know the answers before it is trained. No request is in both files.
"""

import json
import random
from pathlib import Path

SYSTEM = "Name the team."
TEST_REQUESTS_PER_TEAM = 20
PRODUCTS = [
    *("lamp", "phone", "chair", "printer", "kettle", "camera", "bike", "watch", "desk", "fan"),
    *("radio", "oven", "tablet", "heater", "drill", "laptop", "speaker", "monitor", "clock", "keyboard"),
]
REQUESTS = {
    "red": [
        "I was charged twice for my {}.",
        "Send me the invoice for the {}.",
        "Can I pay for the {} by card?",
        "The bill for my {} is too high.",
        "Why did the {} cost so much?",
        "My payment for the {} was declined.",
    ],
    "green": [
        "When will my {} arrive?",
        "Send the {} to my new address.",
        "Can I track the parcel with my {}?",
        "The delivery of my {} is late.",
        "Why has the {} not shipped yet?",
        "My {} was lost in the mail.",
    ],
    "blue": [
        "My {} stopped working.",
        "Send a technician to fix the {}.",
        "Can I get my {} repaired?",
        "The {} is broken.",
        "Why does the {} make that noise?",
        "I found a crack in my {}.",
    ],
}


def conversation(request: str, team: str) -> str:
    turns = {"system": SYSTEM, "user": request, "assistant": team}
    return json.dumps({"messages": [{"role": role, "content": text} for role, text in turns.items()]}) + "\n"


def main() -> None:
    shuffle = random.Random(0).shuffle
    train, test = [], []
    for team, patterns in REQUESTS.items():
        lines = [conversation(pattern.format(product), team) for pattern in patterns for product in PRODUCTS]
        shuffle(lines)
        test += lines[:TEST_REQUESTS_PER_TEAM]
        train += lines[TEST_REQUESTS_PER_TEAM:]
    for name, lines in (("train.jsonl", train), ("test.jsonl", test)):
        shuffle(lines)
        Path(name).write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    main()
