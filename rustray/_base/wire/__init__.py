"""Carries messages between processes: over local sockets on one machine, and over gRPC between heads and nodes.

Start with `frames`, the encoding that both use. `messages` defines the messages, `channels` contains the gRPC streams,
and `security` handles the token and TLS. `compression` and `deduplication` save time on slow links.
"""
