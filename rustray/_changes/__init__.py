"""The one judge of the changes that code makes to state outside its variables: in a local module, or in a class.

A change is a **fill** of an empty place, or a **write**. What each kind of work does with it:

| verdict | task or map | cell | loop |
|---|---|---|---|
| `MEMO`, `LOAD` | stays in the worker | returns, if it is plain data | stays, if all workers agree |
| `RELOAD` | stays | returns, if it is plain data | stays |
| `PARAMETER` | stays | returns | stays |
| `WRITE` | is undone for other work | returns | is refused |

The callers observe what has changed, and `judge` gives the verdict. Values alone cannot give it: `squares[x] = x * x`
fills a memo if the function has looked `x` up before, and collects results if it has not. So `uses` reads how one
function uses a name, and `program` answers for all functions together. A change that no rule explains is a write,
because a refusal has a way out, and a loss has none. The spelling of a user's name never counts.

`agreement` compares the fills of the workers. This package has no I/O, and knows neither modules nor pickles.
"""
