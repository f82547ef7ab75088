"""Map-reduce word count, with one call per file.

Usage: python words.py FILE...
"""

import sys
from collections import Counter
from pathlib import Path

from raftctl import RaftExecutor


def count(text: str) -> Counter[str]:
    """Return how often each word occurs."""
    return Counter(text.lower().split())


def main() -> None:
    texts = [Path(name).read_text(encoding="utf-8") for name in sys.argv[1:]]
    total: Counter[str] = Counter()
    with RaftExecutor() as executor:
        for words in executor.map(count, texts):
            total += words
    for word, number in total.most_common(5):
        print(number, word)


if __name__ == "__main__":
    main()
