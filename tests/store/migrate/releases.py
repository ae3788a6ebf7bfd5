"""The releases, and the migrations that they came with."""

from __future__ import annotations

#: The last migration of each release.
RELEASES = {
    "0.1.0": "0009_unfinished_key_index",
    "0.2.0": "0016_bridge",
    "0.3.0": "0024_steps",
    "0.4.0": "0031_enqueue_permission",
    "0.5.0": "0031_enqueue_permission",
    "0.6.0": "0032_sequences",
    "0.7.0": "0032_sequences",
    "1.0.0": "0032_sequences",
    "1.1.0": "0032_sequences",
    "1.2.0": "0032_sequences",
    "2.0.0": "0032_sequences",
    "2.1.0": "0032_sequences",
}
