"""`update=True`: finds the stored result of a call, and decides whether it still holds."""
