"""The wheel of this checkout, and the code and data of earlier releases."""
