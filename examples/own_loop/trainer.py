"""Fine-tunes a published language model with transformers' Trainer. Only the trainer's class is ours."""

import argparse

import torch
from paragraphs import read_paragraphs
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, TrainingArguments

from elastic_train import Trainer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", help="a text file to train on")
parser.add_argument("out", help="the folder for the model")
parser.add_argument("--model", default="distilbert/distilgpt2")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
paragraphs = read_paragraphs(args.text, tokenizer)
trainer = Trainer(
    model=AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32),
    args=TrainingArguments(args.out, per_device_train_batch_size=2, learning_rate=1e-4, num_train_epochs=1),
    train_dataset=paragraphs[8:],
    eval_dataset=paragraphs[:8],
    data_collator=DataCollatorForSeq2Seq(tokenizer),
    processing_class=tokenizer,
)
trainer.train()
trainer.save_model()
