"""Hard limits on replicated values. ``settings`` holds the configurable ones."""

MAX_TIME_MS = 1 << 60
"""The latest time that the state may contain. Sums of times and durations stay well within 64 bits."""

MAX_DURATION_MS = 10 * 366 * 24 * 3600 * 1000
"""The longest timeout, delay or backoff that is accepted: ten years."""

MAX_KIND_CHARS = 64
"""The maximum length of the name of a task kind."""

INLINE_PAYLOAD_BYTES = 4_096
"""A payload up to this size is in the log, and in the memory of all nodes. The leader stores a larger one as a blob."""

MAX_SLOTS = 1_024
"""The maximum number of slots of one node, and of slots that one task may need."""

MAX_GRACE_MS = 600_000
"""The longest time between SIGTERM and SIGKILL that a task may ask for."""

MAX_LABELS = 64
"""The maximum number of labels of one node, and of labels that one task may require."""

MAX_REASON_CHARS = 1_000
"""A longer reason for the end of a task or of an attempt is shortened to this length."""

MAX_FILE_NAME_CHARS = 255

MAX_FILES = 500
"""A task can have this many input files, and also this many output files. A directory counts as one file."""

MAX_REUSED = 10_000
"""How many earlier tasks a submission can reuse. One log entry reads all of their records."""
