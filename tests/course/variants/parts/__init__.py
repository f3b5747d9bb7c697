"""The modules that the programs beside this package share."""
