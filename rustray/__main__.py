"""``python -m rustray``: the command line."""

import sys

from rustray._cli import main

sys.exit(main())
