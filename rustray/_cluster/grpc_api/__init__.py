"""The gRPC API, through which programs in any language use a cluster. docs/reference.md describes it for users.

Start with `service`, which handles the calls. `session` acts as the driver of one gRPC client.
"""
