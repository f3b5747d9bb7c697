"""The data of this member: its log, its rows, and the work that keeps them."""
