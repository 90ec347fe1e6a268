"""Stand-ins for `pip` and `python` on `stand_in_hosts`.

A stand-in wheel contains the path of a release's code. Each machine runs the one installed last.
"""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.hosts.stand_in_hosts import prepared_host

PIP = r"""#!/bin/bash -e
for word; do case $word in *.whl | *.whl#*) package=$word ;; esac; done
wheel=${package#*file://}
wheel=${wheel%#*}
test -s "$wheel"
case $* in
    *--dry-run*) echo '{"install": []}'; exit ;;
    *--target*) mkdir "${@: -1}"; cp "$wheel" "${@: -1}/code"; exit ;;
esac
cp "$wheel" "${HOST:-$PWD}/installed"
[ -n "$HOST" ] || exit 0
packages=$HOST/opt/dynamo/lib/python3/site-packages
record=$packages/dynamo_ring-$(basename "$wheel" | cut -d- -f2).dist-info
rm -rf "$packages"
mkdir -p "$record" "$packages/dynamo/deploy"
echo "$package" > "$record/direct_url.json"
cp "$wheel" "$packages/dynamo/deploy/dynamo@.service"
"""
# Runs the code of a wheel on trial. `version` would look for a ring at the default address.
PYTHON = f"""#!/bin/sh -e
PYTHONPATH=$(cat "$PYTHONPATH/code")
[ "$3" = version ] || exec '{sys.executable}' -P "$@"
"""
DYNAMO = """#!/bin/sh
initial=${{HOST:+'{previous}'}}
PYTHONPATH=$(cat "${{HOST:-{folder}}}/installed" 2> /dev/null || echo "$initial")
PYTHONPATH=$PYTHONPATH exec '{python}' -P -m dynamo "$@"
"""


def write_program(file: Path, text: str) -> None:
    file.write_text(text)
    file.chmod(0o755)


def install_pip(folder: Path, addresses: list[str]) -> None:
    """Give the workstation in `folder`, and these hosts, a stand-in for pip."""
    write_program(folder / "bin/pip", PIP)
    for address in addresses:
        programs = prepared_host(folder / "hosts", address) / "opt/dynamo/bin"
        write_program(programs / "pip", PIP)
        write_program(programs / "python", PYTHON)


def start_with_release(folder: Path, code: Path) -> None:
    """Make each host run this code until it installs a wheel. The workstation has this checkout."""
    text = DYNAMO.format(folder=folder, previous=code, python=sys.executable)
    write_program(folder / "bin/dynamo", text)


def write_wheel(folder: Path, release: str, code: object) -> str:
    """Write a stand-in wheel, and return its name."""
    name = f"dynamo_ring-{release}-py3-none-any.whl"
    (folder / name).write_text(str(code))
    return name
