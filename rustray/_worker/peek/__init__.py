"""Answers `rustray.peek` in a worker.

`pause` holds the main thread at a place where its variables fit together. `expression` evaluates the user's text in
another thread, so the work never gets its errors. Its `guards` notice whether it may change the work.
`answers` connects them, and lends the copy to the caller.

Start with `answers.py`.
"""
