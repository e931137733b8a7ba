"""An image classifier in plain PyTorch. It tells the direction of stripes in noise."""

import sys

import torch
from torch import nn

import elastic_train


def stripes(count, seed):
    """Return images of 24 x 24 pixels, each with one of 8 directions."""
    random = torch.Generator().manual_seed(seed)
    labels = torch.randint(8, (count,), generator=random)
    angle, phase = labels.view(-1, 1, 1) * torch.pi / 8, 7 * torch.rand(count, 1, 1, generator=random)
    waves = torch.sin(angle.cos() * torch.arange(24) + angle.sin() * torch.arange(24).view(-1, 1) + phase)
    images = waves + 2 * torch.randn(waves.shape, generator=random)
    return torch.utils.data.TensorDataset(images[:, None], labels)


def evaluate():
    images, labels = (tensor.to(device) for tensor in stripes(1000, seed=1).tensors)
    logits = model(images)
    print(f"accuracy: {(logits.argmax(1) == labels).float().mean():.1%}")
    return nn.functional.cross_entropy(logits, labels)


torch.manual_seed(0)
device = "cuda" if torch.cuda.is_available() else "cpu"
convolutions = nn.Conv2d(1, 16, 7, bias=False), nn.BatchNorm2d(16), nn.ReLU(), nn.Conv2d(16, 32, 5, 2), nn.ReLU()
model = nn.Sequential(*convolutions, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 8)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

with elastic_train.join(model, optimizer, clip=1.0, evaluate=evaluate, steps=300) as run:
    schedule = run.state["schedule"] = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, run.steps)
    for images, labels in run.batches(stripes(10_000, seed=0), batch_size=32):
        loss = nn.functional.cross_entropy(model(images.to(device)), labels.to(device))
        loss.backward()
        if run.step(loss):
            schedule.step()
    if run.is_first:
        torch.save(model.state_dict(), sys.argv[1])
