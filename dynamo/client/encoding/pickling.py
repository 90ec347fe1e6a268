"""The opt-in "pickle" codec. This is the only module of the package that may import pickle.

Unpickling runs code chosen by the writer, so `codec` loads this module only for `codec="pickle"`.
"""

from __future__ import annotations

import pickle
from functools import partial

encode = partial(pickle.dumps, protocol=5)  # fixed, so that every supported Python can read it
decode = pickle.loads
