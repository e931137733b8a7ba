"""LoRA with peft on a published language model. Only the adapter travels between the replicas."""

import argparse

import torch
from paragraphs import read_paragraphs
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq

import elastic_train

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file to train on")
parser.add_argument("out", help="the folder for the adapter")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
base = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8)).to(device).train()
optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], lr=1e-3)

with elastic_train.join(model, optimizer, clip=1.0) as run:
    paragraphs, collate = read_paragraphs(args.text, tokenizer), DataCollatorForSeq2Seq(tokenizer)
    for batch in run.batches(paragraphs, batch_size=2, collate_fn=collate):
        # A sum and its weight, so that each token counts alike, however long its batch is.
        tokens = int((batch["labels"][:, 1:] != -100).sum())
        loss = model(**batch.to(device)).loss * tokens
        loss.backward()
        run.step(loss, weight=tokens)
    if run.is_first:
        model.save_pretrained(args.out)
