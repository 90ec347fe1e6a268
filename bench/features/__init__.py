"""The cost of every feature through every interface, beside its nearest peer."""
