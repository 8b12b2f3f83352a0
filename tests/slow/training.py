"""Trains a logistic regression by stochastic gradient descent with momentum, and prints its weights.

Usage: training.py STEPS LOG. Each step takes 0.1 s, and adds a line to LOG. Like many real scripts, it has no handler
for SIGTERM, and overwrites its checkpoint in place.
"""

import math
import pickle
import random
import sys
import time
from pathlib import Path

CHECKPOINT = Path("state.pickle")
TRUTH = [1.5, -2.0, 0.5, 3.0]

step = 0
weights = [0.0] * len(TRUTH)
velocity = [0.0] * len(TRUTH)
chance = random.Random(1)
if CHECKPOINT.exists():
    step, weights, velocity, chance = pickle.loads(CHECKPOINT.read_bytes())

while step < int(sys.argv[1]):
    sample = [chance.gauss(0, 1) for _ in TRUTH]
    label = sum(TRUTH[at] * value for at, value in enumerate(sample)) > 0
    guess = 1 / (1 + math.exp(-sum(weights[at] * value for at, value in enumerate(sample))))
    for at, value in enumerate(sample):
        velocity[at] = 0.9 * velocity[at] - 0.05 * (guess - label) * value
        weights[at] += velocity[at]
    step += 1
    time.sleep(0.1)
    with Path(sys.argv[2]).open("a") as log:
        log.write(f"{step}\n")
    if step % 15 == 0:
        CHECKPOINT.write_bytes(pickle.dumps((step, weights, velocity, chance)))

print(weights)
