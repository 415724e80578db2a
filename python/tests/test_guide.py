"""The examples of the manual, as one program. A comment after `print` is its output."""

import re

from catena import Client
from harness import ROOT, Cluster, output


def test_the_examples_print_what_the_guide_says(cluster: Cluster, blocking: Client) -> None:
    guide = (ROOT / "docs/guide/python.md").read_text()
    program = "\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL))
    expected = re.findall(r"print\(.*  # (.*)", program)
    assert expected and output(cluster, program).splitlines() == expected
