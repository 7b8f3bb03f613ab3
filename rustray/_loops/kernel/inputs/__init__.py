"""Evaluates the `for` line of a loop, and sends its inputs to the workers. Start with `loop_inputs`."""
