"""Finds the program's own modules and what it has set up, and packs them into the *kit* that workers get."""
