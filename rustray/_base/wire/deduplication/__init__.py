"""Keeps a link over SSH from carrying the same bytes twice, in either direction.

A notebook sends nearly the same data again and again. Each cell pickles its variables anew, the results of a map return
to the server as the input of the next cell, and "Run All" repeats the whole day. The upload of a home is slow.

The simpler design compares whole buffers with the objects that are still stored (`_client.repeated_parts`). It saves
memory, and we keep it for that. But it misses an array with one changed number, a dict of small arrays, a text column,
and everything after a restart. Each of these would need a rule about its type.

So the link works on bytes alone, as rsync and restic do. It cuts the data of an object into *chunks* of about 10 KiB,
at places that depend only on the nearby bytes (FastCDC). An array therefore gives the same chunks inside any pickle.
The sender offers the hashes, and the receiver asks for the chunks that it lacks. Both ends then store all chunks.

This costs one round trip for an object with new chunks, the time to hash it, and up to 1 GiB of disk at each end. On a
fast link, hashing takes longer than sending, so such a link sends its objects whole.

`protocol` makes the decisions, `store` keeps the chunks on the disk, and `link` joins both to a channel.
"""
