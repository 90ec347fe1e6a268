"""The public name of `dynamo.client.merge`, as in `from dynamo.merge import greatest`."""

import sys

from dynamo.client import merge
from dynamo.client.merge import *  # noqa: F403 - for type checkers

sys.modules[__name__] = merge
