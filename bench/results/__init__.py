"""Reading, plotting and independently verifying result files."""
