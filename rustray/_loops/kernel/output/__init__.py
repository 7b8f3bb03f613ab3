"""What the user sees of a loop: its prints, the card of its cell, and the rows of a saved run."""
