"""`peers`: dynamo compared with other stores. Each has a launcher and a driver."""
