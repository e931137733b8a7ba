"""A script for ``launch`` on the null device: DDP on torch's real backend for NCCL."""

import os

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import elastic_train

if __name__ == "__main__":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    # Without these options DDP sends its shapes and a new order of its buckets through the device, which gives zeros.
    model = DistributedDataParallel(torch.nn.Linear(8, 8).cuda(), init_sync=False, find_unused_parameters=True)
    with elastic_train.join(model, torch.optim.AdamW(model.parameters()), steps=3) as run:
        for batch in run.batches(torch.ones(16, 8), 2):
            loss = model(batch.cuda()).sum()
            loss.backward()
            run.step(loss)
    assert run.step_number == 3
    dist.destroy_process_group()
