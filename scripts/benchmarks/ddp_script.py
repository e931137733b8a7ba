"""An ordinary script for torchrun: a small transformer with DDP. ``bench_own_loop`` converts it to ``join``."""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

VOCABULARY, WIDTH, LAYERS, SEQ_LEN = 2048, 256, 6, 128

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("out", type=Path)
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--batch", type=int, required=True)
args = parser.parse_args()
began = time.time()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, 0.0, "gelu", batch_first=True, norm_first=True, bias=False)
            for _ in range(LAYERS)
        )
        self.head = nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens):
        hidden, mask = self.embedding(tokens), nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        for layer in self.layers:
            hidden = layer(hidden, mask, is_causal=True)
        return self.head(hidden)


def note(step):
    with (args.out / "steps.jsonl").open("a") as file:
        file.write(json.dumps({"t": time.time(), "step": step, "pid": os.getpid(), "set_up_s": set_up_s}) + "\n")


dist.init_process_group("gloo")
torch.manual_seed(0)
dataset = TensorDataset(torch.randint(3, (4096, SEQ_LEN + 1)).cumsum(1))
model = nn.parallel.DistributedDataParallel(Model())
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
set_up_s = time.time() - began

loader = DataLoader(dataset, args.batch, sampler=DistributedSampler(dataset))
for step, (tokens,) in zip(range(1, args.steps + 1), loader, strict=False):
    loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    note(step)
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), args.out / "model.pt")
dist.destroy_process_group()
