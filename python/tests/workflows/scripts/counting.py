import sys
from collections import Counter


def count(text):
    return dict(Counter(text.split()))


if __name__ == "__main__":
    print(count(sys.stdin.read()))
