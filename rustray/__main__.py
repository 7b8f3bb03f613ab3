"""``python -m rustray``: the command line."""

import sys

from rustray._ui.cli import main

sys.exit(main())
