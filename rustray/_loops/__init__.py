"""`%%remote --map` without an argument: runs the user's own `for` loop as a map. docs/guide/loops.md has the rules.

Start with `running`, and then read `split` and `replay`.

A real loop has no value. It appends to a list, fills a table, keeps the best result or draws a curve. The simple design
sends these variables to the workers, and merges their copies afterwards. But no merge is right for all of them: a sum
of floats depends on its order, a dict has the order of its keys, and a view must see the new numbers. So these
variables are not sent. The lines that use them are *ordered*: a worker only records the values that they need, and the
kernel *replays* them on the real objects, in the order of the inputs. To the job, the cache and the engines, these
records are ordinary values.

The price is that the workers must not change anything else, or read what the kernel changes. Three checks enforce this,
because the code does not show everything:

1. Before the run, `finding`, `inputs` and `plan` refuse what the code and the notebook's objects show.
2. Workers compare their variables and inputs (`_loops/worker/guards.py` and `second_names.py`).
3. The kernel checks that neither reading the `inputs` nor the `replay` changes what the iterations have read.

`syntax`, `scope`, `drawing` and `effects` describe a body, each with the help of those before it. `plan` and `split`
only decide. `--map 'x in xs'` shares the simple writes and the replay, but has no ordered lines.
"""
