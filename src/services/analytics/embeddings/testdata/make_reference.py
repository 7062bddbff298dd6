#!/usr/bin/env python3
"""Writes reference.json with the reference implementation. Needs `pip install sentence-transformers`."""

import json
from pathlib import Path

import sentence_transformers

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
LOGS = "The broker appends each batch to the log and replicates it. "
RECIPE = "Simmer the tomatoes with garlic and basil for an hour. "
TEXTS = [
    "refund",
    "My card was charged twice for the same order.",
    "Crème BRÛLÉE in 東京 costs ¥1,200 🙂",
    # Longer than the 128 tokens in tokenizer.json, and then longer than the model's 256.
    LOGS * 10 + RECIPE * 2,
    LOGS * 18 + RECIPE * 8,
]

model = sentence_transformers.SentenceTransformer(MODEL, device="cpu")
cases = [
    {"text": text, "tokens": len(model.tokenizer(text).input_ids), "vector": [round(float(x), 6) for x in vector]}
    for text, vector in zip(TEXTS, model.encode(TEXTS))
]
reference = {"model": MODEL, "sentence_transformers": sentence_transformers.__version__, "cases": cases}
Path(__file__).with_name("reference.json").write_text(json.dumps(reference, separators=(",", ":")) + "\n")
