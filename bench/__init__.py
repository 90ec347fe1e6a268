"""The project's benchmark suites, built on `dynamo.bench`. See README.md in this folder."""
