"""How long a client waits for a node, in seconds.

Tests change these values, so use them as ``limits.STREAM_IDLE_S``, and do not import the names.
"""

INITIAL_PROBE_S = 0.25
"""How long a node may take to show that it runs. `Tries` doubles this after each round, up to `MAX_RPC_S`."""

INITIAL_RPC_S = 2.0
"""How long a node may take to answer a request. `Tries` doubles this, too."""

MAX_RPC_S = 30.0

INITIAL_BACKOFF_S = 0.05
"""The pause after all nodes have failed. `Tries` doubles it up to `MAX_BACKOFF_S`."""

MAX_BACKOFF_S = 0.5

MIN_RETRY_S = 1.0
"""If a request that must not be executed twice is repeated, wait at least this long for the answer."""

PROBE_TTL_S = 30.0
"""Before a request that must not be sent twice, check that the node still answers if it has not for this long."""

CLUSTER_PROBE_S = 1.0
"""If all nodes are asked at the same time, a node is shown as silent after this long without an answer."""

STREAM_IDLE_S = 2.0
"""If a node sends nothing on a stream for this long, check whether it is still useful."""

LEADER_WATCH_DELAY_S = 0.3
"""If a node has not answered after this time, ask another one who leads. Most requests are answered earlier."""

ELECTION_S = 2.0
"""How long that other node may take to name a leader. Elections take less time."""

REFRESH_INTERVAL_S = 5.0
"""How often to ask for the members. Without this, the client would learn new ones only when the leader changes."""

REFRESH_S = 1.0
"""How long a node may take to list the members. The caller waits for this."""
