"""Collapses named loops that lie inside each other, so that all their iterations share one map.

    for size in sizes:                      for size in sizes:              # *ahead*, in the kernel
        data = load(size)                       data = load(size)
        errors = []                             for trial in range(9):
        for trial in range(9):                      STEP()
            errors.append(f(data))
        means.append(np.mean(errors))       for size, trial in STEPS:       # *flat*, an ordinary loop
                                                data = DATAS[ROUND]
                                                if <first trial>: errors = []
                                                errors.append(f(data))
                                                if <last trial>: means.append(np.mean(errors))

An iteration of an outer loop is a *round*, and one of the flat loop is a *step*. The outer lines that the workers need
run ahead. All others become ordered lines. So fission, the guards, the streams, resume and the card know nothing of
nests. `levels` finds the loops, `division` divides their lines, and `_loops/kernel/collapse/` runs both loops.

A refusal here is no error. The outer loop then runs in parallel by itself, and its card gives the reason.
"""
