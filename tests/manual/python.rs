//! The manual's copy of the Python example. `tests/cluster/stock_grpc` runs the example.

use crate::manual::generated::check;

const EXAMPLE: &str = include_str!("../../examples/python/quickstart.py");

#[test]
fn the_guide_shows_the_python_example() {
    let lines = EXAMPLE.lines().count();
    assert!(lines <= 30, "the guide promises 30 lines, not {lines}");
    let block = format!("```python\n{EXAMPLE}```");
    check("docs/guide/other-languages.md", &[("quickstart.py", block)]);
}
