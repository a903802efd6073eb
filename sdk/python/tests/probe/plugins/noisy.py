"""Draws random numbers when it is imported."""

import random
import uuid

NUMBERS = (random.random(), uuid.uuid4())
