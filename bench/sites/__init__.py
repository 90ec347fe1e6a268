"""Two sites with a delaying link between them."""
