"""Large values on links with limited bandwidth."""
